//! Builds the [journal](crate::journal) entries for site changes. No I/O.

use wire::{SiteAction, SiteDifference};

use super::{
    change::PlannedChange,
    diff::between,
    snapshot::{Record, Snapshot},
    stored::HISTORY_MAX,
};
use crate::{
    journal::{Entry, truncate_diff},
    store::Item,
};

/// Returns the entries for a planned change to `before`. `diffs` holds the differences for each site.
pub(super) fn entries<'a>(
    before: &Snapshot,
    planned: &PlannedChange,
    diffs: impl Iterator<Item = (&'a String, &'a Vec<SiteDifference>)>,
) -> Vec<Entry> {
    let changed = diffs.filter_map(|(site, diff)| {
        let record = planned.changed.get(site)?;
        let is_new = before.record(site).is_none();
        let diff = if is_new || record.site.is_none() {
            // Omit the diff for a new or deleted site: it would list every field.
            Vec::new()
        } else {
            truncate_diff(diff.clone())
        };
        Some(Entry {
            diff,
            ..entry(site, record, is_new)
        })
    });
    changed.collect()
}

/// Returns the entry for a version of a site, without a diff.
pub(crate) fn entry(site: &str, record: &Record, is_new: bool) -> Entry {
    let (action, note) = match record.action {
        _ if record.site.is_none() => ("deleted", None),
        SiteAction::Rollback { to } => ("rolled back", Some(format!("to version {to}"))),
        _ if is_new => ("created", None),
        _ => ("changed", None),
    };
    Entry {
        // A deleted site has no page to link to.
        site: record.site.as_ref().map(|_| site.to_owned()),
        note,
        ..Entry::new(record.at_ms, &record.by, "site", action, site)
    }
}

/// Returns an entry, with a diff, for each version in a site's history, oldest first.
pub(super) fn history(site: &str, past: &[Item]) -> Vec<Entry> {
    let records = past
        .iter()
        .filter_map(|item| Record::from_value(&item.value).ok());
    // A full history may have been pruned, so its oldest version is not necessarily the site's creation.
    let mut before = (past.len() < HISTORY_MAX - 1).then_some(None);
    let entries = records.map(|record| {
        let previous = before.replace(record.site.clone());
        let is_new = matches!(previous, Some(None));
        let diff = match (previous.flatten(), &record.site) {
            (Some(previous), Some(site)) => truncate_diff(between(Some(&previous), Some(site))),
            _ => Vec::new(),
        };
        Entry {
            diff,
            ..entry(site, &record, is_new)
        }
    });
    entries.collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use site::Site;

    use super::{
        super::change::{ChangeContext, Precondition, SiteEdit, plan},
        *,
    };
    use crate::store::json;

    #[test]
    fn a_journal_entry_has_the_action_and_the_diff() {
        let site = Site::new("shop", &["shop.test"], &["http://o.example.com"]);
        let mut other = site.clone();
        other.default_ttl.0 = Duration::from_secs(77);
        let mut before = Snapshot::default();
        let mut past = Vec::new();
        for (now_ms, edit, action, differences) in [
            (5_000, SiteEdit::put(site, "ops".into()), "created", 0),
            (7_000, SiteEdit::put(other, "mara".into()), "changed", 1),
            (
                9_000,
                SiteEdit::delete("shop".into(), "ops".into()),
                "deleted",
                0,
            ),
        ] {
            let name = edit.name.clone();
            let by = edit.by.clone();
            let diff = between(before.site(&name), edit.site.as_ref());
            let edits = [(edit, Precondition::Anything)];
            let planned = plan(&before, &edits, &ChangeContext::default(), now_ms).unwrap();
            let entries = entries(&before, &planned, [(&name, &diff)].into_iter());
            let [entry] = &entries[..] else {
                panic!("{entries:?}");
            };
            let reported = (entry.at, &*entry.by, &*entry.what, entry.diff.len());
            assert_eq!(reported, (now_ms, &*by, action, differences));
            assert_eq!(entry.site.is_some(), action != "deleted");
            let record = json(&planned.changed["shop"]);
            past.push(Item {
                key: String::new(),
                value: record,
                revision: 1,
            });
            before = planned.after;
        }
        let reported = history("shop", &past);
        let reported: Vec<_> = reported
            .iter()
            .map(|one| (&*one.what, one.diff.len()))
            .collect();
        assert_eq!(reported, [("created", 0), ("changed", 1), ("deleted", 0)]);
    }
}
