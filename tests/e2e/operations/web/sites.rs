//! Sites and certificates: creating, changing, rolling back and searching.

use anyhow::ensure;
use certificate::authority::Authority;
use harness::{
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{Cluster, HOST, Plan},
        process::eventually,
    },
};
use http::Method;
use runtime::clock::Clock;
use serde_json::{Value, json};

use super::{assert_page_clean, go, show, signed_in};
use crate::{
    installed,
    security::tokens::call,
    sites::registry::{self, get},
    started,
};

/// Returns each edge's response body for the host of `registering`.
async fn bodies(cluster: &Cluster) -> Vec<String> {
    let mut bodies = Vec::new();
    for edge in &cluster.edges {
        bodies.push(get(edge, "/").await.text());
    }
    bodies
}

async fn all_serve(cluster: &Cluster, body: &str) {
    eventually(&format!("all edges serve {body:?}"), async || {
        let bodies = bodies(cluster).await;
        ensure!(bodies.iter().all(|actual| actual == body), "{bodies:?}");
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a browser"]
async fn a_site_is_created_changed_and_rolled_back() {
    let chromium = installed("chromium");
    let old = Origin::start().await.unwrap();
    let new = Origin::start().await.unwrap();
    for (origin, body) in [(&old, "old"), (&new, "new")] {
        let response = MockResponse::bytes(body).header("cache-control", "no-store");
        origin.route("/", response);
    }
    let cluster = registry::cluster(2, &old).await;
    let control = cluster.control.as_ref().unwrap();
    let (mut page, token) = signed_in(control, &chromium).await;

    // Open the sites page by shortcut, then create a site.
    go(&mut page, "gs").await;
    page.click("New site").await.unwrap();
    page.click("Create the site").await.unwrap();
    page.wait_for_text(&["Enter a host"]).await.unwrap();
    page.fill("Host", registry::HOST).await.unwrap();
    page.fill("Origin", &old.url()).await.unwrap();
    page.click("Create the site").await.unwrap();
    page.wait_for_text(&["Choose the kind of site"])
        .await
        .unwrap();
    page.click("Something else").await.unwrap();
    page.click("More options").await.unwrap();
    page.fill("Name", "api").await.unwrap();
    page.select_option("Certificate", "Do not order a certificate")
        .await
        .unwrap();
    page.click("Create the site").await.unwrap();
    page.wait_for_text(&["served over plain HTTP", "History"])
        .await
        .unwrap();
    all_serve(&cluster, "old").await;
    page.click("Editor").await.unwrap();
    assert_page_clean(&mut page).await;

    // A mistake is shown with its line, and cannot be saved.
    let rules = |ttl: &str, origin: &Origin| {
        format!(
            "name = \"api\"\nhosts = [\"{}\"]\norigins = [\"{}\"]\ndefault_ttl = \"{ttl}\"\n",
            registry::HOST,
            origin.url()
        )
    };
    page.fill("Config", &rules("soon", &new)).await.unwrap();
    page.wait_for_text(&["Line 4, default_ttl"]).await.unwrap();

    // The diff is shown before saving, and the edges then apply the change.
    page.fill("Config", &rules("10m", &new)).await.unwrap();
    page.wait_for_text(&["Pending changes", "default_ttl", "10m", &new.url()])
        .await
        .unwrap();
    page.press("Control+s").await.unwrap();
    page.wait_for_text(&["Site api saved"]).await.unwrap();
    page.wait_for_text(&["Live on all 2 edges"]).await.unwrap();
    all_serve(&cluster, "new").await;

    // Unsaved edits survive navigating away.
    page.fill("Config", &rules("3m", &new)).await.unwrap();
    page.wait_for_text(&["Pending changes", "3m"])
        .await
        .unwrap();
    page.click("Edges").await.unwrap();
    page.wait_for_text(&["edge-1", "ready"]).await.unwrap();
    page.click("Sites").await.unwrap();
    page.click("api").await.unwrap();
    page.wait_for_text(&["They are not saved yet", "3m"])
        .await
        .unwrap();
    page.click("Undo all").await.unwrap();
    page.click("Editor").await.unwrap();
    page.wait_for_no_text(&["Pending changes", "3m"])
        .await
        .unwrap();

    // A rollback shows its diff before it is applied.
    page.click("Restore").await.unwrap();
    page.wait_for_text(&["Pending changes", &old.url()])
        .await
        .unwrap();
    assert_eq!(bodies(&cluster).await, ["new", "new"], "too early");
    page.click("Confirm restore").await.unwrap();
    page.wait_for_text(&["ops restored"]).await.unwrap();
    all_serve(&cluster, "old").await;

    // A concurrent change is reported, and the local edits are kept.
    page.fill("Config", &rules("1m", &old)).await.unwrap();
    page.wait_for_text(&["Pending changes", "1m"])
        .await
        .unwrap();
    let theirs = json!({"hosts": [registry::HOST], "origins": [old.url()], "default_ttl": "2m"});
    let put = call(control, Method::PUT, "/v1/sites/api", Some(&token), &theirs);
    assert_eq!(put.await.status, 200);
    page.wait_for_text(&["ops changed this site", "2m", "1m"])
        .await
        .unwrap();
    assert_page_clean(&mut page).await;
    page.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a browser"]
async fn a_certificate_is_renewed_and_another_one_uploaded() {
    let chromium = installed("chromium");
    let origin = Origin::start().await.unwrap();
    let plan = Plan::new(1, &origin.url()).site(|site| {
        site.hosts = vec![HOST.to_owned()];
        site.tls = Some("internal".to_owned());
    });
    let cluster = started(plan).await;
    let control = cluster.control.as_ref().unwrap();
    let (mut page, token) = signed_in(control, &chromium).await;
    let certificate = async |id: &str| {
        let path = format!("/v1/certificates/{id}");
        let response = call(control, Method::GET, &path, Some(&token), &Value::Null).await;
        response.json()
    };

    go(&mut page, "gt").await;
    page.wait_for_text(&[HOST, "valid"]).await.unwrap();
    let own = format!("internal:{HOST}");
    let first = certificate(&own).await.unwrap();
    page.click("Renew now").await.unwrap();
    page.wait_for_text(&["Order started"]).await.unwrap();
    eventually("the certificate is renewed", async || {
        let now = certificate(&own).await?;
        ensure!(now["version"] != first["version"], "{now}");
        Ok(())
    })
    .await
    .unwrap();

    let now = Clock::system().now();
    let authority = Authority::generate("x", now);
    let shop = authority.issue(&["shop.test".to_owned()], now).unwrap();
    page.fill("Name", "shop").await.unwrap();
    // One field may contain both the chain and the key.
    let both = format!("{}{}", shop.chain(), shop.key());
    page.fill("Certificate", &both).await.unwrap();
    page.click("Upload").await.unwrap();
    page.wait_for_text(&["shop is uploaded", "shop.test"])
        .await
        .unwrap();
    assert_eq!(
        certificate("shop").await.unwrap()["names"],
        json!(["shop.test"])
    );
    assert_page_clean(&mut page).await;
    page.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a browser"]
async fn long_lists_of_sites_and_edges_are_paginated_and_searchable() {
    let chromium = installed("chromium");
    let origin = Origin::start().await.unwrap();
    let cluster = registry::cluster(1, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    let (mut page, token) = signed_in(control, &chromium).await;
    let site = |n| {
        let name = format!("customer-{n}");
        let host = format!("www-{n}.test");
        json!({"name": name, "hosts": [host], "origins": [origin.url()]})
    };
    let sites: Vec<_> = (0..120).map(site).collect();
    // The maximum number of sites in one change.
    for sites in sites.chunks(40) {
        let sites = json!({ "sites": sites });
        let put = call(control, Method::POST, "/v1/sites", Some(&token), &sites).await;
        assert_eq!(put.status, 200, "{}", put.text());
    }

    show(&mut page, control, "#/sites").await.unwrap();
    page.wait_for_text(&["121 sites", "1 to 50 of 121"])
        .await
        .unwrap();
    page.click("Next").await.unwrap();
    page.wait_for_text(&["51 to 100 of 121"]).await.unwrap();
    page.fill("Name or host", "www-77").await.unwrap();
    page.wait_for_text(&["customer-77"]).await.unwrap();
    page.wait_for_no_text(&["customer-78", "of 121"])
        .await
        .unwrap();
    page.press("Control+k").await.unwrap();
    page.type_text("customer-99").await.unwrap();
    page.wait_for_text(&["Purge all of customer-99"])
        .await
        .unwrap();
    page.press("Enter").await.unwrap();
    page.wait_for_text(&["www-99.test", "History"])
        .await
        .unwrap();

    // Simulate a stream event with two hundred edges in four cities.
    show(&mut page, control, "#/edges").await.unwrap();
    let nodes = "import('/live.js').then(({stop, tell}) => {
        stop();
        const cities = ['Frankfurt', 'London', 'Sydney', 'Tokyo'];
        const edge = (n) => ({id: `far-${n}`, role: 'edge', alive: true, phase: 'ready', region: '',
          load: {in_flight: 0, bytes_per_s: 0}, location: {city: cities[n % 4], latitude: 30, longitude: 40 * (n % 4)}});
        tell('nodes', {nodes: Array.from({length: 200}, (_, n) => edge(n))});
      })";
    page.evaluate(nodes).await.unwrap();
    page.wait_for_text(&["200 edges in four cities", "Frankfurt", "50 edges"])
        .await
        .unwrap();
    page.wait_for_text(&["1 to 50 of 200"]).await.unwrap();
    page.fill("Find an edge", "tokyo").await.unwrap();
    page.wait_for_text(&["Tokyo", "far-3"]).await.unwrap();
    page.wait_for_no_text(&["Frankfurt"]).await.unwrap();
    assert_page_clean(&mut page).await;
    page.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a browser"]
async fn one_click_makes_a_site_of_the_file_editable() {
    let chromium = installed("chromium");
    let origin = Origin::start().await.unwrap();
    let cluster = registry::cluster(1, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    let (mut page, _) = signed_in(control, &chromium).await;
    show(&mut page, control, "#/sites/site").await.unwrap();
    page.click("Manage it here instead").await.unwrap();
    page.wait_for_text(&["is now managed here", "Delete this site"])
        .await
        .unwrap();
    assert_page_clean(&mut page).await;
}
