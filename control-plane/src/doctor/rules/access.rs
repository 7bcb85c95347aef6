//! Rules about who can read the API and the sites, and what tokens have changed. No I/O.

use super::Finding;
use crate::doctor::{Facts, format::sentence};

/// Reports an API that other machines can read without a token.
pub(super) fn public_api(facts: &Facts) -> Vec<Finding> {
    let me = &facts.me;
    let addresses = facts.public_api.iter();
    let open = addresses.filter(|address| !address.ip().to_canonical().is_loopback());
    let found = open.map(|address| {
        let summary = format!("anyone who can reach the API of {me} at {address} can read the sites and their origins");
        let hint = "Set `public_read = false` under `[api]` in its configuration file, and reload it. Edges are not \
            affected. Other readers need a token: `control-plane tokens create --name NAME --role read`.";
        Finding::warn(format!("public-read-{me}"), summary, hint).at(me)
    });
    found.collect()
}

/// Reports certificates for other sites, which earlier releases accepted from a token for one site.
pub(super) fn certificates(facts: &Facts) -> Vec<Finding> {
    let found = facts.overreaching.iter().map(|(id, name)| {
        let summary = format!("the certificate {id} is also for {name}, but the token that uploaded it is for other sites");
        let hint = format!("Check it, then upload a renewed or corrected one with an admin token: `control-plane certificates put {id}`.");
        Finding::warn(format!("overreaching-{id}"), summary, hint)
    });
    found.collect()
}

/// Reports access rules that admit everybody or nobody, which earlier releases accepted.
pub(super) fn mistakes(facts: &Facts) -> Vec<Finding> {
    let found = facts.access_mistakes.iter().map(|(site, mistake)| {
        let summary = format!("an access rule of {site} does not work as intended");
        Finding::bad(format!("access-{site}"), summary, sentence(mistake)).of_site(site)
    });
    found.collect()
}

#[cfg(test)]
mod tests {
    use super::{
        super::tests::{healthy, run_rule},
        *,
    };

    #[test]
    fn a_public_api_is_reported_unless_it_listens_on_loopback() {
        for (address, count) in [
            ("0.0.0.0:7900", 1),
            ("[::]:7900", 1),
            ("10.0.0.1:7900", 1),
            ("127.0.0.1:7900", 0),
            ("[::1]:7900", 0),
            ("[::ffff:127.0.0.1]:7900", 0),
        ] {
            let facts = Facts {
                public_api: address.parse().ok(),
                ..healthy()
            };
            let found = run_rule(public_api, &facts);
            assert_eq!(found.len(), count, "{address}");
            assert!(
                found
                    .iter()
                    .all(|one| one.2.contains("public_read = false"))
            );
        }
    }
}
