//! Keeps an in-memory copy of a key prefix up to date: loads it, watches the store, applies each commit, and starts
//! again when the watch ends.

use std::{fmt::Display, sync::Arc, time::Duration};

use runtime::{conditions::Condition, timer::TimeLimit};
use tokio::{sync::watch, time::timeout};

use super::{Change, Store, StoreError, Watch, WatchEvent};

/// The usual delay before a mirror is loaded again.
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a writer waits for its own change, or a conflicting one, to arrive through the store watch.
const WATCH_TIMEOUT: TimeLimit = TimeLimit::from_secs(5);

/// An in-memory copy of the items under a key prefix. [`run`] calls the methods in the order in which they are listed.
pub(crate) trait Mirror {
    /// The prefix to watch.
    const KEY_PREFIX: &str;
    /// Working state that lasts for one watch.
    type State;
    /// An error that ends the watch.
    type Error: From<StoreError> + Display;

    /// Loads the items. Also returns the revision to watch from.
    async fn load(&self) -> Result<(Self::State, u64), Self::Error>;

    /// Runs once when the watch is established.
    async fn start(&self, _state: &mut Self::State) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Waits for the next event. Override it to do other work between commits.
    async fn next(
        &self,
        _state: &mut Self::State,
        watch: &mut Watch,
    ) -> Result<WatchEvent, Self::Error> {
        Ok(watch.next().await)
    }

    /// Applies a commit, which the loaded items may already include.
    async fn apply(
        &self,
        state: &mut Self::State,
        revision: u64,
        changes: Vec<Change>,
    ) -> Result<(), Self::Error>;

    /// Logs why the watch ended, and waits until it is time to load again. `error` is `None` after a
    /// [reset](WatchEvent::Reset).
    async fn recover(&mut self, error: Option<Self::Error>);
}

/// Keeps `mirror` up to date until the future is dropped.
pub(crate) async fn run<M: Mirror>(store: Store, mut mirror: M) {
    loop {
        let error = watch_until_reset(&store, &mirror).await.err();
        Condition::Fetch.set(M::KEY_PREFIX, error.as_ref());
        mirror.recover(error).await;
    }
}

async fn watch_until_reset<M: Mirror>(store: &Store, mirror: &M) -> Result<(), M::Error> {
    let (mut state, from) = mirror.load().await?;
    let mut watch = store.watch(M::KEY_PREFIX, from).await?;
    mirror.start(&mut state).await?;
    Condition::Fetch.end(M::KEY_PREFIX);
    loop {
        let WatchEvent::Commit { revision, changes } = mirror.next(&mut state, &mut watch).await?
        else {
            return Ok(());
        };
        mirror.apply(&mut state, revision, changes).await?;
    }
}

/// Waits until the published snapshot satisfies `condition`. Returns false if it does not within [`WATCH_TIMEOUT`].
pub(crate) async fn wait_until<T>(
    mut snapshots: watch::Receiver<Arc<T>>,
    condition: impl Fn(&T) -> bool,
) -> bool {
    let seen = timeout(
        WATCH_TIMEOUT.get(),
        snapshots.wait_for(|now| condition(now)),
    )
    .await;
    matches!(seen, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;
    use tokio::sync::mpsc;

    use super::*;

    /// A mirror that reports its calls, and fails to apply the key `a/bad`.
    struct Recorder {
        /// The result of the next load.
        loaded: Result<u64, StoreError>,
        store: Store,
        calls: mpsc::Sender<String>,
    }

    impl Mirror for Recorder {
        const KEY_PREFIX: &str = "a/";
        /// The number of commits since the last load.
        type State = usize;
        type Error = StoreError;

        async fn load(&self) -> Result<(usize, u64), StoreError> {
            Ok((0, self.loaded.clone()?))
        }

        async fn start(&self, _: &mut usize) -> Result<(), StoreError> {
            self.calls.send("start".into()).await.unwrap();
            Ok(())
        }

        async fn apply(
            &self,
            count: &mut usize,
            revision: u64,
            changes: Vec<Change>,
        ) -> Result<(), StoreError> {
            let key = changes[0].key();
            if key == "a/bad" {
                return Err(StoreError::Failed("bad".into()));
            }
            *count += 1;
            self.calls
                .send(format!("{count}: {key} at {revision}"))
                .await
                .unwrap();
            Ok(())
        }

        async fn recover(&mut self, error: Option<StoreError>) {
            self.loaded = Ok(self.store.list_all("a/").await.unwrap().1);
            let reason = error.map_or_else(|| "reset".into(), |error| error.to_string());
            self.calls.send(reason).await.unwrap();
        }
    }

    fn start(loaded: Result<u64, StoreError>) -> (TempDir, Store, mpsc::Receiver<String>) {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::embedded(dir.path()).unwrap();
        let (calls, received) = mpsc::channel(8);
        let recorder = Recorder {
            loaded,
            store: store.clone(),
            calls,
        };
        runtime::spawn(run(store.clone(), recorder));
        (dir, store, received)
    }

    async fn put(store: &Store, key: &str) {
        let changes = vec![Change::put(key, "")];
        store.commit(vec![], changes).await.unwrap();
    }

    async fn expect(calls: &mut mpsc::Receiver<String>, expected: &[&str]) {
        for expected in expected {
            let call = timeout(Duration::from_secs(60), calls.recv()).await;
            assert_eq!(call.unwrap().unwrap(), *expected);
        }
    }

    #[tokio::test]
    async fn commits_under_the_prefix_are_applied_in_order() {
        let (_dir, store, mut calls) = start(Ok(0));
        for key in ["a/1", "b/1", "a/2"] {
            put(&store, key).await;
        }
        expect(&mut calls, &["start", "1: a/1 at 1", "2: a/2 at 3"]).await;
    }

    #[tokio::test]
    async fn a_failed_load_is_retried() {
        let (_dir, _store, mut calls) = start(Err(StoreError::Failed("down".into())));
        expect(&mut calls, &["the store failed: down", "start"]).await;
    }

    #[tokio::test]
    async fn a_reset_causes_a_reload() {
        // A watch from a future revision is reset.
        let (_dir, _store, mut calls) = start(Ok(7));
        expect(&mut calls, &["start", "reset", "start"]).await;
    }

    #[tokio::test]
    async fn a_commit_that_cannot_be_applied_causes_a_reload_with_new_state() {
        let (_dir, store, mut calls) = start(Ok(0));
        put(&store, "a/1").await;
        put(&store, "a/bad").await;
        expect(
            &mut calls,
            &["start", "1: a/1 at 1", "the store failed: bad", "start"],
        )
        .await;
        put(&store, "a/2").await;
        expect(&mut calls, &["1: a/2 at 3"]).await;
    }
}
