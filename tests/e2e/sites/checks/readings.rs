//! A service that decides by host, path and method: no spelling gets a visitor what it refuses.

use harness::{
    clients::client::{raw, raw_status},
    doubles::origin::{MockResponse, Origin, ReceivedRequest},
    nodes::cluster::{HOST, Node},
};

use crate::sites::rules::edge_with_rules;

/// Returns the value of `X-Forwarded-NAME`.
type Forwarded<'a> = &'a dyn Fn(&str) -> String;

/// Starts a service that refuses the requests for which `refuses` holds, and returns a rule for all paths with it.
async fn service(refuses: fn(Forwarded<'_>) -> bool) -> (Origin, String) {
    let service = Origin::start().await.unwrap();
    service.route_by("/check", move |seen: &ReceivedRequest| {
        let forwarded = |name: &str| {
            seen.header(&format!("x-forwarded-{name}"))
                .unwrap()
                .to_owned()
        };
        MockResponse::status(if refuses(&forwarded) { 403 } else { 204 }).into()
    });
    let rule = format!(
        "access = [{{ action = 'check', service = '{}/check', timeout = '1m' }}]",
        service.url()
    );
    (service, rule)
}

/// Returns the status for a request line and headers. The origin responds with 404.
async fn status(edge: &Node, line: &str, headers: &str) -> u16 {
    let request = format!("{line} HTTP/1.1\r\n{headers}\r\nconnection: close\r\n\r\n");
    raw_status(&raw(edge.http, request.as_bytes()).await.unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn no_path_leaves_a_public_folder_or_enters_a_private_one() {
    let (service, rule) = service(|forwarded| {
        let uri = forwarded("uri");
        !uri.starts_with("/public/") || uri.starts_with("/public/staff/")
    })
    .await;
    let (origin, cluster) = edge_with_rules(&rule).await;
    let edge = &cluster.edges[0];
    let host = format!("host: {HOST}");
    for path in [
        "../x",
        "%2e%2E/x",
        "..%2Fx",
        "%252e%252e/x",
        "..;/x",
        "..\\x",
        "/staff/x",
        "%73taff/x",
        "staff;a/x",
    ] {
        assert_eq!(
            status(edge, &format!("GET /public/{path}"), &host).await,
            403,
            "{path}"
        );
    }
    assert_eq!(origin.requests(), 0);
    for (path, checks) in [
        ("A%20b.png?c=%2F", 1),
        ("caf%C3%A9", 1),
        ("group%2Fproject", 2),
    ] {
        let before = service.requests();
        assert_eq!(
            status(edge, &format!("GET /public/{path}"), &host).await,
            404,
            "{path}"
        );
        assert_eq!(service.requests() - before, checks, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_spelling_of_a_host_or_a_method_passes() {
    let (_service, rule) =
        service(|forwarded| forwarded("host") == HOST && forwarded("method") == "DELETE").await;
    let (origin, cluster) = edge_with_rules(&rule).await;
    let edge = &cluster.edges[0];
    for (line, headers) in [
        ("DELETE /", HOST.to_uppercase()),
        ("DELETE /", format!("{HOST}.")),
        ("DELETE /", format!("{HOST}:80")),
        ("DELETE /", format!("{HOST}:1")),
        ("delete /", HOST.to_owned()),
        (
            "POST /",
            format!("{HOST}\r\nX-HTTP-Method-Override: delete"),
        ),
        ("POST /", format!("{HOST}:1\r\nX_Method_Override: DELETE")),
    ] {
        assert_eq!(
            status(edge, line, &format!("host: {headers}")).await,
            403,
            "{line} {headers}"
        );
    }
    assert_eq!(origin.requests(), 0);
    let put = format!("host: {HOST}:1\r\nX-HTTP-Method-Override: PUT");
    assert_eq!(status(edge, "POST /", &put).await, 404);
    assert_eq!(
        origin.received("/")[0].header("x-http-method-override"),
        Some("PUT")
    );
}
