//! Three edges behind one address, and a directory in which the clients run.

use std::{fs, net::SocketAddr, path::PathBuf, process::Stdio};

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use harness::{
    doubles::origin::{MockResponse, ReceivedRequest, Script},
    links::proxy::{Conditions, Proxy},
    nodes::{
        cluster::{Cluster, Plan},
        process::{checkout, eventually},
    },
};
use site::Site;
use tempfile::TempDir;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    process::Command,
    sync::watch,
    task::{JoinHandle, JoinSet},
};

use crate::{
    origins::grpc::python,
    peers::{large_files::MIB, shield},
};

pub(super) const FILE_BYTES: u64 = 6 * MIB;
/// The password of `user`, and the hub's token.
pub(super) const PASSWORD: &str = "secret";
/// The host of the storage service to which origins redirect.
pub(super) const STORAGE_HOST: &str = "127.0.0.2";
/// The site's host is an address, so that clients need no DNS.
const SITE_HOST: &str = "127.0.1.1";
const EDGES: usize = 3;
const COPIES_MAX: f64 = 1.1;
/// The time after which a hung client is stopped.
const SCRIPT_TIMEOUT: &str = "180s";

pub(super) struct Testbed {
    workspace: Workspace,
    /// The address of a load balancer. The port is part of the cache key, so clients must use the same one for all edges.
    address: SocketAddr,
    selected_edge: watch::Sender<SocketAddr>,
    balancer: JoinHandle<()>,
    cluster: Cluster,
}

impl Testbed {
    pub(super) async fn start(workspace: Workspace, site: Site) -> Self {
        let plan = Plan::new(EDGES, &site.origins[0].url)
            .site(|default| *default = site)
            // Audits fetch from the origin at random.
            .edge_setting("peer", "audits", 0);
        let cluster = Box::pin(shield::settled(plan)).await;
        let listener = TcpListener::bind((SITE_HOST, 0)).await.unwrap();
        let selected_edge = watch::Sender::new(cluster.edges[0].http);
        Self {
            workspace,
            address: listener.local_addr().unwrap(),
            balancer: tokio::spawn(balance(listener, selected_edge.subscribe())),
            selected_edge,
            cluster,
        }
    }

    /// Runs `script` twice through each edge.
    pub(super) async fn download_six_times(&self, script: &str) {
        for edge in (0..EDGES).cycle().take(6) {
            self.run(edge, script).await;
        }
    }

    /// Checks that `script` fails at each edge with a wrong password, and prints `message`.
    pub(super) async fn assert_wrong_login_is_refused(&self, script: &str, message: &str) {
        for edge in 0..EDGES {
            let result = self.run_with_password(edge, script, "wrong").await;
            let output = result.expect_err("a wrong login was accepted");
            assert!(output.contains(message), "edge {edge}: {output}");
        }
    }

    /// Runs a shell script in an empty subdirectory of the workspace. `$SITE` leads to `edge`, and `$PASSWORD` is valid.
    pub(super) async fn run(&self, edge: usize, script: &str) {
        let result = self.run_with_password(edge, script, PASSWORD).await;
        result.unwrap_or_else(|output| panic!("edge {edge}: {output}"));
    }

    async fn run_with_password(
        &self,
        edge: usize,
        script: &str,
        password: &str,
    ) -> Result<String, String> {
        self.selected_edge
            .send_replace(self.cluster.edges[edge].http);
        let home = TempDir::new_in(&self.workspace.0).unwrap();
        let site = self.address.to_string();
        shell(&home, script, &[("SITE", &site), ("PASSWORD", password)]).await
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        self.balancer.abort();
    }
}

/// Forwards each connection to the edge that is selected when it arrives.
async fn balance(listener: TcpListener, selected_edge: watch::Receiver<SocketAddr>) {
    let mut connections = JoinSet::new();
    while let Ok((mut client, _)) = listener.accept().await {
        let address = *selected_edge.borrow();
        connections.spawn(async move {
            let mut edge = TcpStream::connect(address).await?;
            client.set_nodelay(true)?;
            edge.set_nodelay(true)?;
            copy_bidirectional(&mut client, &mut edge).await
        });
    }
}

/// A temporary directory for the files of a test.
pub(super) struct Workspace(TempDir);

impl Workspace {
    /// Creates a workspace with an incompressible file named `original`.
    pub(super) fn with_original(length: u64) -> Self {
        let workspace = Self(TempDir::new().unwrap());
        let mut content = vec![0; length as usize];
        blake3::Hasher::new().finalize_xof().fill(&mut content);
        workspace.write("original", content);
        workspace
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub(super) fn read(&self, name: &str) -> Bytes {
        fs::read(self.path(name)).unwrap().into()
    }

    pub(super) fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    /// Runs a shell script in the workspace, and returns its standard output.
    pub(super) async fn run(&self, script: &str) -> String {
        let result = shell(&self.0, script, &[]).await;
        result.unwrap_or_else(|output| panic!("{output}"))
    }
}

/// Runs `script` without the user's proxies, logins and caches. Returns its standard output, or all output if it fails.
async fn shell(home: &TempDir, script: &str, env: &[(&str, &str)]) -> Result<String, String> {
    let mut command = Command::new("timeout");
    command
        .args([SCRIPT_TIMEOUT, "bash", "-e", "-o", "pipefail", "-c", script])
        .current_dir(home)
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap())
        .env("HOME", home.path())
        .env("PYTHON", python())
        .env(
            "HF",
            std::env::var_os("TESTS_HF").unwrap_or_else(|| "hf".into()),
        )
        .envs(env.iter().copied())
        .stdin(Stdio::null());
    let output = command.output().await.unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    if output.status.success() {
        Ok(stdout.into_owned())
    } else {
        Err(format!("{script}\n{}\n{stdout}{stderr}", output.status))
    }
}

/// Waits until a server listens at `address`, and returns a proxy that counts its response bytes.
pub(super) async fn counting_link(address: &str) -> Proxy {
    let connect = async || Ok(TcpStream::connect(address).await?);
    eventually("the server listens", connect).await.unwrap();
    Proxy::start(address, Conditions::default()).await.unwrap()
}

/// Returns a site without any settings.
pub(super) fn default_site(origin: &str) -> Site {
    Site::new("files", &[SITE_HOST], &[origin])
}

pub(super) fn recipe() -> String {
    fs::read_to_string(checkout().join("docs/recipes/registry.md")).unwrap()
}

/// Returns the recipe's site `name`, with local hosts and without TLS.
pub(super) fn recipe_site(name: &str, origin: &str) -> Site {
    let recipe = recipe();
    let block = recipe.split("```toml\n").nth(1).unwrap();
    let block = block.split("```").next().unwrap();
    let mut config: toml::Table = block
        .replace("*.blob.example.net", STORAGE_HOST)
        .parse()
        .unwrap();
    let sites: Vec<Site> = config.remove("site").unwrap().try_into().unwrap();
    let mut site = sites.into_iter().find(|site| site.name == name).unwrap();
    site.hosts = vec![SITE_HOST.to_owned()];
    site.origins[0].url = origin.to_owned();
    site.tls = None;
    site
}

/// Returns a response with `body` and a strong ETag.
pub(super) fn file_response(body: Bytes) -> MockResponse {
    let etag = format!("\"{}\"", sha256(&body));
    MockResponse::bytes(body)
        .header("content-type", "application/octet-stream")
        .header("accept-ranges", "bytes")
        .header("etag", etag)
}

/// Returns `response` if `request` has the login of `user`, and otherwise a 401.
pub(super) fn require_login(request: &ReceivedRequest, response: MockResponse) -> Script {
    if request.header("authorization") == Some("Basic dXNlcjpzZWNyZXQ=") {
        response.into()
    } else {
        MockResponse::status(401)
            .header("www-authenticate", "Basic realm=\"test\"")
            .into()
    }
}

pub(super) fn sha256(bytes: &[u8]) -> String {
    let hash = digest(&SHA256, bytes);
    Vec::from_iter(hash.as_ref().iter().map(|byte| format!("{byte:02x}"))).concat()
}

#[track_caller]
pub(super) fn assert_one_copy(sent_bytes: u64, file_bytes: u64) {
    let copies = sent_bytes as f64 / file_bytes as f64;
    println!("the origin sent {copies:.3} copies");
    assert!((1.0..=COPIES_MAX).contains(&copies), "{copies:.3} copies");
}
