//! Migrates stored sites to new defaults. A site is stored with all its timeouts, so a changed default would never
//! apply to it. Each site version therefore records which generation of defaults it was written with. No I/O.

use std::{sync::Arc, time::Duration};

use settings::quantity::Span;
use site::Site;

/// The current generation of defaults. Generation 0, the first preview release, had a first-byte timeout of 15 s and a
/// between-bytes timeout of 10 s.
pub(crate) const NEWEST: u32 = 1;
const OLD_FIRST_BYTE_TIMEOUT: Span = Span(Duration::from_secs(15));
const OLD_BETWEEN_BYTES_TIMEOUT: Span = Span(Duration::from_secs(10));

/// Returns `site`, which was written with the defaults of `generation`, with the current defaults instead, or `None` if
/// there is nothing to replace. A value set explicitly to an old default is replaced too, because it looks the same.
pub(super) fn migrated(site: &Site, generation: u32) -> Option<Arc<Site>> {
    if generation >= NEWEST {
        return None;
    }
    let defaults = Site::new("", &[], &[]);
    let mut updated = site.clone();
    if site.first_byte_timeout == OLD_FIRST_BYTE_TIMEOUT {
        updated.first_byte_timeout = defaults.first_byte_timeout;
    }
    if site.between_bytes_timeout == OLD_BETWEEN_BYTES_TIMEOUT {
        updated.between_bytes_timeout = defaults.between_bytes_timeout;
    }
    (updated != *site).then(|| Arc::new(updated))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sites::snapshot::Record;

    fn record(defaults: u32, [first_byte, between_bytes]: [u64; 2]) -> Record {
        let mut site = Site::new("a", &["a.test"], &["http://o"]);
        site.first_byte_timeout = Span(Duration::from_secs(first_byte));
        site.between_bytes_timeout = Span(Duration::from_secs(between_bytes));
        Record {
            defaults,
            ..Record::put(1, site)
        }
    }

    #[test]
    fn only_old_default_timeouts_are_migrated() {
        for (defaults, stored, expected) in [
            (0, [15, 10], Some([60, 60])),
            (0, [300, 10], Some([300, 60])),
            (0, [15, 30], Some([60, 30])),
            (0, [20, 30], None),
            (0, [60, 60], None),
            (NEWEST, [15, 10], None),
        ] {
            let timeouts = |site: Arc<Site>| {
                [site.first_byte_timeout, site.between_bytes_timeout].map(|span| span.0.as_secs())
            };
            let updated = record(defaults, stored).migrated_site().map(timeouts);
            assert_eq!(updated, expected, "{defaults} {stored:?}");
        }
    }

    #[test]
    fn a_record_from_the_first_preview_is_migrated_to_new_defaults() {
        let mut written = serde_json::to_value(record(NEWEST, [15, 10])).unwrap();
        written.as_object_mut().unwrap().remove("defaults");
        let read: Record = serde_json::from_value(written).unwrap();
        assert!(read.migrated_site().is_some());
    }
}
