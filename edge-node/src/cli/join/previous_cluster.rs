//! Cleanup of the state that a machine kept from another cluster.

use std::{fs, io, path::Path};

use anyhow::{Context, bail};
use crypto::secret::{ClusterSecret, local::SECRET_FILE};
use edge_node::edge::data_dir::{SEEDS, cluster_paths, copy_paths};
use runtime::{
    clock::Clock,
    process::{
        directory::{if_exists, is_in_use},
        owner::give_to_owner,
    },
};
use wire::JoinSettings;

use super::existing::{addresses, shares_secret};

/// Removes another cluster's state from the data directory `dir`. Otherwise visitors would get responses from the other
/// cluster's origins, and control planes would count its traffic as their own and start a new purge log, because this
/// node has purges unknown to them. Returns whether there was such state.
pub(super) fn remove_state(dir: &Path, admitted: &JoinSettings) -> anyhow::Result<bool> {
    if !is_from_another_cluster(dir, admitted) {
        return Ok(false);
    }
    if is_in_use(dir) {
        bail!(
            "a node of another cluster is running in {}: stop it, and repeat the command",
            dir.display()
        );
    }
    set_copies_aside(dir).with_context(|| dir.display().to_string())?;
    // The seeds are removed last, because a retry needs them to recognize the other cluster.
    for path in cluster_paths(dir).with_context(|| dir.display().to_string())? {
        remove(&path).with_context(|| path.display().to_string())?;
    }
    Ok(true)
}

/// Moves the secret, the sites and the certificates to a subdirectory. If the other cluster has lost its control plane,
/// they may be the last copies.
fn set_copies_aside(dir: &Path) -> io::Result<()> {
    let aside = dir.join(format!("previous-cluster-{}", Clock::system().unix_ms()));
    fs::create_dir(&aside)?;
    give_to_owner(&aside)?;
    for path in copy_paths(dir) {
        if_exists(fs::rename(
            &path,
            aside.join(path.file_name().unwrap_or_default()),
        ))?;
    }
    Ok(())
}

/// Checks whether `dir` was used by a node that shares neither a secret nor a node address with this cluster.
fn is_from_another_cluster(dir: &Path, admitted: &JoinSettings) -> bool {
    let Ok(seeds) = fs::read(dir.join(SEEDS)) else {
        return false;
    };
    let secret = ClusterSecret::load(&dir.join(SECRET_FILE));
    if secret.is_ok_and(|own| shares_secret(&own, admitted)) {
        return false;
    }
    let seeds: Vec<String> = serde_json::from_slice(&seeds).unwrap_or_default();
    addresses(seeds.iter()).is_disjoint(&addresses(admitted.seeds.iter()))
}

fn remove(path: &Path) -> io::Result<()> {
    let removed = if path.is_dir() {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    };
    if_exists(removed).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_from_another_cluster_is_removed() {
        let own = "0123456789abcdef";
        let other = "fedcba9876543210";
        for (secret, seed, was_member, is_foreign) in [
            (other, "127.0.0.2:7946", true, true),
            // Same cluster: the secret was changed while the node was off.
            (other, "127.0.0.1:7946", true, false),
            // Same cluster: all other nodes have new addresses.
            (own, "127.0.0.2:7946", true, false),
            // The data directory was used by a standalone edge, so there is no cluster state.
            (other, "127.0.0.2:7946", false, false),
        ] {
            let admitted = JoinSettings {
                rotated_at: None,
                cluster: "cdn".into(),
                secret: secret.into(),
                seeds: vec![seed.into()],
                control_planes: vec![],
                region: String::new(),
                location: None,
                address: None,
            };
            let dir = tempfile::tempdir().unwrap();
            let at = |name: &str| dir.path().join(name);
            fs::create_dir(at("segments")).unwrap();
            let foreign = ["segments/00000001.seg", "sites.json", "summaries-7.json"];
            for name in foreign.iter().chain(&["node.key", "notes.txt"]) {
                fs::write(at(name), "").unwrap();
            }
            fs::write(at(SECRET_FILE), own).unwrap();
            if was_member {
                fs::write(at(SEEDS), r#"["127.0.0.1:7946"]"#).unwrap();
            }
            let case = format!("{secret} {seed} {was_member}");
            assert_eq!(
                remove_state(dir.path(), &admitted).unwrap(),
                is_foreign,
                "{case}"
            );
            let is_kept = fs::read_dir(dir.path()).unwrap().any(|entry| {
                let aside = entry.unwrap().path();
                aside.join(SECRET_FILE).exists() && aside.join("sites.json").exists()
            });
            assert_eq!(is_kept, is_foreign, "{case}");
            for name in foreign {
                assert_eq!(at(name).exists(), !is_foreign, "{case}: {name}");
            }
            assert!(
                at("node.key").exists() && at("notes.txt").exists(),
                "{case}"
            );
            assert!(!remove_state(dir.path(), &admitted).unwrap(), "{case}");
        }
    }
}
