//! A seeded history of a cluster that loses its control plane, and what must be in force after the recovery.

use std::{collections::BTreeMap, fs, net::SocketAddr};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use harness::{
    doubles::origin::{MockResponse, Origin},
    external::pebble::get_over_tls,
    nodes::{
        cluster::Plan,
        process::{eventually, free_port},
    },
};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::IndexedRandom as _};
use runtime::clock::Clock;
use serde_json::{Value, json};
use site::signed::{Grant, sign};

use super::{
    old_machine::OldMachine,
    operator::{Operator, secret_in},
};
use crate::{
    security::tokens::{command, create_token},
    storage::{
        lost_store::{forget_sites, wait_for_file},
        rollback::copy,
    },
    text,
};

const EVENTS: usize = 8;
/// The edge that may be revoked.
const STOLEN: usize = 2;
/// The edge that may be installed after the loss.
const SPARE: usize = 3;
/// The site in the configuration file.
const IN_FILE: &str = "file";

#[derive(Clone, Copy, Debug)]
enum Event {
    Change(&'static str),
    Delete(&'static str),
    StopEdge,
    /// The running edges are replaced by ones that have seen no earlier sites.
    ReplaceEdges,
    Rotate,
    RevokeEdge,
    RevokeToken,
}

#[derive(Clone, Copy, Debug)]
enum Loss {
    Store,
    DataDirectory,
    /// The data directory returns to the time of the backup.
    Snapshot,
    /// The backup replaces the store, whichever secret the control plane has.
    OfflineRestore,
}

struct History {
    rng: SmallRng,
    origin: Origin,
    operator: Operator,
    https: Vec<SocketAddr>,
    /// By site, the number that is in its rule, its takedown and its signing key; `None` after its deletion.
    sites: BTreeMap<&'static str, Option<u64>>,
    /// The root certificates that visitors of each site have installed.
    roots: BTreeMap<&'static str, String>,
    leaked_token: String,
    is_token_revoked: bool,
    is_edge_revoked: bool,
}

/// Runs a history, and returns its steps.
pub(super) async fn run(seed: u64) -> Result<String> {
    let mut history = History::new(seed).await?;
    let result = Box::pin(history.run()).await;
    let steps = history.operator.log.join(", ");
    result.context(steps.clone()).map(|()| steps)
}

impl History {
    /// Installs a cluster as the manual does: the control plane makes the secret, and the edges join by invitation.
    async fn new(seed: u64) -> Result<Self> {
        let origin = Origin::start().await?;
        origin.route("/signed/a", MockResponse::bytes("a"));
        origin.route("/price", MockResponse::bytes("1").max_age(3_600));
        let plan = Plan::new(SPARE + 1, &origin.url())
            .control_setting("origins", "allow_private", true)
            .edge_setting("cache", "disk", "32MiB");
        let mut cluster = plan.prepare().await?;
        let mut https = Vec::new();
        for edge in &cluster.edges {
            let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
            edge.configure("listen", "https", address.to_string())?;
            edge.configure(
                "cluster",
                "secret_file",
                text(&edge.data_dir.join("secret")),
            )?;
            https.push(address);
        }
        let control = cluster.control();
        let mut config = control.read_config()?;
        let section = config["cluster"].as_table_mut().context("no section")?;
        section.retain(|key, _| !["secret_file", "seeds"].contains(&key));
        control.write_config(&config)?;
        control.start().await?;
        let admin = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
        let leaked_token = create_token(
            control,
            &["--name", "leaked", "--role", "admin"],
            Some(&admin),
        )
        .await;
        let mut operator = Operator {
            cluster,
            admin_token: Some(admin),
            backup: None,
            log: Vec::new(),
        };
        for edge in 0..SPARE {
            operator.join(edge).await?;
        }
        Ok(Self {
            rng: SmallRng::seed_from_u64(seed),
            origin,
            operator,
            https,
            sites: BTreeMap::new(),
            roots: BTreeMap::new(),
            leaked_token,
            is_token_revoked: false,
            is_edge_revoked: false,
        })
    }

    async fn run(&mut self) -> Result<()> {
        self.change(IN_FILE).await?;
        self.change("a").await?;
        let backup_at = self.rng.random_range(0..EVENTS);
        for step in 0..EVENTS {
            self.wait_until_in_force().await?;
            if step == backup_at {
                self.back_up().await?;
            }
            self.next_event().await?;
        }
        self.wait_until_in_force().await?;
        self.operator.cluster.control().kill9().await?;
        let old_machine = OldMachine::of(self.operator.control()).await?;
        self.replace_control_plane().await?;
        self.operator.follow_doctor().await?;
        self.operator.log.push("all edges on".to_owned());
        for edge in self.trusted_edges() {
            self.switch_edge(edge, true).await?;
        }
        self.operator.follow_doctor().await?;
        // The recovery may have replaced a CA that could issue no certificate for the new site.
        if let Some(roots) = self.roots.get_mut("meanwhile") {
            *roots += &self.operator.root_certificate().await?;
        }
        self.wait_until_in_force().await?;
        if self.chance("old machine returns") {
            self.run_beside(&old_machine).await?;
        }
        self.check_revocations().await?;

        // The store governs the edges again, and the file its site.
        self.change("new").await?;
        self.change(IN_FILE).await?;
        self.wait_until_in_force().await?;
        self.sites.insert(IN_FILE, None);
        self.write_file(&self.definition("renamed", 0))?;
        self.wait_until_in_force().await
    }

    async fn next_event(&mut self) -> Result<()> {
        let name = *["a", "b", "c"].choose(&mut self.rng).context("no site")?;
        let events = [
            (Event::Change(name), 6),
            (Event::Change(IN_FILE), 2),
            (Event::Delete(name), 3),
            (Event::StopEdge, 3),
            (Event::ReplaceEdges, 2),
            (Event::Rotate, 1),
            (Event::RevokeEdge, 1),
            (Event::RevokeToken, 1),
        ];
        let event = events
            .choose_weighted(&mut self.rng, |(_, weight)| *weight)?
            .0;
        let edges = &self.operator.cluster.edges;
        let running = Vec::from_iter((0..SPARE).filter(|edge| edges[*edge].is_started()));
        match event {
            Event::Change(name) => self.change(name).await?,
            Event::Delete(name) if matches!(self.sites.get(name), Some(Some(_))) => {
                self.operator
                    .run(&format!("sites delete {name} --force"))
                    .await?;
                self.sites.insert(name, None);
            }
            Event::StopEdge if running.len() > 1 => self.switch_edge(running[0], false).await?,
            Event::ReplaceEdges => {
                for edge in running {
                    self.switch_edge(edge, false).await?;
                    forget_sites(&self.operator.cluster.edges[edge]);
                    self.switch_edge(edge, true).await?;
                }
            }
            Event::Rotate => drop(self.operator.run("secret rotate").await?),
            Event::RevokeEdge if running.len() > 1 && !self.is_edge_revoked => {
                self.operator
                    .run(&format!("nodes revoke {} --yes", edges[STOLEN].id))
                    .await?;
                self.operator.cluster.edges[STOLEN].kill9().await?;
                self.is_edge_revoked = true;
            }
            Event::RevokeToken if !self.is_token_revoked => {
                let id = self.leaked_token.split('_').nth(1).context("no ID")?;
                self.operator.run(&format!("tokens revoke {id}")).await?;
                wait_for_file(&edges[running[0]], "trust.json", "withdrawn").await;
                self.is_token_revoked = true;
            }
            _ => return Ok(()),
        }
        self.operator.log.push(format!("{event:?}"));
        Ok(())
    }

    fn definition(&self, name: &str, number: u64) -> Value {
        json!({
            "name": name,
            "hosts": [format!("{name}.test")],
            "origins": [self.origin.url()],
            "tls": "internal",
            "access": [
                {"action": "deny", "paths": [format!("/denied/{number}")]},
                {"action": "signed", "paths": ["/signed/"], "keys": [signing_key(number)]},
            ],
            "takedown": [{"url": format!("/gone/{number}"), "reason": "order", "by": "legal"}],
        })
    }

    /// Gives a site a new rule, takedown and signing key.
    async fn change(&mut self, name: &'static str) -> Result<()> {
        let number = self.rng.random();
        let site = self.definition(name, number);
        if name == IN_FILE {
            self.write_file(&site)?;
        } else {
            let file = self.operator.cluster.root.join("site.toml");
            fs::write(&file, toml::to_string(&json!({"site": [site]}))?)?;
            self.operator
                .run(&format!("sites apply -f {} --force", text(&file)))
                .await?;
        }
        self.sites.insert(name, Some(number));
        let root = self.operator.root_certificate().await?;
        // Visitors still have the first root when a store makes another one.
        let first = self.roots.get(IN_FILE).cloned().unwrap_or_default();
        self.roots.entry(name).or_insert(first + &root);
        Ok(())
    }

    fn write_file(&mut self, site: &Value) -> Result<()> {
        let control = self.operator.cluster.control();
        let mut config = control.read_config()?;
        config["site"] = toml::Value::try_from([site])?;
        control.write_config(&config)?;
        control.process().signal_reload();
        Ok(())
    }

    /// Makes a backup, a snapshot of the data directory, and a copy of the configuration.
    async fn back_up(&mut self) -> Result<()> {
        self.operator.log.push("Backup".to_owned());
        let root = self.operator.cluster.root.clone();
        let file = root.join("backup.json");
        self.operator
            .run(&format!("backup {}", text(&file)))
            .await?;
        let control = self.operator.cluster.control();
        control.terminate().await?;
        copy(&control.data_dir, &root.join("snapshot")).await;
        fs::copy(&control.config, root.join("backup.toml"))?;
        control.start().await?;
        self.operator.backup = Some((file, root.join("snapshot/secret")));
        self.wait_until_in_force().await
    }

    /// Replaces the lost control plane once or twice, while any edges are on.
    async fn replace_control_plane(&mut self) -> Result<()> {
        let always_on = self.rng.random_range(self.trusted_edges());
        for edge in self.trusted_edges() {
            let is_on = edge == always_on || self.chance(&format!("edge {edge} on"));
            self.switch_edge(edge, is_on).await?;
        }
        self.operator.log.push(format!("edge {always_on} on"));
        if self.chance("old file") {
            fs::copy(
                self.operator.cluster.root.join("backup.toml"),
                &self.operator.control().config,
            )?;
        }
        if self.chance("new host name") {
            self.operator
                .control()
                .configure("node", "id", "successor")?;
        }
        self.start_after_loss().await?;
        if self.chance("new edge") {
            self.operator.join(SPARE).await?;
            self.operator.cluster.edges[SPARE].ready().await?;
        }
        if self.chance("second loss") {
            self.operator.cluster.control().kill9().await?;
            self.start_after_loss().await?;
        }
        if self.chance("new site") {
            self.change("meanwhile").await?;
        }
        if self.chance("no backup") {
            self.operator.backup = None;
        }
        Ok(())
    }

    async fn start_after_loss(&mut self) -> Result<()> {
        let losses = [
            Loss::Store,
            Loss::DataDirectory,
            Loss::Snapshot,
            Loss::OfflineRestore,
        ];
        let loss = *losses.choose(&mut self.rng).context("no loss")?;
        self.operator.log.push(format!("{loss:?}"));
        let control = self.operator.control();
        let (backup, _) = self.operator.backup.as_ref().context("no backup")?;
        match loss {
            Loss::Store => fs::remove_dir_all(control.data_dir.join("store"))?,
            Loss::DataDirectory => fs::remove_dir_all(&control.data_dir)?,
            Loss::Snapshot => {
                copy(
                    &self.operator.cluster.root.join("snapshot"),
                    &control.data_dir,
                )
                .await
            }
            Loss::OfflineRestore => {
                self.operator
                    .run(&format!(
                        "restore {} --config {} --replace",
                        text(backup),
                        text(&control.config)
                    ))
                    .await?;
            }
        }
        self.operator.cluster.control().start().await
    }

    /// Boots the lost machine. It must undo no change, and confirm no purge that an edge lacks.
    async fn run_beside(&mut self, old_machine: &OldMachine) -> Result<()> {
        self.change(IN_FILE).await?;
        self.wait_until_in_force().await?;
        let before = self.prices().await?;
        self.origin
            .route("/price", MockResponse::bytes("2").max_age(3_600));
        let control = self.operator.control();
        let token = self.operator.admin_token.as_deref();
        let process = old_machine.boot(control, token).await?;
        let url = format!("https://{IN_FILE}.test/price");
        if old_machine.confirms_purge(control, &url, token).await {
            let after = self.prices().await?;
            let is_purged = after.iter().all(|price| !before.contains(price));
            ensure!(
                is_purged,
                "the purge is confirmed, but the edges serve {after:?}"
            );
        }
        self.wait_until_in_force().await?;
        drop(process);
        self.operator.follow_doctor().await
    }

    /// Returns the body of a cacheable object at each trusted edge.
    async fn prices(&self) -> Result<Vec<Bytes>> {
        let host = format!("{IN_FILE}.test");
        let root = self.roots[IN_FILE].as_bytes();
        let mut prices = Vec::new();
        for edge in self.trusted_edges() {
            prices.push(
                get_over_tls(self.https[edge], &host, "/price", root)
                    .await?
                    .body,
            );
        }
        Ok(prices)
    }

    /// Decides whether something happens, and logs it if so.
    fn chance(&mut self, event: &str) -> bool {
        let happens = self.rng.random::<bool>();
        self.operator.log.extend(happens.then(|| event.to_owned()));
        happens
    }

    fn trusted_edges(&self) -> std::ops::Range<usize> {
        0..if self.is_edge_revoked { STOLEN } else { SPARE }
    }

    async fn switch_edge(&mut self, edge: usize, is_on: bool) -> Result<()> {
        let edge = &mut self.operator.cluster.edges[edge];
        match (edge.is_started(), is_on) {
            (false, true) => edge.launch(),
            (true, false) => edge.terminate().await.map(drop),
            _ => Ok(()),
        }
    }

    /// Waits until every running edge enforces the last definition of each site.
    async fn wait_until_in_force(&self) -> Result<()> {
        eventually("all changes are in force", async || {
            self.operator.edges_are_in_step().await?;
            for (edge, https) in self
                .operator
                .cluster
                .edges
                .iter()
                .zip(&self.https)
                .filter(|(edge, _)| edge.is_started())
            {
                for (name, number) in &self.sites {
                    let host = format!("{name}.test");
                    let Some(number) = number else {
                        ensure!(
                            edge.get_with("/", &[("host", &host)]).await?.status == 421,
                            "{name} is back on {}",
                            edge.id
                        );
                        continue;
                    };
                    for (path, status) in [
                        (format!("/denied/{number}"), 403),
                        (format!("/gone/{number}"), 451),
                        (signed_path(&host, *number), 200),
                    ] {
                        let response =
                            get_over_tls(*https, &host, &path, self.roots[name].as_bytes()).await;
                        let found = response
                            .with_context(|| format!("{host} on {}", edge.id))?
                            .status;
                        ensure!(found == status, "{host}{path} on {}: {found}", edge.id);
                    }
                }
            }
            self.operator.edges_are_in_step().await
        })
        .await
    }

    async fn check_revocations(&self) -> Result<()> {
        let control = self.operator.control();
        if self.is_token_revoked {
            eventually("the revoked token is refused", async || {
                let (code, output) =
                    command(control, &["tokens", "list"], Some(&self.leaked_token)).await;
                ensure!(code == 1, "{output}");
                Ok(())
            })
            .await?;
        }
        if self.is_edge_revoked {
            let stolen = &self.operator.cluster.edges[STOLEN];
            let trust = control.get_admin("/v1/trust").await?.json()?;
            ensure!(trust["revoked"][0]["node"] == stolen.id, "{trust}");
            ensure!(
                secret_in(&stolen.data_dir) != secret_in(&control.data_dir),
                "the revoked edge knows the secret"
            );
        }
        Ok(())
    }
}

fn signing_key(number: u64) -> String {
    format!("{number:016x}{:016x}", number.reverse_bits())
}

fn signed_path(host: &str, number: u64) -> String {
    let grant = Grant {
        expires: Clock::system().unix_ms() / 1_000 + 3_600,
        token_path: None,
        address: None,
        countries: Vec::new(),
        in_path: false,
    };
    let base = format!("https://{host}");
    sign(&signing_key(number), &format!("{base}/signed/a"), &grant)
        .unwrap()
        .replace(&base, "")
}
