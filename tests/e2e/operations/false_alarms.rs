//! No single visitor or URL raises a finding or moves shields, and yet an outage of a quiet site is reported.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use anyhow::{Context as _, ensure};
use harness::{
    doubles::origin::{MockResponse, Origin, ReceivedRequest},
    nodes::{
        cluster::{Cluster, Plan},
        process::eventually,
    },
};
use http::Method;
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::{SECOND, operations::doctor::doctor_finds, security::tokens::call, started};

/// A site, its number of visitors, the paths that they poll, and the status that these begin to have.
type Case = (&'static str, u8, &'static [&'static str], u16);

/// A status that stands for a truncated body.
const TRUNCATED: u16 = 0;
/// A path that never fails.
const WORKING: &str = "/working";
const HARMLESS: [Case; 7] = [
    ("session", 1, &["/", "/unread", "/feed"], 401),
    ("broadcast", 3, &["/v.m3u8", "/a.m3u8", "/1.ts"], 404),
    ("index", 1, &["/"], 403),
    ("private", 1, &["/", "/cdn-check", "/feed"], 403),
    ("page", 3, &["/feed", WORKING], 500),
    ("scanner", 1, &["/a", "/b", "/c"], 500),
    ("file", 3, &["/a", WORKING], TRUNCATED),
];
const OUTAGES: [Case; 6] = [
    ("wiki", 2, &["/w?a", "/w?b", "/w?c", WORKING], 500),
    ("impatient", 2, &["/"], 408),
    ("crashed", 1, &["/"], 500),
    ("partial", 2, &["/a", "/b", "/c"], 500),
    ("emptied", 1, &["/a", "/b", "/c"], 404),
    ("locked", 2, &["/"], 401),
];

#[tokio::test(flavor = "multi_thread")]
async fn outages_are_reported_but_errors_of_one_visitor_or_url_are_not() {
    let is_failing = Arc::new(AtomicBool::new(false));
    let switch = is_failing.clone();
    let respond = move |request: &ReceivedRequest| {
        application(request, switch.load(Ordering::Relaxed)).into()
    };
    let origin = Origin::start_by(([127, 0, 0, 1], 0).into(), respond)
        .await
        .unwrap();
    let plan = Plan::new(2, &origin.url()).control_setting("origins", "allow_private", true);
    let cluster = started(plan).await;
    let control = cluster.control.as_ref().unwrap();
    for (name, ..) in cases() {
        let site = json!({"hosts": [format!("{name}.test")], "origins": [origin.url()]});
        let response = call(
            control,
            Method::PUT,
            &format!("/v1/sites/{name}"),
            None,
            &site,
        )
        .await;
        assert_eq!(response.status, 201, "{}", response.text());
    }
    let served = eventually("all sites are served", async || {
        ensure!(visit_all(&cluster).await);
        Ok(())
    });
    served.await.unwrap();

    is_failing.store(true, Ordering::Relaxed);
    let visiting = async {
        loop {
            visit_all(&cluster).await;
            sleep(SECOND / 2).await;
        }
    };
    // The outages begin last, so false alarms would appear no later.
    let outages = BTreeSet::from(OUTAGES.map(|(name, ..)| name));
    let reported = eventually("the outages are reported", async || {
        let report = control.get_admin("/v1/doctor").await?.json()?;
        let problems = report["problems"].as_array().context("no report")?.iter();
        let sites = BTreeSet::from_iter(
            problems.filter_map(|one| one["href"].as_str()?.strip_prefix("#/sites/")),
        );
        assert!(sites.is_subset(&outages), "{report}");
        ensure!(sites == outages, "{report}");
        Ok(())
    });
    tokio::select! {
        result = reported => result.unwrap(),
        () = visiting => {}
    }
    for edge in &cluster.edges {
        assert!(edge.log().matching("origin refuses this edge").is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_bodies_are_reported_although_visitors_leave_before_the_timeout() {
    let origin = Origin::start().await.unwrap();
    origin.route(
        "/",
        MockResponse::bytes("page")
            .header("cache-control", "no-store")
            .slowly(1, 600 * SECOND),
    );
    let cluster = started(Plan::new(1, &origin.url())).await;
    let visit = async |agent| {
        let headers = [("user-agent", agent)];
        assert!(
            timeout(6 * SECOND, cluster.edges[0].get_with("/", &headers))
                .await
                .is_err()
        );
    };
    let visiting = async {
        loop {
            tokio::join!(visit("Firefox"), visit("Safari"));
        }
    };
    tokio::select! {
        _ = doctor_finds(cluster.control.as_ref().unwrap(), &["give up waiting for the rest"]) => {}
        () = visiting => {}
    }
}

fn cases() -> impl Iterator<Item = Case> {
    HARMLESS.into_iter().chain(OUTAGES)
}

fn application(request: &ReceivedRequest, is_failing: bool) -> MockResponse {
    let site = request
        .header("host")
        .and_then(|host| host.strip_suffix(".test"));
    let case = cases().find(|(name, _, paths, _)| {
        site == Some(name)
            && paths
                .iter()
                .any(|url| url.split('?').next() == Some(request.path()))
    });
    let response = MockResponse::bytes("page").header("cache-control", "no-store");
    match case.filter(|_| is_failing && request.path() != WORKING) {
        Some((.., TRUNCATED)) => response.cut_after(1),
        Some((.., status)) => response.with_status(status),
        None => response,
    }
}

/// Lets each visitor request each path, and returns whether all have succeeded. Visitors alternate between the edges.
async fn visit_all(cluster: &Cluster) -> bool {
    let mut are_served = true;
    for (name, visitors, paths, _) in cases() {
        for (visitor, edge) in (0..visitors).zip(cluster.edges.iter().cycle()) {
            let host = format!("{name}.test");
            let agent = format!("Firefox/{visitor}");
            let headers = [
                ("host", &*host),
                ("user-agent", &agent),
                ("cookie", "session=1"),
            ];
            for path in paths {
                let response = edge.get_with(path, &headers).await;
                are_served &= response.is_ok_and(|response| response.status == 200);
            }
        }
    }
    are_served
}
