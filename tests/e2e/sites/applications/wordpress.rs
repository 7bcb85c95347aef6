//! Debian's WordPress behind `preset = "wordpress"`.

use std::fs;

use anyhow::ensure;
use harness::{
    clients::cache_status::CacheStatus,
    external::browser::Page,
    nodes::{
        cluster::{Cluster, HOST},
        process::{Process, eventually, free_port},
    },
};
use http::Method;
use serde_json::json;
use site::preset::Preset;
use tempfile::TempDir;

use super::{browser_at, cluster_for, fixture, succeed};
use crate::{hit, installed, stored, text};

const PRETTY_PERMALINKS: &str = "/%postname%/";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: WordPress and a browser"]
async fn anonymous_pages_are_hits_after_a_visit_to_the_login_form() {
    let blog = Blog::start(PRETTY_PERMALINKS, "").await;
    for edge in &blog.cluster.edges {
        for path in ["/feed/", "/wp-includes/js/comment-reply.min.js"] {
            stored(edge, path).await;
        }
        let mut page = browser_at(edge).await;
        visit(&mut page, "/wp-login.php", "Remember Me").await;
        visit(&mut page, "/", "Hello world!").await;
        page.evaluate("document.cookie = '_ga=1'").await.unwrap();
        page.click("Hello world!").await.unwrap();
        page.wait_for_text(&["Leave a Reply"]).await.unwrap();
        eventually("the browser gets a hit", async || {
            let status = "fetch(location).then((response) => response.headers.get('cache-status'))";
            let status = page.evaluate(status).await?;
            ensure!(
                CacheStatus::parse(status.as_str().unwrap_or_default()).hit,
                "{status}"
            );
            Ok(())
        })
        .await
        .unwrap();
        page.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: WordPress and a browser"]
async fn a_login_stays_private() {
    let blog = Blog::start(PRETTY_PERMALINKS, "").await;
    let mut editor = blog.log_in().await;
    blog.assert_private(&mut editor, "/", "Howdy, editor", &["Howdy", "_wpnonce"])
        .await;
    for edge in &blog.cluster.edges {
        let dashboard = edge.get("/wp-admin/").await.unwrap();
        assert_eq!(dashboard.status, 302);
    }
    editor.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: WordPress and a browser"]
async fn an_unapproved_comment_and_its_author_stay_private() {
    let blog = Blog::start(PRETTY_PERMALINKS, "").await;
    let mut page = browser_at(&blog.cluster.edges[0]).await;
    visit(&mut page, "/hello-world/", "Leave a Reply").await;
    page.fill("Comment *", "My remark").await.unwrap();
    page.fill("Name *", "Carol").await.unwrap();
    page.click("Save my name").await.unwrap();
    page.fill("Email *", "carol@site.test\n").await.unwrap();
    page.wait_for_text(&["awaiting moderation"]).await.unwrap();
    let secrets = ["My remark", "Carol", "carol@site.test"];
    blog.assert_private(&mut page, "/hello-world/", "My remark", &secrets)
        .await;
    page.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: WordPress and a browser"]
async fn a_password_protected_post_stays_private() {
    let blog = Blog::start(PRETTY_PERMALINKS, "").await;
    let mut page = browser_at(&blog.cluster.edges[0]).await;
    visit(&mut page, "/recipe/", "password protected").await;
    page.fill("Password:", "sesame\n").await.unwrap();
    page.wait_for_text(&["nutmeg"]).await.unwrap();
    for path in ["/recipe/", "/"] {
        blog.assert_private(&mut page, path, "nutmeg", &["nutmeg"])
            .await;
    }
    page.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: WordPress and a browser"]
async fn a_new_post_shows_at_every_edge_with_pretty_permalinks() {
    publish(PRETTY_PERMALINKS, "", "/feed/").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: WordPress and a browser"]
async fn a_new_post_shows_at_every_edge_in_a_folder() {
    publish(PRETTY_PERMALINKS, "/blog", "/blog/feed/").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: WordPress and a browser"]
async fn a_new_post_shows_at_every_edge_with_plain_permalinks() {
    publish("", "", "/?feed=rss2").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: WordPress"]
async fn a_guest_with_a_made_up_session_purges_nothing() {
    let blog = Blog::start(PRETTY_PERMALINKS, "/blog").await;
    let headers = [("host", HOST), ("cookie", "wordpress_logged_in_0=editor")];
    for path in [
        "/blog/wp-admin/",
        "/blog/wp-admin/post.php",
        "/blog/wp-json/wp/v2/posts",
        "/blog/wp-json/wp/v2/posts?_method=GET",
        "/blog/wp-json/batch/v1",
        "/blog/?rest_route=/wp/v2/posts&_method=GET",
        "/blog/index.php",
    ] {
        for method in [Method::GET, Method::POST] {
            let edge = &blog.cluster.edges[0];
            edge.send(method, path, &headers, &json!({})).await.unwrap();
        }
    }
    let control = blog.cluster.control.as_ref().unwrap();
    let changes = control.get_admin("/v1/changes").await.unwrap().text();
    assert!(!changes.contains("purged"), "{changes}");
}

async fn publish(permalinks: &str, folder: &'static str, feed: &str) {
    let blog = Blog::start(permalinks, folder).await;
    let home = &*format!("{folder}/");
    let mut editor = blog.log_in().await;
    let mut visitor = browser_at(&blog.cluster.edges[2]).await;
    visit(
        &mut editor,
        &format!("{home}wp-admin/post-new.php"),
        "Publish",
    )
    .await;
    wait_until(
        &mut editor,
        "document.activeElement.ariaLabel == 'Add title'",
    )
    .await;
    editor.type_text("Fresh news").await.unwrap();
    blog.wait_for_hits(&[home, feed], "Fresh news", false).await;
    editor.click("Publish").await.unwrap();
    editor.wait_for_text(&["Post published"]).await.unwrap();
    blog.wait_for_hits(&[home, feed], "Fresh news", true).await;
    visit(&mut visitor, home, "Fresh news").await;
    editor.close().await.unwrap();
    visitor.close().await.unwrap();
}

/// WordPress on PHP's web server, with its own database and three edges.
struct Blog {
    cluster: Cluster,
    /// The path of the blog, without a final slash.
    folder: &'static str,
    _servers: [Process; 2],
    _directory: TempDir,
}

impl Blog {
    async fn start(permalinks: &str, folder: &'static str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let root = text(directory.path());
        fs::create_dir_all(format!("{root}/database/test")).unwrap();
        let args = [
            "--no-defaults",
            &format!("--datadir={root}/database"),
            &format!("--socket={root}/database.sock"),
            "--skip-networking",
            "--skip-grant-tables",
            "--innodb-log-file-size=4M",
            // Ignored for other users.
            "--user=root",
        ];
        let database = Process::start("mariadbd", &installed("mariadbd"), &args, &[]).unwrap();
        let www = format!("{root}/www");
        let own = fixture("wordpress/.");
        let blog = format!("{www}{folder}");
        fs::create_dir_all(&blog).unwrap();
        for files in ["/usr/share/wordpress/.", text(&own)] {
            succeed("cp", &["-RL", files, &blog], &[]).await;
        }
        database
            .log()
            .wait_for("ready for connections")
            .await
            .unwrap();
        succeed("php", &[&format!("{blog}/install.php"), permalinks], &[]).await;
        let port = free_port();
        let args = ["-S", &format!("127.0.0.1:{port}"), "-t", &www];
        let php = Process::start("php", &installed("php"), &args, &[]).unwrap();
        Self {
            cluster: cluster_for(Preset::Wordpress, HOST, port).await,
            folder,
            _servers: [php, database],
            _directory: directory,
        }
    }

    /// Returns a browser that is logged in at the first edge.
    async fn log_in(&self) -> Page {
        let mut page = browser_at(&self.cluster.edges[0]).await;
        visit(
            &mut page,
            &format!("{}/wp-admin/", self.folder),
            "Remember Me",
        )
        .await;
        // The form takes the focus after a delay, which would interrupt typing.
        wait_until(&mut page, "document.activeElement.id == 'user_login'").await;
        page.type_text("editor").await.unwrap();
        page.fill("Password", "editor-password\n").await.unwrap();
        page.wait_for_text(&["Howdy, editor"]).await.unwrap();
        page
    }

    /// Checks that the browser sees `own_text` at `path`, and that anonymous visitors get none of the `secrets`. The
    /// browser goes first, and then again when every edge has cached the public page.
    async fn assert_private(&self, page: &mut Page, path: &str, own_text: &str, secrets: &[&str]) {
        for _ in 0..2 {
            visit(page, path, own_text).await;
            for edge in &self.cluster.edges {
                for response in [edge.get(path).await.unwrap(), hit(edge, path, &[]).await] {
                    assert_eq!(response.status, 200);
                    assert_eq!(response.header("set-cookie"), None);
                    let body = response.text();
                    let leaked = secrets.iter().find(|secret| body.contains(**secret));
                    assert_eq!(leaked, None, "{path} at {}", edge.id);
                }
            }
        }
    }

    /// Waits until every edge has cached `paths`, with or without `title`.
    async fn wait_for_hits(&self, paths: &[&str], title: &str, is_listed: bool) {
        for edge in &self.cluster.edges {
            for path in paths {
                eventually(&format!("{path} is current at {}", edge.id), async || {
                    let response = edge.get(path).await?;
                    let status = response.cache_status();
                    ensure!(status.hit && status.ttl > Some(300), "{status:?}");
                    ensure!(
                        response.text().contains(title) == is_listed,
                        "the page is outdated"
                    );
                    Ok(())
                })
                .await
                .unwrap();
            }
        }
    }
}

/// Loads a page, and waits until it shows `words`.
async fn visit(page: &mut Page, path: &str, words: &str) {
    page.open(&format!("http://{HOST}{path}")).await.unwrap();
    page.wait_for_text(&[words]).await.unwrap();
    wait_until(page, "document.readyState == 'complete'").await;
}

async fn wait_until(page: &mut Page, condition: &str) {
    let holds = eventually(condition, async || {
        ensure!(
            page.evaluate(condition).await? == true,
            "the condition is false"
        );
        Ok(())
    });
    holds.await.unwrap();
}
