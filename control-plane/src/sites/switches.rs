//! Changes of a site's switches: maintenance and development mode. They are stored beside the site's settings, so they
//! also work for sites from a configuration file, and no new version or rollback of the site changes them.

use site::{BadSite, Site, switches::Switches};
use tracing::info;

use super::{ChangeError, Members, Sites, change::plan_switches};
use crate::{
    journal::Entry,
    store::{blocking, update},
};

impl Sites {
    /// Applies `change` to the switches of the site `name`, and returns them.
    pub(crate) async fn switch(
        &self,
        name: &str,
        by: &str,
        members: Members,
        change: impl Fn(&mut Switches),
    ) -> Result<Switches, ChangeError> {
        let _lock = self.change_lock.acquire().await;
        let context = self.context(members);
        update(ChangeError::Busy, || async {
            let before = self.snapshot();
            let now_ms = self.clock.unix_ms();
            let old = before.switches(name);
            let mut new = old.clone();
            change(&mut new);
            if new == old {
                return Ok(Some(new));
            }
            let planning = blocking({
                let before = before.clone();
                let name = name.to_owned();
                let new = new.clone();
                let context = context.clone();
                move || plan_switches(&before, &name, new, &context, now_ms)
            });
            let planned = planning.await??;
            let entry = Entry {
                site: Some(name.to_owned()),
                ..Entry::new(now_ms, by, "switch", action(&old, &new), name)
            };
            if self.commit(&before, &planned, &[entry]).await? {
                info!(site = name, by, switches = ?new, "site switches changed");
                return Ok(Some(new));
            }
            Ok(None)
        })
        .await
    }
}

/// Describes the change of one switch, for the journal.
fn action(old: &Switches, new: &Switches) -> &'static str {
    match (&old.maintenance, &new.maintenance) {
        (None, Some(_)) => "started maintenance of",
        (Some(_), None) => "ended maintenance of",
        (old, new) if old != new => "changed the maintenance exceptions of",
        _ if new.develop_until_ms.is_some() => "started development mode for",
        _ => "ended development mode for",
    }
}

/// Checks that a site's settings do not include a switch, which no command could turn off.
pub(crate) fn check_unset(site: &Site) -> Result<(), BadSite> {
    let (field, command) = match (&site.maintenance, site.develop_until_ms) {
        (None, None) => return Ok(()),
        (Some(_), _) => ("maintenance", "maintenance"),
        (None, Some(_)) => ("develop_until_ms", "develop"),
    };
    Err(BadSite {
        site: site.name.clone(),
        field,
        reason: format!(
            "is a switch, not a setting; remove it, and run `control-plane sites {command} {}`",
            site.name
        ),
    })
}
