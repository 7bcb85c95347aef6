//! pip and Git LFS download private files under `share_bodies`.

use cluster::site::Site;
use harness::doubles::origin::{MockResponse, Origin};
use serde_json::json;

use super::testbed::{
    FILE_BYTES, Testbed, Workspace, assert_one_copy, default_site, file_response, require_login,
    sha256,
};

const WHEEL: &str = "demo-1-py3-none-any.whl";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs pip in TESTS_PYTHON"]
async fn pip_with_a_login_costs_one_copy() {
    let workspace = Workspace::with_original(FILE_BYTES);
    workspace.write(
        "demo-1.dist-info/METADATA",
        "Metadata-Version: 2.1\nName: demo\nVersion: 1\n",
    );
    workspace.write("demo-1.dist-info/WHEEL", "Wheel-Version: 1.0\n");
    let pack = format!(r#""$PYTHON" -m zipfile -c {WHEEL} original demo-1.dist-info"#);
    workspace.run(&pack).await;

    // The index is public, so that a wrong login gets as far as the cached file.
    let origin = Origin::start().await.unwrap();
    let index = MockResponse::bytes(format!(
        "<!DOCTYPE html><a href='/files/{WHEEL}'>{WHEEL}</a>"
    ));
    origin.route("/simple/demo/", index.header("content-type", "text/html"));
    let wheel = file_response(workspace.read(WHEEL));
    origin.route_by(&format!("/files/{WHEEL}"), move |request| {
        require_login(request, wheel.clone())
    });
    let testbed = Testbed::start(workspace, site_sharing_files(&origin)).await;

    let download = r#"
        export PIP_CONFIG_FILE=/dev/null
        "$PYTHON" -m pip download --no-input --disable-pip-version-check --index-url http://user:$PASSWORD@$SITE/simple demo
        cmp *.whl ../*.whl"#;
    testbed.download_six_times(download).await;
    assert_one_copy(origin.body_bytes(), FILE_BYTES);
    testbed
        .assert_wrong_login_is_refused(download, "HTTP error 401")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs git-lfs"]
async fn git_lfs_with_a_login_costs_one_copy() {
    let workspace = Workspace::with_original(FILE_BYTES);
    let origin = lfs_server(&workspace).await;
    let testbed = Testbed::start(workspace, site_sharing_files(&origin)).await;

    let download = "
        export GIT_TERMINAL_PROMPT=0 GIT_CONFIG_NOSYSTEM=1
        git init --quiet
        git config lfs.url http://$SITE/lfs
        git config lfs.transfer.maxretries 1
        git config credential.helper store
        echo http://user:$PASSWORD@$SITE >.git-credentials
        git lfs pointer --file ../original | git lfs smudge >copy
        cmp copy ../original";
    testbed.download_six_times(download).await;
    assert_one_copy(origin.body_bytes(), FILE_BYTES);
    testbed
        .assert_wrong_login_is_refused(download, "Git credentials for")
        .await;
}

/// Starts a Git LFS server with one object. Both the batch API and the object need the login.
async fn lfs_server(workspace: &Workspace) -> Origin {
    let origin = Origin::start().await.unwrap();
    let content = workspace.read("original");
    let oid = sha256(&content);
    let object = file_response(content).header("cache-control", "private");
    origin.route_by(&format!("/files/{oid}"), move |request| {
        require_login(request, object.clone())
    });
    origin.route_by("/lfs/objects/batch", move |request| {
        let download = json!({
            "href": format!("http://{}/files/{oid}", request.header("host").unwrap()),
            "header": {"Authorization": request.header("authorization")},
        });
        let batch = json!({"objects": [{"oid": oid, "size": FILE_BYTES, "actions": {"download": download}}]});
        let response = MockResponse::bytes(batch.to_string()).header("content-type", "application/vnd.git-lfs+json");
        require_login(request, response)
    });
    origin
}

fn site_sharing_files(origin: &Origin) -> Site {
    Site {
        rule: vec![toml::from_str("path = '/files/'\nshare_bodies = true").unwrap()],
        ..default_site(&origin.url())
    }
}
