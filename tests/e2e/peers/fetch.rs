//! Sharing between edges: each object is fetched from the origin once.

use anyhow::ensure;
use harness::{
    clients::{cache_status::Source, client::Client, mirror::Mirror},
    doubles::origin::{MockResponse, Origin},
    links::proxy::Conditions,
    nodes::{
        cluster::{EdgeLinks, HOST, Plan},
        process::eventually,
    },
    pattern::Pattern,
};
use site::rules::Shield;

use crate::{Docs, SECOND, heard_of, purge::completeness::purge, started, stored};

/// Returns the number of mirror files to use. `TESTS_MIRROR_FILES=1000000` selects all.
fn files_max() -> usize {
    let given = std::env::var_os("TESTS_MIRROR_FILES");
    given.map_or(1_500, |v| {
        v.to_str().expect("a number").parse().expect("a number")
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_site_crawled_through_one_edge_is_served_to_the_others_by_peers() {
    let docs = Docs::new().await;
    let mirror = Mirror::of(&docs.root, files_max()).unwrap();
    let plan = Plan::new(3, &docs.origin.url());
    // Audits would add to the origin's request count.
    let plan = plan.edge_setting("peer", "audits", false);
    let cluster = started(plan).await;
    cluster.settled().await.unwrap();
    let [one, two, three] = &cluster.edges[..] else {
        unreachable!()
    };

    let tally = mirror.fetch(&one.url(""), HOST, 8).await;
    println!("edge-1: {tally}");
    assert_eq!((tally.equal, tally.failed), (mirror.files(), 0), "{tally}");
    assert_eq!(tally.origin, mirror.files(), "{tally}");
    assert_eq!(docs.origin.requests(), mirror.files() as u64);

    for edge in [two, three] {
        let before = docs.origin.requests();
        heard_of(edge, "edge-1", mirror.files() as u64)
            .await
            .unwrap();
        let tally = mirror.fetch(&edge.url(""), HOST, 8).await;
        println!("{}: {tally}", edge.id);
        assert_eq!((tally.equal, tally.failed), (mirror.files(), 0), "{tally}");
        let requests = docs.origin.requests() - before;
        assert!(
            requests * 50 < mirror.files() as u64,
            "{requests} reached the origin; {tally}"
        );
        assert_eq!(
            (tally.unknown, tally.origin as u64),
            (0, requests),
            "{tally}"
        );
    }
    let again = mirror.fetch(&one.url(""), HOST, 8).await;
    assert_eq!(again.hits, mirror.files(), "{again}");
    eventually("the last response is counted", async || {
        let sent = one.metric("edge_response_bytes_total", &[]).await?;
        ensure!(sent >= 2.0 * mirror.bytes() as f64, "{sent}");
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_nearest_holder_is_used_and_another_source_when_it_is_unreachable() {
    let origin = Origin::start().await.unwrap();
    let body = Pattern::new(1, 3 << 20);
    // Frankfurt is nearer to Virginia than to Singapore.
    let cluster = started(Plan::new(3, &origin.url()).links(EdgeLinks::Perfect)).await;
    cluster.settled().await.unwrap();
    let [frankfurt, virginia, singapore] = &cluster.edges[..] else {
        unreachable!()
    };
    for path in ["/near", "/far", "/nobody"] {
        origin.route(path, MockResponse::pattern(&body).max_age(600));
    }
    for (path, holders) in [
        ("/near", &[virginia, singapore][..]),
        ("/far", &[singapore]),
    ] {
        for holder in holders {
            holder.get(path).await.unwrap();
            stored(holder, path).await;
        }
    }
    heard_of(frankfurt, "edge-2", 1).await.unwrap();
    heard_of(frankfurt, "edge-3", 2).await.unwrap();
    let before = origin.requests();

    let near = frankfurt.get("/near").await.unwrap();
    assert_eq!(near.body, body.bytes());
    assert!(
        matches!(near.cache_status().source(), Source::Peer(_)),
        "{:?}",
        near.cache_status()
    );
    let cut = Conditions {
        cut: true,
        ..Conditions::default()
    };
    cluster.link(0, 2).set(cut);
    let far = frankfurt.get("/far").await.unwrap();
    assert_eq!((far.status, far.body.len()), (200, 3 << 20));
    assert_eq!(far.body, body.bytes());
    // The only holder is unreachable, so this came from the origin, without an error for the client.
    assert_eq!(far.cache_status().source(), Source::Origin);
    assert_eq!(origin.requests(), before + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_holder_that_stalls_midway_does_not_affect_the_client() {
    let origin = Origin::start().await.unwrap();
    let body = Pattern::new(2, 8 << 20);
    origin.route(
        "/big",
        MockResponse::pattern(&body)
            .max_age(600)
            .header("etag", "\"v\""),
    );
    let plan = Plan::new(2, &origin.url()).links(EdgeLinks::Perfect);
    let cluster = started(plan.short_timeouts()).await;
    cluster.settled().await.unwrap();
    let [holder, requester] = &cluster.edges[..] else {
        unreachable!()
    };
    holder.get("/big").await.unwrap();
    stored(holder, "/big").await;
    heard_of(requester, "edge-1", 1).await.unwrap();
    // Limit the link to the holder to 2 MiB/s, so that it can fail in the middle of the body.
    let slow = Conditions::limited(2 << 20);
    cluster.link(1, 0).set(slow);
    let before = cluster.link(1, 0).response_bytes();
    let url = requester.url("/big");
    let fetching = tokio::spawn(async move { Client::new().digest(&url, &[("host", HOST)]).await });
    eventually("part of the body has arrived", async || {
        let bytes = cluster.link(1, 0).response_bytes() - before;
        anyhow::ensure!(bytes > 2 << 20, "{bytes}");
        Ok(())
    })
    .await
    .unwrap();
    assert!(!fetching.is_finished());
    cluster.link(1, 0).set(Conditions {
        stalled: true,
        ..slow
    });
    let response = fetching.await.unwrap().unwrap();
    assert_eq!((response.status, response.hash), (200, body.hash()));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_control_plane_ranks_by_distance_and_steers() {
    let origin = Origin::start().await.unwrap();
    origin.route("/a", MockResponse::bytes("a").max_age(60));
    let mut cluster = started(Plan::new(3, &origin.url())).await;
    cluster.settled().await.unwrap();
    let names = |response: &serde_json::Value, list: &str| -> Vec<String> {
        let list = response[list].as_array().cloned().unwrap_or_default();
        list.iter()
            .map(|p| p["id"].as_str().unwrap_or_default().to_owned())
            .collect()
    };
    let control = cluster.control();
    eventually("all peers are ranked", async || {
        let peers = control.get_admin("/v1/peers?node=edge-1").await?.json()?;
        // Virginia before Singapore, seen from Frankfurt.
        anyhow::ensure!(names(&peers, "peers") == ["edge-2", "edge-3"], "{peers}");
        Ok(())
    })
    .await
    .unwrap();
    // Addresses of well-known public resolvers, by the database that ships with the project.
    let edges = control
        .get_admin("/v1/edges?client=8.8.8.8")
        .await
        .unwrap()
        .json()
        .unwrap();
    assert_eq!(
        names(&edges, "edges").first().map(String::as_str),
        Some("edge-2"),
        "{edges}"
    );
    let nodes = control
        .get_admin("/v1/nodes")
        .await
        .unwrap()
        .json()
        .unwrap();
    assert_eq!(
        names(&nodes, "nodes"),
        ["control", "edge-1", "edge-2", "edge-3"]
    );

    let steer = control.steer.unwrap();
    let client = Client::new();
    let url = format!("http://{steer}/a?b=c");
    let steered = client.get_with(&url, &[("host", HOST)]).await.unwrap();
    assert_eq!(steered.status, 307);
    let location = steered.header("location").unwrap().to_owned();
    let ports: Vec<_> = cluster.edges.iter().map(|e| e.http.port()).collect();
    assert!(
        ports
            .iter()
            .any(|p| location == format!("http://{HOST}:{p}/a?b=c")),
        "{location}"
    );
    let stranger = client
        .get_with(&url, &[("host", "elsewhere.test")])
        .await
        .unwrap();
    assert!((400..500).contains(&stranger.status), "{}", stranger.status);
}

/// A peer behind a slow link does not make requests slower than the origin. After a few requests, the origin comes
/// first; the peer is only tried occasionally, and when the origin fails.
#[tokio::test(flavor = "multi_thread")]
async fn slow_peers_are_used_when_the_origin_fails() {
    const OBJECTS: usize = 80;
    let origin = Origin::start().await.unwrap();
    for n in 0..OBJECTS {
        origin.route(
            &format!("/held/{n}"),
            MockResponse::bytes("held").max_age(600),
        );
        origin.route(
            &format!("/new/{n}"),
            MockResponse::bytes("new").max_age(600),
        );
    }
    let mut plan = Plan::new(2, &origin.url()).links(EdgeLinks::Perfect);
    plan.measures_distances = true;
    let cluster = started(plan.site(|site| site.shield = Some(Shield::None))).await;
    cluster.settled().await.unwrap();
    let [holder, requester] = &cluster.edges[..] else {
        unreachable!()
    };
    for n in 0..OBJECTS {
        holder.get(&format!("/held/{n}")).await.unwrap();
    }
    heard_of(requester, "edge-1", OBJECTS as u64).await.unwrap();
    // 100 ms each way to the peer, while the origin is next door.
    let slow = Conditions::delay(SECOND / 10);
    cluster.link(1, 0).set(slow);
    eventually("the distance of the peer is known", async || {
        let peers = requester.get_admin("/peers").await?.json()?;
        let peer = &peers["peers"][0];
        let distance = peer["rtt_ms"].as_f64().unwrap_or_default();
        ensure!(distance > 150.0 && peer["ejected"] == false, "{peers}");
        Ok(())
    })
    .await
    .unwrap();
    for n in 0..10 {
        let response = requester.get(&format!("/new/{n}")).await.unwrap();
        assert_eq!(response.cache_status().source(), Source::Origin);
    }
    let mut from_peer = Vec::new();
    for n in 0..OBJECTS - 1 {
        let response = requester.get(&format!("/held/{n}")).await.unwrap();
        assert_eq!((response.status, &*response.text()), (200, "held"));
        if matches!(response.cache_status().source(), Source::Peer(_)) {
            from_peer.push(n);
        }
    }
    let reported = requester.explain("/held/x").await.unwrap();
    assert!(from_peer.is_empty(), "{from_peer:?} {reported}");

    let last = format!("/held/{}", OBJECTS - 1);
    let reported = requester.explain(&last).await.unwrap();
    assert_eq!(reported["order"]["order"], "origin_first", "{reported}");
    let then = reported["then"].as_str().unwrap();
    assert!(
        then.ends_with("or from \"edge-1\" if that fails"),
        "{reported}"
    );
    assert!(
        reported["why"].to_string().contains("peers take"),
        "{reported}"
    );
    let orders = requester.metric("edge_fill_orders_total", &["first=\"origin\""]);
    assert!(orders.await.unwrap() > 30.0);

    origin.route(&last, MockResponse::status(503));
    let rescued = requester.get(&last).await.unwrap();
    assert_eq!((rescued.status, &*rescued.text()), (200, "held"));
    assert!(matches!(rescued.cache_status().source(), Source::Peer(_)));
    // If no peer has the object either, the client gets the origin's error.
    origin.route("/new/20", MockResponse::status(503));
    assert_eq!(requester.get("/new/20").await.unwrap().status, 503);
}

/// A peer that lists a purged object may still have the old version, so the origin comes first.
#[tokio::test(flavor = "multi_thread")]
async fn after_a_purge_peers_are_used_only_when_the_origin_fails() {
    let origin = Origin::start().await.unwrap();
    let plan = Plan::new(4, &origin.url()).edge_setting("peer", "audits", false);
    let mut cluster = started(plan.site(|site| site.shield = Some(Shield::None))).await;
    cluster.settled().await.unwrap();
    origin.route("/a", MockResponse::bytes("held").max_age(600));
    purge(cluster.control()).await;
    let [holder, first, second, third] = &cluster.edges[..] else {
        unreachable!()
    };
    holder.get("/a").await.unwrap();
    for requester in [first, second, third] {
        heard_of(requester, "edge-1", 1).await.unwrap();
    }
    let response = first.get("/a").await.unwrap();
    assert_eq!(response.cache_status().source(), Source::Origin);

    let invalid = MockResponse::bytes("").header("content-length", "many");
    for (requester, failure) in [(second, MockResponse::status(503)), (third, invalid)] {
        origin.route("/a", failure);
        let response = requester.get("/a").await.unwrap();
        assert_eq!((response.status, &*response.text()), (200, "held"));
        assert!(matches!(response.cache_status().source(), Source::Peer(_)));
    }
}

/// Once two nodes of a region have requested an object, it is offered to the others, which prefetch it.
#[tokio::test(flavor = "multi_thread")]
async fn an_object_that_is_hot_in_a_region_is_prefetched() {
    let origin = Origin::start().await.unwrap();
    let body = Pattern::new(3, 300_000);
    origin.route("/hot", MockResponse::pattern(&body).max_age(600));
    let mut plan = Plan::new(4, &origin.url()).site(|site| site.shield = Some(Shield::None));
    plan.regions = vec![plan.regions[0]; 4];
    let cluster = started(plan).await;
    cluster.settled().await.unwrap();
    let [holder, one, two, other] = &cluster.edges[..] else {
        unreachable!()
    };
    holder.get("/hot").await.unwrap();
    stored(holder, "/hot").await;
    for edge in [one, two, other] {
        heard_of(edge, "edge-1", 1).await.unwrap();
    }
    // Concurrently, so that neither can fetch it from the other.
    for response in <[_; 2]>::from(tokio::join!(one.get("/hot"), two.get("/hot"))) {
        let response = response.unwrap();
        assert_eq!(response.body, body.bytes());
        assert_eq!(
            response.cache_status().source(),
            Source::Peer("edge-1".into())
        );
    }
    eventually("the fourth edge has prefetched", async || {
        let warmed = other.metric("edge_warmed_total", &[]).await?;
        anyhow::ensure!(warmed > 0.5, "{warmed}");
        Ok(())
    })
    .await
    .unwrap();
    let response = other.get("/hot").await.unwrap();
    assert_eq!(response.cache_status().source(), Source::Hit);
    assert_eq!(response.body, body.bytes());
    assert_eq!(origin.requests(), 1);
    eventually("one offer was accepted", async || {
        let taken = holder.metric("edge_offers_total", &["result=\"taken\""]);
        let taken = taken.await?;
        ensure!((taken - 1.0).abs() < 0.5, "{taken}");
        Ok(())
    })
    .await
    .unwrap();
    // Edges that requested the object are not offered it.
    for edge in [one, two] {
        let warmed = edge.metric("edge_warmed_total", &[]).await.unwrap();
        assert!(warmed < 0.5, "{warmed}");
    }
}
