//! Variants with one entity tag keep their own bodies and headers.

use harness::doubles::origin::{MockResponse, Origin};
use site::rules::Shield;

use crate::peers::shield::{one_region, path_at, settled};

#[tokio::test(flavor = "multi_thread")]
async fn an_entity_tag_does_not_identify_a_variant() {
    let origin = Origin::start().await.unwrap();
    let cluster = settled(one_region(2, &origin.url(), Shield::Region)).await;
    for header in ["cookie", "origin", "accept-language"] {
        for (n, policy) in ["max-age=600", "no-cache"].into_iter().enumerate() {
            let path = path_at(&cluster.edges[0], &format!("{header}-{n}")).await;
            origin.route_by(&path, move |seen| {
                let value = seen.header(header);
                let page = MockResponse::bytes(value.unwrap_or("guest").to_owned());
                let page = page.header("etag", "\"revision\"").header("vary", header);
                let page = page.header("cache-control", policy);
                match value {
                    Some(value) => page.header("x-made-for", value).into(),
                    None => page.into(),
                }
            });
            let visitors = [Some("alice"), None, Some("bob"), Some("alice"), None];
            for edge in cluster.edges.iter().rev() {
                for visitor in visitors {
                    let headers = Vec::from_iter(visitor.map(|value| (header, value)));
                    let response = edge.get_with(&path, &headers).await.unwrap();
                    assert_eq!(response.text(), visitor.unwrap_or("guest"), "{path}");
                    assert_eq!(response.header("x-made-for"), visitor, "{path}");
                }
            }
        }
    }
}
