//! A secret delivered by a control plane, stored in the file `secret` in the data directory.
//!
//! It overrides the operator's file (`cluster.secret_file`) as long as that file has the same secrets as at the time of
//! delivery. Once the operator writes a different secret there, that one is used, and the file in the data directory is
//! deleted.
//!
//! On a control plane without `cluster.secret_file`, or on an edge that joined with an invitation, the two are the same
//! file. That file then holds whichever secret was written last, and is never deleted.
//!
//! ```text
//! # comments
//! # replaces KEY HASH
//! # step NUMBER
//! one or two secrets, a line each
//! ```

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, MutexGuard},
};

use blake3::Hash;
use runtime::{process::directory::if_exists, sync::locked};
use tracing::{info, warn};

use super::{
    BadSecret, ClusterSecret, KeySets, SecretError, content, file,
    former::FormerKeys,
    generate,
    local::{FORMER_KEYS_FILE, SECRET_FILE, write},
    rotation_time,
};
use crate::secret::NewSecret;

const COMMENT: &str = "\
# The cluster secret, as delivered by a control plane. If cluster.secret_file is a different file, this one overrides it
# until the secret in that file is changed.";
const REPLACES: &str = "# replaces ";
const STEP: &str = "# step ";
/// The file that both programs create in their data directory at the first start.
const VERSION_FILE: &str = "VERSION";

/// The locations of a node's secret files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecretFiles {
    /// The operator's file: `cluster.secret_file`.
    pub operator_file: PathBuf,
    /// The data directory.
    pub data_dir: PathBuf,
    /// Whether this node distributes the secret to others, and therefore needs its text.
    pub distributes: bool,
}

/// The secret files, as last read.
pub(super) struct Files {
    paths: SecretFiles,
    /// The fingerprint of the secrets in the operator's file.
    replaces: Fingerprint,
}

/// A fingerprint that identifies secrets without revealing them.
struct Fingerprint {
    key: Hash,
    /// The hash of the secrets, keyed with `key`.
    hash: Hash,
}

/// The reason why a node rejects a new secret.
#[derive(Debug, thiserror::Error)]
pub enum ApplySecretError {
    /// The secret is invalid.
    #[error("the new secret {0}")]
    Bad(#[from] BadSecret),
    /// The message was delayed, and a later secret is already in use.
    #[error("a newer secret is already in use")]
    Outdated,
    /// The secret cannot be written to disk.
    #[error("{} cannot be written: {error}", path.display())]
    Disk {
        /// The file.
        path: PathBuf,
        /// The OS error.
        error: io::Error,
    },
}

/// Loads the cluster secret from the data directory `dir`, for a node that distributes it. Generates one if there is
/// none. Blocks.
///
/// # Errors
///
/// The file cannot be read or written, or contains no secret.
pub fn load_or_generate(dir: &Path) -> io::Result<ClusterSecret> {
    let path = dir.join(SECRET_FILE);
    if if_exists(fs::metadata(&path))?.is_none() {
        write(&path, format!("{}\n", generate()).as_bytes())?;
        info!(file = %path.display(), "generated a cluster secret");
    }
    let files = SecretFiles {
        operator_file: path,
        data_dir: dir.to_owned(),
        distributes: true,
    };
    ClusterSecret::load_effective(files).map_err(io::Error::other)
}

/// Reads the secret file of another node or of a backup, for [`ClusterSecret::import`]. Blocks.
///
/// # Errors
///
/// The file cannot be read, or contains no secret.
pub fn read_for_import(path: &Path) -> Result<NewSecret, SecretError> {
    let bytes = content(path)?;
    let secrets = file::secrets(&bytes).map_err(|reason| SecretError {
        path: path.to_owned(),
        reason,
    })?;
    Ok(NewSecret {
        lines: secrets.iter().map(|secret| file::line(secret)).collect(),
        step: StoredSecret::parse(&bytes).map_or(0, |stored| stored.step),
    })
}

impl ClusterSecret {
    /// Loads the effective secret: the operator's, or one from a control plane that overrides it. Blocks.
    ///
    /// # Errors
    ///
    /// One of the files cannot be used.
    pub fn load_effective(files: SecretFiles) -> Result<Self, SecretError> {
        let (keys, files) = read(files)?;
        if keys.step == 0 && !files.paths.is_same_file() {
            files.paths.check_lines()?;
        }
        Ok(Self::of(keys, Some(files)))
    }

    /// Switches to the secret of `new`, which was loaded from a configuration. This process must own `data_dir`. The
    /// file there is read again, because a control plane may have delivered a secret since, and is deleted if it no
    /// longer applies. Blocks.
    ///
    /// # Errors
    ///
    /// One of the files cannot be used. Nothing is changed.
    pub fn reload(&self, new: &Self, data_dir: &Path) -> Result<(), SecretError> {
        let paths = new.files().as_ref().map(|files| files.paths.clone());
        let mut files = self.files();
        let Some(paths) = paths else {
            self.replace(new);
            return Ok(());
        };
        let (keys, now) = read(SecretFiles {
            data_dir: data_dir.to_owned(),
            ..paths
        })?;
        if keys.step == 0 {
            now.remove_stored(&keys.former);
        }
        self.0.keys.store(Arc::new(keys));
        *files = Some(now);
        Ok(())
    }

    /// Applies a secret delivered by a control plane, and stores it in the data directory. Blocks until it is on disk.
    ///
    /// # Errors
    ///
    /// The secret is invalid or outdated, or cannot be stored. Nothing is changed.
    pub fn apply_delivered(&self, new: &NewSecret) -> Result<(), ApplySecretError> {
        let secrets = file::secrets(file::join_lines(&new.lines).as_bytes())?;
        let files = self.files();
        let step = self.step();
        if new.step < step {
            return Err(ApplySecretError::Outdated);
        }
        if new.step == step && step > 0 {
            return Ok(());
        }
        let keys = KeySets::from_delivered(&secrets, new.step);
        let keys = self.with_former(keys, &self.0.keys.load(), files.as_ref())?;
        if let Some(files) = &*files {
            files.write(&new.lines, new.step)?;
        }
        self.0.keys.store(keys);
        Ok(())
    }

    /// Switches to `other` if a later rotation made it. If neither secret is known to be newer, switches only a node that
    /// `is_cut_off` from its cluster, and never back. Either way, the node can then decrypt what both have sealed. Returns
    /// whether `other` is in use. Blocks.
    ///
    /// # Errors
    ///
    /// The secret is invalid, or cannot be stored.
    pub fn import(&self, other: &NewSecret, is_cut_off: bool) -> Result<bool, ApplySecretError> {
        let secrets = file::secrets(file::join_lines(&other.lines).as_bytes())?;
        let theirs = KeySets::from_delivered(&secrets, other.step);
        let is_in_use = theirs.lines == self.lines();
        let is_former = theirs
            .accepted
            .iter()
            .all(|keys| self.former_key(keys.sealed_id).is_some());
        let order = rotation_time(other.step).cmp(&self.rotated_at());
        if order.is_gt() || order.is_eq() && is_cut_off && !is_former && !is_in_use {
            self.switch_to(other)?;
            return Ok(true);
        }
        let files = self.files();
        let keys = KeySets::clone(&self.0.keys.load());
        self.0
            .keys
            .store(self.with_former(keys, &theirs, files.as_ref())?);
        Ok(is_in_use)
    }

    /// Switches to a secret at an operator's request. The replaced file stays in the data directory under another name,
    /// because it may be the last copy. Blocks.
    ///
    /// # Errors
    ///
    /// The secret is invalid, or cannot be stored.
    pub fn switch_to(&self, new: &NewSecret) -> Result<(), ApplySecretError> {
        let path = self.files().as_ref().map(|files| files.paths.stored_path());
        if let Some(path) = path.filter(|path| path.exists() && new.lines != self.lines()) {
            let copy = path.with_extension(format!("replaced-{:016x}", self.cluster_id()));
            let copied = fs::read(&path).and_then(|bytes| write(&copy, &bytes));
            copied.map_err(|error| ApplySecretError::Disk { path: copy, error })?;
        }
        let is_applied = new.lines == self.lines() && (1..=self.step()).contains(&new.step);
        if is_applied {
            return Ok(());
        }
        self.apply_delivered(&NewSecret {
            lines: new.lines.clone(),
            step: new.step.max(self.step().saturating_add(1)),
        })
    }

    /// Returns `keys` with this node's former keys and those of `old`, after it has stored them.
    fn with_former(
        &self,
        mut keys: KeySets,
        old: &KeySets,
        files: Option<&Files>,
    ) -> Result<Arc<KeySets>, ApplySecretError> {
        keys.former = self.0.keys.load().former.clone();
        keys.former.add(&old.decryption, &keys.decryption);
        if let Some(files) = files {
            files.write_former(&keys.former)?;
        }
        Ok(Arc::new(keys))
    }

    /// Checks whether a secret file has disappeared from the data directory, so that the next start would find no
    /// secret or an old one. Blocks.
    pub fn is_file_missing(&self) -> bool {
        let files = self.files();
        let paths = files.as_ref().map(|files| &files.paths);
        paths.is_some_and(|paths| {
            paths.is_in_data_dir() && !paths.operator_file.exists()
                || self.step() > 0 && !paths.stored_path().exists()
        })
    }

    /// Rewrites the secret files in the data directory after they have disappeared. Blocks.
    ///
    /// # Errors
    ///
    /// A file cannot be written.
    pub fn restore_files(&self) -> Result<(), ApplySecretError> {
        match &mut *self.files() {
            Some(files) => files.restore_files(&self.0.keys.load()),
            None => Ok(()),
        }
    }

    /// Returns a message that says which file holds the effective secret.
    pub fn describe_source(&self) -> Option<String> {
        let files = self.files();
        let files = files.as_ref()?;
        let operator_file = files.paths.operator_file.display();
        Some(match self.step() {
            step if step == 0 || files.paths.is_same_file() => {
                format!("using the cluster secret in {operator_file}")
            }
            _ => format!(
                "using the cluster secret in {}, delivered by a control plane; it applies until the secret in \
                 {operator_file} is changed",
                files.paths.stored_path().display()
            ),
        })
    }

    fn files(&self) -> MutexGuard<'_, Option<Files>> {
        locked(&self.0.files)
    }
}

/// Reads the operator's file and the file in the data directory.
fn read(paths: SecretFiles) -> Result<(KeySets, Files), SecretError> {
    let operator_file = content(&paths.operator_file)?;
    let fail = |reason| SecretError {
        path: paths.operator_file.clone(),
        reason,
    };
    let secrets = file::secrets(&operator_file).map_err(fail)?;
    if let Some(stored) = StoredSecret::read(&paths)?
        && (paths.is_same_file() || stored.replaces.matches(&secrets))
    {
        let mut keys = KeySets::from_delivered(&stored.secrets, stored.step);
        keys.former = FormerKeys::read(&paths.data_dir);
        let replaces = stored.replaces;
        return Ok((keys, Files { paths, replaces }));
    }
    let mut keys = KeySets::read(&operator_file).map_err(fail)?;
    keys.former = FormerKeys::read(&paths.data_dir);
    // The operator's file overrides a secret that this node has generated or received.
    if let Ok(overridden) = KeySets::read(&fs::read(paths.stored_path()).unwrap_or_default()) {
        keys.former.add(&overridden.accepted, &keys.decryption);
    }
    if paths.distributes || paths.is_in_data_dir() {
        keys.lines = secrets.iter().map(|secret| file::line(secret)).collect();
    }
    let files = Files {
        replaces: Fingerprint::of(&secrets),
        paths,
    };
    Ok((keys, files))
}

/// The content of the secret file that a control plane delivered, stored in the data directory.
struct StoredSecret {
    secrets: Vec<Vec<u8>>,
    replaces: Fingerprint,
    step: u64,
}

impl StoredSecret {
    /// Reads the file. Returns `None` if it does not exist, is damaged or does not come from a control plane.
    fn read(paths: &SecretFiles) -> Result<Option<Self>, SecretError> {
        let path = paths.stored_path();
        // A process that cannot access the data directory does not serve from it, so any error counts as "no file".
        if fs::metadata(&path).is_err() {
            return Ok(None);
        }
        Ok(Self::parse(&content(&path)?))
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let text = String::from_utf8_lossy(bytes);
        let behind = |word: &str| text.lines().find_map(|line| line.strip_prefix(word));
        Some(Self {
            replaces: Fingerprint::read(behind(REPLACES)?)?,
            step: behind(STEP)?.parse().ok()?,
            secrets: file::secrets(bytes).ok()?,
        })
    }
}

impl SecretFiles {
    /// Checks that each secret in the operator's file is meant as one. A node that has run before only warns, and uses
    /// the same keys as the rest of its cluster. A new node does not start with a secret that can be guessed, or
    /// that was pasted with stray characters.
    fn check_lines(&self) -> Result<(), SecretError> {
        let fail = |reason| SecretError {
            path: self.operator_file.clone(),
            reason,
        };
        let (secrets, doubts) = file::parse(&content(&self.operator_file)?).map_err(fail)?;
        let is_new = !self.data_dir.join(VERSION_FILE).exists();
        doubts.into_iter().try_for_each(|doubt| match doubt {
            BadSecret::NotSecret { .. } if is_new && secrets.len() > 1 => Err(fail(doubt)),
            BadSecret::StrayCharacter { .. } | BadSecret::TrailingComment { .. } if is_new => {
                Err(fail(doubt))
            }
            _ => settings::tolerable(Err(fail(doubt))),
        })
    }

    fn stored_path(&self) -> PathBuf {
        self.data_dir.join(SECRET_FILE)
    }

    /// Checks whether the operator's file is in the data directory, and so would disappear with it.
    fn is_in_data_dir(&self) -> bool {
        self.operator_file.parent() == Some(&*self.data_dir)
    }

    /// Checks whether the operator's file is the file `secret` in the data directory.
    fn is_same_file(&self) -> bool {
        let stored = fs::canonicalize(self.stored_path());
        let operator_file = fs::canonicalize(&self.operator_file);
        stored.is_ok_and(|stored| operator_file.is_ok_and(|operator_file| operator_file == stored))
    }
}

impl Files {
    /// Writes the delivered secrets to the secret file in the data directory.
    fn write(&self, lines: &[String], step: u64) -> Result<(), ApplySecretError> {
        let fingerprint = self.replaces.to_text();
        let lines = file::join_lines(lines);
        let text = format!("{COMMENT}\n{REPLACES}{fingerprint}\n{STEP}{step}\n{lines}");
        put(self.paths.stored_path(), &text)
    }

    fn write_former(&self, keys: &FormerKeys) -> Result<(), ApplySecretError> {
        let dir = &self.paths.data_dir;
        keys.write(dir).map_err(|error| ApplySecretError::Disk {
            path: dir.join(FORMER_KEYS_FILE),
            error,
        })
    }

    /// Restores the secret files that belong in the data directory.
    fn restore_files(&mut self, keys: &KeySets) -> Result<(), ApplySecretError> {
        let operator_file = &self.paths.operator_file;
        if self.paths.is_in_data_dir() && !operator_file.exists() {
            let text = file::join_lines(&keys.lines);
            put(operator_file.clone(), &text)?;
            // The operator's file was recreated with the current secrets, so update its fingerprint.
            self.replaces = Fingerprint::of(&file::secrets(text.as_bytes())?);
        }
        self.write_former(&keys.former)?;
        match keys.step {
            0 => Ok(()),
            step => self.write(&keys.lines, step),
        }
    }

    /// Deletes the delivered secret from the data directory, because it no longer applies.
    fn remove_stored(&self, former: &FormerKeys) {
        let path = self.paths.stored_path();
        if !matches!(StoredSecret::read(&self.paths), Ok(Some(_))) {
            return;
        }
        let operator_file = self.paths.operator_file.display();
        info!(operators = %operator_file, "cluster.secret_file has changed; using its secret from now on");
        if let Err(error) = former
            .write(&self.paths.data_dir)
            .and_then(|()| fs::remove_file(&path))
        {
            warn!(path = %path.display(), %error, "cannot remove the old secret file");
        }
    }
}

fn put(path: PathBuf, text: &str) -> Result<(), ApplySecretError> {
    let written = write(&path, text.as_bytes());
    written.map_err(|error| ApplySecretError::Disk { path, error })
}

impl Fingerprint {
    fn of(secrets: &[Vec<u8>]) -> Self {
        let key = Hash::from_bytes(rand::random());
        Self {
            hash: hash(&key, secrets),
            key,
        }
    }

    fn matches(&self, secrets: &[Vec<u8>]) -> bool {
        hash(&self.key, secrets) == self.hash
    }

    fn read(text: &str) -> Option<Self> {
        let (key, hash) = text.trim_end().split_once(' ')?;
        Some(Self {
            key: Hash::from_hex(key).ok()?,
            hash: Hash::from_hex(hash).ok()?,
        })
    }

    fn to_text(&self) -> String {
        format!("{} {}", self.key.to_hex(), self.hash.to_hex())
    }
}

fn hash(key: &Hash, secrets: &[Vec<u8>]) -> Hash {
    let mut hasher = blake3::Hasher::new_keyed(key.as_bytes());
    for secret in secrets {
        hasher.update(&(secret.len() as u64).to_le_bytes());
        hasher.update(secret);
    }
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    const OLD: &str = "0123456789abcdef";
    const NEW: &str = "fedcba9876543210";
    const OTHER: &str = "another secret of the operator";

    fn new(step: u64, lines: &[&str]) -> NewSecret {
        NewSecret {
            lines: lines.iter().map(|line| (*line).to_owned()).collect(),
            step,
        }
    }

    fn names(lines: &[&str]) -> Vec<[u8; 8]> {
        let text = lines.join("\n");
        ClusterSecret::from_bytes(text.as_bytes())
            .unwrap()
            .key_ids()
    }

    /// A node with its files.
    struct Node {
        _dir: tempfile::TempDir,
        files: SecretFiles,
    }

    impl Node {
        fn new(secret: &str) -> Self {
            let dir = tempfile::tempdir().unwrap();
            let node = Self {
                files: SecretFiles {
                    operator_file: dir.path().join("operators"),
                    data_dir: dir.path().join("data"),
                    distributes: false,
                },
                _dir: dir,
            };
            fs::create_dir(&node.files.data_dir).unwrap();
            node.writes(secret);
            node
        }

        fn writes(&self, secret: &str) {
            fs::write(&self.files.operator_file, secret).unwrap();
        }

        /// Returns the secret that the node has after a start.
        fn start(&self) -> ClusterSecret {
            let secret = ClusterSecret::load_effective(self.files.clone()).unwrap();
            secret.reload(&secret, &self.files.data_dir).unwrap();
            secret
        }
    }

    #[test]
    fn a_delivered_secret_survives_restarts_until_the_secret_file_changes() {
        let node = Node::new(OLD);
        let secret = node.start();
        assert!(
            secret.lines().is_empty(),
            "the text of the secret is not kept"
        );
        for (step, lines) in [(7, &[OLD, NEW][..]), (8, &[NEW, OLD]), (9, &[NEW])] {
            secret.apply_delivered(&new(step, lines)).unwrap();
            let again = node.start();
            for secret in [&secret, &again] {
                assert_eq!((secret.key_ids(), secret.step()), (names(lines), step));
            }
        }
        let stored = node.files.stored_path();
        let mode = fs::metadata(&stored).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        // Adding a comment does not count as a new secret.
        node.writes(&format!("# the secret\n{OLD}\n"));
        assert_eq!(node.start().key_ids(), names(&[NEW]));
        assert!(
            node.start()
                .describe_source()
                .unwrap()
                .contains("data/secret")
        );
        node.writes(OTHER);
        let checked = ClusterSecret::load_effective(node.files.clone()).unwrap();
        assert_eq!(checked.key_ids(), names(&[OTHER]));
        assert!(stored.exists(), "a check changes nothing");
        assert_eq!(node.start().key_ids(), names(&[OTHER]));
        assert!(!stored.exists());
        node.writes(OLD);
        assert_eq!(
            node.start().key_ids(),
            names(&[OLD]),
            "the delivered secret is gone"
        );
    }

    #[test]
    fn a_reload_keeps_a_secret_delivered_meanwhile() {
        let node = Node::new(OLD);
        let used = node.start();
        let read = ClusterSecret::load_effective(node.files.clone()).unwrap();
        used.apply_delivered(&new(7, &[OLD, NEW])).unwrap();
        used.reload(&read, &node.files.data_dir).unwrap();
        assert_eq!(used.key_ids(), names(&[OLD, NEW]));
    }

    #[test]
    fn an_outdated_secret_delivery_is_rejected() {
        let node = Node::new(OLD);
        let secret = node.start();
        secret.apply_delivered(&new(8, &[NEW, OLD])).unwrap();
        let late = secret.apply_delivered(&new(7, &[OLD, NEW]));
        assert!(matches!(late, Err(ApplySecretError::Outdated)), "{late:?}");
        assert!(
            secret.apply_delivered(&new(8, &[NEW, OLD])).is_ok(),
            "a repeated delivery is accepted"
        );
        let short = secret.apply_delivered(&new(9, &["short"])).unwrap_err();
        assert!(short.to_string().contains("is shorter"), "{short}");
        assert_eq!(secret.key_ids(), names(&[NEW, OLD]));
    }

    #[test]
    fn a_secret_that_cannot_be_stored_is_not_used() {
        let node = Node::new(OLD);
        let secret = node.start();
        fs::remove_dir(&node.files.data_dir).unwrap();
        let error = secret
            .apply_delivered(&new(7, &[NEW]))
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("data/former-keys.json cannot be written"),
            "{error}"
        );
        assert_eq!(secret.key_ids(), names(&[OLD]));
        fs::create_dir(&node.files.data_dir).unwrap();
        secret.apply_delivered(&new(7, &[NEW])).unwrap();
        fs::remove_dir_all(&node.files.data_dir).unwrap();
        fs::create_dir(&node.files.data_dir).unwrap();
        secret.restore_files().unwrap();
        assert_eq!(node.start().key_ids(), names(&[NEW]));
    }

    #[test]
    fn a_node_that_distributes_the_secret_keeps_it_in_plaintext() {
        let mut node = Node::new(&format!("export SECRET=\"{OLD}\""));
        node.files.distributes = true;
        let secret = node.start();
        assert_eq!(secret.lines(), [OLD]);
        secret.apply_delivered(&new(7, &[OLD, NEW])).unwrap();
        assert_eq!(node.start().lines(), [OLD, NEW]);
        assert_eq!(format!("{secret:?}"), "ClusterSecret");
    }

    #[test]
    fn an_operators_file_in_the_data_directory_is_not_deleted() {
        let node = Node::new(OLD);
        let own = node.files.stored_path();
        fs::write(&own, OTHER).unwrap();
        assert_eq!(node.start().key_ids(), names(&[OLD]));
        assert_eq!(fs::read_to_string(&own).unwrap(), OTHER);
    }

    #[test]
    fn a_missing_secret_file_is_detected() {
        let mut node = Node::new(OLD);
        let secret = node.start();
        secret.apply_delivered(&new(7, &[NEW])).unwrap();
        assert!(!secret.is_file_missing());
        fs::remove_file(node.files.stored_path()).unwrap();
        assert!(
            secret.is_file_missing(),
            "the operator's file has only the old secret"
        );
        secret.restore_files().unwrap();
        assert_eq!(node.start().key_ids(), names(&[NEW]));
        fs::remove_file(&node.files.operator_file).unwrap();
        assert!(
            !secret.is_file_missing(),
            "the operator's file is not needed"
        );
        fs::remove_file(node.files.stored_path()).unwrap();
        node.files.operator_file = node.files.stored_path();
        let made = load_or_generate(&node.files.data_dir).unwrap();
        assert!(!made.is_file_missing());
        fs::remove_file(node.files.stored_path()).unwrap();
        assert!(made.is_file_missing());
        made.restore_files().unwrap();
        assert!(!made.is_file_missing());
        assert_eq!(node.start().key_ids(), made.key_ids());
    }

    /// The newest secret also applies after the data directory has disappeared, and after the machine has rejoined.
    #[test]
    fn the_newest_secret_applies_in_every_file_layout() {
        let written = |files: &SecretFiles| {
            write(&files.operator_file, format!("{OLD}\n").as_bytes()).unwrap();
        };
        let made = |files: &SecretFiles| drop(load_or_generate(&files.data_dir).unwrap());
        type Case<'a> = (&'a str, bool, &'a dyn Fn(&SecretFiles));
        let cases: [Case<'_>; 4] = [
            // The first secret in the data directory is one delivered by a control plane.
            ("operators", true, &written),
            // A control plane without `cluster.secret_file`.
            ("data/secret", true, &made),
            // An edge that was set up with `edge-node join`.
            ("data/secret", false, &written),
            ("data/other", false, &written),
        ];
        for (place, distributes, begin) in cases {
            let mut node = Node::new(OTHER);
            node.files.operator_file = node.files.operator_file.with_file_name("").join(place);
            node.files.distributes = distributes;
            begin(&node.files);
            let vanish = |secret: &ClusterSecret| {
                fs::remove_dir_all(&node.files.data_dir).unwrap();
                fs::create_dir(&node.files.data_dir).unwrap();
                secret.restore_files().unwrap();
            };
            let state = |secret: &ClusterSecret| (secret.key_ids(), secret.step());
            let secret = node.start();
            let first = state(&secret);
            vanish(&secret);
            assert_eq!(state(&node.start()), first, "{place}");
            for (step, lines) in [(7, &[OLD, NEW][..]), (9, &[NEW])] {
                secret.apply_delivered(&new(step, lines)).unwrap();
                assert_eq!(state(&node.start()), (names(lines), step), "{place}");
            }
            vanish(&secret);
            assert_eq!(state(&node.start()), (names(&[NEW]), 9), "{place}");

            write(&node.files.operator_file, OTHER.as_bytes()).unwrap();
            let again = node.start();
            assert_eq!(state(&again), (names(&[OTHER]), 0), "{place}");
            again.apply_delivered(&new(10, &[OLD])).unwrap();
            assert_eq!(state(&node.start()), (names(&[OLD]), 10), "{place}");
        }
    }

    #[test]
    fn a_secret_is_generated_once_and_private() {
        let dir = tempfile::tempdir().unwrap();
        let made = load_or_generate(dir.path()).unwrap();
        assert_eq!(
            load_or_generate(dir.path()).unwrap().key_ids(),
            made.key_ids()
        );
        let path = dir.path().join(SECRET_FILE);
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let text = fs::read_to_string(&path).unwrap();
        assert_eq!(made.lines(), [text.trim_end()]);

        fs::write(&path, "short").unwrap();
        let error = load_or_generate(dir.path()).unwrap_err().to_string();
        assert!(error.contains("line 1 is shorter"), "{error}");
    }
}
