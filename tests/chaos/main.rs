//! A short run of `cargo chaos` with every kind of fault once. It prints the command that reproduces it.

#[cfg(test)]
mod tests {
    use std::{future::pending, time::Duration};

    use harness::chaos::{Options, run};

    /// Debug builds share two cores with the load generator, so many responses may be slow. None may be incorrect.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: every fault once"]
    async fn every_response_is_correct_or_explained_by_an_injected_fault() {
        inject_every_fault(false).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: every fault once"]
    async fn every_response_through_a_tunnel_is_correct_or_explained_by_an_injected_fault() {
        inject_every_fault(true).await;
    }

    async fn inject_every_fault(has_tunnel: bool) {
        let options = Options {
            seed: 1,
            length: Duration::ZERO,
            per_s: 80.0,
            slow_share_max: 0.3,
            has_tunnel,
            is_verbose: true,
            print: |line| println!("{line}"),
        };
        let outcome = match run(&options, pending()).await {
            Ok(outcome) => outcome,
            Err(error) => panic!("{error:#}"),
        };
        println!("{}", outcome.report);
        assert!(outcome.is_good, "see the findings above");
    }
}
