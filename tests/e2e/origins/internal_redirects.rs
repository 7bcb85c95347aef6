//! Applications that leave their downloads to a web server.

use harness::{
    doubles::origin::{MockResponse, Origin},
    nodes::cluster::{HOST, Plan},
};
use http::Method;
use serde_json::Value;

use crate::{operations::doctor::doctor_finds, started};

#[tokio::test(flavor = "multi_thread")]
async fn a_download_that_is_left_to_a_web_server_fails_with_the_fix() {
    let origin = Origin::start().await.unwrap();
    let plan = Plan::new(3, &origin.url()).site(|site| site.shield = None);
    let cluster = started(plan).await;
    let recipe = "docs/recipes/php-django.md";
    for name in ["x-accel-redirect", "x-sendfile"] {
        let path = format!("/{name}");
        let response = MockResponse::bytes("").header(name, "/protected/report.pdf");
        origin.route(&path, response.max_age(600));
        for edge in &cluster.edges {
            let response = edge.get(&path).await.unwrap();
            assert_eq!(response.status, 502);
            assert!(response.text().contains(recipe), "{}", response.text());
            assert_eq!(response.header(name), None);
            let head = edge.send(Method::HEAD, &path, &[("host", HOST)], &Value::Null);
            assert_eq!(head.await.unwrap().status, 502);
        }
    }
    doctor_finds(
        cluster.control.as_ref().unwrap(),
        &["X-Accel-Redirect", recipe],
    )
    .await;
}
