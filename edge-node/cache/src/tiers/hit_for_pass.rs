//! Hit-for-pass: keys whose responses cannot be shared, so requests for them are not coalesced. Pure.

use std::time::Duration;

use cluster::object::key::Key;
use tokio::time::Instant;

use crate::key::recent::RecentMap;

/// How long a key stays hit-for-pass after a response that could not be shared.
pub(crate) const HIT_FOR_PASS_TTL: Duration = Duration::from_secs(10);
/// The number of later keys after which a key may be dropped early.
const KEYS_KEPT: usize = 28_000;

/// The keys that are hit-for-pass, each for [`HIT_FOR_PASS_TTL`].
#[derive(Default)]
pub(crate) struct HitForPass {
    until: RecentMap<Instant, KEYS_KEPT>,
}

impl HitForPass {
    pub(crate) fn is_passing(&self, key: Key, now: Instant) -> bool {
        self.until.get(key).is_some_and(|until| *until > now)
    }

    pub(crate) fn add(&mut self, key: Key, now: Instant) {
        self.until.insert(key, now + HIT_FOR_PASS_TTL);
    }

    pub(super) fn stop(&mut self, key: Key) {
        self.until.remove(key);
    }
}
