//! One node of a cluster as a real process.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    process::ExitStatus,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::Method;
use toml::{Table, Value};

use super::config::{path_text, set};
use crate::{
    clients::client::{Client, Response},
    links::region::Region,
    nodes::process::{Binaries, Log, Process, eventually, run},
};

/// The first host of the site in [`Plan::new`](super::Plan::new).
pub const HOST: &str = "site.test";

/// The `Content-Type` header for JSON.
pub const JSON: (&str, &str) = ("content-type", "application/json");

/// Maximum number of start attempts when one of a node's ports is in use.
const LAUNCHES_MAX: usize = 4;

/// One process of the cluster, running or not, with its configuration and directory.
pub struct Node {
    /// Its name in the cluster.
    pub id: String,
    /// The location of an edge.
    pub region: Option<Region>,
    /// The public listener, or the control plane's API.
    pub http: SocketAddr,
    /// The listener with `/metrics` and the like.
    pub admin: SocketAddr,
    /// The peer listener of an edge.
    pub peer: Option<SocketAddr>,
    /// The node's gossip address.
    pub gossip: Option<SocketAddr>,
    /// The steering listener of a control plane.
    pub steer: Option<SocketAddr>,
    /// Its configuration file.
    pub config: PathBuf,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// The executable.
    pub binary: PathBuf,
    pub(super) subcommand: Option<&'static str>,
    env: Vec<(String, String)>,
    pub(super) process: Option<Process>,
    client: Client,
}

impl Node {
    pub(super) fn new(id: &str, root: &Path, binary: &Path, env: &[(String, String)]) -> Self {
        let nowhere = (Ipv4Addr::LOCALHOST, 0).into();
        Self {
            id: id.to_owned(),
            region: None,
            http: nowhere,
            admin: nowhere,
            peer: None,
            gossip: None,
            steer: None,
            config: root.join(format!("{id}.toml")),
            data_dir: root.join(id),
            binary: binary.to_owned(),
            subcommand: None,
            env: env.to_vec(),
            process: None,
            client: Client::new(),
        }
    }

    pub(super) fn listen_config(&self) -> Table {
        let mut config = Table::new();
        set(&mut config, "node", "id", self.id.as_str());
        set(&mut config, "node", "data_dir", path_text(&self.data_dir));
        set(&mut config, "listen", "http", self.http.to_string());
        if self.admin != self.http {
            set(&mut config, "listen", "admin", self.admin.to_string());
        }
        for (key, at) in [
            ("peer", self.peer),
            ("gossip", self.gossip),
            ("steer", self.steer),
        ] {
            if let Some(at) = at {
                set(&mut config, "listen", key, at.to_string());
            }
        }
        config
    }

    /// Replaces its configuration file.
    ///
    /// # Errors
    ///
    /// Returns the I/O error.
    pub fn write_config(&self, config: &Table) -> Result<()> {
        fs::write(&self.config, toml::to_string(config)?)
            .with_context(|| self.config.display().to_string())
    }

    /// Reads its configuration file.
    ///
    /// # Errors
    ///
    /// It cannot be read.
    pub fn read_config(&self) -> Result<Table> {
        Ok(fs::read_to_string(&self.config)?.parse()?)
    }

    /// Changes one setting in its configuration file.
    ///
    /// # Errors
    ///
    /// It cannot be read or written.
    pub fn configure(&self, section: &str, key: &str, value: impl Into<Value>) -> Result<()> {
        let mut config = self.read_config()?;
        set(&mut config, section, key, value);
        self.write_config(&config)
    }

    /// Switches to the binaries of another version, from the next start on.
    pub fn run_with(&mut self, programs: &Binaries) {
        let program = match self.subcommand {
            Some(_) => &programs.control_plane,
            None => &programs.edge_node,
        };
        self.binary.clone_from(program);
    }

    /// Starts the node and waits until it is ready.
    ///
    /// # Errors
    ///
    /// It cannot be started, ends, or is not ready within a minute.
    pub async fn start(&mut self) -> Result<()> {
        self.launch()?;
        self.ready().await
    }

    /// Starts the node without waiting until it is ready.
    ///
    /// # Errors
    ///
    /// Returns the I/O error.
    pub fn launch(&mut self) -> Result<()> {
        let config = path_text(&self.config);
        let args: Vec<_> = self
            .subcommand
            .into_iter()
            .chain(["--config", &config])
            .collect();
        self.process = Some(self.spawn(&self.binary, &args)?);
        Ok(())
    }

    /// Starts `program` with this node's environment.
    fn spawn(&self, program: &Path, args: &[&str]) -> Result<Process> {
        let env = self.env.iter().map(|(k, v)| (k.as_str(), v.as_str()));
        Process::start(&self.id, program, args, &env.collect::<Vec<_>>())
    }

    /// Starts the node with its data directory on a private 24 MiB tmpfs, and waits until it is ready.
    ///
    /// # Errors
    ///
    /// Fails if this machine does not allow unprivileged mounts, or the node is not ready within a minute.
    pub async fn start_on_small_disk(&self) -> Result<Process> {
        let unshare = Path::new("/usr/bin/unshare");
        let args = ["--user", "--map-root-user", "--mount", "sh", "-c"];
        let attempt = [&args[..], &["mount -t tmpfs none /mnt"]].concat();
        let (status, output) = run(unshare, &attempt, &[]).await?;
        ensure!(
            status.success(),
            "this test needs mounts in a user namespace: {output}"
        );
        fs::create_dir_all(&self.data_dir)?;
        let script = format!(
            "mount -t tmpfs -o size=24m none '{}' && exec '{}' {} --config '{}'",
            self.data_dir.display(),
            self.binary.display(),
            self.subcommand.unwrap_or_default(),
            self.config.display()
        );
        let args = [&args[..], &[script.as_str()]].concat();
        let process = self.spawn(unshare, &args)?;
        eventually("the node is ready", async || {
            let status = self.get_admin("/readyz").await?.status;
            ensure!(status == 200, "{status}");
            Ok(())
        })
        .await?;
        Ok(process)
    }

    /// Starts a new process that takes over from the running one. Returns the old process once the new one is serving.
    ///
    /// # Errors
    ///
    /// Fails if the new process exits, or is not serving within a minute. The node then keeps the old process.
    pub async fn upgrade(&mut self) -> Result<Process> {
        let old = self.process.take().context("the node is not running")?;
        let config = path_text(&self.config);
        let mut args: Vec<_> = self
            .subcommand
            .into_iter()
            .chain(["--config", &config])
            .collect();
        args.push("--take-over");
        let new = self.process.insert(self.spawn(&self.binary, &args)?);
        let serves = eventually("the new process serves", async || match new.try_wait()? {
            // This also waits for the rest of its log.
            Some(_) => Ok(Err(new.wait().await?)),
            None if new.log().matching("serving").is_empty() => anyhow::bail!("not yet"),
            None => Ok(Ok(())),
        });
        let failed = match serves.await {
            Ok(Ok(())) => {
                // An idle connection from the harness would keep the old process alive for a minute.
                self.client = Client::new();
                return Ok(old);
            }
            Ok(Err(status)) => anyhow::anyhow!("the new process has ended: {status}"),
            Err(error) => error,
        };
        let failed = failed.context(new.log().tail(20).join("\n"));
        self.process = Some(old);
        Err(failed)
    }

    /// Waits until the node is ready.
    ///
    /// # Errors
    ///
    /// It ends, or is not ready within a minute.
    pub async fn ready(&mut self) -> Result<()> {
        let begun = tokio::time::Instant::now();
        let mut launches_left = LAUNCHES_MAX - 1;
        loop {
            let process = self.process.as_mut().context("the node was not started")?;
            if let Some(status) = process.try_wait()? {
                process.wait().await?;
                let log_tail = process.log().tail(20).join("\n");
                self.process = None;
                // Another process on this machine used one of its ports for a moment.
                if launches_left > 0 && log_tail.contains("in use") {
                    launches_left -= 1;
                    tokio::time::sleep(Duration::from_millis(300)).await;
                    self.launch()?;
                    continue;
                }
                anyhow::bail!("{} ended with {status}:\n{log_tail}", self.id);
            }
            let response = self
                .client
                .get(&format!("http://{}/readyz", self.admin))
                .await;
            match response {
                Ok(response) if response.status == 200 => return Ok(()),
                other if begun.elapsed() > Duration::from_secs(60) => {
                    let log_tail = process.log().tail(20).join("\n");
                    let body = other.map(|a| a.text());
                    anyhow::bail!("{} is not ready: {body:?}\n{log_tail}", self.id);
                }
                _ => tokio::time::sleep(Duration::from_millis(30)).await,
            }
        }
    }

    /// Whether the node was started, and not stopped by this harness.
    pub const fn is_started(&self) -> bool {
        self.process.is_some()
    }

    /// The running process.
    ///
    /// # Panics
    ///
    /// The process is not running.
    pub fn process(&mut self) -> &mut Process {
        self.process.as_mut().expect("the node is running")
    }

    /// The log of the running process.
    ///
    /// # Panics
    ///
    /// The process is not running.
    pub fn log(&self) -> Log {
        self.process
            .as_ref()
            .expect("the node is running")
            .log()
            .clone()
    }

    /// Sends SIGTERM, and waits for the end.
    ///
    /// # Errors
    ///
    /// It does not end within two minutes.
    pub async fn terminate(&mut self) -> Result<ExitStatus> {
        self.process
            .take()
            .context("the node is not running")?
            .terminate()
            .await
    }

    /// Sends SIGKILL, and waits for the end.
    ///
    /// # Errors
    ///
    /// The process is not running.
    pub async fn kill9(&mut self) -> Result<()> {
        self.process
            .take()
            .context("the node is not running")?
            .kill9()
            .await
    }

    /// A URL on its public listener (or the control plane's API).
    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.http)
    }

    /// GET for [`HOST`] on the public listener.
    ///
    /// # Errors
    ///
    /// Fails if no complete response arrives.
    pub async fn get(&self, path: &str) -> Result<Response> {
        self.get_with(path, &[]).await
    }

    /// Sends a GET for [`HOST`] with extra headers.
    ///
    /// # Errors
    ///
    /// Fails if no complete response arrives.
    pub async fn get_with(&self, path: &str, headers: &[(&str, &str)]) -> Result<Response> {
        let mut all = Vec::from(headers);
        if !headers.iter().any(|(name, _)| *name == "host") {
            all.push(("host", HOST));
        }
        self.client.get_with(&self.url(path), &all).await
    }

    /// GET on the admin listener (or the control plane's API).
    ///
    /// # Errors
    ///
    /// Fails if no complete response arrives.
    pub async fn get_admin(&self, path: &str) -> Result<Response> {
        self.client
            .get(&format!("http://{}{path}", self.admin))
            .await
    }

    /// Sends a JSON request to this control plane's API. A null `body` sends no body.
    ///
    /// # Errors
    ///
    /// Fails if no complete response arrives.
    pub async fn send(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: &serde_json::Value,
    ) -> Result<Response> {
        let headers = [headers, &[JSON]].concat();
        let body = match body {
            serde_json::Value::Null => Bytes::new(),
            body => Bytes::from(body.to_string()),
        };
        // Use a new connection, because a pooled one may belong to a process that has exited.
        let client = Client::new();
        client.send(method, &self.url(path), &headers, body).await
    }

    /// Returns this edge's `/explain` result for `path` on [`HOST`]. More query parameters may be appended to `path`.
    ///
    /// # Errors
    ///
    /// Fails if there is no valid response.
    pub async fn explain(&self, path: &str) -> Result<serde_json::Value> {
        let target = format!("/explain?url=http://{HOST}{path}");
        self.get_admin(&target).await?.json()
    }

    /// Returns the node names in this edge's `/peers` response, in order.
    ///
    /// # Errors
    ///
    /// Fails if there is no valid response.
    pub async fn peers(&self) -> Result<Vec<String>> {
        let response = self.get_admin("/peers").await?.json()?;
        let peers = response["peers"]
            .as_array()
            .context("no peers in the response")?;
        let ids = peers.iter().filter_map(|p| p["id"].as_str());
        let mut ids: Vec<_> = ids.map(str::to_owned).collect();
        ids.sort();
        Ok(ids)
    }

    /// Waits until this control plane sees exactly `count` ready edges.
    ///
    /// # Errors
    ///
    /// Fails after a minute.
    pub async fn wait_for_edges(&self, count: usize) -> Result<()> {
        eventually(&format!("{} knows {count} edges", self.id), async || {
            let nodes = self.get_admin("/v1/nodes").await?.json()?;
            let nodes = nodes["nodes"]
                .as_array()
                .context("no nodes in the response")?;
            let edges = nodes.iter().filter(|node| node["role"] == "edge");
            let ready = edges.filter(|node| node["alive"] == true && node["phase"] == "ready");
            ensure!(ready.count() == count, "{nodes:?}");
            Ok(())
        })
        .await
    }

    /// The sum of a metric over all series that have each of `labels` (`source="peer"`).
    ///
    /// # Errors
    ///
    /// Fails if there is no response.
    pub async fn metric(&self, name: &str, labels: &[&str]) -> Result<f64> {
        let text = self.get_admin("/metrics").await?.text();
        let series = text.lines().filter_map(|line| {
            let (series, value) = line.rsplit_once(' ')?;
            let (this, inside) = series.split_once('{').unwrap_or((series, ""));
            let fits = this == name && labels.iter().all(|l| inside.contains(l));
            fits.then(|| value.parse::<f64>().ok())?
        });
        Ok(series.sum())
    }
}
