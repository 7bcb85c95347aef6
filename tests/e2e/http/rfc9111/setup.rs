//! The setups in which the cases and scenarios run. Requests always go to the first edge.

use harness::{
    doubles::origin::Origin,
    links::region::REGIONS,
    nodes::cluster::{Cluster, Plan},
};
use site::{Site, rules::Shield};

use crate::started;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Setup {
    Alone,
    /// One edge of three. With shields, `edge-2` is its region's shield; `edge-3` is in another region, and is the
    /// cluster's shield for half of the keys.
    Cluster(Shield),
}

impl Setup {
    pub(super) async fn start(self) -> (Origin, Cluster) {
        let origin = Origin::start().await.expect("a free port");
        let cluster = self.start_for(&origin, |_| {}).await;
        (origin, cluster)
    }

    pub(super) async fn start_for(self, origin: &Origin, rules: impl FnOnce(&mut Site)) -> Cluster {
        let mut plan = Plan::standalone(&origin.url())
            .site(rules)
            .clock(origin.clock());
        let Self::Cluster(shield) = self else {
            return started(plan).await;
        };
        plan.site.shield = Some(shield);
        plan.regions = [0, 0, 1].map(|region| REGIONS[region]).to_vec();
        // Audits reach the origin at unpredictable times, and the rows count its requests.
        let plan = plan.edge_setting("peer", "audits", 0);
        let mut cluster = plan.prepare().await.unwrap();
        // Shields are chosen by disk size, so the first edge is the shield of only one key in a million.
        cluster.edges[0].configure("cache", "disk", "1GiB").unwrap();
        for shield in &cluster.edges[1..] {
            shield.configure("cache", "disk", "1000000GiB").unwrap();
        }
        cluster.start().await.unwrap();
        cluster.settled().await.unwrap();
        cluster
    }

    /// Returns the start of the `detail` in `Cache-Status` of a response that the origin has just sent.
    pub(super) const fn source(self) -> &'static str {
        match self {
            Self::Alone | Self::Cluster(Shield::None) => "origin",
            Self::Cluster(_) => "home:",
        }
    }
}

/// Declares two tests for each `async fn(Setup)`: on one edge, and on one edge of three with the default shield mode.
macro_rules! in_both_setups {
    ($($scene:ident),+ $(,)?) => {$(
        mod $scene {
            use site::rules::Shield;

            use crate::http::rfc9111::setup::Setup;

            #[tokio::test(flavor = "multi_thread")]
            async fn alone() {
                super::$scene(Setup::Alone).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn in_a_cluster() {
                super::$scene(Setup::Cluster(Shield::Region)).await;
            }
        }
    )+};
}
pub(super) use in_both_setups;
