//! Folders as origins: their paths on the command line, and the checks before they are served.

use std::{
    io,
    path::{Path, PathBuf},
};

use anyhow::anyhow;
use edge_node::config::ConfigFile;
use site::{Site, origin::Origin};

use crate::print_notice;

/// Makes a folder that is given relative to the working directory absolute. Other origins stay as they are.
pub(crate) fn absolute(origin: &str) -> io::Result<String> {
    if matches!(origin.split('/').next(), Some("." | "..")) {
        return Ok(std::path::absolute(origin)?.display().to_string());
    }
    // A name stays a host, because the directory of that name may hold the application's source.
    if !origin.starts_with('/') && Path::new(origin).is_dir() {
        print_notice(&format!(
            "{origin:?} is read as a host name; to serve that folder, write \"./{origin}\""
        ));
    }
    Ok(origin.to_owned())
}

/// Returns the folders that this node reads for `site`.
fn folders_of(site: &Site) -> impl Iterator<Item = PathBuf> {
    let folder = |origin: &Origin| {
        let mut origin = origin.clone();
        origin.normalise();
        origin.folder.filter(|_| origin.tunnel.is_none())
    };
    site.all_origins().filter_map(folder).map(PathBuf::from)
}

/// Checks that this process can read the folders of `site`.
pub(crate) fn check_readable(site: &Site) -> io::Result<()> {
    folders_of(site).try_for_each(|path| folder::check_readable(&path))
}

/// Checks that no folder has this node's data or secrets in it. The sites' own files must not have been read yet.
pub(crate) fn check_public(file: &ConfigFile, config_path: Option<&Path>) -> anyhow::Result<()> {
    let mut folders = file.site.iter().flat_map(folders_of).peekable();
    if folders.peek().is_none() {
        return Ok(());
    }
    let private = private_paths(file, config_path);
    let checked = folders.try_for_each(|path| folder::check_public(&path, &private));
    checked.map_err(|reason| anyhow!(reason))
}

fn private_paths(file: &ConfigFile, config_path: Option<&Path>) -> Vec<(&'static str, PathBuf)> {
    let mut paths = vec![(
        "the data directory (--data-dir, or node.data_dir)",
        file.node.data_dir.clone(),
    )];
    paths.extend(config_path.map(|path| ("the configuration file", path.to_owned())));
    paths.extend((file.cluster.secret_file.clone()).map(|path| ("the cluster secret", path)));
    for volume in &file.cache.volume {
        paths.push(("the cache volume", volume.dir.clone()));
    }
    for certificate in &file.certificate {
        paths.push(("the private key", certificate.key.clone()));
    }
    for directory in &file.acme.directories {
        paths.extend((directory.eab_key_file.clone()).map(|path| ("the ACME key", path)));
    }
    paths.extend(file.log.access.file().map(|path| ("the access log", path)));
    let dir = config_path
        .and_then(Path::parent)
        .unwrap_or_else(|| Path::new(""));
    for site in &file.site {
        let of_header = site
            .origin_header
            .iter()
            .flat_map(|header| &header.value_file);
        paths.extend(of_header.map(|path| ("the secret", path.into())));
        paths.extend(
            site.secret_files()
                .iter()
                .map(|path| ("the secret", dir.join(path))),
        );
    }
    paths
}
