//! An existing configuration file found by `join`.

use std::{
    collections::BTreeSet,
    fs,
    net::{SocketAddr, ToSocketAddrs as _},
    path::{Path, PathBuf},
};

use anyhow::{Context, anyhow, bail};
use crypto::{
    invitation::Token,
    secret::{
        ClusterSecret, NewSecret, SecretFiles,
        local::{SECRET_FILE, write},
    },
};
use edge_node::{config::ConfigFile, seeds_with_remembered};
use membership::node::node_id;
use runtime::process::{
    directory::to_absolute,
    owner::give_to_owner,
    replace::{Readers, replace},
};
use wire::JoinSettings;

use super::{Node, template::token_marker};
use crate::{ENV_PREFIX, variables};

const HINT: &str = "move it away, or choose other paths with --config and --data-dir";
/// The file in the data directory that names the invitation with which the node last rejoined.
const INVITATION_FILE: &str = "invitation";

/// The configuration of a node of the token's cluster.
pub(super) struct ExistingConfig {
    path: PathBuf,
    text: String,
    file: ConfigFile,
    secret_file: PathBuf,
    data_dir: PathBuf,
}

impl ExistingConfig {
    /// Reads the configuration. Returns `None` if the file does not exist.
    pub(super) fn read(path: &Path, token: &Token) -> anyhow::Result<Option<Self>> {
        if !path.exists() {
            return Ok(None);
        }
        let file: ConfigFile = settings::load(Some(path), ENV_PREFIX, variables(), Vec::new())?;
        let shown = path.display();
        let name = &file.cluster.name;
        let Some(secret_file) = file.cluster.secret_file.clone() else {
            bail!("{shown} is the configuration of a standalone edge: {HINT}");
        };
        if name != token.cluster() {
            bail!(
                "{shown} is the configuration of a node of the cluster {name:?}, but this token is for {:?}: {HINT}",
                token.cluster()
            );
        }
        Ok(Some(Self {
            path: path.to_owned(),
            text: fs::read_to_string(path).unwrap_or_default(),
            secret_file: to_absolute(secret_file),
            data_dir: to_absolute(file.node.data_dir.clone()),
            file,
        }))
    }

    /// Returns the node ID and paths from the configuration.
    pub(super) fn node(&self, host_name: &str) -> anyhow::Result<Node> {
        let id = node_id(self.file.node.id.as_deref(), host_name);
        let data_dir = self.data_dir.clone();
        Ok(Node {
            id: id.map_err(|bad| anyhow!("{}: {bad}", self.path.display()))?,
            secret_file: match self.secret() {
                Some(_) => data_dir.join(SECRET_FILE),
                None => self.secret_file.clone(),
            },
            data_dir,
        })
    }

    /// Returns the node's secret, or `None` if it cannot be read.
    fn secret(&self) -> Option<ClusterSecret> {
        load_secret(&self.secret_file, &self.data_dir)
    }

    /// Stores the cluster's current secret.
    pub(super) fn store_secret(&self, admitted: &JoinSettings) -> anyhow::Result<()> {
        store_secret(&self.secret_file, &self.data_dir, admitted)
    }

    /// Records that the node has rejoined with this token. The configuration names only the first one.
    pub(super) fn record_token(&self, token: &Token) -> anyhow::Result<()> {
        let path = self.file.node.data_dir.join(INVITATION_FILE);
        replace(&path, Readers::Everybody, token_marker(token).as_bytes())
            .and_then(|()| give_to_owner(&path))
            .with_context(|| path.display().to_string())
    }

    /// Checks whether this node first joined, or last rejoined, with this token.
    pub(super) fn has_joined_with(&self, token: &Token) -> bool {
        let marker = token_marker(token);
        let last = fs::read_to_string(self.file.node.data_dir.join(INVITATION_FILE));
        let is_known = self.text.contains(&marker) || last.is_ok_and(|last| last == marker);
        is_known && self.secret_file.exists()
    }

    /// Checks that the configuration belongs to the cluster that admitted this machine, not to another one with the
    /// same name: the two must share a secret, or a node address that is configured or was learned.
    pub(super) fn check_same_cluster(
        &self,
        token: &Token,
        admitted: &JoinSettings,
    ) -> anyhow::Result<()> {
        let secret = self.secret();
        if secret.is_some_and(|own| shares_secret(&own, admitted)) {
            return Ok(());
        }
        let cluster = &self.file.cluster;
        let seeds = seeds_with_remembered(&cluster.seeds, &self.file.node.data_dir);
        let own = addresses(cluster.control_plane.iter().chain(&seeds));
        let advertised = admitted.control_planes.iter().chain(&admitted.seeds);
        let advertised = addresses(advertised.chain(token.urls()));
        if own.is_disjoint(&advertised) {
            bail!(
                "{} is the configuration of a node of another cluster with the name {:?}: move it away, and repeat \
                 the command. If its control plane was lost, run `control-plane secret import FILE` with this \
                 edge's secret instead",
                self.path.display(),
                admitted.cluster
            );
        }
        Ok(())
    }
}

fn load_secret(file: &Path, data_dir: &Path) -> Option<ClusterSecret> {
    let files = SecretFiles {
        operator_file: file.to_owned(),
        data_dir: data_dir.to_owned(),
        distributes: false,
    };
    let (secret, _) = settings::tolerating(|| ClusterSecret::load_effective(files));
    secret.ok()
}

/// Stores the cluster's current secret like one received from a control plane, because the configured secret `file` may
/// be read-only or shared with other nodes.
pub(super) fn store_secret(
    file: &Path,
    data_dir: &Path,
    admitted: &JoinSettings,
) -> anyhow::Result<()> {
    let new = NewSecret {
        lines: admitted.secret.lines().map(str::to_owned).collect(),
        step: admitted.rotated_at.unwrap_or(0),
    };
    if load_secret(file, data_dir).is_none() {
        write(file, admitted.secret.as_bytes()).with_context(|| file.display().to_string())?;
        if new.step == 0 {
            return Ok(());
        }
    }
    let own =
        load_secret(file, data_dir).with_context(|| format!("cannot read {}", file.display()))?;
    // Revoked nodes may know an older secret.
    if admitted.rotated_at.is_some_and(|at| at < own.rotated_at()) && !shares_secret(&own, admitted)
    {
        bail!(
            "this edge has a newer cluster secret than the control plane: copy {} there, and run \
             `control-plane secret import FILE`",
            data_dir.join(SECRET_FILE).display()
        );
    }
    Ok(own.switch_to(&new)?)
}

/// Checks whether the cluster accepts one of this machine's secrets.
pub(super) fn shares_secret(own: &ClusterSecret, admitted: &JoinSettings) -> bool {
    let theirs = ClusterSecret::from_bytes(admitted.secret.as_bytes());
    let theirs = theirs.map_or_else(|_| Vec::new(), |theirs| theirs.key_ids());
    own.key_ids().iter().any(|one| theirs.contains(one))
}

/// Resolves URLs and `host:port` strings to addresses, using DNS for names.
pub(super) fn addresses<'a>(texts: impl Iterator<Item = &'a String>) -> BTreeSet<SocketAddr> {
    let authorities = texts.map(|text| text.split_once("://").map_or(&**text, |(_, rest)| rest));
    let found = authorities.filter_map(|text| text.trim_end_matches('/').to_socket_addrs().ok());
    found.flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_parsed_from_urls_and_host_port_pairs() {
        let texts = [
            "http://127.0.0.1:7900/",
            "[::1]:7946",
            "no port",
            "10.0.0.1:1",
        ];
        let texts = texts.map(str::to_owned);
        let found = addresses(texts.iter());
        let found: Vec<_> = found.iter().map(ToString::to_string).collect();
        assert_eq!(found, ["10.0.0.1:1", "127.0.0.1:7900", "[::1]:7946"]);
    }
}
