//! The preview of a site change: decides this edge's recent requests with the current sites and with the draft, and
//! reports what differs. Nothing is stored, and no visitor's request is affected.
//!
//! [`comparison`] is pure. It uses the checks in [`access`], [`limits`], [`caching`] and [`headers`], which all read a
//! [`change`]. It judges clients by [`robots`], and finds the rules that stay [`undecided`]. [`trial`] then requests a few
//! URLs from origins, and reads each [`page`].

mod access;
mod caching;
mod change;
mod comparison;
mod headers;
mod limits;
mod page;
mod robots;
mod trial;
mod undecided;

use std::{sync::Arc, time::Duration};

use fetch::Fetcher;
use rule_engine::Sites;
use runtime::task::spawn_blocking;
use site::{BadSite, Site, origin::Origin};
use tokio::{sync::Semaphore, time::Instant};
use wire::{EdgePreview, SiteDraft, timeouts};

use self::{change::Versions, comparison::Comparison};
use super::Admin;

/// Trial fetches end this long before the control plane's timeout, so that the response reaches it in time.
const RESPONSE_MARGIN: Duration = Duration::from_millis(400);

impl Admin {
    /// Returns the effects of `draft` on this edge's recent requests. Reads them once it has a permit of `readers`.
    ///
    /// # Errors
    ///
    /// This edge would not accept the draft.
    pub(crate) async fn preview(
        &self,
        draft: SiteDraft,
        fetcher: &Fetcher,
        readers: Arc<Semaphore>,
    ) -> Result<EdgePreview, String> {
        let deadline = Instant::now() + timeouts::PREVIEW.get() - RESPONSE_MARGIN;
        let trial_urls = draft.trial_urls;
        let admin = self.clone();
        let permit = readers.acquire_owned().await;
        let replaying = spawn_blocking(move || {
            let _permit = permit;
            admin.replay(draft)
        });
        let replayed = replaying.await.map_err(|error| error.to_string())?;
        let (versions, comparison) = replayed.map_err(|error| error.to_string())?;
        let Comparison { mut report, trials } = comparison;
        (trials.run(&versions, fetcher, trial_urls, deadline, &mut report)).await;
        Ok(report.into_previews())
    }

    /// Compiles the draft, and replays the recent requests. Blocking.
    fn replay(&self, mut draft: SiteDraft) -> Result<(Versions, Comparison), BadSite> {
        let mut current = self.sites.load_full();
        if draft.sites.iter().any(Site::uses_countries) {
            current = self.with_geo(current);
        }
        let config = self.config.load();
        let honour_client = config.cache.honour_client_reload;
        let current = after_maintenance(&mut draft, current, honour_client)?;
        let changed = apply(&draft, &current, honour_client)?;
        changed.refresh_address_files(&config.data_dir);
        let names = draft.sites.iter().filter_map(|site| site.tls.as_deref());
        let versions = Versions {
            certificates: names
                .filter(|name| self.certificates.named(name).is_some())
                .map(str::to_owned)
                .collect(),
            endpoints: self.public_endpoints.clone(),
            current,
            draft: Arc::new(changed),
        };
        let recent = self.samples.recent(&versions.current, self.clock.unix_ms());
        let deadline = Instant::now() + timeouts::PREVIEW_REPLAY.get();
        let comparison = Comparison::of(&versions, recent, || Instant::now() < deadline);
        Ok((versions, comparison))
    }
}

/// Ends the maintenance of the changed sites, in `draft` and in the returned sites. A change during maintenance takes
/// effect for visitors when that ends.
fn after_maintenance(
    draft: &mut SiteDraft,
    current: Arc<Sites>,
    honour_client: bool,
) -> Result<Arc<Sites>, BadSite> {
    let mut reopened = SiteDraft::default();
    for site in &mut draft.sites {
        let served = current.compiled_site(&site.name);
        if let Some(served) = served.filter(|own| own.config.maintenance.is_some()) {
            site.maintenance = None;
            reopened.sites.push(Site {
                maintenance: None,
                ..Site::clone(&served.config)
            });
        }
    }
    if reopened.sites.is_empty() {
        return Ok(current);
    }
    apply(&reopened, &current, honour_client).map(Arc::new)
}

/// Returns the sites that this edge would serve after the change.
fn apply(draft: &SiteDraft, current: &Sites, honour_client: bool) -> Result<Sites, BadSite> {
    let new = draft.sites.iter().map(|site| site.checked().map(Arc::new));
    let new = new.collect::<Result<Vec<_>, _>>()?;
    // A trial must open no socket or folder that this edge's own file does not name.
    let served = current.all().flat_map(Site::all_origins);
    let served = Vec::from_iter(served.filter_map(Origin::local_path));
    for site in &new {
        let mut paths = site.all_origins().filter_map(Origin::local_path);
        if !paths.all(|path| served.contains(&path)) {
            site.check_no_local_path()?;
        }
    }
    let is_replaced = |site: &Arc<Site>| {
        draft.deleted.contains(&site.name) || new.iter().any(|own| own.name == site.name)
    };
    let map = current.map();
    let (removed, mut all): (Vec<_>, Vec<_>) = map.sites().iter().cloned().partition(is_replaced);
    all.extend(new.iter().cloned());
    let map = map.with_changes(map.version(), all, &removed, &new)?;
    Ok(current.updated(map, honour_client, current.geo()))
}

#[cfg(test)]
mod tests;
