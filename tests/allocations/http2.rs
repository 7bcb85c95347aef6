//! Allocation budgets for a browser's requests over HTTP/2, to a site with a preset and an access log.

use bytes::Bytes;
use h2::client::SendRequest;
use harness::doubles::origin::{MockResponse, Origin};
use http::Request;
use site::{Site, preset::Preset};
use tokio::{net::TcpStream, runtime::Builder};

use super::measurement::{Allocated, REQUESTS, config, edge, fewest_allocations_of};

const HEADERS: [(&str, &str); 9] = [
    (
        "user-agent",
        "Mozilla/5.0 (X11; Linux x86_64) Chrome/150.0.0.0",
    ),
    ("accept", "image/avif,image/webp,*/*;q=0.8"),
    ("accept-encoding", "gzip, deflate, br, zstd"),
    ("accept-language", "en-GB,en;q=0.9"),
    ("sec-fetch-site", "same-origin"),
    ("sec-fetch-dest", "image"),
    ("referer", "http://a.test/articles/one/"),
    ("priority", "i"),
    ("cookie", "session=1"),
];

/// A kind of request, and its allocation budget.
struct Kind {
    preset: Preset,
    path: &'static str,
    content_type: &'static str,
    cache_control: &'static str,
    has_new_urls: bool,
    /// A part of `Cache-Status`, which proves that the intended path was measured.
    status: &'static str,
    /// Allocations per request. Raising a budget needs a comment that explains why.
    budget: usize,
    /// The size of those allocations, in KiB.
    kib_budget: usize,
}

const PICTURE: Kind = Kind {
    preset: Preset::Static,
    path: "/a.jpg",
    content_type: "image/jpeg",
    cache_control: "max-age=3600",
    has_new_urls: false,
    status: "hit",
    budget: 14,
    kib_budget: 4,
};

#[test]
fn a_hit_stays_within_its_budget() {
    check(&PICTURE);
}

#[test]
fn a_pass_stays_within_its_budget() {
    check(&Kind {
        cache_control: "private",
        status: "fwd=",
        budget: 86,
        kib_budget: 53,
        ..PICTURE
    });
}

#[test]
fn a_new_private_url_stays_within_its_budget() {
    check(&Kind {
        cache_control: "private",
        has_new_urls: true,
        status: "fwd=",
        budget: 92,
        kib_budget: 63,
        ..PICTURE
    });
}

#[test]
fn a_private_api_call_stays_within_its_budget() {
    check(&Kind {
        preset: Preset::App,
        path: "/api/cart",
        content_type: "application/json",
        cache_control: "private",
        has_new_urls: true,
        status: "fwd=",
        budget: 92,
        kib_budget: 62,
    });
}

#[test]
fn a_miss_stays_within_its_budget() {
    check(&Kind {
        has_new_urls: true,
        status: "stored",
        budget: 132,
        kib_budget: 84,
        ..PICTURE
    });
}

fn check(kind: &Kind) {
    // The client's thread runs the origin too, so that neither is counted.
    let [runtime, others] =
        [(); 2].map(|()| Builder::new_current_thread().enable_all().build().unwrap());
    let origin = others.block_on(Origin::start()).unwrap();
    let response = MockResponse::bytes(vec![0; 4 << 10]).header("content-type", kind.content_type);
    origin.route(
        kind.path,
        response.header("cache-control", kind.cache_control),
    );
    let site = Site {
        preset: Some(kind.preset),
        ..Site::new("a", &["a.test"], &[&origin.url()])
    };
    let dir = tempfile::tempdir().unwrap();
    let (address, _) = edge(&runtime, config(dir.path(), &[site], Some("/dev/null")));
    let stream = others.block_on(TcpStream::connect(address)).unwrap();
    stream.set_nodelay(true).unwrap();
    let (client, connection) = others.block_on(h2::client::handshake(stream)).unwrap();
    others.spawn(connection);

    let budget = Allocated {
        count: (kind.budget * REQUESTS) as u64,
        bytes: (kind.kib_budget * 1024 * REQUESTS) as u64,
    };
    let mut sent = 0;
    let fewest = fewest_allocations_of(&runtime, budget, || {
        let status = others.block_on(get(
            client.clone(),
            kind.path,
            if kind.has_new_urls { sent } else { 0 },
        ));
        assert!(sent < REQUESTS || status.contains(kind.status), "{status}");
        sent += 1;
    });
    println!("{fewest:?} in {REQUESTS} requests");
    assert!(fewest.is_within(budget), "the budget is {budget:?}");
}

/// Requests `path` with this number, and returns the `Cache-Status`.
async fn get(client: SendRequest<Bytes>, path: &str, number: usize) -> String {
    let mut request = Request::get(format!("http://a.test{path}?id={number}"));
    for (name, value) in HEADERS {
        request = request.header(name, value);
    }
    let (response, _) = client
        .ready()
        .await
        .unwrap()
        .send_request(request.body(()).unwrap(), true)
        .unwrap();
    let (head, mut body) = response.await.unwrap().into_parts();
    assert_eq!(head.status, 200);
    while let Some(data) = body.data().await {
        body.flow_control()
            .release_capacity(data.unwrap().len())
            .unwrap();
    }
    head.headers["cache-status"].to_str().unwrap().to_owned()
}
