//! The file in which a connector keeps the addresses of the edges. Those in its token may all have been replaced.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use crypto::tunnel::TunnelToken;
use runtime::{process::json_file, task::spawn_blocking};
use tokio::sync::watch;
use tracing::warn;

/// Returns the file for `token`: in the state directory of a systemd service, or else in the user's.
pub(super) fn path(
    token: &TunnelToken,
    variables: impl Iterator<Item = (String, String)>,
) -> PathBuf {
    let variables = BTreeMap::from_iter(variables);
    let below = |name, dir| Some(Path::new(variables.get(name)?).join(dir));
    let dir = below("STATE_DIRECTORY", "").or_else(|| below("HOME", ".local/state/cdn"));
    let id = blake3::hash(token.reveal().as_bytes()).to_hex();
    dir.unwrap_or_default().join(format!("edges-{id:.16}.json"))
}

/// Returns the saved addresses.
pub(super) fn read(path: &Path) -> Vec<String> {
    json_file::read_or_default(path, "the addresses of the edges; using those in the token")
}

/// Saves each new list of `addresses`.
pub(super) async fn save(path: PathBuf, mut addresses: watch::Receiver<Vec<String>>) {
    while addresses.changed().await.is_ok() {
        let list = addresses.borrow_and_update().clone();
        let file = path.clone();
        let writing = spawn_blocking(move || {
            fs::create_dir_all(file.parent().ok_or(io::ErrorKind::InvalidInput)?)?;
            json_file::write(&file, &list)
        });
        if let Ok(Err(error)) = writing.await {
            return warn!(?path, %error, "cannot save the addresses of the edges; set STATE_DIRECTORY");
        }
    }
}
