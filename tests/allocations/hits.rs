//! Allocation budgets for each kind of memory cache hit.

use harness::{
    doubles::origin::{MockResponse, Origin},
    pattern::Pattern,
};
use site::Site;
use tokio::runtime;

use super::measurement::{REQUESTS, config, edge, fewest_allocations};

const SIZE: u64 = 1 << 10;
const SIZE_LARGER: u64 = 64 << 10;

/// A kind of cache hit, and its allocation budget.
struct Kind {
    name: &'static str,
    request: &'static str,
    /// The expected start of the response, which proves that the intended path was measured.
    status: &'static str,
    body_bytes: u64,
    /// Allocations per hit. Raising a budget needs a comment that explains why.
    budget: usize,
}

const KINDS: [Kind; 6] = [
    Kind {
        name: "a small object",
        request: "GET /small HTTP/1.1\r\nhost: a.test\r\n\r\n",
        status: "HTTP/1.1 200 ",
        body_bytes: SIZE,
        budget: 0,
    },
    Kind {
        name: "a small object, for a browser",
        request: "GET /small HTTP/1.1\r\nhost: a.test\r\nuser-agent: Mozilla/5.0\r\naccept: */*\r\n\
                  accept-language: en\r\naccept-encoding: gzip, br\r\ncookie: a=b\r\n\r\n",
        status: "HTTP/1.1 200 ",
        body_bytes: SIZE,
        budget: 0,
    },
    Kind {
        name: "a larger object",
        request: "GET /larger HTTP/1.1\r\nhost: a.test\r\n\r\n",
        status: "HTTP/1.1 200 ",
        body_bytes: SIZE_LARGER,
        budget: 0,
    },
    Kind {
        name: "a HEAD request",
        request: "HEAD /small HTTP/1.1\r\nhost: a.test\r\n\r\n",
        status: "HTTP/1.1 200 ",
        body_bytes: 0,
        budget: 0,
    },
    Kind {
        name: "a conditional request",
        request: "GET /small HTTP/1.1\r\nhost: a.test\r\nif-none-match: \"1\"\r\n\r\n",
        status: "HTTP/1.1 304 ",
        body_bytes: 0,
        // Evaluating the condition needs a header map; the response headers are already serialized.
        budget: 3,
    },
    Kind {
        name: "a range",
        request: "GET /larger HTTP/1.1\r\nhost: a.test\r\nrange: bytes=1000-1999\r\n\r\n",
        status: "HTTP/1.1 206 ",
        body_bytes: 1_000,
        // The header map that a conditional request also needs, plus the list of ranges.
        budget: 4,
    },
];

#[test]
fn a_memory_hit_stays_within_its_allocation_budget() {
    keeps_to_the_budgets(None);
}

#[test]
fn an_access_log_line_does_not_allocate() {
    keeps_to_the_budgets(Some("/dev/null"));
}

#[test]
fn a_hit_does_not_allocate_after_a_site_change() {
    let runtime = runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let dir = tempfile::tempdir().unwrap();
    let origin = runtime.block_on(Origin::start()).unwrap();
    let url = origin.url();
    let tagged = MockResponse::bytes("body")
        .max_age(3_600)
        .header("xkey", "a");
    origin.route("/plain", tagged.clone());
    origin.route("/rewritten", tagged.header("link", format!("<{url}/next>")));
    let own = Site::new("a", &["a.test"], &[&url]);
    let other = Site::new("b", &["b.test"], &[&url]);
    let changed = Site {
        forward_tags: Some(true),
        ..own.clone()
    };
    let steps = [
        ("initially", vec![own.clone()]),
        ("after a change of another site", vec![own, other.clone()]),
        ("after a change of its own site", vec![changed, other]),
    ];
    let (address, live) = edge(&runtime, config(dir.path(), &steps[0].1, None));
    for (step, sites) in steps {
        let reloaded = live.apply(config(dir.path(), &sites, None));
        runtime.block_on(reloaded).unwrap();
        for path in ["/plain", "/rewritten"] {
            let request = format!("GET {path} HTTP/1.1\r\nhost: a.test\r\n\r\n");
            let fewest = fewest_allocations(&runtime, address, 0, |client| {
                let head = client.send(&request, "body".len());
                assert_eq!(head.contains("xkey"), sites[0].forwards_tags(), "{head}");
                assert!(!head.contains(&url), "{head}");
            });
            assert_eq!(fewest, 0, "allocations in {REQUESTS} hits on {path} {step}");
        }
    }
    assert_eq!(origin.requests(), 2);
}

fn keeps_to_the_budgets(log: Option<&str>) {
    let runtime = runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let dir = tempfile::tempdir().unwrap();
    let origin = runtime.block_on(async {
        let origin = Origin::start().await.unwrap();
        for (path, length) in [("/small", SIZE), ("/larger", SIZE_LARGER)] {
            let response = MockResponse::pattern(&Pattern::new(length, length));
            origin.route(path, response.max_age(3_600).header("etag", "\"1\""));
        }
        origin
    });
    let sites = [Site::new("a", &["*"], &[&origin.url()])];
    let (address, _) = edge(&runtime, config(dir.path(), &sites, log));

    let mut over = Vec::new();
    for kind in &KINDS {
        let budget = u64::try_from(kind.budget * REQUESTS).unwrap();
        let body_bytes = usize::try_from(kind.body_bytes).unwrap();
        let fewest = fewest_allocations(&runtime, address, budget, |client| {
            let head = client.send(kind.request, body_bytes);
            assert!(head.starts_with(kind.status), "{}: {head}", kind.name);
        });
        if fewest > budget {
            over.push(format!("{}: {fewest}, budget {budget}", kind.name));
        }
    }
    assert!(over.is_empty(), "allocations in {REQUESTS} hits: {over:#?}");
    // Everything but the first request for each object was a hit.
    assert_eq!(origin.requests(), 2);
}
