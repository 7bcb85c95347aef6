//! `hf`, the client of huggingface_hub, downloads a model through the recipe's site `models`.

use harness::doubles::origin::{MockResponse, Origin};
use serde_json::json;

use super::testbed::{
    FILE_BYTES, PASSWORD, STORAGE_HOST, Testbed, Workspace, assert_one_copy, file_response,
    recipe_site, sha256,
};

const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";
const DOWNLOAD: &str = r#"
    export HF_HUB_DISABLE_TELEMETRY=1 HF_HUB_DISABLE_UPDATE_CHECK=1 HF_HUB_DISABLE_XET=1
    HF_HOME=cache HF_ENDPOINT=http://$SITE "$HF" download team/model
    cmp cache/hub/*/snapshots/*/weights.bin ../original"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs huggingface_hub's program in TESTS_HF"]
async fn anonymous_model_downloads_cost_one_copy() {
    let workspace = Workspace::with_original(FILE_BYTES);
    let hub = Hub::start(&workspace, None).await;
    let testbed = Testbed::start(workspace, recipe_site("models", &hub.api.url())).await;

    testbed.download_six_times(DOWNLOAD).await;
    assert_one_copy(hub.storage.body_bytes(), FILE_BYTES);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs huggingface_hub's program in TESTS_HF"]
async fn model_downloads_with_a_token_cost_one_copy() {
    let workspace = Workspace::with_original(FILE_BYTES);
    let hub = Hub::start(&workspace, Some(PASSWORD)).await;
    let testbed = Testbed::start(workspace, recipe_site("models", &hub.api.url())).await;

    let download = format!("export HF_TOKEN=$PASSWORD {DOWNLOAD}");
    testbed.download_six_times(&download).await;
    assert_one_copy(hub.storage.body_bytes(), FILE_BYTES);
    testbed
        .assert_wrong_login_is_refused(&download, "Access denied")
        .await;
}

/// A hub with one model, which redirects each download to a new signed URL.
struct Hub {
    api: Origin,
    storage: Origin,
}

impl Hub {
    /// Starts the servers. With a `token`, the model is gated: its metadata is public, and its file is not.
    async fn start(workspace: &Workspace, token: Option<&str>) -> Self {
        let weights = workspace.read("original");
        let hash = sha256(&weights);
        let address = format!("{STORAGE_HOST}:0").parse().unwrap();
        let storage = Origin::start_at(address, None).await.unwrap();
        storage.route("/blob", file_response(weights));

        let api = Origin::start().await.unwrap();
        let model =
            json!({"id": "team/model", "sha": COMMIT, "siblings": [{"rfilename": "weights.bin"}]});
        let tree =
            json!([{"type": "file", "path": "weights.bin", "size": FILE_BYTES, "oid": hash[..40]}]);
        for (suffix, body) in [
            ("", &model),
            ("/revision/main", &model),
            (&format!("/tree/{COMMIT}"), &tree),
        ] {
            api.route(
                &format!("/api/models/team/model{suffix}"),
                MockResponse::bytes(body.to_string()),
            );
        }

        let authorization = token.map(|token| format!("Bearer {token}"));
        let storage_url = storage.url();
        let path = format!("/team/model/resolve/{COMMIT}/weights.bin");
        api.route_by(&path, move |request| {
            if request.header("authorization") != authorization.as_deref() {
                return MockResponse::status(401)
                    .header("x-error-code", "GatedRepo")
                    .into();
            }
            let signature: u64 = rand::random();
            MockResponse::status(302)
                .header(
                    "location",
                    format!("{storage_url}/blob?signature={signature}"),
                )
                .header("x-repo-commit", COMMIT)
                .header("x-linked-etag", format!("\"{hash}\""))
                .header("x-linked-size", FILE_BYTES.to_string())
                .into()
        });
        Self { api, storage }
    }
}
