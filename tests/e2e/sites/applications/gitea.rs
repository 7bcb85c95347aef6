//! Gitea behind `preset = "app"`.

use std::{fs, path::PathBuf};

use harness::nodes::{
    cluster::HOST,
    process::{Process, free_port, run},
};
use http::Method;
use serde_json::{Value, json};
use site::preset::Preset;

use super::{browser_at, cluster_for};
use crate::{hit, text};

/// The `Authorization` of the user `static`, whose name is also that of a directory with assets.
const OWNER: (&str, &str) = ("authorization", "Basic c3RhdGljOmEtcGFzc3dvcmQ=");

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: Gitea and a browser"]
async fn assets_are_hits_and_a_repository_made_private_is_closed_at_once() {
    let directory = tempfile::tempdir().unwrap();
    let port = free_port();
    let _gitea = start(text(directory.path()), port).await;
    let cluster = cluster_for(Preset::App, HOST, port).await;
    let call = async |method, path: &str, body: Value| {
        let path = format!("/api/v1{path}");
        let headers = [("host", HOST), OWNER];
        let response = cluster.edges[0]
            .send(method, &path, &headers, &body)
            .await
            .unwrap();
        assert!(response.status < 300, "{path}: {}", response.text());
    };
    call(Method::POST, "/orgs", json!({"username": "team"})).await;
    for (repository, parent) in [("/team/site", "/orgs/team"), ("/static/site", "/user")] {
        let api = format!("/repos{repository}");
        let raw = format!("{repository}/raw/branch/main/assets/a.js");
        call(
            Method::POST,
            &format!("{parent}/repos"),
            json!({"name": "site", "auto_init": true}),
        )
        .await;
        call(
            Method::POST,
            &format!("{api}/contents/assets/a.js"),
            json!({"content": "c2VjcmV0"}),
        )
        .await;
        for edge in cluster.edges.iter().chain(&cluster.edges) {
            let file = edge.get(&raw).await.unwrap();
            assert_eq!(file.text(), "secret");
            assert!(file.header("cache-control").unwrap().contains("public"));
        }
        call(Method::PATCH, &api, json!({"private": true})).await;
        for edge in &cluster.edges {
            assert_eq!(
                edge.get_with(&raw, &[OWNER]).await.unwrap().text(),
                "secret"
            );
            for path in [&raw, repository] {
                assert_eq!(edge.get(path).await.unwrap().status, 404, "{path}");
            }
        }
    }

    let mut page = browser_at(&cluster.edges[1]).await;
    page.open(&format!("http://{HOST}/user/login"))
        .await
        .unwrap();
    page.wait_for_text(&["Remember This Device"]).await.unwrap();
    page.fill("Username or Email Address", "static")
        .await
        .unwrap();
    page.fill("Password", "a-password\n").await.unwrap();
    page.wait_for_text(&["team/site"]).await.unwrap();
    let script = "document.querySelector('script[src*=assets]').getAttribute('src')";
    let script = page.evaluate(script).await.unwrap();
    for edge in &cluster.edges {
        hit(
            edge,
            script.as_str().unwrap(),
            &[("cookie", "i_like_gitea=1")],
        )
        .await;
        assert!(!edge.get("/").await.unwrap().text().contains("team/site"));
    }
    page.close().await.unwrap();
}

/// Starts Gitea with the user `static`, whose password is `a-password`, and with its data in `root`.
pub(crate) async fn start(root: &str, port: u16) -> Process {
    let program = std::env::var_os("TESTS_GITEA").expect("set TESTS_GITEA to the path of Gitea");
    let program = PathBuf::from(program);
    let config = format!("{root}/app.ini");
    let settings = format!(
        "I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true\n[database]\nDB_TYPE = sqlite3\n[security]\nINSTALL_LOCK = true\n\
         [server]\nHTTP_ADDR = 127.0.0.1\nHTTP_PORT = {port}\nROOT_URL = http://{HOST}/\nDISABLE_SSH = true\n\
         OFFLINE_MODE = true\n[cron.update_checker]\nENABLED = false\n"
    );
    fs::write(&config, settings).unwrap();
    let own = ["--work-path", root, "--config", &config];
    let user = "admin user create --username static --password a-password --email static@site.test \
                --must-change-password=false";
    for command in ["migrate", user] {
        let args: Vec<_> = own.into_iter().chain(command.split(' ')).collect();
        let (status, output) = run(&program, &args, &[]).await.unwrap();
        assert!(status.success(), "gitea {command}: {output}");
    }
    Process::start("gitea", &program, &[&own[..], &["web"]].concat(), &[]).unwrap()
}
