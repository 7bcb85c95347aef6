//! pip and Git LFS download private files under `share_bodies`.

use harness::{
    doubles::origin::{MockResponse, Origin},
    links::proxy::Proxy,
    nodes::process::{Process, free_port},
};
use serde_json::json;
use site::Site;

use super::testbed::{
    FILE_BYTES, PASSWORD, Testbed, Workspace, assert_one_copy, counting_link, default_site,
    file_response, require_login, sha256,
};
use crate::{installed, text};

const WHEEL: &str = "demo-1-py3-none-any.whl";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs nginx, and pip in TESTS_PYTHON"]
async fn pip_with_a_login_costs_one_copy() {
    let workspace = Workspace::with_original(FILE_BYTES);
    workspace.write(
        "demo-1.dist-info/METADATA",
        "Metadata-Version: 2.1\nName: demo\nVersion: 1\n",
    );
    workspace.write("demo-1.dist-info/WHEEL", "Wheel-Version: 1.0\n");
    let pack = format!(r#""$PYTHON" -m zipfile -c {WHEEL} original demo-1.dist-info"#);
    workspace.run(&pack).await;

    let (_nginx, link) = python_index(&workspace).await;
    let site = site_sharing_files(&format!("http://{}", link.address()));
    let testbed = Testbed::start(workspace, site).await;

    let download = r#"
        export PIP_CONFIG_FILE=/dev/null
        "$PYTHON" -m pip download --no-input --disable-pip-version-check --index-url http://user:$PASSWORD@$SITE/simple demo
        cmp *.whl ../*.whl"#;
    testbed.download_six_times(download).await;
    assert_one_copy(link.response_bytes(), FILE_BYTES);
    testbed
        .assert_wrong_login_is_refused(download, "HTTP error 401")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs git-lfs"]
async fn git_lfs_with_a_login_costs_one_copy() {
    let workspace = Workspace::with_original(FILE_BYTES);
    let origin = lfs_server(&workspace).await;
    let testbed = Testbed::start(workspace, site_sharing_files(&origin.url())).await;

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

/// Serves the wheel with nginx. The index is public, so that a wrong login gets as far as the cached file.
async fn python_index(workspace: &Workspace) -> (Process, Proxy) {
    let index = format!("<!DOCTYPE html><a href='/files/{WHEEL}'>{WHEEL}</a>");
    workspace.write("simple/demo/index.html", index);
    workspace.write(&format!("files/{WHEEL}"), workspace.read(WHEEL));
    workspace.write("htpasswd", format!("user:{{PLAIN}}{PASSWORD}\n"));
    let address = format!("127.0.0.1:{}", free_port());
    let config = format!(
        "daemon off; master_process off; pid pid; error_log stderr;
         events {{}}
         http {{
           access_log off;
           client_body_temp_path a; proxy_temp_path b; fastcgi_temp_path c; uwsgi_temp_path d; scgi_temp_path e;
           server {{
             listen {address};
             root .;
             location /files/ {{ auth_basic packages; auth_basic_user_file htpasswd; }}
           }}
         }}"
    );
    workspace.write("nginx.conf", config);
    let root = workspace.path("");
    let args = ["-p", text(&root), "-c", "nginx.conf"];
    let nginx = Process::start("nginx", &installed("nginx"), &args, &[]).unwrap();
    (nginx, counting_link(&address).await)
}

/// Starts a Git LFS server with one object, which has a strong ETag. Both the batch API and the object need the login.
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

fn site_sharing_files(origin: &str) -> Site {
    Site {
        rule: vec![toml::from_str("path = '/files/'\nshare_bodies = true").unwrap()],
        ..default_site(origin)
    }
}
