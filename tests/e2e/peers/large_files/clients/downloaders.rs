//! zsync and aria2 read ranges of a public file, from a site without any settings.

use harness::doubles::origin::Origin;

use super::testbed::{
    FILE_BYTES, Testbed, Workspace, assert_one_copy, default_site, file_response,
};
use crate::peers::large_files::MIB;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs zsync"]
async fn zsync_updates_from_a_cached_file() {
    let workspace = Workspace::with_original(FILE_BYTES);
    workspace.run("zsyncmake -u original original").await;
    // Scattered changes make zsync put several ranges into one request.
    let mut outdated = workspace.read("original").to_vec();
    for byte in outdated.iter_mut().step_by(700_000) {
        *byte ^= 1;
    }
    workspace.write("outdated", outdated);
    let origin = public_origin(&workspace, &["original", "original.zsync"]).await;
    let testbed = Testbed::start(workspace, default_site(&origin.url())).await;
    testbed
        .download_six_times("curl -fsSO http://$SITE/original")
        .await;

    let update = "
        zsync -i ../outdated http://$SITE/original.zsync
        cmp original ../original";
    testbed.download_six_times(update).await;
    assert_one_copy(origin.body_bytes(), FILE_BYTES);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs aria2"]
async fn aria2_with_16_connections_costs_one_copy() {
    let length = 128 * MIB;
    for query in ["", "?token=a1"] {
        let workspace = Workspace::with_original(length);
        let origin = public_origin(&workspace, &["original"]).await;
        let testbed = Testbed::start(workspace, default_site(&origin.url())).await;
        let download = format!(
            "aria2c --max-connection-per-server=16 --split=16 --min-split-size=1M --max-tries=1 http://$SITE/original{query}
            cmp original ../original"
        );
        testbed.download_six_times(&download).await;
        assert_one_copy(origin.body_bytes(), length);
    }
}

async fn public_origin(workspace: &Workspace, files: &[&str]) -> Origin {
    let origin = Origin::start().await.unwrap();
    for name in files {
        origin.route(
            &format!("/{name}"),
            file_response(workspace.read(name)).max_age(3600),
        );
    }
    origin
}
