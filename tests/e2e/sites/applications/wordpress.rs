//! Debian's WordPress behind `preset = "wordpress"`.

use std::fs;

use anyhow::ensure;
use cluster::site::preset::Preset;
use harness::{
    clients::cache_status::CacheStatus,
    external::browser::Page,
    nodes::{
        cluster::{Cluster, HOST},
        process::{Process, eventually, free_port},
    },
};
use tempfile::TempDir;

use super::{browser_at, cluster_for, fixture, succeed};
use crate::{hit, installed, stored, text};

const PRETTY_PERMALINKS: &str = "/%postname%/";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: WordPress and a browser"]
async fn anonymous_pages_are_hits_even_with_cookies() {
    let blog = Blog::start(PRETTY_PERMALINKS).await;
    for edge in &blog.cluster.edges {
        for path in ["/feed/", "/wp-includes/js/comment-reply.min.js"] {
            stored(edge, path).await;
        }
        let mut page = browser_at(edge).await;
        visit(&mut page, "/", "Hello world!").await;
        page.evaluate("document.cookie = 'consent=yes'")
            .await
            .unwrap();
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
    let blog = Blog::start(PRETTY_PERMALINKS).await;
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
    let blog = Blog::start(PRETTY_PERMALINKS).await;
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
    let blog = Blog::start(PRETTY_PERMALINKS).await;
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
async fn changes_show_at_every_edge_with_pretty_permalinks() {
    publish_and_trash(PRETTY_PERMALINKS, "/feed/").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: WordPress and a browser"]
async fn changes_show_at_every_edge_with_plain_permalinks() {
    publish_and_trash("", "/?feed=rss2").await;
}

async fn publish_and_trash(permalinks: &str, feed: &str) {
    let blog = Blog::start(permalinks).await;
    let mut editor = blog.log_in().await;
    let mut visitor = browser_at(&blog.cluster.edges[2]).await;
    visit(&mut editor, "/wp-admin/post-new.php", "Publish").await;
    wait_until(
        &mut editor,
        "document.activeElement.ariaLabel == 'Add title'",
    )
    .await;
    editor.type_text("Fresh news").await.unwrap();
    blog.wait_for_hits(&["/", feed], "Fresh news", false).await;
    editor.click("Publish").await.unwrap();
    editor.wait_for_text(&["Post published"]).await.unwrap();
    blog.wait_for_hits(&["/", feed], "Fresh news", true).await;
    visit(&mut visitor, "/", "Fresh news").await;

    // This link is a GET. It is visible only under the mouse pointer.
    visit(&mut editor, "/wp-admin/edit.php", "Bulk actions").await;
    let trash = "document.querySelector('#the-list [aria-label*=Fresh].submitdelete').click()";
    editor.evaluate(trash).await.unwrap();
    editor.wait_for_text(&["moved to the Trash"]).await.unwrap();
    blog.wait_for_hits(&["/", feed], "Fresh news", false).await;
    editor.close().await.unwrap();
    visitor.close().await.unwrap();
}

/// WordPress on PHP's web server, with its own database and three edges.
struct Blog {
    cluster: Cluster,
    _servers: [Process; 2],
    _directory: TempDir,
}

impl Blog {
    async fn start(permalinks: &str) -> Self {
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
        for files in ["/usr/share/wordpress", text(&own)] {
            succeed("cp", &["-RL", files, &www], &[]).await;
        }
        database
            .log()
            .wait_for("ready for connections")
            .await
            .unwrap();
        succeed("php", &[&format!("{www}/install.php"), permalinks], &[]).await;
        let port = free_port();
        let args = ["-S", &format!("127.0.0.1:{port}"), "-t", &www];
        let php = Process::start("php", &installed("php"), &args, &[]).unwrap();
        Self {
            cluster: cluster_for(Preset::Wordpress, HOST, port).await,
            _servers: [php, database],
            _directory: directory,
        }
    }

    /// Returns a browser that is logged in at the first edge.
    async fn log_in(&self) -> Page {
        let mut page = browser_at(&self.cluster.edges[0]).await;
        visit(&mut page, "/wp-admin/", "Remember Me").await;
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

    /// Waits until every edge has cached `paths`, with or without `title`. The preset's lifetime is ten times as long as
    /// this waits, so only a purge can change a cached page.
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
