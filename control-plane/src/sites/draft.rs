//! Drafts: the sites that edges would get after a change, for its preview. Nothing is stored.

use std::collections::BTreeSet;

use site::{BadSite, Site};
use wire::{SiteDraft, TRIAL_URLS_MAX};

use super::{
    ChangeError, Members, Sites,
    change::{ConditionalEdit, check_edge_files, check_private_origins, edge_files},
    sealed,
    snapshot::Snapshot,
};

impl Sites {
    /// Returns the draft of changes through the API, if they are valid.
    pub(crate) async fn draft(
        &self,
        edits: Vec<ConditionalEdit>,
        members: &Members,
    ) -> Result<SiteDraft, ChangeError> {
        let edits = self.prepare_edits(edits).await?;
        let (planned, _) = self.plan_changes(&self.snapshot(), &edits, members).await?;
        let served = planned.after.map().sites().iter();
        let changed = served.filter(|site| planned.changed.contains_key(&site.name));
        let deleted = (planned.changed.iter()).filter(|(_, record)| record.site.is_none());
        Ok(SiteDraft {
            sites: changed.map(|site| Site::clone(site)).collect(),
            deleted: deleted.map(|(name, _)| name.clone()).collect(),
            trial_urls: TRIAL_URLS_MAX,
        })
    }

    /// Returns the draft that makes `sites` those of the configuration file of the control plane `node`. Blocking.
    pub(crate) fn draft_of_reload(
        &self,
        sites: Vec<Site>,
        node: &str,
    ) -> Result<SiteDraft, BadSite> {
        let now = self.snapshot();
        let names = BTreeSet::from_iter(sites.iter().map(|site| &*site.name));
        // A file without any site deletes none.
        let deleted = now
            .records()
            .filter(|record| record.file().is_some_and(|own| own == node))
            .filter_map(|record| record.name())
            .filter(|name| !names.is_empty() && !names.contains(name));
        let mut draft = SiteDraft {
            sites: Vec::new(),
            deleted: deleted.map(str::to_owned).collect(),
            trial_urls: TRIAL_URLS_MAX,
        };
        for site in sites {
            let site = sealed(site, &self.secret)?;
            let is_ignored = now.superseded.ignores(&site, &self.secret);
            if !is_ignored && now.site(&site.name) != Some(&site) {
                draft.sites.push(site);
            }
        }
        Ok(draft)
    }

    /// Like [`Sites::draft_of_reload`], for sites that come through the API. They must not make edges do more than a site
    /// of the API may. If they would, the draft allows no trial fetch.
    pub(crate) fn draft_of_file(&self, sites: &[Site], node: &str) -> Result<SiteDraft, BadSite> {
        let now = self.snapshot();
        let sites: Result<_, _> = sites.iter().map(Site::validated).collect();
        let mut draft = self.draft_of_reload(sites?, node)?;
        for site in &mut draft.sites {
            check_edge_files(site, now.site(&site.name))?;
            match served_with_servers(&now, site) {
                Some(served) => site.private_origins.clone_from(&served.private_origins),
                None => {
                    site.private_origins = Some(self.private.clone());
                    let is_allowed = check_private_origins(site, &self.private).is_ok();
                    if !is_allowed || !edge_files(site).is_empty() {
                        draft.trial_urls = 0;
                    }
                }
            }
        }
        Ok(draft)
    }
}

/// Returns the served version of a site, if it already has all servers of `draft`.
fn served_with_servers<'s>(now: &'s Snapshot, draft: &Site) -> Option<&'s Site> {
    let mut sites = now.map().sites().iter();
    let served = sites.find(|site| site.name == draft.name)?;
    let is_known = |(_, server)| served.servers().any(|(_, own)| own == server);
    draft.servers().all(is_known).then_some(served)
}
