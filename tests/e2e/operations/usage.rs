//! Usage reports match the edges' counters to the request and the byte, through any failure of edges and control
//! planes.

use std::{ops::AddAssign, process::Stdio};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use crypto::secret::ClusterSecret;
use harness::{
    clients::client::{Client, get_h2c},
    doubles::{
        origin::{MockResponse, Origin, Script},
        traffic::{report, summary},
    },
    external::etcd::Etcd,
    nodes::{
        cluster::{Cluster, HOST, Node, Plan, set},
        process::eventually,
    },
    pattern::Pattern,
};
use http::Method;
use runtime::clock::Clock;
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    process::Command,
    time::{sleep, timeout},
};
use wire::Summaries;

use crate::{
    SECOND, installed,
    operations::access_log::{LARGE, access, lines, tunnel},
    security::tokens::{call, command, create_token},
    sites::registry,
    started,
};

/// The usage totals that edges have counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct UsageCounters {
    requests: u64,
    bytes: u64,
    origin_bytes: u64,
}

impl AddAssign for UsageCounters {
    fn add_assign(&mut self, other: Self) {
        self.requests += other.requests;
        self.bytes += other.bytes;
        self.origin_bytes += other.origin_bytes;
    }
}

impl UsageCounters {
    async fn from_metrics(edge: &Node, site: &str) -> Result<Self> {
        let site = format!("site=\"{site}\"");
        let count = async |name| anyhow::Ok(edge.metric(name, &[&site]).await? as u64);
        Ok(Self {
            requests: count("edge_requests_total").await?,
            bytes: count("edge_response_bytes_total").await?,
            origin_bytes: count("edge_origin_response_bytes_total").await?,
        })
    }

    fn from_json(response: &Value) -> Result<Self> {
        let number = |name: &str| {
            response[name]
                .as_u64()
                .with_context(|| format!("no {name}: {response}"))
        };
        Ok(Self {
            requests: number("requests")?,
            bytes: number("bytes")?,
            origin_bytes: number("origin_bytes")?,
        })
    }
}

/// A cluster, and the final counters of its processes that have exited.
struct Stage {
    origin: Origin,
    cluster: Cluster,
    before: UsageCounters,
}

impl Stage {
    async fn new(change: impl FnOnce(&mut Plan)) -> Self {
        let origin = Origin::start().await.unwrap();
        origin.route("/a", MockResponse::bytes("a page").max_age(600));
        origin.route(
            "/large",
            MockResponse::pattern(&Pattern::new(1, 3 << 20)).max_age(600),
        );
        origin.route(
            "/private",
            MockResponse::bytes("mine").header("cache-control", "no-store"),
        );
        origin.route("/broken", MockResponse::bytes("no").with_status(500));
        let mut plan = Plan::new(2, &origin.url());
        change(&mut plan);
        let cluster = started(plan).await;
        cluster.settled().await.unwrap();
        Self {
            origin,
            cluster,
            before: UsageCounters::default(),
        }
    }

    /// Requests of every kind.
    async fn visit(&self, rounds: usize) {
        let client = Client::new();
        for edge in &self.cluster.edges {
            for _ in 0..rounds {
                for path in ["/a", "/a?b", "/large", "/private", "/broken", "/none"] {
                    edge.get(path).await.unwrap();
                }
                edge.get_with("/large", &[("range", "bytes=5-1000004")])
                    .await
                    .unwrap();
                get_h2c(edge.http, HOST, "/a").await.unwrap();
                let host = [("host", HOST)];
                for method in [Method::HEAD, Method::POST] {
                    let url = edge.url("/a");
                    let sent = client.send(method, &url, &host, Bytes::new());
                    sent.await.unwrap();
                }
                // A request for an unknown site, and a client that disconnects early.
                edge.get_with("/a", &[("host", "nobody.test")])
                    .await
                    .unwrap();
                drop(client.begin_get(&edge.url("/large"), &host).await.unwrap());
            }
        }
    }

    /// Sums the edges' counters for the site, including those from before restarts.
    async fn counted(&self) -> Result<UsageCounters> {
        let mut sum = self.before;
        for edge in &self.cluster.edges {
            sum += UsageCounters::from_metrics(edge, "site").await?;
        }
        Ok(sum)
    }

    /// Saves an edge's counters before a restart resets them.
    async fn save_counters(&mut self, edge: usize) {
        // The edge may not have counted its last response yet.
        sleep(SECOND / 2).await;
        self.before += UsageCounters::from_metrics(&self.cluster.edges[edge], "site")
            .await
            .unwrap();
    }

    /// Waits until `control` reports what the edges have counted.
    async fn wait_for_usage(&self, control: &Node, token: Option<&str>) -> Value {
        let agrees = eventually("usage matches the edges' counters", async || {
            let path = "/v1/usage?site=site";
            let response = call(control, Method::GET, path, token, &Value::Null)
                .await
                .json()?;
            let reported = UsageCounters::from_json(&response)?;
            let counted = self.counted().await?;
            ensure!(reported == counted, "{reported:?}, not {counted:?}");
            Ok(response)
        });
        agrees.await.unwrap()
    }

    fn control(&self) -> &Node {
        self.cluster.control.as_ref().unwrap()
    }
}

/// Runs a CLI command that must succeed, and returns its output.
async fn succeeds(control: &Node, arguments: &[&str]) -> String {
    let (code, output) = command(control, arguments, None).await;
    assert_eq!(code, 0, "{arguments:?}: {output}");
    output
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a large volume"]
async fn usage_equals_the_counters_through_restarts_upgrades_and_crashes() {
    let mut stage = Stage::new(|_| {}).await;
    stage.visit(8).await;
    stage.wait_for_usage(stage.control(), None).await;

    // An edge reports its remaining usage when it shuts down.
    stage.visit(2).await;
    stage.save_counters(0).await;
    stage.cluster.edges[0].terminate().await.unwrap();
    stage.cluster.edges[0].start().await.unwrap();
    stage.visit(1).await;
    stage.wait_for_usage(stage.control(), None).await;

    stage.visit(1).await;
    stage.save_counters(1).await;
    let mut old = stage.cluster.edges[1].upgrade().await.unwrap();
    stage.cluster.edges[1].ready().await.unwrap();
    old.wait().await.unwrap();
    stage.wait_for_usage(stage.control(), None).await;

    // A killed control plane loses what was not on disk, and the edges send it again.
    stage.visit(2).await;
    stage.wait_for_usage(stage.control(), None).await;
    stage.cluster.control().kill9().await.unwrap();
    stage.visit(2).await;
    stage.cluster.control().start().await.unwrap();
    stage.wait_for_usage(stage.control(), None).await;
    stage.cluster.control().terminate().await.unwrap();
    stage.cluster.control().start().await.unwrap();
    let usage = stage.wait_for_usage(stage.control(), None).await;

    // All output formats agree.
    let counted = stage.counted().await.unwrap();
    let days = usage["days"].as_array().unwrap().iter();
    let days: u64 = days.filter_map(|day| day["bytes"].as_u64()).sum();
    assert_eq!(days, counted.bytes, "{usage}");
    let edges = usage["nodes"].as_array().unwrap().iter();
    let edges: u64 = edges.filter_map(|edge| edge["requests"].as_u64()).sum();
    assert_eq!(edges, counted.requests, "{usage}");
    assert!(
        usage["hits"].as_u64().unwrap() > 0 && usage["p99"].as_f64().unwrap() > 0.0,
        "{usage}"
    );

    let control = stage.control();
    let json = succeeds(control, &["usage", "--site", "site", "--json"]).await;
    let json: Value = serde_json::from_str(&json).unwrap();
    assert_eq!(UsageCounters::from_json(&json).unwrap(), counted);
    let month = usage["month"].as_str().unwrap();
    let of_month = ["usage", "--site", "site", "--month", month];
    let text = succeeds(control, &of_month).await;
    assert!(
        text.contains("delivered to visitors") && text.contains("(UTC) so far"),
        "{text}"
    );
    let csv = succeeds(control, &["usage", "--csv"]).await;
    let row = csv
        .lines()
        .find(|line| line.starts_with("site,,20"))
        .unwrap();
    let cells: Vec<_> = row.split(',').collect();
    assert_eq!(cells[4], counted.requests.to_string(), "{csv}");
    assert_eq!(cells[6], counted.bytes.to_string(), "{csv}");
    assert!(
        csv.lines().any(|line| line.starts_with("(no site),,20")),
        "{csv}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: waits for real timeouts"]
async fn no_usage_is_lost_if_an_edge_restarts_while_the_control_plane_is_down() {
    let mut stage = Stage::new(|_| {}).await;
    stage.visit(1).await;
    stage.wait_for_usage(stage.control(), None).await;
    stage.cluster.control().terminate().await.unwrap();
    stage.visit(2).await;
    // Real time: the edge must fail to deliver two summaries.
    sleep(SECOND * 12).await;
    stage.visit(1).await;
    stage.save_counters(0).await;
    stage.cluster.edges[0].terminate().await.unwrap();
    stage.cluster.edges[0].start().await.unwrap();
    stage.visit(1).await;
    stage.cluster.control().start().await.unwrap();
    stage.wait_for_usage(stage.control(), None).await;
}

/// Transfers that a shutdown aborts are logged and counted too: one to a client that does not read, and a tunnel.
#[tokio::test(flavor = "multi_thread")]
async fn transfers_until_shutdown_are_in_the_access_log_and_the_usage() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("access.log");
    let mut stage = Stage::new(|plan| {
        let settings = &mut plan.edge_settings;
        let format = "$site $body_bytes_sent $uri";
        set(settings, "limits", "drain", "1s");
        // Both edges write to the same file.
        set(settings, "log", "access", access(log.display(), format));
    })
    .await;
    let large = MockResponse::pattern(&Pattern::new(1, LARGE));
    stage.origin.route("/endless", large.max_age(600));
    stage.origin.route("/chat", Script::Echo);
    stage.visit(1).await;
    let edge = &stage.cluster.edges[0];
    let client = Client::new();
    let url = edge.url("/endless");
    let stuck = client.begin_get(&url, &[("host", HOST)]).await.unwrap();
    let chat = tunnel(edge.http).await;
    stage.cluster.edges[0].terminate().await.unwrap();
    drop((stuck, chat));
    // Usage that the edge could not report before it exited is reported after the restart.
    stage.cluster.edges[0].start().await.unwrap();

    let agrees = eventually("usage matches the access log", async || {
        let lines = lines(&log);
        let of_site = lines.iter().filter_map(|line| line.strip_prefix("site "));
        let of_site: Vec<_> = of_site.collect();
        for cut in ["/endless", "/chat"] {
            ensure!(of_site.iter().any(|line| line.ends_with(cut)), "{lines:#?}");
        }
        let bytes = of_site.iter().filter_map(|line| line.split_once(' '));
        let bytes = bytes.filter_map(|(bytes, _)| bytes.parse::<u64>().ok());
        let logged = (of_site.len() as u64, bytes.sum::<u64>());
        let path = "/v1/usage?site=site";
        let response = call(stage.control(), Method::GET, path, None, &Value::Null).await;
        let reported = UsageCounters::from_json(&response.json()?)?;
        let reported = (reported.requests, reported.bytes);
        ensure!(reported == logged, "{reported:?}, not {logged:?}");
        Ok(())
    });
    agrees.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs etcd")]
async fn two_control_planes_report_the_same_usage_after_one_was_down() {
    let binary = installed("etcd");
    let etcd = Etcd::start(&binary, 1).await.unwrap();
    let mut stage = Stage::new(|plan| {
        plan.doubled = true;
        let store = ("store".into(), etcd.url().into());
        plan.control_settings.extend([store]);
        set(&mut plan.control_settings, "origins", "allow_private", true);
    })
    .await;
    let second = |stage: &mut Stage| stage.cluster.second.take().unwrap();
    stage.visit(2).await;
    let mut away = second(&mut stage);
    stage.wait_for_usage(stage.control(), None).await;
    stage.wait_for_usage(&away, None).await;
    away.terminate().await.unwrap();
    stage.visit(3).await;
    stage.wait_for_usage(stage.control(), None).await;
    away.start().await.unwrap();
    stage.wait_for_usage(&away, None).await;
}

/// Site name validation allows only one of the characters that start a spreadsheet formula: `-`.
#[tokio::test(flavor = "multi_thread")]
async fn site_names_cannot_inject_csv_formulas() {
    let origin = Origin::start().await.unwrap();
    origin.route("/", MockResponse::bytes("a").max_age(600));
    let cluster = registry::cluster(1, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    let site = registry::site(&origin);
    for name in ["=1+1", "+1", "@sum", "%3Cb%3E", "a%22b", "a%0Ab", "a,b"] {
        let path = format!("/v1/sites/{name}");
        let refused = call(control, Method::PUT, &path, None, &site).await;
        let reported = refused.text();
        assert!((400..500).contains(&refused.status), "{name}: {reported}");
    }
    registry::put(control, "-1-2", &site).await;
    registry::all_respond(&cluster, "/", 200).await;
    let listed = eventually("the site appears in the CSV", async || {
        let csv = succeeds(control, &["usage", "--csv"]).await;
        ensure!(csv.lines().any(|row| row.starts_with("'-1-2,,20")), "{csv}");
        Ok(())
    });
    listed.await.unwrap();
}

/// The screen is redrawn until the user presses `q`.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs script")]
async fn top_runs_in_a_terminal_until_q_is_pressed() {
    // Runs a command in a terminal of its own.
    let script = installed("script");
    let stage = Stage::new(|_| {}).await;
    stage.visit(1).await;
    let control = stage.control();
    let top = format!("{} top --api {}", control.binary.display(), control.url(""));
    let mut terminal = Command::new(script)
        .args(["-qefc", &top, "/dev/null"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut keys = terminal.stdin.take().unwrap();
    let mut screen = terminal.stdout.take().unwrap();
    let mut written: Vec<u8> = Vec::new();
    // Each screen begins at the top left.
    let screens = |written: &[u8]| String::from_utf8_lossy(written).matches("\x1b[H").count();
    while screens(&written) < 3 {
        let more = timeout(60 * SECOND, screen.read_buf(&mut written)).await;
        assert!(more.unwrap().unwrap() > 0, "top exited early: {written:?}");
    }
    keys.write_all(b"q").await.unwrap();
    let rest = timeout(60 * SECOND, screen.read_to_end(&mut written)).await;
    rest.unwrap().unwrap();
    let text = String::from_utf8_lossy(&written);
    assert!(text.contains("UTC, all sites: "), "{text}");
    assert!(terminal.wait().await.unwrap().success(), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn top_lists_urls_referrers_countries_and_errors_and_needs_read_access() {
    let proxy = vec!["127.0.0.1"];
    let stage = Stage::new(|plan| {
        set(&mut plan.edge_settings, "listen", "trusted_proxies", proxy);
    })
    .await;
    stage.visit(3).await;
    let linked = [
        ("referer", "https://search.test/?q=x"),
        ("x-forwarded-for", "193.0.6.139"),
    ];
    // Enough requests that sampling cannot miss them.
    for _ in 0..100 {
        let edge = &stage.cluster.edges[0];
        edge.get_with("/a", &linked).await.unwrap();
    }
    let control = stage.control();
    let top = eventually("the top lists are filled", async || {
        let top = control
            .get_admin("/v1/top?site=site&minutes=10")
            .await?
            .json()?;
        for (list, least) in [("urls", 5), ("referrers", 1), ("countries", 1)] {
            let length = top[list].as_array().map_or(0, Vec::len);
            ensure!(length >= least, "{list}: {top}");
        }
        ensure!(top["now"]["requests"].as_u64() > Some(0), "{top}");
        Ok(top)
    });
    let top = top.await.unwrap();
    let names = |list: &str| {
        let list = top[list].as_array().unwrap().iter();
        list.filter_map(|one| one["name"].as_str())
            .collect::<Vec<_>>()
    };
    assert!(names("urls").contains(&"http://site.test/a"), "{top}");
    assert_eq!(names("referrers"), ["search.test"], "{top}");
    assert_eq!(names("countries"), ["NL"], "{top}");
    assert!(
        names("errors").contains(&"500 http://site.test/broken"),
        "{top}"
    );
    assert!(
        !top.to_string().contains("a?b"),
        "queries may hold secrets: {top}"
    );
    let of_edge = "/v1/top?node=edge-1&minutes=10";
    let of_edge = control.get_admin(of_edge).await.unwrap().json().unwrap();
    assert_eq!(of_edge["nodes"][0]["name"], "edge-1", "{of_edge}");
    assert!(of_edge["urls"].is_array(), "{of_edge}");
    for path in ["/v1/usage", "/v1/top"] {
        let misnamed = control.get_admin(&format!("{path}?site=site.test")).await;
        let misnamed = misnamed.unwrap().text();
        let hint = "it is a host of the site site";
        assert!(misnamed.contains(hint), "{path}: {misnamed}");
    }
    let text = succeeds(control, &["top", "--once"]).await;
    for words in ["all sites: ", "\nedge-1 ", "\nsite ", "http://site.test/a"] {
        assert!(text.contains(words), "{words:?}: {text}");
    }
    assert!(!text.contains('\x1b'), "{text}");

    let ops = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
    let of = async |name, role: &[&str]| {
        let arguments = [&["--name", name, "--role"][..], role].concat();
        create_token(control, &arguments, Some(&ops)).await
    };
    let read = of("read", &["read"]).await;
    let purge = of("purge", &["purge", "--site", "site"]).await;
    for path in ["/v1/usage", "/v1/top"] {
        for (token, status) in [
            (Some(&ops), 200),
            (Some(&read), 200),
            (Some(&purge), 403),
            (None, 401),
        ] {
            let token = token.map(String::as_str);
            let response = call(control, Method::GET, path, token, &Value::Null).await;
            assert_eq!(response.status, status, "{path}: {}", response.text());
        }
    }
    drop(stage.origin);
}

/// Edges and sites of a large cluster.
const EDGES: usize = 200;
const SITES: usize = 1_000;
/// The control plane's memory limit: the records' size from docs/reference/usage.md, plus its base usage.
const RESIDENT_BYTES_MAX: u64 = 400 << 20;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a large volume"]
async fn usage_of_a_thousand_sites_on_two_hundred_edges_fits_in_memory() {
    let origin = Origin::start().await.unwrap();
    let mut cluster = started(Plan::new(1, &origin.url())).await;
    let secret = ClusterSecret::load(&cluster.secret).unwrap();
    let control = cluster.control.as_ref().unwrap();
    let mut requests = 0;
    for edge in 0..EDGES {
        let node = format!("far-{edge}").parse().unwrap();
        let summary = summary(edge, node, SITES, 1, Clock::system().unix_ms());
        requests += summary
            .sites
            .iter()
            .map(|site| site.traffic.requests)
            .sum::<u64>();
        let sent = Summaries {
            summaries: vec![summary],
            ..Summaries::default()
        };
        let taken = report(&control.url(""), &secret, None, &sent)
            .await
            .unwrap();
        assert_eq!(taken.received, 1);
    }
    let usage = control
        .get_admin("/v1/usage")
        .await
        .unwrap()
        .json()
        .unwrap();
    assert_eq!(usage["requests"], requests);
    let sites = usage["sites"].as_array().unwrap();
    assert_eq!(sites.len(), SITES, "the real edge has had no visitors");
    let of_site = control
        .get_admin("/v1/usage?site=customer-7")
        .await
        .unwrap()
        .json()
        .unwrap();
    assert_eq!(of_site["nodes"].as_array().unwrap().len(), EDGES);
    let resident = cluster.control().process().resident_bytes().unwrap();
    assert!(resident < RESIDENT_BYTES_MAX, "{} MB", resident >> 20);
    cluster.control().terminate().await.unwrap();
    cluster.control().start().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    let usage = control
        .get_admin("/v1/usage")
        .await
        .unwrap()
        .json()
        .unwrap();
    assert_eq!(usage["requests"], requests);
}
