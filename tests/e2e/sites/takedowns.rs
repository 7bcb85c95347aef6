//! Takedowns: blocked on every node immediately, without a request to the origin or a peer.

use harness::{
    clients::cache_status::Source,
    doubles::origin::{MockResponse, Origin},
    nodes::process::run,
    pattern::Pattern,
};
use serde_json::{Value, json};

use crate::{
    heard_of,
    sites::registry::{HOST, all_respond, cluster, get, put, site},
};

/// A taken-down object returns 451 on every node, whether it is cached there or on a peer, and it is not fetched. It is
/// served again once the takedown is lifted.
#[tokio::test(flavor = "multi_thread")]
async fn a_takedown_returns_451_on_every_node_without_a_fetch() {
    let origin = Origin::start().await.unwrap();
    let large = Pattern::new(5, 3 << 20);
    origin.route("/large", MockResponse::pattern(&large).max_age(600));
    for path in ["/film", "/series/1", "/small", "/other"] {
        origin.route(path, MockResponse::bytes(path).max_age(600));
    }
    let cluster = cluster(2, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    let [one, two] = &cluster.edges[..] else {
        panic!()
    };
    // Each edge is its own shield, so that only the first one stores the objects.
    let mut unrestricted = site(&origin);
    unrestricted["shield"] = "region".into();
    put(control, "api", &unrestricted).await;
    all_respond(&cluster, "/film", 200).await;
    for path in ["/series/1", "/small", "/large", "/other"] {
        assert_eq!(get(one, path).await.status, 200);
    }
    heard_of(two, "edge-1", 5).await.unwrap();
    let hash = async |path: &str| -> String {
        let target = format!("/explain?url=http://{HOST}{path}");
        let explanation = one.get_admin(&target).await.unwrap().json().unwrap();
        let hash = explanation["stored"]["content_hash"].as_str();
        hash.unwrap_or_else(|| panic!("{explanation}")).to_owned()
    };
    let small = hash("/small").await;
    let large = hash("/large").await;
    assert_eq!(small, blake3::hash(b"/small").to_hex().as_str());
    // The same hash from a file, without a request.
    let file = cluster.root.join("small");
    std::fs::write(&file, "/small").unwrap();
    let args = ["hash", &file.to_string_lossy()];
    let (status, output) = run(&control.binary, &args, &[]).await.unwrap();
    assert!(status.success() && output.starts_with(&small), "{output}");
    let why = |what: Value| {
        let mut takedown = what;
        takedown["reason"] = "court order 7".into();
        takedown["by"] = "legal".into();
        takedown
    };
    let mut taken_down = unrestricted.clone();
    taken_down["blocked_by"] = "https://authority.example/7".into();
    taken_down["takedown"] = json!([
        why(json!({"url": format!("http://{HOST}/film")})),
        why(json!({"prefix": "/series/"})),
        why(json!({"hash": small})),
        why(json!({"hash": large})),
    ]);
    let requests = origin.requests();
    put(control, "api", &taken_down).await;
    all_respond(&cluster, "/film", 451).await;
    for edge in &cluster.edges {
        for path in [
            "/film?x=1",
            "/%66ilm",
            "/series/1",
            "/series/2",
            "/small",
            "/large",
        ] {
            let response = get(edge, path).await;
            assert_eq!(
                response.status,
                451,
                "{} {path}: {:?}",
                edge.id,
                response.cache_status()
            );
            let link = response.header("link").unwrap_or_default();
            assert_eq!(
                link, "<https://authority.example/7>; rel=\"blocked-by\"",
                "{path}"
            );
        }
        let log = edge.log().wait_for("court order 7 (legal)").await.unwrap();
        assert!(
            log.iter()
                .any(|line| line.contains("taken down; responded with 451")),
            "{log:?}"
        );
        assert!(
            edge.metric("edge_taken_down_total", &["site=\"api\""])
                .await
                .unwrap()
                > 4.0
        );
    }
    assert_eq!(
        origin.requests(),
        requests,
        "{} contacted the origin",
        two.id
    );
    let explanation = two
        .get_admin(&format!("/explain?url=http://{HOST}/film"))
        .await
        .unwrap()
        .json()
        .unwrap();
    assert_eq!(
        explanation["then"],
        "denied with 451, without contacting another server"
    );
    // Peers send the remaining objects, and only those.
    let other = get(two, "/other").await;
    assert_eq!((other.status, origin.requests()), (200, requests));
    assert!(
        matches!(other.cache_status().source(), Source::Peer(_)),
        "{:?}",
        other.cache_status()
    );
    put(control, "api", &unrestricted).await;
    all_respond(&cluster, "/film", 200).await;
    assert_eq!(
        get(one, "/small").await.cache_status().source(),
        Source::Hit
    );
}
