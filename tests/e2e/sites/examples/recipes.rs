//! Sends the requests of ordinary clients to the sites of `docs/recipes/`.

use std::fs;

use harness::{
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{Cluster, Plan},
        process::checkout,
    },
};
use toml::{Table, Value};

use super::{echo, run_rows};
use crate::{hit, sites::handlers::upload_status, started};

/// Returns the sites that the first `blocks` TOML blocks of a recipe define together.
pub(super) fn recipe_sites(recipe: &str, blocks: usize) -> Vec<Value> {
    let page = fs::read_to_string(checkout().join(format!("docs/recipes/{recipe}.md"))).unwrap();
    let starts = page.split("```toml\n").skip(1).take(blocks);
    let text: String = starts.filter_map(|rest| rest.split("```").next()).collect();
    let file: Table = text.parse().unwrap();
    file["site"].as_array().unwrap().clone()
}

/// Returns `site` without TLS, and with `origin` in place of its own origins and those of its rules.
pub(super) fn with_origin(site: &Value, origin: &Origin) -> Value {
    let replace = |table: &mut Value| {
        if let Some(origins) = table.get_mut("origins") {
            *origins = vec![origin.url()].into();
        }
    };
    let mut site = site.clone();
    site.as_table_mut().unwrap().remove("tls");
    replace(&mut site);
    let rules = site.get_mut("rule").and_then(Value::as_array_mut);
    rules.into_iter().flatten().for_each(replace);
    site
}

async fn edge_with(site: &Value, origin: &Origin) -> Cluster {
    let mut plan = Plan::standalone(&origin.url());
    let sites = vec![with_origin(site, origin)];
    plan.edge_settings.insert("site".into(), sites.into());
    started(plan).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_registry_accepts_a_large_layer() {
    let origin = echo("registry").await;
    let cluster = edge_with(&recipe_sites("registry", 1)[0], &origin).await;
    let path = "/v2/team/app/blobs/uploads/";
    let (status, message) =
        upload_status(&cluster.edges[0], "registry.example.com", path, 50 << 30).await;
    assert_eq!(status, 100, "{message}");
}

#[tokio::test(flavor = "multi_thread")]
async fn scrapers_are_challenged_but_feeds_and_api_clients_are_not() {
    let origin = echo("application").await;
    let cluster = edge_with(&recipe_sites("scrapers", 2)[0], &origin).await;
    let rows = r"
        GET wiki./index.php?title=A&oldid=1 | | !application got
        GET wiki./index.php?title=A&diff=1 | | !application got
        GET wiki./index.php?title=A&action=history | | !application got
        GET wiki./index.php?title=A&action=history&feed=atom | | application got
        GET wiki./index.php?title=A&action=history&feed=rss | | application got
        GET wiki./w/api.php?action=parse&oldid=1 | | application got
        GET wiki./team/app/commit/ab12 | | !application got
        GET wiki./team/app/src/commit/ab12/a.txt | | !application got
        GET wiki./team/app/blame/branch/main/a.txt | | !application got
        GET wiki./team/app/compare/a...b | | !application got
        GET wiki./team/app/raw/commit/ab12/a.txt | | application got
        GET wiki./team/app/media/commit/ab12/a.bin | | application got
        GET wiki./team/app/commit/ab12.patch | | application got
        GET wiki./team/app/commit/ab12.diff | | application got
        GET wiki./api/v1/repos/team/app/compare/a...b | | application got
        GET wiki./team/app.git/info/refs?service=git-upload-pack | | application got";
    run_rows(&cluster.edges[0], false, "example.com", rows).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn xmlrpc_is_closed_in_a_wordpress_folder_too() {
    let origin = echo("wordpress").await;
    let cluster = edge_with(&recipe_sites("wordpress", 1)[0], &origin).await;
    let rows = r"
        POST /xmlrpc.php | | =403
        POST /blog/xmlrpc.php | | =403
        POST /blog/wp-login.php | | wordpress got";
    run_rows(&cluster.edges[0], false, "example.com", rows).await;
}

/// From 1.18, MediaMTX starts a private session for each player, unless the request has its `hlsCDNSecret`.
#[tokio::test(flavor = "multi_thread")]
async fn viewers_share_a_stream_from_mediamtx() {
    let origin = Origin::start().await.unwrap();
    let files = [
        ("/live/talk/index.m3u8", "public, max-age=30"),
        ("/live/talk/a_video1_seg7.mp4", "public, max-age=3600"),
    ];
    for (path, cache_control) in files {
        origin.route_by(path, move |request| {
            let response = if request.header("authorization") == Some("Bearer SECRET") {
                MockResponse::bytes("stream").header("cache-control", cache_control)
            } else if path.ends_with("/index.m3u8") {
                MockResponse::status(302).header("location", format!("{path}?cookieCheck=1"))
            } else {
                MockResponse::status(401)
            };
            response.into()
        });
    }
    let mut site = recipe_sites("video", 2).remove(0);
    site.as_table_mut().unwrap().remove("access");
    let cluster = edge_with(&site, &origin).await;
    let edge = &cluster.edges[0];
    let host = [("host", "video.example.com")];
    for (path, _) in files {
        assert_eq!(edge.get_with(path, &host).await.unwrap().status, 200);
        assert_eq!(hit(edge, path, &host).await.text(), "stream");
    }
}
