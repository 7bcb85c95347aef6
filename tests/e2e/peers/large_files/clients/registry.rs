//! skopeo pushes to and pulls from Debian's docker-registry, through the recipe's site `registry`.

use std::{
    path::Path,
    sync::atomic::{AtomicUsize, Ordering},
};

use harness::{
    doubles::origin::{Directory, MockResponse, Origin},
    links::proxy::{Conditions, Proxy},
    nodes::process::{Process, eventually, free_port},
};
use serde_json::json;
use tokio::net::TcpStream;

use super::testbed::{
    FILE_BYTES, STORAGE_HOST, Testbed, Workspace, assert_one_copy, recipe_site, require_login,
    sha256,
};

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

/// Pushes an image, pulls it six times, and checks that wrong credentials are refused.
async fn push_and_pull(workspace: Workspace, registry: &Registry) {
    workspace.run("tar -czf layer.tar.gz original").await;
    let digest = sha256(&workspace.read("layer.tar.gz"));
    let origin = format!("http://{}", registry.link.address());
    let testbed = Testbed::start(workspace, recipe_site("registry", &origin)).await;
    let push = "skopeo --insecure-policy copy --dest-tls-verify=false --dest-creds user:$PASSWORD \
        tarball:../layer.tar.gz docker://$SITE/team/app:latest";
    testbed.run(0, push).await;

    let pull = format!(
        "skopeo --insecure-policy copy --src-tls-verify=false --src-creds user:$PASSWORD docker://$SITE/team/app:latest dir:app
        cmp app/{digest} ../layer.tar.gz"
    );
    testbed.download_six_times(&pull).await;
    testbed
        .assert_wrong_login_is_refused(&pull, "invalid username/password")
        .await;
    // skopeo gives up at the token service, before it requests the cached layer.
    let fetch_layer = format!(
        "curl -fsSO --oauth2-bearer $PASSWORD http://$SITE/v2/team/app/blobs/sha256:{digest}"
    );
    testbed
        .assert_wrong_login_is_refused(&fetch_layer, "error: 401")
        .await;
}

struct Registry {
    /// A proxy in front of the registry, which counts its response bytes.
    link: Proxy,
    _process: Process,
    _token_service: Origin,
}

impl Registry {
    /// Starts a registry that requires tokens. With a `storage`, it redirects requests for blobs there.
    async fn start(workspace: &Workspace, storage: Option<&Origin>) -> Self {
        let token_service = token_service(workspace).await;
        let address = format!("127.0.0.1:{}", free_port());
        let mut config = json!({
            "version": "0.1",
            "http": {"addr": address},
            "storage": {"filesystem": {"rootdirectory": workspace.path("storage")}},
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
        let connect = async || Ok(TcpStream::connect(&address).await?);
        eventually("the registry listens", connect).await.unwrap();
        Self {
            link: Proxy::start(&address, Conditions::default()).await.unwrap(),
            _process: process,
            _token_service: token_service,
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
        "access": [{"type": "repository", "name": "team/app", "actions": ["pull", "push"]}],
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
