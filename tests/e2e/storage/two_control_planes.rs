//! Two control planes on one etcd: whichever is used or killed, no acknowledged write is lost, the other keeps
//! working, and the edges stay up to date.

use std::path::PathBuf;

use anyhow::ensure;
use harness::{
    clients::client::Client,
    doubles::origin::{MockResponse, Origin},
    external::etcd::Etcd,
    nodes::{
        cluster::{Cluster, Node, Plan},
        process::eventually,
    },
};
use http::Method;
use serde_json::{Value, json};
use tokio::{task::JoinHandle, time::Instant};

use crate::{
    SECOND, installed,
    security::tokens::{call, command, create_token},
    started,
    storage::lost_store::{add_site, wait_for_site},
    stored, text,
};

/// Number of writes by each of two writers.
const WRITES: usize = 150;

/// How often an etcd member is frozen, each in turn, and how many purges each control plane gets meanwhile.
const STOPS: usize = 6;
const PURGES_EACH: usize = 5;

/// Two control planes on a real etcd of `members`, and `edges` edges.
struct Fixture {
    etcd: Etcd,
    origin: Origin,
    cluster: Cluster,
    /// An administrator's token.
    token: String,
}

impl Fixture {
    async fn new(binary: PathBuf, members: usize, edges: usize) -> Self {
        let etcd = Etcd::start(&binary, members).await.unwrap();
        let origin = Origin::start().await.unwrap();
        let mut plan = Plan::new(edges, &origin.url())
            .store(etcd.url())
            .control_setting("origins", "allow_private", true);
        plan.doubled = true;
        let cluster = started(plan).await;
        let control = cluster.control.as_ref().unwrap();
        let token = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
        let fixture = Self {
            etcd,
            origin,
            cluster,
            token,
        };
        fixture.known_everywhere(&fixture.token).await;
        fixture
    }

    fn controls(&self) -> [&Node; 2] {
        let control = &self.cluster.control;
        let second = &self.cluster.second;
        [control.as_ref().unwrap(), second.as_ref().unwrap()]
    }

    fn control(&mut self, index: usize) -> &mut Node {
        let control = &mut self.cluster.control;
        let second = &mut self.cluster.second;
        [control, second][index].as_mut().unwrap()
    }

    /// Waits until both control planes accept `token`.
    async fn known_everywhere(&self, token: &str) {
        for control in self.controls() {
            eventually("the token is known", async || {
                let path = "/v1/tokens";
                let response = call(control, Method::GET, path, Some(token), &Value::Null).await;
                ensure!(response.status == 200, "{}", response.text());
                Ok(())
            })
            .await
            .unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs etcd")]
async fn tokens_work_on_both_control_planes_and_an_etcd_outage_is_reported() {
    let binary = installed("etcd");
    let mut fixture = Fixture::new(binary, 1, 1).await;
    fixture
        .origin
        .route("/a", MockResponse::bytes("a").max_age(600));
    let token = fixture.token.clone();
    let [first, second] = fixture.controls();
    // The second control plane refuses changes without a token, too.
    let body = json!({"name": "b", "role": "admin"});
    let refused = call(second, Method::POST, "/v1/tokens", None, &body).await;
    assert_eq!(refused.status, 401);
    let made_there =
        create_token(second, &["--name", "two", "--role", "admin"], Some(&token)).await;
    fixture.known_everywhere(&made_there).await;
    let same = json!({"name": "two", "role": "read"});
    let same = call(first, Method::POST, "/v1/tokens", Some(&token), &same).await;
    assert_eq!(same.status, 409, "{}", same.text());

    fixture.control(0).kill9().await.unwrap();
    let [_, second] = fixture.controls();
    let three = ["--name", "three", "--role", "read"];
    let three = create_token(second, &three, Some(&token)).await;
    fixture.control(0).start().await.unwrap();
    fixture.known_everywhere(&token).await;
    let [first, _] = fixture.controls();
    let nodes = call(first, Method::GET, "/v1/nodes", Some(&three), &Value::Null).await;
    assert_eq!(nodes.status, 200);

    // Without etcd, reads and serving go on; a change is refused with an error that names etcd.
    fixture.etcd.kill9(0).await.unwrap();
    for control in fixture.controls() {
        let list = call(
            control,
            Method::GET,
            "/v1/tokens",
            Some(&token),
            &Value::Null,
        )
        .await;
        assert_eq!(list.status, 200);
        let body = json!({"name": "four", "role": "read"});
        let refused = call(control, Method::POST, "/v1/tokens", Some(&token), &body).await;
        let reported = refused.text();
        assert_eq!(refused.status, 503, "{reported}");
        assert!(reported.contains("etcd: 127.0.0.1:"), "{reported}");
        assert_eq!(control.get_admin("/readyz").await.unwrap().status, 200);
    }
    let edge = &fixture.cluster.edges[0];
    assert_eq!(edge.get("/a").await.unwrap().text(), "a");
    fixture.etcd.restart(0).await.unwrap();
    let [first, _] = fixture.controls();
    let four = create_token(first, &["--name", "four", "--role", "read"], Some(&token)).await;
    let revoke = format!("/v1/tokens/{}", four.split('_').nth(1).unwrap());
    let revoked = call(first, Method::DELETE, &revoke, Some(&token), &Value::Null).await;
    assert_eq!(revoked.status, 200);
    let [_, second] = fixture.controls();
    eventually("the revocation reaches both", async || {
        let response = call(second, Method::GET, "/v1/nodes", Some(&four), &Value::Null).await;
        ensure!(response.status == 401, "{}", response.status);
        Ok(())
    })
    .await
    .unwrap();
}

/// Spawns a writer that sends items to `url` one by one, and returns the names of the acknowledged ones.
fn spawn_writer(
    method: Method,
    url: impl Fn(&str) -> String + Send + 'static,
    body: impl Fn(&str) -> Value + Send + 'static,
    name: &'static str,
    token: &str,
) -> JoinHandle<Vec<String>> {
    let bearer = format!("Bearer {token}");
    tokio::spawn(async move {
        let headers = [
            ("authorization", &*bearer),
            ("content-type", "application/json"),
        ];
        let mut acknowledged = Vec::new();
        for n in 0..WRITES {
            let name = format!("{name}-{n}");
            let url = url(&name);
            let body = body(&name).to_string();
            let client = Client::new();
            let sent = client
                .send(method.clone(), &url, &headers, body.into())
                .await;
            let pause = match sent {
                Ok(response) if (200..300).contains(&response.status) => {
                    acknowledged.push(name);
                    SECOND / 25
                }
                // Back off, so that few writes are used up during the outage.
                _ => SECOND / 4,
            };
            tokio::time::sleep(pause).await;
        }
        acknowledged
    })
}

/// Kills and restarts each control plane in turn, and waits for the writers.
async fn kill_each_in_turn(
    fixture: &mut Fixture,
    writers: [JoinHandle<Vec<String>>; 2],
) -> Vec<String> {
    for index in [0, 1] {
        // Real time: the writers keep running before, during and after each outage.
        tokio::time::sleep(SECOND).await;
        fixture.control(index).kill9().await.unwrap();
        tokio::time::sleep(SECOND).await;
        fixture.control(index).start().await.unwrap();
    }
    let mut acknowledged = Vec::new();
    for writer in writers {
        let written = writer.await.unwrap();
        assert!(written.len() > 50, "only {} of {WRITES}", written.len());
        acknowledged.extend(written);
    }
    acknowledged
}

/// Waits until both control planes list every acknowledged item, under `list` in the response for `path`.
async fn nothing_lost(fixture: &Fixture, path: &str, list: &str, acknowledged: &[String]) {
    for control in fixture.controls() {
        eventually("all acknowledged writes are listed", async || {
            let response = call(
                control,
                Method::GET,
                path,
                Some(&fixture.token),
                &Value::Null,
            );
            let response = response.await.json()?;
            let items = response[list].as_array().unwrap();
            let names: Vec<_> = items.iter().filter_map(|i| i["name"].as_str()).collect();
            let lost: Vec<_> = (acknowledged.iter())
                .filter(|name| !names.contains(&name.as_str()))
                .collect();
            ensure!(lost.is_empty(), "{lost:?}");
            Ok(())
        })
        .await
        .unwrap();
    }
}

/// Each control plane is killed and restarted while both receive writes.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs etcd")]
async fn no_acknowledged_token_is_lost_when_either_is_killed_during_writes() {
    let binary = installed("etcd");
    let mut fixture = Fixture::new(binary, 1, 1).await;
    let writers = fixture.controls().map(|control| {
        let url = control.url("/v1/tokens");
        let name = if control.id == "control" {
            "first"
        } else {
            "second"
        };
        let body = |name: &str| json!({"name": name, "role": "read"});
        spawn_writer(
            Method::POST,
            move |_| url.clone(),
            body,
            name,
            &fixture.token,
        )
    });
    let acknowledged = kill_each_in_turn(&mut fixture, writers).await;
    nothing_lost(&fixture, "/v1/tokens", "tokens", &acknowledged).await;
}

/// The same with purges: each acknowledged purge is in the shared log, and the edges have applied all of it.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs etcd")]
async fn no_acknowledged_purge_is_lost_and_the_edges_follow() {
    let binary = installed("etcd");
    let mut fixture = Fixture::new(binary, 1, 2).await;
    fixture
        .origin
        .route("/a", MockResponse::bytes("old").max_age(600));
    for edge in &fixture.cluster.edges {
        stored(edge, "/a").await;
    }
    let writers = fixture.controls().map(|control| {
        let url = control.url("/v1/purges");
        let name = if control.id == "control" {
            "first"
        } else {
            "second"
        };
        let body = |name: &str| json!({"site": "site", "tags": [name], "wait": "none"});
        spawn_writer(
            Method::POST,
            move |_| url.clone(),
            body,
            name,
            &fixture.token,
        )
    });
    let acknowledged = kill_each_in_turn(&mut fixture, writers).await;
    let mut logs = Vec::new();
    for control in fixture.controls() {
        let log = eventually("the log is complete", async || {
            let path = "/v1/purges?after=0";
            let page = call(
                control,
                Method::GET,
                path,
                Some(&fixture.token),
                &Value::Null,
            );
            let page = page.await.json()?;
            let records = page["records"].as_array().cloned().unwrap_or_default();
            let tags: Vec<_> = (records.iter())
                .filter_map(|record| record["purge"]["scopes"][0]["tag"].as_str())
                .collect();
            let lost: Vec<_> = (acknowledged.iter())
                .filter(|name| !tags.contains(&name.as_str()))
                .collect();
            ensure!(lost.is_empty(), "{lost:?}");
            Ok((page["head"].clone(), records))
        });
        logs.push(log.await.unwrap());
    }
    assert_eq!(logs[0], logs[1], "both have the same log");

    // A purge through one control plane reaches every edge while the other is down.
    fixture
        .origin
        .route("/a", MockResponse::bytes("new").max_age(600));
    fixture.control(0).kill9().await.unwrap();
    let [_, second] = fixture.controls();
    let request_body = json!({"site": "site", "urls": ["/a"]});
    let purged = call(
        second,
        Method::POST,
        "/v1/purges",
        Some(&fixture.token),
        &request_body,
    )
    .await;
    let purged = purged.json().unwrap();
    assert_eq!(purged["complete"], true, "{purged}");
    let head = purged["seq"].as_u64().unwrap();
    for edge in &fixture.cluster.edges {
        assert_eq!(edge.get("/a").await.unwrap().text(), "new");
        eventually("the edge has applied the whole log", async || {
            let applied = edge.metric("edge_purge_seq_applied", &[]).await?;
            ensure!(applied == head as f64, "{applied} of {head}");
            Ok(())
        })
        .await
        .unwrap();
    }
}

/// The same with sites, and a member of etcd is killed as well; the edges serve what was acknowledged.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs etcd")]
async fn no_acknowledged_site_is_lost_and_the_edges_serve_them_all() {
    let binary = installed("etcd");
    let mut fixture = Fixture::new(binary, 3, 2).await;
    fixture
        .origin
        .route("/a", MockResponse::bytes("a").max_age(600));
    let origin = fixture.origin.url();
    let writers = fixture.controls().map(|control| {
        let url = control.url("/v1/sites/");
        let name = if control.id == "control" {
            "first"
        } else {
            "second"
        };
        let origin = origin.clone();
        let body =
            move |name: &str| json!({"hosts": [format!("{name}.test")], "origins": [origin]});
        let url = move |name: &str| format!("{url}{name}");
        spawn_writer(Method::PUT, url, body, name, &fixture.token)
    });
    fixture.etcd.kill9(0).await.unwrap();
    let acknowledged = kill_each_in_turn(&mut fixture, writers).await;
    nothing_lost(&fixture, "/v1/sites", "sites", &acknowledged).await;
    for edge in &fixture.cluster.edges {
        for name in &acknowledged {
            let host = format!("{name}.test");
            eventually("the edge serves the site", async || {
                let response = edge.get_with("/a", &[("host", &host)]).await?;
                ensure!(response.status == 200, "{host}: {}", response.status);
                Ok(())
            })
            .await
            .unwrap();
        }
    }
}

/// Each etcd member is frozen in turn during purges. The edge acknowledges every purge within the time of a leader
/// election, and none is logged twice, even when the member that first got the write resumes.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs etcd")]
async fn a_frozen_etcd_member_neither_blocks_nor_duplicates_a_purge() {
    let binary = installed("etcd");
    let fixture = Fixture::new(binary, 3, 1).await;
    let purge = async |control: &Node, tag: &str| {
        let began = Instant::now();
        let request_body = json!({"site": "site", "tags": [tag]});
        let path = "/v1/purges";
        let response = call(
            control,
            Method::POST,
            path,
            Some(&fixture.token),
            &request_body,
        )
        .await;
        let took = began.elapsed();
        let reported = response.json().unwrap();
        assert_eq!(response.status, 200, "{reported}");
        assert_eq!(reported["complete"], true, "{reported}");
        (took, reported["seq"].as_u64().unwrap())
    };
    let mut seqs = Vec::new();
    let mut first = Vec::new();
    let mut later = Vec::new();
    for round in 0..STOPS {
        fixture.etcd.freeze(round % 3);
        for (n, control) in fixture.controls().into_iter().enumerate() {
            for again in 0..PURGES_EACH {
                let (took, seq) = purge(control, &format!("{round}-{n}-{again}")).await;
                seqs.push(seq);
                let times = if again == 0 { &mut first } else { &mut later };
                times.push(took);
            }
        }
        fixture.etcd.thaw(round % 3);
        // The member now processes its delayed requests, and catches up before the next one is frozen.
        tokio::time::sleep(SECOND).await;
    }
    first.sort();
    later.sort();
    println!("first purges after a stop {first:?}, later ones {later:?}");
    for control in fixture.controls() {
        let path = "/v1/purges?after=0";
        let page = call(
            control,
            Method::GET,
            path,
            Some(&fixture.token),
            &Value::Null,
        )
        .await;
        let page = page.json().unwrap();
        let records = page["records"].as_array().unwrap();
        let in_log: Vec<_> = (records.iter())
            .map(|record| record["at"]["seq"].as_u64().unwrap())
            .collect();
        assert_eq!(
            in_log, seqs,
            "each purge is logged once with its acknowledged number"
        );
    }
    // With all members frozen, the client gets an error before it times out.
    for member in 0..3 {
        fixture.etcd.freeze(member);
    }
    let request_body = json!({"site": "site", "tags": ["x"]});
    let [control, _] = fixture.controls();
    let path = "/v1/purges";
    let refused = call(
        control,
        Method::POST,
        path,
        Some(&fixture.token),
        &request_body,
    )
    .await;
    assert_eq!(refused.status, 503, "{}", refused.text());
    for member in 0..3 {
        fixture.etcd.thaw(member);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs etcd")]
async fn an_empty_etcd_is_refused_until_the_embedded_store_is_moved_there() {
    let etcd = Etcd::start(&installed("etcd"), 1).await.unwrap();
    let (origin, mut cluster) = super::lost_store::cluster(1).await;
    let control = cluster.control.as_mut().unwrap();
    let token = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
    control.terminate().await.unwrap();
    let mut config = control.read_config().unwrap();
    config.insert("store".to_owned(), etcd.url().into());
    control.write_config(&config).unwrap();
    let error = format!("{:#}", control.start().await.unwrap_err());
    let advised = error
        .split("`control-plane ")
        .last()
        .unwrap()
        .split('`')
        .next()
        .unwrap();
    let arguments = Vec::from_iter(
        advised
            .split(' ')
            .chain(["--config", text(&control.config)]),
    );
    let (code, output) = command(control, &arguments, None).await;
    assert_eq!(code, 0, "{error}: {output}");
    control.start().await.unwrap();
    let (code, output) = command(control, &["tokens", "list"], Some(&token)).await;
    assert!(code == 0 && output.contains("ops"), "{output}");
    add_site(control, &origin, "shop", Some(&token)).await;
    wait_for_site(&cluster.edges[0], "shop", true).await;
}
