//! skopeo pushes to and pulls from Debian's docker-registry and Gitea, through the recipe's site `registry`.

use std::{
    path::Path,
    sync::atomic::{AtomicUsize, Ordering},
};

use harness::{
    doubles::origin::{Directory, MockResponse, Origin},
    links::proxy::Proxy,
    nodes::process::{Process, free_port},
};
use serde_json::json;

use super::testbed::{
    FILE_BYTES, STORAGE_HOST, Testbed, Workspace, assert_one_copy, counting_link, recipe_site,
    require_login, sha256,
};
use crate::{sites::applications::gitea, text};

/// The number of different tokens, which is enough for each pull to have its own.
const TOKENS: usize = 16;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs skopeo and docker-registry"]
async fn image_pulls_with_tokens_cost_one_copy() {
    let workspace = Workspace::with_original(FILE_BYTES);
    let registry = Registry::start(&workspace, None).await;
    push_and_pull(workspace, &registry).await;
    assert_one_copy(registry.link.response_bytes(), FILE_BYTES);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs skopeo and docker-registry"]
async fn image_pulls_with_redirected_blobs_cost_one_copy() {
    let workspace = Workspace::with_original(FILE_BYTES);
    let blobs = Directory {
        root: workspace.path("storage"),
        cache_control: |_| None,
    };
    let address = format!("{STORAGE_HOST}:0").parse().unwrap();
    let storage = Origin::start_at(address, Some(blobs)).await.unwrap();
    let registry = Registry::start(&workspace, Some(&storage)).await;
    push_and_pull(workspace, &registry).await;
    assert_one_copy(storage.body_bytes(), FILE_BYTES);
}

/// Gitea ignores ranges, so an edge cancels each of its responses, and the bytes that it has sent by then vary.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs skopeo and Gitea"]
async fn layers_from_gitea_come_from_the_cache() {
    let directory = tempfile::tempdir().unwrap();
    let port = free_port();
    let _gitea = gitea::start(text(directory.path()), port).await;
    let link = counting_link(&format!("127.0.0.1:{port}")).await;
    let workspace = Workspace::with_original(FILE_BYTES);
    workspace.run("tar -czf layer.tar.gz original").await;
    let digest = sha256(&workspace.read("layer.tar.gz"));
    let origin = format!("http://{}", link.address());
    let testbed = Testbed::start(workspace, recipe_site("registry", &origin)).await;

    let login = "static:a-password";
    testbed.run(0, &push(login, "static/app")).await;
    testbed
        .download_six_times(&pull(login, "static/app", &digest))
        .await;
    let fetch_layer = format!(
        r#"curl -fsS -u {login} -D headers -o layer http://$SITE/v2/static/app/blobs/sha256:{digest}
        cmp layer ../layer.tar.gz
        cat headers
        grep -q 'detail="confirmed"' headers"#
    );
    testbed.download_six_times(&fetch_layer).await;
}

/// Pushes an image and pulls it six times. Then checks that wrong credentials are refused, and that a deleted layer is gone.
async fn push_and_pull(workspace: Workspace, registry: &Registry) {
    workspace.run("tar -czf layer.tar.gz original").await;
    let digest = sha256(&workspace.read("layer.tar.gz"));
    let origin = format!("http://{}", registry.link.address());
    let testbed = Testbed::start(workspace, recipe_site("registry", &origin)).await;
    testbed.run(0, &push("user:$PASSWORD", "team/app")).await;

    let pull = pull("user:$PASSWORD", "team/app", &digest);
    testbed.download_six_times(&pull).await;
    testbed
        .assert_wrong_login_is_refused(&pull, "invalid username/password")
        .await;
    // skopeo gives up at the token service, before it requests the cached layer.
    let layer = format!("http://$SITE/v2/team/app/blobs/sha256:{digest}");
    let fetch_layer = format!("curl -fsSO --oauth2-bearer $PASSWORD {layer}");
    testbed
        .assert_wrong_login_is_refused(&fetch_layer, "error: 401")
        .await;

    // The registry gives layers a lifetime of a year.
    let token_url = format!("{}/token", registry.token_service.url());
    let token = format!(r#"$(curl -fsS -u user:$PASSWORD {token_url} | cut -d '"' -f 4)"#);
    let curl = format!("curl -sS -o body -w '%{{http_code}}' --oauth2-bearer {token} {layer}");
    testbed
        .run(0, &format!("test $({curl} -X DELETE) = 202"))
        .await;
    testbed
        .download_six_times(&format!("test $({curl}) = 404"))
        .await;
}

fn push(login: &str, image: &str) -> String {
    format!(
        "skopeo --insecure-policy copy --dest-tls-verify=false --dest-creds {login} \
        tarball:../layer.tar.gz docker://$SITE/{image}:latest"
    )
}

fn pull(login: &str, image: &str, digest: &str) -> String {
    format!(
        "skopeo --insecure-policy copy --src-tls-verify=false --src-creds {login} docker://$SITE/{image}:latest dir:app
        cmp app/{digest} ../layer.tar.gz"
    )
}

struct Registry {
    /// A proxy in front of the registry, which counts its response bytes.
    link: Proxy,
    _process: Process,
    token_service: Origin,
}

impl Registry {
    /// Starts a registry that requires tokens. With a `storage`, it redirects requests for blobs there.
    async fn start(workspace: &Workspace, storage: Option<&Origin>) -> Self {
        let token_service = token_service(workspace).await;
        let address = format!("127.0.0.1:{}", free_port());
        let mut config = json!({
            "version": "0.1",
            "http": {"addr": address},
            "storage": {"filesystem": {"rootdirectory": workspace.path("storage")}, "delete": {"enabled": true}},
            "auth": {"token": {
                "realm": format!("{}/token", token_service.url()),
                "service": "registry",
                "issuer": "test",
                "rootcertbundle": workspace.path("issuer.pem"),
            }},
        });
        if let Some(storage) = storage {
            config["middleware"] =
                json!({"storage": [{"name": "redirect", "options": {"baseurl": storage.url()}}]});
        }
        workspace.write("registry.yml", config.to_string());
        let file = workspace.path("registry.yml");
        let arguments = ["serve", file.to_str().unwrap()];
        let process =
            Process::start("registry", Path::new("docker-registry"), &arguments, &[]).unwrap();
        Self {
            link: counting_link(&address).await,
            _process: process,
            token_service,
        }
    }
}

/// Starts a service that exchanges the login for a token, and writes its certificate to `issuer.pem`.
async fn token_service(workspace: &Workspace) -> Origin {
    let create_certificate = "
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test -keyout issuer.key -out issuer.pem
        openssl x509 -in issuer.pem -outform der | base64 --wrap=0";
    let certificate = workspace.run(create_certificate).await;
    let mut tokens = Vec::new();
    for id in 0..TOKENS {
        tokens.push(signed_token(workspace, &certificate, id).await);
    }
    let issued = AtomicUsize::new(0);
    let service = Origin::start().await.unwrap();
    service.route_by("/token", move |request| {
        let token = &tokens[issued.fetch_add(1, Ordering::Relaxed) % TOKENS];
        require_login(
            request,
            MockResponse::bytes(json!({"token": token}).to_string()),
        )
    });
    service
}

/// Returns a JSON Web Token for the repository `team/app`.
async fn signed_token(workspace: &Workspace, certificate: &str, id: usize) -> String {
    let header = json!({"alg": "RS256", "typ": "JWT", "x5c": [certificate]});
    let claims = json!({
        "iss": "test",
        "sub": "user",
        "aud": "registry",
        "exp": 9_000_000_000_u64,
        "jti": id.to_string(),
        "access": [{"type": "repository", "name": "team/app", "actions": ["pull", "push", "delete"]}],
    });
    workspace.write("header.json", header.to_string());
    workspace.write("claims.json", claims.to_string());
    let sign = "
        encode() { basenc --base64url --wrap=0 | tr -d =; }
        message=$(encode <header.json).$(encode <claims.json)
        signature=$(printf %s $message | openssl dgst -sha256 -sign issuer.key | encode)
        printf %s $message.$signature";
    workspace.run(sign).await
}
