//! `control-plane backup`, `control-plane restore` and `control-plane nodes adopt`.

use std::{
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context as _, bail, ensure};
use axum::http::Method;
use clap::{ArgGroup, Args};
use membership::node::NodeId;
use runtime::{
    net::SystemNet,
    process::{
        owner::as_owner,
        replace::{Readers, replace_concurrently},
    },
};
use wire::{ADOPTION, COPIES, NODES};

use super::{
    Api, ServeArguments,
    client::{RESPONSE_BYTES_MAX, parsed},
    now_ms, print,
    sites::diff_text,
    tables::plain,
};
use crate::{
    access::rights::BACKUP,
    api::recovery::{RECOVERY, Recovery, RecoveryRequest, Refusals},
    config::{Config, StoreAddress},
    control::open_store,
    sites::recovery::claim_file,
    store::{backup::Backup, data_dir::DataDir, json},
};

const DISCARDED: &str =
    "the edges now drop the sites, certificates, tunnels and revocations that the store lacks\n";
const NOT_EMPTY: &str = "the store is not empty: add --replace to overwrite it, or start the control plane and merge \
    the backup with `control-plane restore --from-edges --backup FILE`";

#[derive(Debug, Args)]
pub(super) struct BackupArgs {
    /// The file to write. Only this user can read it.
    file: PathBuf,
    #[command(flatten)]
    api: Api,
}

impl BackupArgs {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let body = self.api.get(BACKUP)?;
        let file = self.file.display();
        let backup = parsed::<Backup>(&body)?;
        let items = backup.items.len();
        let store = |backup: Backup| backup.trust().map(|trust| trust.store);
        // After a loss, a nightly job must not replace the last good backup.
        if read_backup(&self.file).is_ok_and(|old| store(old) != store(backup)) {
            let kept = self
                .file
                .with_extension(format!("replaced-{}.json", now_ms()));
            fs::rename(&self.file, &kept).with_context(|| kept.display().to_string())?;
            print(&format!(
                "kept the backup of an earlier store as {}\n",
                kept.display()
            ))?;
        }
        replace_concurrently(&self.file, Readers::ThisUser, &body)
            .with_context(|| file.to_string())?;
        print(&format!(
            "wrote {items} items to {file}; also keep the cluster secret, which decrypts the private keys\n"
        ))
    }
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("source").required(true).args(["file", "from_embedded", "from_edges", "from_edge", "discard"])))]
#[command(group(ArgGroup::new("offline").args(["file", "from_embedded"])))]
pub(super) struct RestoreArgs {
    /// Take the newest of each site, certificate, tunnel and revocation from the store and all edges. The control plane
    /// must be running. The command can be repeated.
    #[arg(long)]
    from_edges: bool,
    /// With --from-edges: also use this file from `control-plane backup`.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["offline", "from_edge", "discard"])]
    backup: Option<PathBuf>,
    /// With --from-edges: only show what would change.
    #[arg(long, conflicts_with_all = ["offline", "from_edge", "discard"])]
    dry_run: bool,
    /// Set the store back to this backup. Stop all control planes first.
    file: Option<PathBuf>,
    /// Like FILE, but move the embedded store into the etcd that the configuration names.
    #[arg(long)]
    from_embedded: bool,
    /// With FILE: the control plane's configuration file (default: /etc/cdn/control-plane.toml).
    #[arg(long, requires = "offline")]
    config: Option<PathBuf>,
    /// With FILE: the control plane's data directory, if the configuration does not name it.
    #[arg(long, requires = "offline")]
    data_dir: Option<String>,
    /// With FILE: overwrite a store that has already been used. Its content is saved in the data directory.
    #[arg(long, requires = "offline")]
    replace: bool,
    /// Like --from-edges, but only from this edge.
    #[arg(long, value_name = "EDGE")]
    from_edge: Option<NodeId>,
    /// Make all edges drop what is newer than the store.
    #[arg(long)]
    discard: bool,
    #[command(flatten)]
    api: Api,
}

impl RestoreArgs {
    pub(super) fn run(self, env: impl Iterator<Item = (OsString, OsString)>) -> anyhow::Result<()> {
        if self.discard {
            let response = self.api.delete(COPIES)?;
            return self
                .api
                .print(&response, |_: &Recovery| DISCARDED.to_owned());
        }
        if self.file.is_none() && !self.from_embedded {
            return self.recover();
        }
        let backup = self.file.as_deref().map(read_backup).transpose()?;
        let mut arguments = ServeArguments {
            config: self.config,
            data_dir: self.data_dir,
            ..ServeArguments::default()
        };
        arguments.select_file();
        let (_, config) = arguments.read(env)?;
        let restoring =
            || tokio::runtime::Runtime::new()?.block_on(restore(&config, backup, self.replace));
        as_owner(&config.data_dir, restoring)??;
        let dir = config.data_dir.display();
        print(&format!(
            "restored the store of {dir}; start the control plane, then run `control-plane doctor`\n"
        ))
    }

    fn recover(&self) -> anyhow::Result<()> {
        let response = if let Some(id) = &self.from_edge {
            self.api.post(&format!("{NODES}/{id}/recover"))?
        } else {
            let request = RecoveryRequest {
                backup: self.backup.as_deref().map(read_backup).transpose()?,
                dry_run: self.dry_run,
            };
            self.api.send(Method::POST, RECOVERY, json(&request))?
        };
        self.api
            .print(&response, |recovery| recovery_text(recovery, self.dry_run))?;
        match parsed::<Recovery>(&response)?.zone_conflict {
            Some(conflict) => bail!(conflict),
            None => Ok(()),
        }
    }
}

/// Replaces the configured store with `backup`, or else with the embedded store, which is then set aside.
async fn restore(config: &Config, backup: Option<Backup>, may_replace: bool) -> anyhow::Result<()> {
    let now_ms = now_ms();
    let dir = DataDir::open(&config.data_dir)?;
    let open = |address| open_store(address, &dir, Arc::new(SystemNet));
    let unused = config.unused_store().filter(|_| backup.is_none());
    let mut backup = match backup {
        Some(backup) => backup,
        None if unused.is_some() => open(&StoreAddress::Embedded).await?.backup().await?,
        None => bail!(
            "there is nothing to move: `store` must name an etcd, and node.data_dir must have an embedded store"
        ),
    };
    claim_file(&mut backup, config.id.as_str())?;
    let store = open(&config.store).await?;
    if !store.is_new().await? {
        ensure!(may_replace, NOT_EMPTY);
        let copy = config
            .data_dir
            .join(format!("replaced-store-{now_ms}.json"));
        replace_concurrently(&copy, Readers::ThisUser, &json(&store.backup().await?))
            .with_context(|| copy.display().to_string())?;
    }
    store.restore(backup, now_ms).await?;
    if let Some(unused) = unused {
        fs::rename(
            &unused,
            unused.with_file_name(format!("moved-store-{now_ms}")),
        )
        .with_context(|| unused.display().to_string())?;
    }
    Ok(())
}

fn read_backup(file: &Path) -> anyhow::Result<Backup> {
    let read = || {
        serde_json::from_str(&settings::text::read(file, RESPONSE_BYTES_MAX as u64)?)
            .context("not a backup")
    };
    read().with_context(|| file.display().to_string())
}

fn recovery_text(recovery: &Recovery, is_dry_run: bool) -> String {
    let Recovery {
        sites,
        certificates,
        untrusted,
        ..
    } = recovery;
    let mut text = String::from_iter(
        recovery
            .site_changes
            .iter()
            .map(|(site, diff)| diff_text(&plain(site), diff)),
    );
    for change in &recovery.other_changes {
        text += &format!("{}\n", plain(change));
    }
    for (edge, reason) in &recovery.skipped {
        text += &format!("skipped {edge}: {}\n", plain(reason));
    }
    let verb = if is_dry_run {
        "would recover"
    } else {
        "recovered"
    };
    text + &format!(
        "{verb} sites: {sites}, certificates: {certificates}, untrusted nodes: {untrusted}\n"
    )
}

/// Points the edges to the control plane. Fails unless all have moved.
pub(super) fn adopt(api: &Api) -> anyhow::Result<()> {
    let response = api.post(ADOPTION)?;
    let line = |(edge, refusal): (&String, &Option<String>)| match refusal {
        Some(reason) => format!("{edge} is unchanged: {reason}\n"),
        None => format!("{edge} uses this control plane\n"),
    };
    api.print(&response, |all: &Refusals| all.iter().map(line).collect())?;
    let all: Refusals = parsed(&response)?;
    ensure!(
        !all.is_empty() && all.values().all(Option::is_none),
        "on each edge that has not moved, set cluster.control_plane and cluster.seeds, and restart it"
    );
    Ok(())
}
