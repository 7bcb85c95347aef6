//! Keeps ended API tokens and invitations invalid when the store returns to an earlier state.
//!
//! The trust list names them by a hash, and edges remember these. Only someone who has seen the hash in the list can
//! name it, so the reports of any edge are applied without an operator.

use std::{collections::BTreeSet, sync::Arc};

use tracing::warn;
use wire::withdrawal_id;

use super::App;
use crate::access::rights::Caller;

/// The author of the changes that follow from an edge's report.
const BY: &str = "the recovery of the store";

/// Adds each token secret that ends to the trust list, until the future is dropped.
pub(crate) async fn record_tokens(app: Arc<App>) {
    let mut changes = app.keyring.subscribe();
    let mut before = BTreeSet::new();
    loop {
        if let Ok(tokens) = app.keyring.tokens() {
            let now = tokens.withdrawal_ids();
            for id in before.difference(&now) {
                record(&app, id).await;
            }
            before = now;
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Adds a withdrawn invitation to the trust list.
pub(super) async fn record_invitation(app: &App, id: &str) {
    record(app, &withdrawal_id(id.as_bytes())).await;
}

async fn record(app: &App, id: &str) {
    if let Err(error) = app.trust.withdraw(id).await {
        warn!(%error, "cannot tell edges of an ended token; an older copy of the store would make it valid again");
    }
}

/// Ends the tokens and invitations that edges report as withdrawn. After a failure, the next report does that.
pub(super) async fn enforce(app: Arc<App>, mut reported: BTreeSet<String>) {
    let trust = app.trust.snapshot();
    reported.retain(|id| !trust.withdrawn.contains(id));
    if reported.is_empty() {
        return;
    }
    let by = Caller::internal(BY);
    let tokens = app.keyring.tokens().unwrap_or_default();
    for token in tokens.in_order() {
        if reported.contains(&token.withdrawal_id())
            && !token.is_expired(app.keyring.now_ms())
            && app.keyring.expire(&token.id, &by).await.is_ok()
        {
            warn!(
                token = token.name,
                "an older store had a revoked token; it has expired now"
            );
        }
    }
    for invitation in app.invitations.all().await.unwrap_or_default() {
        if reported.contains(&withdrawal_id(invitation.id.as_bytes())) {
            // An invitation that has already ended gives an error.
            let _ = app.invitations.withdraw(&invitation.id, &by).await;
        }
    }
}
