//! Detects that the store has returned to an earlier state, before any edge applies that state.
//!
//! An edge names its copy in each pull. If the store lacks that version, it gets a new identity, and edges keep their
//! newer state until an operator [recovers](super::recovery) the store.

use std::sync::Arc;

use axum::http::HeaderMap;
use tracing::{error, warn};
use wire::{CopyVersion, Trust, version_time_ms};

use super::{ApiError, App, recovery::renew_versions};
use crate::{access::rights::Caller, store::versions::Document};

/// Compares the copy that an edge names in a pull of `document` with the store, whose version is `known`. Returns the
/// copy's version if the store was rolled back behind it.
pub(super) async fn check_copy(
    app: &Arc<App>,
    caller: &Caller,
    headers: &HeaderMap,
    document: Document,
    known: u64,
) -> Result<Option<u64>, ApiError> {
    let Some(copy) = CopyVersion::read(headers).filter(|_| caller.is_node()) else {
        return Ok(None);
    };
    let trust = app.trust.snapshot();
    if is_own_past(&trust, copy)
        && app
            .store
            .lacks_version(document, copy.version, known)
            .await?
    {
        // Use a task, so that the versions are renewed even if the edge disconnects.
        let marking = runtime::spawn(mark(app.clone(), trust, caller.name.clone()));
        marking
            .await
            .expect("marking neither panics nor is aborted")?;
    }
    let store = app.trust.snapshot().store;
    if !store.may_remove_from(copy.store) && copy.version > 0 {
        // The edge may know of withdrawn tokens.
        app.doctor.request_check();
    }
    Ok(store.is_rollback_of(copy.store).then_some(copy.version))
}

/// Checks whether `copy` came from this store, and no operator has decided about it since. Pure.
fn is_own_past(trust: &Trust, copy: CopyVersion) -> bool {
    let created_ms = trust.store.created_ms();
    let copied_ms = version_time_ms(copy.version);
    let is_same_store = trust.store.is_none()
        || copy.store.created_ms() == created_ms
        || copy.store.is_none() && copied_ms > created_ms;
    is_same_store && copied_ms > trust.recovered_at && !trust.store.is_rollback_of(copy.store)
}

async fn mark(app: Arc<App>, trust: Arc<Trust>, edge: String) -> Result<(), ApiError> {
    if !app.trust.mark_rollback(trust.store).await? {
        return Ok(());
    }
    error!(
        edge,
        "store is older than an edge's copy, after damage or a restored snapshot; edges keep the newer state: see \
         `control-plane doctor`"
    );
    if let Err(error) = renew_versions(&app).await {
        warn!(?error, "cannot tell edges about the lost changes yet");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use wire::StoreId;

    use super::*;

    #[test]
    fn only_a_copy_from_the_stores_own_past_can_show_a_rollback() {
        let rolled_back = StoreId(100_000).rolled_back(0).0;
        // The versions are seconds, and the other times milliseconds.
        for (store, recovered_at, source, version, expected) in [
            (100_000, 0, 100_000, 150, true),
            // A new or restored store.
            (200_000, 0, 100_000, 150, false),
            (200_000, 0, 0, 150, false),
            // The store has gone back to before a recovery, or before an earlier rollback.
            (100_000, 0, 0, 150, true),
            (100_000, 0, rolled_back, 150, true),
            // The rollback is known.
            (rolled_back, 0, 100_000, 150, false),
            (rolled_back, 0, rolled_back, 150, true),
            // An edge was offline during a recovery.
            (0, 200_000, 100_000, 150, false),
            (0, 200_000, 0, 250, true),
        ] {
            let trust = Trust {
                store: StoreId(store),
                recovered_at,
                ..Trust::default()
            };
            let copy = CopyVersion {
                store: StoreId(source),
                version,
            };
            let found = is_own_past(&trust, copy);
            assert_eq!(found, expected, "{store} {recovered_at} {source} {version}");
        }
    }
}
