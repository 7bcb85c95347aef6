//! Loads a new geo database when the operator has replaced the file.

use std::sync::Arc;

use arc_swap::ArcSwap;
use rule_engine::Sites;

/// Runs until the future is dropped.
pub(crate) async fn follow(sites: Arc<ArcSwap<Sites>>) {
    geo::reload_periodically(move || {
        let Some(known) = sites.load().geo() else {
            return Ok(None);
        };
        let Some(new) = known.reload_if_changed()? else {
            return Ok(None);
        };
        let new = Arc::new(new);
        // Sites being compiled concurrently may restore the old database; the next check corrects that.
        sites.rcu(|sites| sites.with_geo(new.clone()));
        Ok(Some(new.describe()))
    })
    .await;
}
