//! Folders as origins, on an edge's own machine and behind a tunnel.

use std::{fs, path::Path, time::Duration};

use anyhow::ensure;
use harness::{
    clock::TestClock,
    nodes::{
        cluster::Plan,
        process::{Binaries, eventually, run},
    },
};
use rand::Rng as _;
use tempfile::{TempDir, tempdir};

use super::tunnels::{origin_is_measured, with_tunnel};
use crate::{hit, operations::doctor::doctor_finds, started};

/// The time within which a change is seen, as the manual states it.
const LIFETIME: Duration = Duration::from_secs(10);

fn folder_with(files: &[(&str, &str)]) -> TempDir {
    let folder = tempdir().unwrap();
    for (name, text) in files {
        let path = folder.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    folder
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_new_and_deleted_files_are_seen_after_ten_seconds() {
    let folder = folder_with(&[("index.html", "old"), ("deleted.txt", "here")]);
    let path = |name| folder.path().join(name);
    let clock = TestClock::new().unwrap();
    let cluster = started(Plan::standalone(text(folder.path())).clock(&clock)).await;
    let edge = &cluster.edges[0];
    for (target, status) in [("/", 200), ("/deleted.txt", 200), ("/new.txt", 404)] {
        assert_eq!(hit(edge, target, &[]).await.status, status, "{target}");
    }
    let modified = fs::metadata(path("index.html"))
        .unwrap()
        .modified()
        .unwrap();
    fs::write(path("index.html"), "new").unwrap();
    let file = fs::File::open(path("index.html")).unwrap();
    file.set_modified(modified).unwrap();
    fs::rename(path("deleted.txt"), path("new.txt")).unwrap();
    cluster.advance_clock(LIFETIME).await.unwrap();
    assert_eq!(edge.get("/").await.unwrap().text(), "new");
    assert_eq!(edge.get("/new.txt").await.unwrap().text(), "here");
    assert_eq!(edge.get("/deleted.txt").await.unwrap().status, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn fallbacks_and_error_pages_apply_to_a_folder() {
    let folder = folder_with(&[("app/index.html", "application"), (".env", "secret")]);
    let plan = Plan::standalone(text(folder.path())).site(|site| {
        site.errors = toml::from_str("404 = '<p>missing'").unwrap();
        site.rule = vec![toml::from_str("path = '/app/'\nfallback = '/app/index.html'").unwrap()];
    });
    let cluster = started(plan).await;
    for (target, status, body) in [
        ("/app/users/7", 200, "application"),
        ("/", 404, "<p>missing"),
        ("/.env", 404, "<p>missing"),
    ] {
        let response = cluster.edges[0].get_with(target, &[("accept", "text/html")]);
        let response = response.await.unwrap();
        assert_eq!((response.status, &*response.text()), (status, body));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_password_for_an_index_file_covers_its_directory() {
    let folder = folder_with(&[("index.html", "public"), ("staff/index.html", "secret")]);
    let login = "action = 'login'\npaths = ['/staff/index.html']\nusers = 'ann:$apr1$abcdefgh$h9FWgUz3n9YxylKLlR5SQ/'";
    let plan = Plan::standalone(text(folder.path()));
    let cluster =
        started(plan.site(|site| site.access = vec![toml::from_str(login).unwrap()])).await;
    for (target, status) in [("/", 200), ("/staff/index.html", 401), ("/staff/", 401)] {
        let response = cluster.edges[0].get(target).await.unwrap();
        assert_eq!(response.status, status, "{target}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_behind_a_tunnel_leaves_the_home_once_for_three_edges() {
    let home = folder_with(&[("Mes vidéos/index.html", "films")]);
    let folder = home.path().join("Mes vidéos");
    let mut film = vec![0; 6 << 20];
    rand::rng().fill_bytes(&mut film);
    fs::write(folder.join("film.mp4"), &film).unwrap();
    let clock = TestClock::new().unwrap();
    let (cluster, token) = with_tunnel(Plan::new(3, text(&folder)).clock(&clock), 3).await;
    let _connector = cluster.connect(&token, text(&folder), 3).await.unwrap();
    origin_is_measured(&cluster).await;
    for edge in &cluster.edges {
        let whole = edge.get("/film.mp4").await.unwrap();
        assert!(whole.body == film, "{}: {}", edge.id, whole.status);
        assert_eq!(whole.header("content-type"), Some("video/mp4"));
        cluster.advance_clock(LIFETIME).await.unwrap();
        let part = edge.get_with("/film.mp4", &[("range", "bytes=5000000-")]);
        assert!(part.await.unwrap().body == film[5_000_000..]);
    }
    eventually("the edges have counted one copy", async || {
        let mut bytes = 0.0;
        for edge in &cluster.edges {
            bytes += edge.metric("edge_origin_response_bytes_total", &[]).await?;
        }
        ensure!(bytes == film.len() as f64, "{bytes} bytes");
        Ok(())
    })
    .await
    .unwrap();

    fs::rename(&folder, home.path().join("unmounted")).unwrap();
    assert_eq!(cluster.edges[0].get("/").await.unwrap().status, 502);
    let control = cluster.control.as_ref().unwrap();
    doctor_finds(control, &["cannot read the folder"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connector_serves_only_the_folder_that_it_names() {
    let home = folder_with(&[("public/a", "public"), ("a", "secret")]);
    let (cluster, token) = with_tunnel(Plan::new(1, text(home.path())), 1).await;
    let public = home.path().join("public");
    let _connector = cluster.connect(&token, text(&public), 1).await.unwrap();
    assert_eq!(cluster.edges[0].get("/a").await.unwrap().status, 502);
    let control = cluster.control.as_ref().unwrap();
    doctor_finds(control, &["connector allows only"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_folder_that_is_missing_or_has_secrets_is_refused_with_the_fix() {
    let root = folder_with(&[("www/users", "ana:$apr1$salt$hash")]);
    let path = |name: &str| text(&root.path().join(name)).to_owned();
    let www = path("www");
    let site = format!("[[site]]\nname = 'a'\nhosts = ['*']\norigins = [{www:?}]\n");
    let login = "[[site.access]]\naction = 'login'\nusers = { file = 'www/users' }";
    fs::write(path("www/edge.toml"), &site).unwrap();
    fs::write(path("login.toml"), site + login).unwrap();
    let binary = &Binaries::find().await.unwrap().edge_node;
    for (args, expected) in [
        (&["--origin", &path("none")][..], "create or mount it"),
        (&["connect", "--to", &path("none")], "create or mount it"),
        (
            &["--origin", &www, "--data-dir", &path("www/data")],
            "overlaps the data directory",
        ),
        (&["--origin", "."], "overlaps the data directory"),
        (&["--origin", "e2e/origins"], "write \"./e2e/origins\""),
        (
            &["check", "--config", &path("www/edge.toml")],
            "overlaps the configuration file",
        ),
        (
            &["check", "--config", &path("login.toml")],
            "overlaps the secret",
        ),
        (
            &["--origin", "fastcgi://127.0.0.1:9"],
            "docs/recipes/php-django.md",
        ),
    ] {
        let (status, output) = run(binary, args, &[]).await.unwrap();
        assert!(
            !status.success() && output.contains(expected),
            "{args:?}: {output}"
        );
    }
}
