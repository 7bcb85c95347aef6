//! Health checks of origins, each when it is due, with a limit on concurrent checks.

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use rule_engine::Sites;
use tokio::{task::JoinSet, time::sleep};
use upstream::Upstream;

/// Resolution of the checks' intervals, of which the shortest is a second.
const TICK: Duration = Duration::from_millis(100);
/// Interval at which new sites are noticed while no site has checks.
const IDLE_TICK: Duration = Duration::from_secs(1);
/// Maximum number of concurrent checks: enough for [`CHECKED_MAX`] origins with an interval of ten seconds, if a tenth
/// of them hit a timeout of two seconds.
///
/// [`CHECKED_MAX`]: upstream::origin::selection::CHECKED_MAX
const CONCURRENCY_MAX: usize = 128;

/// Runs until the future is dropped.
pub(crate) async fn run(upstream: Upstream, sites: Arc<ArcSwap<Sites>>) {
    let mut tick = TICK;
    let mut watched: Option<Arc<Sites>> = None;
    let mut checks = JoinSet::new();
    loop {
        let newest = sites.load_full();
        if !watched
            .as_ref()
            .is_some_and(|old| Arc::ptr_eq(old, &newest))
        {
            upstream.origins.watch(newest.all());
            let has_checks = newest.all().any(|site| site.health.is_some());
            tick = if has_checks { TICK } else { IDLE_TICK };
            watched = Some(newest);
        }
        while checks.try_join_next().is_some() {}
        for due in upstream.origins.due_checks(CONCURRENCY_MAX - checks.len()) {
            let upstream = upstream.clone();
            checks.spawn(async move { upstream.origins.check(due).await });
        }
        sleep(tick).await;
    }
}
