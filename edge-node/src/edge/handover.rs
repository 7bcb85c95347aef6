//! The state that a node passes to its successor process in an upgrade.

use cache::Cache;
use object::key::Key;
use serde::{Deserialize, Serialize};
use tracing::warn;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct HandoverState {
    /// Keys of objects that clients have changed since the store was released.
    changed: Vec<String>,
}

/// Returns the state for the successor, which has owned the store since `released_ms`.
pub(super) fn export_state(cache: &Cache, released_ms: Option<u64>) -> serde_json::Value {
    let changed = released_ms.map(|from_ms| cache.changed_since(from_ms));
    let changed = changed.unwrap_or_default();
    let state = HandoverState {
        changed: changed.iter().map(Key::to_string).collect(),
    };
    serde_json::to_value(state).expect("a list of strings always serializes")
}

/// Invalidates the objects that clients changed through the previous process.
pub(super) async fn import_state(cache: &Cache, state: serde_json::Value, now_ms: u64) {
    let state: HandoverState = match serde_json::from_value(state) {
        Ok(state) => state,
        Err(error) => {
            return warn!(%error, "cannot read the handover state of the previous process");
        }
    };
    for key in state.changed.iter().filter_map(|key| key.parse().ok()) {
        cache.outdate(key, now_ms).await;
    }
}
