//! `hf`, the client of huggingface_hub, downloads a model or a data set through the recipe's site `models`.

use harness::doubles::origin::{MockResponse, Origin};
use serde_json::json;

use super::testbed::{
    FILE_BYTES, PASSWORD, STORAGE_HOST, Testbed, Workspace, assert_one_copy, file_response, recipe,
    recipe_site, sha256,
};

const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs huggingface_hub's program in TESTS_HF"]
async fn anonymous_model_downloads_cost_one_copy() {
    let workspace = Workspace::with_original(FILE_BYTES);
    let hub = Hub::start(&workspace, None).await;
    let testbed = Testbed::start(workspace, recipe_site("models", &hub.api.url())).await;

    testbed.download_six_times(&download("")).await;
    assert_one_copy(hub.storage.body_bytes(), FILE_BYTES);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs huggingface_hub's program in TESTS_HF"]
async fn model_downloads_with_a_token_cost_one_copy() {
    download_with_a_token("").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs huggingface_hub's program in TESTS_HF"]
async fn data_set_downloads_with_a_token_cost_one_copy() {
    download_with_a_token("--repo-type dataset").await;
}

async fn download_with_a_token(options: &str) {
    let workspace = Workspace::with_original(FILE_BYTES);
    let hub = Hub::start(&workspace, Some(PASSWORD)).await;
    let testbed = Testbed::start(workspace, recipe_site("models", &hub.api.url())).await;

    // This is where `hf auth login` saves the token.
    let log_in = "mkdir -p .cache/huggingface; echo $PASSWORD >.cache/huggingface/token";
    let script = format!("{log_in}\n{}", download(options));
    testbed.download_six_times(&script).await;
    assert_one_copy(hub.storage.body_bytes(), FILE_BYTES);
    testbed
        .assert_wrong_login_is_refused(&script, "Access denied")
        .await;
}

/// Returns a script that runs the recipe's command, with only the recipe's variables.
fn download(options: &str) -> String {
    let recipe = recipe();
    let command = recipe.lines().find(|line| line.contains(" hf download "));
    let command = command
        .unwrap()
        .replace("https://models.example.com", "http://$SITE")
        .replace(" hf ", r#" "$HF" "#);
    // The empty file keeps the client from checking PyPI for a newer version.
    format!(
        "mkdir -p .cache/huggingface; touch .cache/huggingface/.check_for_update_done
        {command} {options}
        cmp .cache/huggingface/hub/*/snapshots/*/weights.bin ../original"
    )
}

/// A hub with a model and a data set of one name, which redirects each download to a new signed URL. Like huggingface.co, it
/// announces that the file is in Xet. It has no Xet service, so a client that tries to use one fails.
struct Hub {
    api: Origin,
    storage: Origin,
}

impl Hub {
    /// Starts the servers. With a `token`, the repositories are gated: their metadata is public, and their file is not.
    async fn start(workspace: &Workspace, token: Option<&str>) -> Self {
        let weights = workspace.read("original");
        let hash = sha256(&weights);
        let address = format!("{STORAGE_HOST}:0").parse().unwrap();
        let storage = Origin::start_at(address, None).await.unwrap();
        storage.route("/blob", file_response(weights));

        let hub = Self {
            api: Origin::start().await.unwrap(),
            storage,
        };
        hub.add_repository("/api/models/team/model", "/team/model", &hash, token);
        hub.add_repository(
            "/api/datasets/team/model",
            "/datasets/team/model",
            &hash,
            token,
        );
        hub
    }

    fn add_repository(&self, api_path: &str, path: &str, hash: &str, token: Option<&str>) {
        let info =
            json!({"id": "team/model", "sha": COMMIT, "siblings": [{"rfilename": "weights.bin"}]});
        let tree = json!([{
            "type": "file", "path": "weights.bin", "size": FILE_BYTES, "oid": hash[..40], "xetHash": hash,
            "lfs": {"oid": hash, "size": FILE_BYTES, "pointerSize": 132},
        }]);
        for (suffix, body) in [
            ("", &info),
            ("/revision/main", &info),
            (&format!("/tree/{COMMIT}"), &tree),
        ] {
            self.api.route(
                &format!("{api_path}{suffix}"),
                MockResponse::bytes(body.to_string()),
            );
        }

        let authorization = token.map(|token| format!("Bearer {token}"));
        let storage_url = self.storage.url();
        let xet_url = format!("{}{api_path}/xet-read-token/{COMMIT}", self.api.url());
        let redirect = MockResponse::status(302)
            .header("cache-control", "no-store")
            .header("link", format!("<{xet_url}>; rel=\"xet-auth\""))
            .header("x-xet-hash", hash)
            .header("x-repo-commit", COMMIT)
            .header("x-linked-etag", format!("\"{hash}\""))
            .header("x-linked-size", FILE_BYTES.to_string());
        let file = format!("{path}/resolve/{COMMIT}/weights.bin");
        self.api.route_by(&file, move |request| {
            if request.header("authorization") != authorization.as_deref() {
                return MockResponse::status(401)
                    .header("x-error-code", "GatedRepo")
                    .into();
            }
            let signature: u64 = rand::random();
            let location = format!("{storage_url}/blob?signature={signature}");
            redirect.clone().header("location", location).into()
        });
    }
}
