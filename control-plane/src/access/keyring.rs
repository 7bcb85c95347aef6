//! The cluster's API tokens, in the store and in memory. Lookups read a snapshot. A change is committed only if the
//! stored tokens have not changed in the meantime.
//!
//! The tokens are stored as one item, so that the invariants of the set ([`crate::access::tokens`]) hold in every
//! revision, whichever control plane changes it. Tokens with roles that the first preview release does not know are
//! stored as a second item, committed together with the first. Other control planes watch the store for changes. While
//! the stored set is unreadable, only health, metrics and the OpenAPI description are served.
//!
//! If the admin token is lost, the owner of the data directory can create a new one: `control-plane tokens reset`
//! writes a [`TokenReset`] there. A running control plane applies it within a second, a stopped one at startup. The
//! file contains only a hash, and it adds a token, so the API is never unprotected.

use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use runtime::clock::Clock;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    time::{sleep, sleep_until},
};
use tracing::{error, info, warn};

use super::{
    rights::Caller,
    tokens::{RandomBytes, Secret, Token, TokenRequest, Tokens, TokensError},
};
use crate::{
    journal::{Entry, add_to_commit},
    store::{
        Change, CommitOutcome, Condition, Store, StoreError,
        backup::Backup,
        data_dir::DataDir,
        mirror::{self, Mirror},
        update,
    },
};

/// Key prefix of the token items in the store.
const KEY_PREFIX: &str = "tokens/";
/// Store key of the tokens whose roles the first preview release knows.
const KEY: &str = "tokens/all";
/// Store key of the tokens with newer roles. It sorts after [`KEY`], because the first preview release reads only the
/// first item under the prefix.
const NEWER_ROLES_KEY: &str = "tokens/later";
/// The store keys of both token lists.
const KEYS: [&str; 2] = [KEY, NEWER_ROLES_KEY];
/// How often to check for a [`TokenReset`] in the data directory.
const RESET_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The file of a [`TokenReset`] in the data directory.
const RESET_FILE: &str = "tokens.reset";

/// The reason why a token change failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum KeyringError {
    /// The change violates an invariant of the token set.
    #[error("{0}")]
    TokensError(#[from] TokensError),
    #[error("{0}")]
    Store(#[from] StoreError),
    #[error("the tokens were changed concurrently: try again")]
    Conflict,
    #[error("{UNREADABLE}")]
    Unreadable,
    /// The request was authorized because no API token existed, but the first one has been created since.
    #[error("the first token was created concurrently: a token is now required")]
    BootstrapEnded,
}

const UNREADABLE: &str = "the stored tokens are corrupt, so every token is refused: create a new one with \
                          `control-plane tokens reset` on the control plane's machine";

/// The tokens as last read from the store.
#[derive(Debug, Default)]
pub(crate) struct TokenSnapshot {
    /// `None`: the stored tokens cannot be read.
    tokens: Option<Arc<Tokens>>,
    /// The stored values of the [`KEYS`].
    stored: StoredValues,
    /// The store revision at which the tokens were read.
    revision: u64,
}

/// The stored values of the [`KEYS`].
type StoredValues = [Option<Bytes>; 2];

/// A handle to the cluster's tokens. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Keyring {
    store: Store,
    snapshot: watch::Sender<Arc<TokenSnapshot>>,
    clock: Clock,
}

/// A new admin token that waits in the data directory to be added to the store.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TokenReset {
    token: Token,
    /// Whether the reset revokes all other tokens.
    alone: bool,
}

impl Keyring {
    /// Reads the tokens from the store.
    pub(crate) async fn open(store: Store, clock: Clock) -> Result<Self, StoreError> {
        let (snapshot, _) = watch::channel(Arc::default());
        let keyring = Self {
            store,
            snapshot,
            clock,
        };
        keyring.reload().await?;
        Ok(keyring)
    }

    /// Returns a snapshot of all tokens.
    pub(crate) fn tokens(&self) -> Result<Arc<Tokens>, KeyringError> {
        let snapshot = self.snapshot.borrow();
        snapshot.tokens.clone().ok_or(KeyringError::Unreadable)
    }

    /// Subscribes to changes of the tokens.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<TokenSnapshot>> {
        self.snapshot.subscribe()
    }

    /// Returns the current time for token expiry, in Unix milliseconds.
    pub(crate) fn now_ms(&self) -> u64 {
        self.clock.unix_ms()
    }

    /// Creates a token from a validated request.
    pub(crate) async fn create(
        &self,
        request: &TokenRequest,
        by: &Caller,
    ) -> Result<(Token, Secret), KeyringError> {
        let (token, secret) = Token::create(request, &RandomBytes::new(), self.now_ms(), &by.name);
        let made = |tokens: &Tokens| Ok((tokens.with(token.clone())?, token.clone(), ()));
        self.change(by, "created", token.created_at, made).await?;
        info!(by = by.name, token = token.name, id = token.id, role = %token.role, "token created");
        Ok((token, secret))
    }

    /// Replaces the secret of a token; the current secret stays valid for `grace`.
    pub(crate) async fn rotate(
        &self,
        id: &str,
        grace: Duration,
        by: &Caller,
    ) -> Result<(Token, Secret), KeyringError> {
        let random = RandomBytes::new();
        let now = self.now_ms();
        let rotated = |tokens: &Tokens| tokens.rotated(id, &random, grace, now);
        let (token, secret) = self
            .change(by, "replaced the secret of", now, rotated)
            .await?;
        info!(by = by.name, token = token.name, id, "token secret rotated");
        Ok((token, secret))
    }

    /// Revokes a token.
    pub(crate) async fn revoke(&self, id: &str, by: &Caller) -> Result<Token, KeyringError> {
        let revoked = |tokens: &Tokens| {
            let (tokens, token) = tokens.without(id)?;
            Ok((tokens, token, ()))
        };
        let (token, ()) = self.change(by, "revoked", self.now_ms(), revoked).await?;
        info!(by = by.name, token = token.name, id, "token revoked");
        Ok(token)
    }

    /// Makes a token expire now. Unlike a revocation, this cannot leave the API without tokens, and so open.
    pub(crate) async fn expire(&self, id: &str, by: &Caller) -> Result<(), KeyringError> {
        let now_ms = self.now_ms();
        let expired = |tokens: &Tokens| {
            let (tokens, token) = tokens.expired(id, now_ms)?;
            Ok((tokens, token, ()))
        };
        self.change(by, "ended", now_ms, expired).await.map(drop)
    }

    /// Returns the tokens of a backup that the store lacks, without the `withdrawn` ones. If that would leave the API
    /// without tokens, and so open, returns these as expired.
    pub(crate) fn lost_tokens(
        &self,
        backup: &Backup,
        withdrawn: &BTreeSet<String>,
    ) -> serde_json::Result<Vec<Token>> {
        let own = self.tokens().unwrap_or_default();
        let mut tokens = Vec::<Token>::new();
        for list in KEYS.iter().filter_map(|key| backup.items.get(*key)) {
            tokens.append(&mut serde_json::from_str(list)?);
        }
        tokens.retain(|token| own.get(&token.id).is_none());
        let ended = Vec::from_iter(
            tokens.extract_if(.., |token| withdrawn.contains(&token.withdrawal_id())),
        );
        if own.is_empty() && tokens.iter().all(|token| token.role.is_newer()) {
            for mut token in ended {
                token.expires_at = Some(self.now_ms());
                tokens.push(token);
            }
        }
        Ok(tokens)
    }

    /// Adds a token of a backup.
    pub(crate) async fn restore(&self, token: &Token) -> Result<(), KeyringError> {
        let add = |tokens: &Tokens| {
            Ok((
                tokens.with_reset_token(token.clone(), false),
                token.clone(),
                (),
            ))
        };
        self.change(
            &Caller::internal("a backup"),
            "restored",
            self.now_ms(),
            add,
        )
        .await
        .map(drop)
    }

    /// Watches for changes by other control planes, and polls for a [`TokenReset`], until the future is dropped.
    pub(crate) async fn run(self, dir: Arc<DataDir>) {
        let watching = mirror::run(self.store.clone(), self.clone());
        tokio::join!(watching, self.poll_reset(&dir));
    }

    async fn poll_reset(&self, dir: &Arc<DataDir>) {
        let mut next = tokio::time::Instant::now();
        loop {
            if let Err(error) = self.apply_reset(dir).await {
                runtime::conditions::Condition::Run.occur("the token reset", &error);
                error!(%error, "cannot apply the token reset; will retry");
            }
            next += RESET_POLL_INTERVAL;
            sleep_until(next).await;
        }
    }

    /// Applies the [`TokenReset`] in the data directory, if there is one. On error, the file is kept for a retry.
    pub(crate) async fn apply_reset(&self, dir: &Arc<DataDir>) -> Result<(), KeyringError> {
        let Some(bytes) = on_disk(dir, |dir| dir.read(RESET_FILE)).await? else {
            return Ok(());
        };
        let reset = match serde_json::from_slice::<TokenReset>(&bytes) {
            Ok(reset) => reset,
            Err(error) => {
                let aside = on_disk(dir, |dir| dir.set_aside(RESET_FILE)).await?;
                warn!(%error, aside = %aside.display(), "token reset file is corrupt; moved it aside");
                return Ok(());
            }
        };
        update(KeyringError::Conflict, || async {
            let (tokens, revisions) = self.stored().await?;
            let tokens = tokens.unwrap_or_default();
            // If the store has the new admin token already, the process was killed before it removed the reset file.
            let is_new = tokens.get(&reset.token.id).is_none();
            let updated = tokens.with_reset_token(reset.token.clone(), reset.alone);
            let token = &reset.token;
            let by = "the data directory";
            let entry = Entry::new(token.created_at, by, "token", "created", &token.name);
            Ok((!is_new || self.commit(updated, revisions, &entry).await?).then_some(()))
        })
        .await?;
        on_disk(dir, |dir| dir.remove(RESET_FILE)).await?;
        warn!(
            id = reset.token.id,
            others_revoked = reset.alone,
            "applied the token reset from the data directory; the new admin token is valid"
        );
        Ok(())
    }

    /// Changes one token, and records `action` and its time in the journal.
    async fn change<T>(
        &self,
        by: &Caller,
        action: &str,
        at_ms: u64,
        change: impl Fn(&Tokens) -> Result<(Tokens, Token, T), TokensError>,
    ) -> Result<(Token, T), KeyringError> {
        update(KeyringError::Conflict, || async {
            let (tokens, revisions) = self.stored().await?;
            let tokens = tokens.ok_or(KeyringError::Unreadable)?;
            if by.is_bootstrap() && !tokens.is_empty() {
                return Err(KeyringError::BootstrapEnded);
            }
            let (changed, token, output) = change(&tokens)?;
            let entry = Entry::new(at_ms, &by.name, "token", action, &token.name);
            let is_committed = self.commit(changed, revisions, &entry).await?;
            Ok(is_committed.then_some((token, output)))
        })
        .await
    }

    /// Stores `tokens` if the items are still at `revisions`. Returns false if another change was committed first.
    async fn commit(
        &self,
        tokens: Tokens,
        revisions: [u64; 2],
        entry: &Entry,
    ) -> Result<bool, KeyringError> {
        let values = [tokens.to_json(), tokens.newer_roles_to_json()].map(Bytes::from);
        // The second store item, for tokens with newer roles, is not created until there is such a token.
        let is_needed = revisions[1] != 0 || values[1].len() > "[]".len();
        let stored = values.map(Some);
        let changes = KEYS.iter().zip(stored.iter().flatten());
        let changes = changes.take(1 + usize::from(is_needed));
        let changes = changes.map(|(key, value)| Change::put(*key, value.clone()));
        let mut changes: Vec<_> = changes.collect();
        add_to_commit(&mut changes, std::slice::from_ref(entry));
        let conditions = KEYS.iter().zip(revisions);
        let conditions = conditions.map(|(key, revision)| Condition::at(*key, revision));
        let committed = self.store.commit(conditions.collect(), changes);
        match committed.await? {
            CommitOutcome::Conflict => Ok(false),
            CommitOutcome::At(revision) => {
                self.publish(Some(tokens), stored, revision);
                Ok(true)
            }
        }
    }

    /// Returns the tokens in the store (`None` if they are unreadable), and the revisions of the [`KEYS`].
    async fn stored(&self) -> Result<(Option<Tokens>, [u64; 2]), StoreError> {
        let items = [
            self.store.get(KEY).await?,
            self.store.get(NEWER_ROLES_KEY).await?,
        ];
        let revisions = items.each_ref().map(|item| match item {
            None => 0,
            Some(item) => item.revision,
        });
        let stored = items.map(|item| item.map(|item| item.value));
        Ok((read(&stored).ok(), revisions))
    }

    async fn reload(&self) -> Result<(), StoreError> {
        // The listing's revision is at least as new as its items, so a watch from that revision misses no change.
        let page = self.store.list(KEY_PREFIX, KEYS.len(), None).await?;
        let stored = KEYS.map(|key| {
            let item = page.items.iter().find(|item| item.key == key);
            item.map(|item| item.value.clone())
        });
        self.apply_stored(stored, page.revision);
        Ok(())
    }

    fn apply_stored(&self, stored: StoredValues, revision: u64) {
        let tokens = match read(&stored) {
            Ok(tokens) => Some(tokens),
            Err(error) => {
                error!(%error, "{UNREADABLE}");
                None
            }
        };
        self.publish(tokens, stored, revision);
    }

    fn publish(&self, tokens: Option<Tokens>, stored: StoredValues, revision: u64) {
        let snapshot = Arc::new(TokenSnapshot {
            tokens: tokens.map(Arc::new),
            stored,
            revision,
        });
        self.snapshot.send_if_modified(|current| {
            let is_newer = revision >= current.revision;
            if is_newer {
                *current = snapshot;
            }
            is_newer
        });
    }
}

impl Mirror for Keyring {
    const KEY_PREFIX: &str = KEY_PREFIX;
    type State = ();
    type Error = StoreError;

    /// Returns the revision to watch from: that of the snapshot that `open` or `recover` has already loaded.
    async fn load(&self) -> Result<((), u64), StoreError> {
        Ok(((), self.snapshot.borrow().revision))
    }

    async fn apply(
        &self,
        (): &mut (),
        revision: u64,
        changes: Vec<Change>,
    ) -> Result<(), StoreError> {
        let mut stored = self.snapshot.borrow().stored.clone();
        let mut is_changed = false;
        for change in &changes {
            if let Some(part) = KEYS.iter().position(|key| *key == change.key()) {
                stored[part] = value(change);
                is_changed = true;
            }
        }
        if is_changed {
            self.apply_stored(stored, revision);
        }
        Ok(())
    }

    async fn recover(&mut self, _: Option<StoreError>) {
        sleep(mirror::RETRY_DELAY).await;
        if let Err(error) = self.reload().await {
            warn!(%error, "cannot reload tokens; using the last known set");
        }
    }
}

impl TokenReset {
    /// Writes a new admin token to a control plane's data directory, and returns its secret. Blocks.
    pub(crate) fn write(
        path: &Path,
        request: &TokenRequest,
        revoke_others: bool,
        now_ms: u64,
    ) -> std::io::Result<Secret> {
        let (token, secret) = Token::create(request, &RandomBytes::new(), now_ms, "tokens reset");
        let json = serde_json::to_vec(&Self {
            token,
            alone: revoke_others,
        })
        .expect("a token is plain data");
        DataDir::write_for_owner(path, RESET_FILE, &json)?;
        Ok(secret)
    }

    /// Checks whether the control plane has applied the reset in this data directory. Blocks.
    pub(crate) fn is_applied(path: &Path) -> bool {
        !path.join(RESET_FILE).exists()
    }
}

fn value(change: &Change) -> Option<Bytes> {
    match change {
        Change::Put { value, .. } => Some(value.clone()),
        Change::Delete { .. } => None,
    }
}

fn read([first, later]: &StoredValues) -> Result<Tokens, serde_json::Error> {
    let tokens = first
        .as_deref()
        .map_or_else(|| Ok(Tokens::default()), Tokens::from_json)?;
    match later {
        None => Ok(tokens),
        Some(later) => tokens.with_newer_roles(later),
    }
}

/// Runs a file operation for the [`RESET_FILE`] on a blocking thread.
async fn on_disk<T: Send + 'static>(
    dir: &Arc<DataDir>,
    work: impl FnOnce(&DataDir) -> std::io::Result<T> + Send + 'static,
) -> Result<T, StoreError> {
    let dir = dir.clone();
    let done = runtime::task::spawn_blocking(move || work(&dir)).await;
    let done = done.expect("file operations neither panic nor are aborted");
    done.map_err(|error| StoreError::Failed(format!("{RESET_FILE}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::tokens::Role;

    fn request(name: &str, role: Role) -> TokenRequest {
        TokenRequest {
            name: name.into(),
            role,
            sites: vec![],
            certificates: match role {
                Role::Certificates => vec!["www".into()],
                _ => vec![],
            },
            expires: None,
        }
    }

    async fn keyring(store: &Store) -> Keyring {
        Keyring::open(store.clone(), Clock::system()).await.unwrap()
    }

    fn names(keyring: &Keyring) -> Vec<String> {
        let tokens = keyring.tokens().unwrap();
        let tokens = tokens.in_order();
        tokens.iter().map(|token| token.name.clone()).collect()
    }

    async fn eventually(mut holds: impl FnMut() -> bool) {
        for _ in 0..500 {
            if holds() {
                return;
            }
            sleep(Duration::from_millis(10)).await;
        }
        panic!("not within five seconds");
    }

    #[tokio::test]
    async fn only_one_of_two_concurrent_bootstrap_tokens_is_created() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::embedded(&dir.path().join("store")).unwrap();
        // Neither keyring watches the store, so neither sees the other's changes.
        let one = keyring(&store).await;
        let two = keyring(&store).await;
        let here = Caller::loopback();
        let first = one.create(&request("a", Role::Admin), &here).await;
        first.unwrap();
        let second = two.create(&request("b", Role::Admin), &here).await;
        assert_eq!(second.unwrap_err(), KeyringError::BootstrapEnded);
        assert_eq!((names(&one), names(&two)), (vec!["a".to_owned()], vec![]));
    }

    #[tokio::test]
    async fn control_planes_see_each_others_concurrent_changes() {
        let parent = tempfile::tempdir().unwrap();
        let dir = Arc::new(DataDir::open(parent.path()).unwrap());
        let store = Store::embedded(&parent.path().join("store")).unwrap();
        let one = keyring(&store).await;
        let two = keyring(&store).await;
        let keeping = runtime::spawn(two.clone().run(dir.clone()));
        let here = Caller::loopback();
        let (token, secret) = one
            .create(&request("ops", Role::Admin), &here)
            .await
            .unwrap();
        eventually(|| names(&two) == ["ops"]).await;
        let tokens = two.tokens().unwrap();
        let credentials = crate::access::rights::Credentials {
            token: Some(secret.reveal()),
            session: None,
            node: None,
            is_local: false,
        };
        let ops = crate::access::rights::caller(&tokens, credentials, two.now_ms()).unwrap();
        let left = request("left", Role::Read);
        let right = request("right", Role::Read);
        let (left, right) = tokio::join!(one.create(&left, &ops), two.create(&right, &ops));
        let left = left.unwrap();
        let _ = right.unwrap();
        assert_eq!(left.0.created_by, "ops");
        eventually(|| names(&two).len() == 3).await;
        let (_, new) = one.rotate(&token.id, Duration::ZERO, &ops).await.unwrap();
        one.revoke(&left.0.id, &ops).await.unwrap();
        let is_good = |text: &str| two.tokens().unwrap().find(text, two.now_ms()).is_ok();
        eventually(|| is_good(new.reveal()) && !is_good(secret.reveal())).await;
        eventually(|| names(&two).len() == 2).await;
        keeping.abort();
    }

    #[tokio::test]
    async fn newer_roles_are_hidden_from_the_first_preview() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::embedded(&dir.path().join("store")).unwrap();
        let one = keyring(&store).await;
        let here = Caller::loopback();
        let (ops, _) = one
            .create(&request("ops", Role::Admin), &here)
            .await
            .unwrap();
        // The separate store item for tokens with newer roles does not exist until there is such a token.
        assert!(store.get(NEWER_ROLES_KEY).await.unwrap().is_none());
        let (certbot, secret) = {
            let (token, secret) = Token::create(
                &request("certbot", Role::Certificates),
                &RandomBytes::new(),
                one.now_ms(),
                "ops",
            );
            let (tokens, revisions) = one.stored().await.unwrap();
            let tokens = tokens.unwrap().with(token.clone()).unwrap();
            let entry = Entry::new(0, "ops", "token", "created", "certbot");
            assert!(one.commit(tokens, revisions, &entry).await.unwrap());
            (token, secret)
        };
        // The first preview release reads only the first item under the prefix, and must know all roles in it.
        let page = store.list(KEY_PREFIX, 1, None).await.unwrap();
        assert_eq!(page.items[0].key, KEY);
        let text = String::from_utf8(page.items[0].value.to_vec()).unwrap();
        assert!(text.contains("ops") && !text.contains("certbot"), "{text}");
        let two = keyring(&store).await;
        // Tokens created in the same millisecond have no defined order.
        let mut snapshot = names(&two);
        snapshot.sort();
        assert_eq!(snapshot, ["certbot", "ops"]);
        let tokens = two.tokens().unwrap();
        assert!(tokens.find(secret.reveal(), two.now_ms()).is_ok());
        assert!(tokens.without(&ops.id).is_err());
        // A control plane of the first preview release has revoked all tokens whose roles it knows, so local requests
        // have full access again.
        let none = vec![Change::put(KEY, "[]")];
        store.commit(vec![], none).await.unwrap();
        two.reload().await.unwrap();
        let tokens = two.tokens().unwrap();
        assert!(tokens.is_empty() && tokens.get(&certbot.id).is_some());
        assert!(tokens.without(&certbot.id).is_ok());
    }

    #[tokio::test]
    async fn unreadable_tokens_admit_no_caller_until_a_reset() {
        let parent = tempfile::tempdir().unwrap();
        let dir = Arc::new(DataDir::open(parent.path()).unwrap());
        let store = Store::embedded(&parent.path().join("store")).unwrap();
        let damage = vec![Change::put(KEY, "[{}]")];
        store.commit(vec![], damage).await.unwrap();
        let keyring = keyring(&store).await;
        assert_eq!(keyring.tokens().unwrap_err(), KeyringError::Unreadable);
        let here = Caller::loopback();
        let made = keyring.create(&request("a", Role::Admin), &here).await;
        assert_eq!(made.unwrap_err(), KeyringError::Unreadable);
        let reset = request("reset", Role::Admin);
        let secret = TokenReset::write(parent.path(), &reset, false, keyring.now_ms()).unwrap();
        assert!(!TokenReset::is_applied(parent.path()));
        let kept = dir.read(RESET_FILE).unwrap().unwrap();
        assert!(!String::from_utf8_lossy(&kept).contains(secret.reveal()));
        for _ in 0..2 {
            keyring.apply_reset(&dir).await.unwrap();
            assert!(TokenReset::is_applied(parent.path()));
            assert_eq!(names(&keyring), ["reset"]);
            // Simulate a kill before the reset file was removed: the token reset is applied only once.
            DataDir::write_for_owner(parent.path(), RESET_FILE, &kept).unwrap();
        }
        let tokens = keyring.tokens().unwrap();
        assert!(tokens.find(secret.reveal(), keyring.now_ms()).is_ok());
    }
}
