//! Synapse behind its sites from the manual.

use std::{fs, path::PathBuf};

use anyhow::ensure;
use bytes::Bytes;
use harness::{
    clients::client::Client,
    nodes::{
        cluster::Plan,
        process::{Process, eventually, free_port},
    },
};
use http::Method;
use serde_json::{Value, json};

use super::local_sites;
use crate::text;

const HOST: (&str, &str) = ("host", "matrix.example.com");

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: Synapse"]
async fn a_client_finds_the_server_and_exchanges_messages_and_files() {
    let directory = tempfile::tempdir().unwrap();
    let port = free_port();
    let _synapse = start(text(directory.path()), port).await;
    let origin = format!("http://127.0.0.1:{port}");
    let mut cluster = Plan::new(2, &origin).prepare().await.unwrap();
    let sites = local_sites(
        "Synapse",
        &[("http://127.0.0.1:8008".into(), origin.clone())],
    );
    let mut config = cluster.control().read_config().unwrap();
    config.insert("site".into(), sites.into());
    cluster.control().write_config(&config).unwrap();
    cluster.start().await.unwrap();
    let [first, second] = &cluster.edges[..] else {
        panic!("the plan has two edges");
    };
    let client = Client::new();
    let admin = "/_synapse/admin/v1/server_version";
    eventually("Synapse listens", async || {
        ensure!(client.get(&format!("{origin}{admin}")).await?.status == 200);
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(first.get_with(admin, &[HOST]).await.unwrap().status, 404);
    let found = first.get_with("/.well-known/matrix/client", &[("host", "example.com")]);
    let found = found.await.unwrap().json().unwrap();
    assert_eq!(
        found["m.homeserver"]["base_url"],
        "https://matrix.example.com"
    );
    let keys = second.get_with("/_matrix/key/v2/server", &[HOST]).await;
    assert_eq!(keys.unwrap().json().unwrap()["server_name"], "example.com");

    let user =
        json!({"username": "ann", "password": "a-password", "auth": {"type": "m.login.dummy"}});
    let user = first
        .send(Method::POST, "/_matrix/client/v3/register", &[HOST], &user)
        .await;
    let user = user.unwrap().json().unwrap();
    let token = format!("Bearer {}", user["access_token"].as_str().unwrap());
    let signed_in = [HOST, ("authorization", &token)];
    let call = async |edge: usize, method, path: &str, body: Value| {
        let path = format!("/_matrix/client/v3{path}");
        let response = cluster.edges[edge]
            .send(method, &path, &signed_in, &body)
            .await;
        let response = response.unwrap();
        assert_eq!(response.status, 200, "{path}: {}", response.text());
        response.json().unwrap()
    };
    let room = call(0, Method::POST, "/createRoom", json!({})).await;
    let room = room["room_id"].as_str().unwrap();
    let state = format!("/rooms/{room}/state/org.example.note/a%2Fb");
    call(0, Method::PUT, &state, json!({"text": "kept"})).await;
    assert_eq!(
        call(1, Method::GET, &state, Value::Null).await["text"],
        "kept"
    );
    let synced = call(1, Method::GET, "/sync", Value::Null).await;
    let poll = format!(
        "/sync?timeout=30000&since={}",
        synced["next_batch"].as_str().unwrap()
    );
    let send = format!("/rooms/{room}/send/m.room.message/1");
    let message = json!({"msgtype": "m.text", "body": "hello there"});
    let (events, _) = tokio::join!(
        call(1, Method::GET, &poll, Value::Null),
        call(0, Method::PUT, &send, message)
    );
    assert!(events.to_string().contains("hello there"), "{events}");

    let file = Bytes::from(vec![7; 3 << 20]);
    let url = first.url("/_matrix/media/v3/upload");
    let uploaded = client
        .send(Method::POST, &url, &signed_in, file.clone())
        .await;
    let uploaded = uploaded.unwrap().json().unwrap();
    let name = uploaded["content_uri"].as_str().unwrap();
    let path = name.replace("mxc://", "/_matrix/client/v1/media/download/");
    for edge in [first, second] {
        assert!(edge.get_with(&path, &signed_in).await.unwrap().body == file);
        assert_eq!(edge.get_with(&path, &[HOST]).await.unwrap().status, 401);
    }
}

/// Starts Synapse with open registration, no other servers or presence, and its data in `root`.
async fn start(root: &str, port: u16) -> Process {
    let programs = std::env::var_os("TESTS_SYNAPSE");
    let programs =
        PathBuf::from(programs.expect("set TESTS_SYNAPSE to the directory of Synapse's programs"));
    let program = programs.join("synapse_homeserver");
    let config = format!("{root}/homeserver.yaml");
    let settings = json!({
        "server_name": "example.com",
        "report_stats": false,
        "listeners": [{
            "port": port, "bind_addresses": ["127.0.0.1"], "type": "http", "x_forwarded": true,
            "resources": [{"names": ["client", "federation"]}],
        }],
        "database": {"name": "sqlite3", "args": {"database": ":memory:"}},
        "media_store_path": format!("{root}/media"),
        "signing_key_path": format!("{root}/signing.key"),
        "macaroon_secret_key": "a-secret-for-this-test",
        "trusted_key_servers": [],
        "federation_domain_whitelist": [],
        "presence": {"enabled": false},
        "enable_registration": true,
        "enable_registration_without_verification": true,
    });
    fs::write(&config, settings.to_string()).unwrap();
    let key = format!("ed25519 a_test {}\n", "A".repeat(43));
    fs::write(format!("{root}/signing.key"), key).unwrap();
    Process::start("synapse", &program, &["-c", &config], &[]).unwrap()
}
