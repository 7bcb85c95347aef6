//! Several origin servers behind one address have the same file with different ETags.

use std::sync::atomic::{AtomicUsize, Ordering};

use harness::{
    doubles::origin::{MockResponse, Origin},
    nodes::cluster::Plan,
    pattern::Pattern,
};
use site::rules::RangeMiss;

use crate::peers::shield;

const MIB: usize = 1 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn a_range_is_complete_even_if_origin_replicas_have_different_etags() {
    let origin = Origin::start().await.unwrap();
    let plan = Plan::new(2, &origin.url()).site(|site| site.range_miss = Some(RangeMiss::Part));
    let cluster = shield::settled(plan).await;
    let expected = Pattern::new(1, 8 << 20).bytes().slice(MIB + 5..7 * MIB);
    let range = format!("bytes={}-{}", MIB + 5, 7 * MIB - 1);
    // The order in which the load balancer picks the servers.
    for servers in ["ab", "abc", "aaab"] {
        let path = format!("/{servers}");
        let requests = AtomicUsize::new(0);
        origin.route_by(&path, move |_| {
            let turn = requests.fetch_add(1, Ordering::SeqCst) % servers.len();
            let file = MockResponse::pattern(&Pattern::new(1, 8 << 20)).max_age(600);
            file.header("etag", format!("\"{}\"", &servers[turn..=turn]))
                .into()
        });
        for edge in &cluster.edges {
            let response = edge.get_with(&path, &[("range", &range)]).await.unwrap();
            assert_eq!(response.status, 206, "{servers}");
            assert!(response.body == expected, "{servers}: wrong bytes");
        }
    }
}
