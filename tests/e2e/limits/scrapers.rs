//! Scrapers overload an origin behind three edges. `tests/bench/overload` measures the response times.

use std::{net::IpAddr, sync::Mutex, time::Duration};

use anyhow::{Context as _, Result, ensure};
use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use futures_util::future::join_all;
use harness::{
    clients::{
        client::{Client, Response},
        wire::Wire,
    },
    doubles::origin::{MockResponse, Origin, ReceivedRequest},
    external::browser::Page,
    nodes::{
        cluster::{Cluster, HOST, Plan},
        process::eventually,
    },
};
use http::Method;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::{
    SECOND, installed,
    operations::doctor::doctor_prints,
    reached,
    sites::rules::{apply_rules, edge_with_rules},
    started,
};

pub(crate) const BROWSER: [(&str, &str); 2] = [
    (
        "user-agent",
        "Mozilla/5.0 (X11; Linux x86_64) Firefox/140.0",
    ),
    ("accept", "text/html,*/*;q=0.8"),
];
const GIT: [(&str, &str); 1] = [("user-agent", "git/2.47")];
const SESSION: &str = "session=5d41402abc4b2a76";
/// The time that the origin's only worker needs for a commit page, and the pause between the scraper's requests.
const COMMIT_TIME: Duration = Duration::from_millis(150);
const SCRAPER_PAUSE: Duration = Duration::from_millis(25);

/// Starts three edges with these `rules`, in front of a forge with one worker.
async fn forge(rules: &str) -> (Origin, Cluster) {
    let free_at = Mutex::new(Instant::now());
    let respond = move |request: &ReceivedRequest| {
        let page = MockResponse::bytes("<p>Page")
            .header("content-type", "text/html")
            .header("cache-control", "private");
        let response = match request.path() {
            "/user/login" => MockResponse::status(303)
                .header("location", "/")
                .header("set-cookie", format!("{SESSION}; HttpOnly")),
            "/about" if request.header("cookie").is_some() => MockResponse::status(400),
            "/site.css" => MockResponse::bytes("p {}")
                .header("content-type", "text/css")
                .max_age(600),
            path if path.starts_with("/commit/") => {
                let mut free_at = free_at.lock().unwrap();
                *free_at = free_at.max(Instant::now()) + COMMIT_TIME;
                page.head_after(*free_at - Instant::now())
            }
            path if path.starts_with("/slow/") => page.head_after(SECOND),
            _ => page,
        };
        response.into()
    };
    let origin = Origin::start_by(([127, 0, 0, 1], 0).into(), respond)
        .await
        .unwrap();
    let plan = Plan::new(3, &origin.url()).site(|site| {
        site.shield = None;
        apply_rules(site, rules);
    });
    let cluster = started(plan).await;
    cluster.settled().await.unwrap();
    (origin, cluster)
}

/// A client with an address of its own, which always uses the same edge.
struct Visitor {
    client: Client,
    url: String,
}

impl Visitor {
    fn new(cluster: &Cluster, network: u8, number: u16) -> Self {
        let [high, low] = number.to_be_bytes();
        let edge = &cluster.edges[usize::from(number) % cluster.edges.len()];
        Self {
            client: Client::bound_to(IpAddr::from([127, network, high, low])),
            url: format!("http://{}", edge.http),
        }
    }

    async fn send(&self, method: Method, path: &str, headers: &[(&str, &str)]) -> Result<Response> {
        let headers = [&[("host", HOST)], headers].concat();
        let body = if method == Method::POST { "a=1" } else { "" };
        let url = format!("{}{path}", self.url);
        self.client
            .send(method, &url, &headers, Bytes::from(body))
            .await
    }

    /// Requests a page, and solves a challenge if there is one.
    async fn browse(&self, path: &str) -> Result<Response> {
        let response = self.send(Method::GET, path, &BROWSER).await?;
        if response.status != 403 {
            return Ok(response);
        }
        let cookie = solve(&response.text())?;
        let headers = [&BROWSER[..], &[("cookie", &cookie)]].concat();
        self.send(Method::GET, path, &headers).await
    }

    /// Requests a commit page that nobody else does.
    async fn commit(&self, headers: &[(&str, &str)]) -> Result<Response> {
        let path = format!("/commit/{}", rand::random::<u64>());
        self.send(Method::GET, &path, headers).await
    }

    /// Checks that many commit pages in a row are served, which they are not by luck.
    async fn is_served(&self, headers: &[(&str, &str)]) -> Result<()> {
        for _ in 0..6 {
            let status = self.commit(headers).await?.status;
            ensure!(status == 200, "{status}");
        }
        Ok(())
    }
}

/// Requests `count` commit pages, each from a new address, and returns the statuses.
async fn scrape(cluster: &Cluster, count: u16) -> Vec<u16> {
    let mut requests = JoinSet::new();
    for number in 1..=count {
        let scraper = Visitor::new(cluster, 4, number);
        requests
            .spawn(async move { Ok::<_, anyhow::Error>(scraper.commit(&BROWSER).await?.status) });
        sleep(SCRAPER_PAUSE).await;
    }
    let statuses = requests.join_all().await.into_iter();
    statuses.map(|status| status.unwrap()).collect()
}

/// Returns the cookie that the script of a challenge page would set.
pub(crate) fn solve(page: &str) -> Result<String> {
    let attribute = |name: &str| page.split_once(name)?.1.split('"').nth(1);
    let ticket = attribute("data-ticket=").context("no ticket")?;
    let bits: u32 = attribute("data-bits=").context("no difficulty")?.parse()?;
    let mut values = (0..).map(|number| format!("{ticket}.{number}"));
    let value = values.find(|value| {
        let hash = digest(&SHA256, value.as_bytes());
        let hash = hash.as_ref();
        u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]).leading_zeros() >= bits
    });
    Ok(format!("cdn_challenge={}", value.context("no solution")?))
}

#[tokio::test(flavor = "multi_thread")]
async fn people_come_first_while_scrapers_overload_the_origin() {
    // The challenge must work although the origin does not get the agent.
    let (_origin, cluster) = forge("privacy.user_agent = false").await;
    let control = cluster.control.as_ref().unwrap();
    let member = Visitor::new(&cluster, 1, 1);
    member
        .send(Method::POST, "/user/login", &BROWSER)
        .await
        .unwrap();
    let reader = Visitor::new(&cluster, 1, 2);
    for path in ["/", "/site.css"] {
        reader.send(Method::GET, path, &BROWSER).await.unwrap();
    }
    for _ in 0..3 {
        reader.is_served(&BROWSER).await.unwrap();
    }
    let stranger = || Visitor::new(&cluster, 4, rand::random_range(30_000..60_000));

    let during = async {
        let made_up = [
            ("cookie", "session=0123456789abcdef"),
            ("referer", "http://www.example.test/"),
        ];
        let made_up = [&BROWSER[..], &made_up].concat();
        let solved = eventually("a new browser is challenged", async || {
            let response = stranger().commit(&made_up).await?;
            ensure!(response.status == 403, "{}", response.status);
            solve(&response.text())
        });
        let solved = solved.await.unwrap();
        let solved = [&BROWSER[..], &[("cookie", &solved)]].concat();
        // The session and the solved challenge count at any address.
        let moved = Visitor::new(&cluster, 2, 1);
        let signed_in = [("cookie", SESSION)];
        for (visitor, headers) in [
            (&moved, &signed_in[..]),
            (&reader, &BROWSER),
            (&stranger(), &solved),
        ] {
            visitor.is_served(headers).await.unwrap();
        }
        let about = stranger()
            .send(Method::GET, "/about", &solved)
            .await
            .unwrap();
        assert_eq!(about.status, 200, "the origin has got the cookie");
        let others = [(Method::GET, &GIT[..]), (Method::POST, &BROWSER)];
        for (method, headers) in others {
            let response = stranger().send(method, "/commit/1", headers).await.unwrap();
            assert_eq!(response.status, 200);
        }
        doctor_prints(control, &["is overloaded by requests for /commit/*"], &[]).await;
    };
    tokio::select! {
        _ = scrape(&cluster, 20_000) => panic!("the scraper has ended"),
        () = during => {}
    }

    doctor_prints(control, &["origin_workers = "], &["is overloaded"]).await;
    let served = eventually("the challenges end", async || {
        stranger().is_served(&BROWSER).await
    });
    served.await.unwrap();
}

/// Starts an edge whose only origin slot is taken until the sender says otherwise, so that it challenges new browsers.
async fn full_origin() -> (Origin, Cluster, watch::Sender<bool>, Wire) {
    let (origin, cluster) =
        edge_with_rules("origin_concurrency = 1\norigin_queue_timeout = '1m'").await;
    let (release, released) = watch::channel(false);
    origin.route("/busy", MockResponse::status(204).held(released));
    let page = MockResponse::bytes("<p>Welcome").header("content-type", "text/html");
    origin.route("/page", page.header("cache-control", "private"));
    let mut busy = Wire::open(cluster.edges[0].http).await.unwrap();
    busy.send(format!("GET /busy HTTP/1.1\r\nHost: {HOST}\r\n\r\n"))
        .await
        .unwrap();
    reached(&origin, "/busy", 1).await;
    (origin, cluster, release, busy)
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs Chromium")]
async fn a_browser_passes_the_challenge_with_its_referer_even_without_javascript() {
    for has_scripts in [true, false] {
        let (origin, cluster, release, _busy) = full_origin().await;
        let edge = &cluster.edges[0];
        let newsletter = Origin::start().await.unwrap();
        let link =
            format!("<meta http-equiv=refresh content='0; url=http://{HOST}/page?a=1#part'>");
        newsletter.route(
            "/",
            MockResponse::bytes(link).header("content-type", "text/html"),
        );
        let resolver = format!(
            "--host-resolver-rules=MAP mail.test {}, MAP * {}",
            newsletter.address(),
            edge.http
        );
        let scripts = format!("--blink-settings=scriptEnabled={has_scripts}");
        let mut page = Page::start_with(&installed("chromium"), &[&resolver, &scripts])
            .await
            .unwrap();
        page.open("http://mail.test/").await.unwrap();
        let reloaded = eventually("the browser waits after its challenge", async || {
            ensure!(
                edge.metric("edge_shed_total", &["reason=\"origin-overloaded\""])
                    .await?
                    >= 1.0
            );
            ensure!(edge.metric("edge_origin_queue", &[]).await? >= 1.0);
            Ok(())
        });
        reloaded.await.unwrap();
        release.send_replace(true);
        reached(&origin, "/page", 1).await;
        let request = &origin.received("/page")[0];
        assert_eq!(request.header("referer"), Some("http://mail.test/"));
        page.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_overload_protection_all_requests_reach_the_origin() {
    let (origin, cluster) = forge("overload_protection = false").await;
    let scraping = scrape(&cluster, 400);
    let arrived = eventually("the origin has a backlog", async || {
        ensure!(origin.pending_max() > 200, "{}", origin.pending_max());
        Ok(())
    });
    tokio::select! {
        statuses = scraping => panic!("no backlog: {statuses:?}"),
        arrived = arrived => arrived.unwrap(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_burst_at_a_slow_origin_is_served_after_a_start() {
    let (_origin, cluster) = forge("").await;
    let visits = (1..=150).map(async |number| {
        let visitor = Visitor::new(&cluster, 1, number);
        for page in 0..5 {
            let path = format!("/slow/{number}/{page}");
            let response = visitor.browse(&path).await.unwrap();
            assert_eq!(response.status, 200, "{}", response.text());
        }
    });
    join_all(visits).await;
}

/// Opens a slow page for each of these visitors at once.
async fn all_are_served(cluster: &Cluster, numbers: impl Iterator<Item = u16>) {
    let visits = numbers.map(async |number| {
        let visitor = Visitor::new(cluster, 1, number);
        let response = visitor.browse(&format!("/slow/{number}")).await.unwrap();
        assert_eq!(response.status, 200, "{}", response.text());
    });
    join_all(visits).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_edges_together_keep_to_the_declared_workers_and_refuse_nobody() {
    let (origin, cluster) = forge("origin_workers = 4").await;
    all_are_served(&cluster, 1..=3).await;
    all_are_served(&cluster, 4..=40).await;
    // A queue on each edge would allow 12. Edges make up for their round trips, which a busy machine lengthens.
    let most = origin.pending_max();
    assert!((4..8).contains(&most), "{most}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_other_edges_go_on_whichever_edge_is_killed() {
    for killed in 0..3 {
        let (_origin, mut cluster) = forge("origin_workers = 4").await;
        all_are_served(&cluster, 1..=6).await;
        cluster.edges[usize::from(killed)].kill9().await.unwrap();
        all_are_served(&cluster, (7..=18).filter(|number| number % 3 != killed)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_leave_the_queue_of_a_shield_with_their_clients() {
    let (origin, cluster) = forge("origin_workers = 1").await;
    let paths = Vec::from_iter((0..60).map(|number| format!("/slow/{number}")));
    let visits = (1..)
        .zip(&paths)
        .map(async |(number, path)| Visitor::new(&cluster, 1, number).browse(path).await);
    let queued = async || {
        let mut sum = 0.0;
        for edge in &cluster.edges {
            sum += edge.metric("edge_origin_queue", &[]).await?;
        }
        anyhow::Ok(sum)
    };
    let waiting = eventually("the browsers wait after their challenges", async || {
        ensure!(origin.requests() > 3 && queued().await? > 30.0);
        Ok(())
    });
    tokio::select! {
        _ = join_all(visits) => panic!("all were served"),
        waiting = waiting => waiting.unwrap(),
    }
    let before = origin.requests();
    let left = eventually("the queue is empty", async || {
        ensure!(queued().await? < 0.5);
        Ok(())
    });
    left.await.unwrap();
    assert!(origin.requests() < before + 10);
}
