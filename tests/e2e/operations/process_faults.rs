//! Killed or stopped processes and damaged files, none of which clients should notice.

use std::fs;

use anyhow::ensure;
use harness::{
    clients::{
        client::{Client, digest},
        mirror::Mirror,
    },
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{HOST, Plan},
        process::eventually,
    },
    pattern::Pattern,
};
use tokio::{sync::watch, time::timeout};

use crate::{Docs, SECOND, alone, heard_of, started, stored};

#[tokio::test(flavor = "multi_thread")]
async fn an_edge_killed_mid_mirror_causes_no_errors_and_restarts_warm() {
    let docs = Docs::new().await;
    let mirror = Mirror::of(&docs.root, 800).unwrap();
    let files = mirror.files();
    let mut cluster = started(Plan::new(2, &docs.origin.url())).await;
    cluster.settled().await.unwrap();
    let tally = mirror.fetch(&cluster.edges[0].url(""), HOST, 8).await;
    assert_eq!(tally.equal, files, "{tally}");
    let [victim, other] = &cluster.edges[..] else {
        unreachable!()
    };
    eventually("all files are on disk", async || {
        let held = victim
            .metric("edge_cache_objects", &["tier=\"disk\""])
            .await?;
        ensure!(held >= files as f64, "{held} of {files}");
        Ok(())
    })
    .await
    .unwrap();
    heard_of(other, "edge-1", files as u64).await.unwrap();

    let url = other.url("");
    // It runs in this task, so that it cannot end while the test is paused.
    let mut running = Box::pin(mirror.fetch(&url, HOST, 4));
    let mut from_peer = 0.0;
    while from_peer < files as f64 / 8.0 {
        // The mirror starts no request while the metric is read.
        let requests = other.metric("edge_peer_requests_total", &["peer=\"edge-1\""]);
        from_peer = requests.await.unwrap();
        if let Ok(tally) = timeout(SECOND / 100, &mut running).await {
            panic!("the mirror ended early: {tally}");
        }
    }
    cluster.edges[0].kill9().await.unwrap();
    let tally = running.await;
    println!("with a dying peer: {tally}");
    assert_eq!((tally.equal, tally.failed), (files, 0), "{tally}");
    assert!(tally.peers > 0 && tally.origin > 0, "{tally}");

    // Restart it alone, so that it can only serve from its own cache.
    cluster.edges[1].kill9().await.unwrap();
    cluster.edges[0].start().await.unwrap();
    let before = docs.origin.requests();
    let tally = mirror.fetch(&cluster.edges[0].url(""), HOST, 8).await;
    println!("after kill -9: {tally}");
    assert_eq!((tally.equal, tally.hits), (files, files), "{tally}");
    assert_eq!(docs.origin.requests(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn edges_keep_serving_and_restart_without_the_control_plane() {
    let origin = Origin::start().await.unwrap();
    for n in 0..6 {
        origin.route(
            &format!("/{n}"),
            MockResponse::bytes(format!("page {n}")).max_age(600),
        );
    }
    let mut cluster = started(Plan::new(3, &origin.url())).await;
    cluster.settled().await.unwrap();
    eventually("every edge has saved the others' addresses", async || {
        for edge in &cluster.edges {
            let text = fs::read_to_string(edge.data_dir.join("seeds.json"))?;
            let seeds: Vec<String> = serde_json::from_str(&text)?;
            // The two other edges, and the control plane.
            ensure!(seeds.len() == 3, "{seeds:?}");
        }
        Ok(())
    })
    .await
    .unwrap();
    cluster.control().terminate().await.unwrap();
    for (n, edge) in cluster.edges.iter().enumerate() {
        assert_eq!(
            edge.get(&format!("/{n}")).await.unwrap().text(),
            format!("page {n}")
        );
    }
    // Restart all edges at once, so that they can only find each other from their own disks.
    for edge in &mut cluster.edges {
        assert!(edge.terminate().await.unwrap().success());
    }
    for edge in &mut cluster.edges {
        edge.launch().unwrap();
    }
    for edge in &mut cluster.edges {
        edge.ready().await.unwrap();
    }
    cluster.settled().await.unwrap();
    for (n, edge) in cluster.edges.iter().enumerate() {
        eventually(
            "the edge has checked its purges with the others",
            async || {
                ensure!(edge.metric("edge_control_plane_outage", &[]).await? < 2.0);
                Ok(())
            },
        )
        .await
        .unwrap();
        let kept = edge.get(&format!("/{n}")).await.unwrap();
        assert!(kept.cache_status().hit, "{:?}", kept.cache_status());
        let new = edge.get(&format!("/{}", n + 3)).await.unwrap();
        assert_eq!(new.text(), format!("page {}", n + 3));
    }
    // They still share objects.
    heard_of(&cluster.edges[1], "edge-1", 2).await.unwrap();
    let before = origin.requests();
    assert_eq!(cluster.edges[1].get("/3").await.unwrap().text(), "page 3");
    assert_eq!(origin.requests(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_origin_fresh_objects_are_served_and_others_fail_clearly() {
    let (origin, cluster) = alone().await;
    let edge = &cluster.edges[0];
    origin.route("/fresh", MockResponse::bytes("fresh").max_age(600));
    origin.route("/new", MockResponse::bytes("new").max_age(600));
    edge.get("/fresh").await.unwrap();
    stored(edge, "/fresh").await;
    let address = origin.address();
    origin.stop().await.unwrap();
    eventually("the origin is gone", async || {
        ensure!(std::net::TcpStream::connect(address).is_err());
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(edge.get("/fresh").await.unwrap().text(), "fresh");
    let response = edge.get("/new").await.unwrap();
    assert!(matches!(response.status, 502 | 504), "{}", response.status);
    let status = response.cache_status();
    assert_eq!(
        (status.node.as_str(), status.hit),
        ("edge-1", false),
        "{status:?}"
    );
    assert!(
        !response.text().contains(&address.to_string()),
        "{}",
        response.text()
    );
    // The origin is used again without any change at the edge.
    let origin = Origin::start_at(address, None).await.unwrap();
    origin.route("/new", MockResponse::bytes("new").max_age(600));
    eventually("misses are served again", async || {
        ensure!(edge.get("/new").await?.status == 200);
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edge_finishes_its_transfers_on_shutdown() {
    let origin = Origin::start().await.unwrap();
    let body = Pattern::new(1, 4 << 20);
    let (open, gate) = watch::channel(false);
    origin.route(
        "/slow",
        MockResponse::pattern(&body).max_age(60).end_held(gate),
    );
    origin.route("/quick", MockResponse::bytes("quick").max_age(60));
    let mut cluster = started(Plan::new(2, &origin.url())).await;
    cluster.settled().await.unwrap();
    let headers = [("host", HOST)];
    let url = cluster.edges[0].url("/slow");
    let (parts, body_of_first) = Client::new().begin_get(&url, &headers).await.unwrap();
    let running = tokio::spawn(digest(parts, body_of_first));
    cluster.edges[0].process().signal_terminate();
    let quick = cluster.edges[0].url("/quick");
    eventually("new clients are turned away", async || {
        ensure!(Client::new().get_with(&quick, &headers).await.is_err());
        Ok(())
    })
    .await
    .unwrap();
    assert!(!running.is_finished(), "the transfer ended early");
    open.send_replace(true);
    let response = running.await.unwrap().unwrap();
    assert_eq!((response.status, response.hash), (200, body.hash()));
    let status = cluster.edges[0].process().wait().await.unwrap();
    assert!(status.success(), "{status}");
    eventually("the other edge drops its peer", async || {
        let peers = cluster.edges[1].peers().await?;
        ensure!(peers.is_empty(), "{peers:?}");
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_index_is_rebuilt_from_the_segments() {
    const OBJECTS: usize = 60;
    let (origin, mut cluster) = alone().await;
    let edge = &mut cluster.edges[0];
    let bodies: Vec<_> = (0..OBJECTS)
        .map(|n| Pattern::new(n as u64, 1 + 3_000 * n as u64))
        .collect();
    for (n, body) in bodies.iter().enumerate() {
        origin.route(&format!("/{n}"), MockResponse::pattern(body).max_age(600));
        assert_eq!(edge.get(&format!("/{n}")).await.unwrap().body, body.bytes());
    }
    edge.terminate().await.unwrap();
    let mut damaged = 0;
    for entry in fs::read_dir(edge.data_dir.join("index")).unwrap() {
        let path = entry.unwrap().path();
        if path.is_file() {
            let length = fs::metadata(&path).unwrap().len();
            let garbage = Pattern::new(99, length.max(64)).bytes();
            fs::write(&path, garbage).unwrap();
            damaged += 1;
        }
    }
    assert!(damaged > 0);
    edge.start().await.unwrap();
    assert!(edge.metric("edge_index_rebuilds_total", &[]).await.unwrap() >= 1.0);
    for (n, body) in bodies.iter().enumerate() {
        let response = edge.get(&format!("/{n}")).await.unwrap();
        assert_eq!(response.body, body.bytes());
        assert!(
            response.cache_status().hit,
            "/{n}: {:?}",
            response.cache_status()
        );
    }
    assert_eq!(origin.requests(), OBJECTS as u64);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flipped_bit_on_disk_never_reaches_a_client() {
    let origin = Origin::start().await.unwrap();
    // With almost no memory tier, everything is read from disk.
    let plan = Plan::standalone(&origin.url()).edge_setting("cache", "memory", "64KiB");
    let mut cluster = started(plan).await;
    let edge = &mut cluster.edges[0];
    let body = Pattern::new(1, 3 << 20);
    origin.route("/big", MockResponse::pattern(&body).max_age(600));
    edge.get("/big").await.unwrap();
    stored(edge, "/big").await;
    edge.terminate().await.unwrap();
    for entry in fs::read_dir(edge.data_dir.join("segments")).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        // Flip a bit in the middle of the body, wherever it is stored.
        let marker = body.chunk(1_500_000, 64);
        if let Some(at) = bytes.windows(64).position(|w| w == &marker[..]) {
            bytes[at] ^= 1;
            fs::write(&path, bytes).unwrap();
        }
    }
    edge.start().await.unwrap();
    let headers = [("host", HOST)];
    // The first response gets its rest from the origin, and the second fetches the object again.
    for requests in [2, 3] {
        let response = Client::new().digest(&edge.url("/big"), &headers).await;
        assert_eq!(response.unwrap().hash, body.hash());
        assert_eq!(origin.received("/big").len(), requests);
    }
    let counted = edge
        .metric("edge_checksum_failures_total", &[])
        .await
        .unwrap();
    assert!(counted >= 1.0, "{counted}");
}
