//! The owner of a cluster: makes changes, knows what visitors must get, and follows the advice of the programs.

use std::{
    collections::{BTreeMap, VecDeque},
    fs,
    net::SocketAddr,
};

use anyhow::{Context as _, Result, bail, ensure};
use harness::{
    doubles::origin::{MockResponse, Origin},
    external::pebble::get_over_tls,
    nodes::{
        cluster::{Cluster, Node, Plan},
        process::{eventually, free_port},
    },
};
use http::Method;
use serde_json::{Value, json};

use super::files::{Damage, Directories};
use crate::{
    operations::doctor::run_doctor,
    security::tokens::{call, command},
    storage::rollback::copy,
};

/// The number of sites that exist at a time.
const SITES: usize = 3;
/// The pages of each site. One of them changes in each round.
const PAGES: [&str; 3] = ["/a", "/b", "/c"];

#[derive(Clone, Copy, Debug)]
pub(super) enum Victim {
    ControlPlane,
    /// The first of the two edges.
    Edge,
}

/// How a damage was repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Repair {
    /// The owner did nothing.
    ByItself,
    /// The owner ran `restore --from-edges`, as `doctor` advised.
    FromEdge,
    /// The node did not start, and the owner did what its error said.
    AsTold,
    /// `doctor` named the cluster secret, and the owner restored the data directory.
    FromCopy,
}

pub(super) struct Owner {
    origin: Origin,
    cluster: Cluster,
    https: Vec<SocketAddr>,
    /// The sites, oldest first, each with the root certificate that its visitors have installed.
    sites: VecDeque<(String, String)>,
    deleted: Vec<String>,
    /// The content of each page.
    pages: BTreeMap<&'static str, String>,
    round: usize,
}

impl Owner {
    /// Starts a control plane and two edges. All have a rotated secret in their data directories.
    pub(super) async fn new() -> Result<Self> {
        let origin = Origin::start().await?;
        let plan = Plan::new(2, &origin.url())
            .control_setting("origins", "allow_private", true)
            .edge_setting("cache", "disk", "32MiB");
        let mut cluster = plan.prepare().await?;
        let https = vec![(); 2].into_iter();
        let https = Vec::from_iter(https.map(|()| SocketAddr::from(([127, 0, 0, 1], free_port()))));
        for (edge, address) in cluster.edges.iter().zip(&https) {
            edge.configure("listen", "https", address.to_string())?;
        }
        cluster.start().await?;
        cluster.settled().await?;
        let (code, output) = command(cluster.control(), &["secret", "rotate"], None).await;
        ensure!(code == 0, "{output}");
        let mut owner = Self {
            origin,
            cluster,
            https,
            sites: VecDeque::new(),
            deleted: Vec::new(),
            pages: BTreeMap::new(),
            round: 0,
        };
        for page in PAGES {
            owner.publish(page);
        }
        owner.make_changes().await?;
        for victim in [Victim::ControlPlane, Victim::Edge] {
            owner.stop(victim, false).await?;
            let directories = owner.directories(victim);
            copy(&directories.data, &directories.older).await;
            owner.node(victim).start().await?;
            owner.cluster.settled().await?;
        }
        Ok(owner)
    }

    fn node(&mut self, victim: Victim) -> &mut Node {
        match victim {
            Victim::ControlPlane => self.cluster.control(),
            Victim::Edge => &mut self.cluster.edges[0],
        }
    }

    fn control(&self) -> &Node {
        self.cluster.control.as_ref().expect("the plan has one")
    }

    pub(super) fn directories(&mut self, victim: Victim) -> Directories {
        let data = self.node(victim).data_dir.clone();
        Directories {
            intact: data.with_extension("intact"),
            older: data.with_extension("older"),
            data,
        }
    }

    pub(super) async fn stop(&mut self, victim: Victim, is_killed: bool) -> Result<()> {
        if is_killed {
            self.node(victim).kill9().await
        } else {
            self.node(victim).terminate().await.map(drop)
        }
    }

    /// Adds a site, deletes the oldest, and changes and purges a page that the edges have cached.
    pub(super) async fn make_changes(&mut self) -> Result<()> {
        self.round += 1;
        let name = format!("s{}", self.round);
        let site = json!({"hosts": [format!("{name}.test")], "origins": [self.origin.url()], "tls": "internal"});
        self.change(Method::PUT, &format!("/v1/sites/{name}"), &site)
            .await?;
        let root = eventually("there is an internal CA", async || {
            let root = self
                .control()
                .get_admin("/v1/certificate-authority")
                .await?;
            ensure!(root.status == 200, "{}", root.text());
            Ok(root.text())
        });
        let root = root.await?;
        self.sites.push_back((name, root));
        if self.sites.len() > SITES {
            let (name, _) = self.sites.pop_front().context("no site")?;
            self.change(Method::DELETE, &format!("/v1/sites/{name}"), &Value::Null)
                .await?;
            self.deleted.push(name);
        }
        eventually("the edges apply the changes", async || {
            self.visit_all().await
        })
        .await?;
        let page = PAGES[self.round % PAGES.len()];
        self.publish(page);
        for (site, _) in &self.sites {
            let purge = json!({"site": site, "urls": [page]});
            let status = self.change(Method::POST, "/v1/purges", &purge).await?;
            ensure!(status["complete"] == true, "{status}");
        }
        Ok(())
    }

    fn publish(&mut self, page: &'static str) {
        let content = format!("{page} of round {}", self.round);
        self.origin
            .route(page, MockResponse::bytes(content.clone()).max_age(3_600));
        self.pages.insert(page, content);
    }

    async fn change(&self, method: Method, path: &str, body: &Value) -> Result<Value> {
        let response = call(self.control(), method, path, None, body).await;
        ensure!(response.status < 300, "{path}: {}", response.text());
        Ok(response.json().unwrap_or_default())
    }

    /// Requests every page from both edges.
    async fn visit_all(&self) -> Result<()> {
        self.visit(0).await?;
        self.visit(1).await
    }

    /// Requests every page from one edge. Panics at content that was purged.
    async fn visit(&self, edge: usize) -> Result<()> {
        let node = &self.cluster.edges[edge];
        for (site, root) in &self.sites {
            for (page, content) in &self.pages {
                let host = format!("{site}.test");
                let root = root.as_bytes();
                let response = get_over_tls(self.https[edge], &host, page, root).await;
                let response = response.with_context(|| format!("{host} on {}", node.id))?;
                ensure!(
                    response.status == 200,
                    "{host} on {}: {}",
                    node.id,
                    response.status
                );
                assert_eq!(response.text(), *content, "{host} on {}", node.id);
            }
        }
        for site in &self.deleted {
            let response = node
                .get_with("/a", &[("host", &format!("{site}.test"))])
                .await?;
            ensure!(response.status == 421, "{site} is back on {}", node.id);
        }
        Ok(())
    }

    /// Starts the damaged node, and does what it or `doctor` advises until all is well.
    pub(super) async fn start_and_repair(
        &mut self,
        victim: Victim,
        damage: &Damage,
    ) -> Result<Repair> {
        let data_dir = self.directories(victim).data;
        let mut repair = Repair::ByItself;
        if let Err(error) = self.node(victim).start().await {
            let error = format!("{error:#}");
            let message = error.lines().last().unwrap_or_default();
            println!("{victim:?}, {damage}: {message}");
            ensure!(message.contains(&damage.file_name()), "{error}");
            let file = data_dir.join(damage.file_name());
            if message.contains("from the data directory of another node") {
                fs::copy(self.cluster.edges[1].data_dir.join("secret"), file)?;
            } else {
                ensure!(
                    message.contains("delete") || message.contains("remove"),
                    "{error}"
                );
                fs::remove_file(file)?;
            }
            self.node(victim).start().await?;
            repair = Repair::AsTold;
        }
        let advised = eventually("the cluster is well, or doctor has advice", async || {
            self.advice(victim).await
        });
        match advised.await {
            Ok(Ok(None)) => {}
            Ok(Ok(Some(_))) => {
                let restore = ["restore", "--from-edges"];
                let (code, output) = command(self.control(), &restore, None).await;
                ensure!(code == 0, "{output}");
                repair = Repair::FromEdge;
            }
            Ok(Err(error)) => return Err(error),
            Err(error) => {
                // A node with another secret cannot reach the cluster.
                let report = format!("{error:#}");
                println!("{victim:?}, {damage}: {report}");
                ensure!(
                    report.contains("secret") && damage.may_change_secret(),
                    "{report}"
                );
                repair = self.restore_copy(victim).await?;
            }
        }
        eventually("the cluster is well", async || {
            match self.advice(victim).await? {
                Ok(Some(report)) => bail!("{report}"),
                result => Ok(result),
            }
        })
        .await??;
        Ok(repair)
    }

    async fn restore_copy(&mut self, victim: Victim) -> Result<Repair> {
        if self.node(victim).is_started() {
            self.stop(victim, true).await?;
        }
        let directories = self.directories(victim);
        copy(&directories.intact, &directories.data).await;
        self.node(victim).start().await?;
        Ok(Repair::FromCopy)
    }

    /// Returns the report of `doctor` if it names lost data, and `None` if all is well. The outer error means neither yet.
    /// The inner error means that an edge that was not damaged fails.
    async fn advice(&self, victim: Victim) -> Result<Result<Option<String>>> {
        let undamaged = match victim {
            Victim::ControlPlane => self.visit_all().await,
            Victim::Edge => self.visit(1).await,
        };
        if let Err(error) = undamaged {
            return Ok(Err(error));
        }
        let in_step = self.edges_are_in_step().await;
        let (_, report) = run_doctor(self.control()).await?;
        if report.contains("restore --from-edge") {
            return Ok(Ok(Some(report)));
        }
        in_step.context(report.clone())?;
        // The test itself kills nodes again and again, and requests deleted sites.
        let problems = self.control().get_admin("/v1/doctor").await?.json()?;
        let mut problems = problems["problems"]
            .as_array()
            .context("no problems")?
            .iter();
        let is_expected = |problem: &Value| {
            let what = problem["what"].to_string();
            what.contains("keeps restarting") || what.contains("still has visitors")
        };
        ensure!(
            problems.all(|one| one["kind"] != "bad" || is_expected(one)),
            "{report}"
        );
        self.visit(0).await?;
        Ok(Ok(None))
    }

    /// Checks that the control plane sees both edges, with its own versions of the sites and the certificates.
    async fn edges_are_in_step(&self) -> Result<()> {
        let nodes = self.control().get_admin("/v1/nodes").await?.json()?;
        let nodes = nodes["nodes"].as_array().context("no nodes")?;
        ensure!(nodes.len() == 3, "{nodes:?}");
        // Gossip may still show an edge's previous process.
        ensure!(self.cluster.edges[0].peers().await? == ["edge-2"]);
        for key in ["sites_version", "certificates_version"] {
            let versions = Vec::from_iter(nodes.iter().map(|node| &node[key]));
            let is_same = versions.iter().all(|version| *version == versions[0]);
            ensure!(is_same && versions[0].is_u64(), "{key}: {versions:?}");
        }
        Ok(())
    }
}
