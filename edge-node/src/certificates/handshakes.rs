//! Certificate lookup during a TLS handshake, and the handling of missing certificates.

use async_trait::async_trait;
use certificate::names::{AUTO, INTERNAL};
use tls::{ClientSchemes, Identities, Identity};
use tracing::warn;

use super::{
    Certificates, Shared,
    choice::{Source, SourcedCertificate},
};

/// Why a name has no certificate yet.
enum Absence {
    /// The certificate is being ordered.
    Ordered,
    /// The internal CA can issue the certificate immediately.
    Internal,
}

#[async_trait]
impl Identities for Certificates {
    fn find(&self, name: Option<&str>) -> Option<Identity> {
        self.0.find(name)
    }

    fn find_for(&self, name: Option<&str>, client: ClientSchemes<'_>) -> Option<Identity> {
        self.0.find_for(name, client)
    }

    fn has(&self, name: &str) -> bool {
        self.0.find(Some(name)).is_some() || self.0.issues_on_demand(name)
    }

    async fn wait(&self, name: &str) -> Result<Identity, String> {
        let reason = match self.0.absence(name) {
            Ok(Absence::Internal) => return self.0.issue(name).await,
            Ok(Absence::Ordered) => match self.0.wait_for_order(name).await {
                Ok(found) => return Ok(found),
                Err(reason) => reason,
            },
            Err(reason) => reason,
        };
        // Fall back to an expired certificate, so that the visitor's browser can report the problem.
        match self.0.best(name, ClientSchemes::default()) {
            Some(expired) => {
                self.0.log_expired(name, &expired, &reason);
                Ok(expired.certificate.identity().clone())
            }
            None => Err(reason),
        }
    }
}

impl Shared {
    /// Returns a valid certificate for `name`.
    pub(super) fn find(&self, name: Option<&str>) -> Option<Identity> {
        self.find_for(name, ClientSchemes::default())
    }

    fn find_for(&self, name: Option<&str>, client: ClientSchemes<'_>) -> Option<Identity> {
        let Some(name) = name else {
            let table = self.table.load();
            let default = table.without_name(client, self.now_s())?;
            return Some(default.certificate.identity().clone());
        };
        let selected = self.best(name, client)?;
        // A site with `tls = "internal"` gets no other certificate, because the internal CA can issue one immediately.
        let is_other = selected.source != Source::Internal && self.issues_on_demand(name);
        let is_valid = selected.certificate.not_after_s() > self.now_s();
        (is_valid && !is_other).then(|| selected.certificate.identity().clone())
    }

    /// Checks whether the internal CA issues a certificate for `name` on demand.
    fn issues_on_demand(&self, name: &str) -> bool {
        let site = || self.parts.sites.load().select(name);
        self.parts.is_standalone
            && site().is_some_and(|site| site.site.config.tls.as_deref() == Some(INTERNAL))
    }

    fn best(&self, name: &str, client: ClientSchemes<'_>) -> Option<SourcedCertificate> {
        let selected = self.parts.sites.load().select(name);
        let site = selected.as_ref().map(|selected| &*selected.site.config);
        let table = self.table.load();
        table.choose(name, site, client, self.now_s()).cloned()
    }

    /// Returns why there is no certificate for `name` yet, and orders one if allowed.
    fn absence(&self, name: &str) -> Result<Absence, String> {
        let sites = self.parts.sites.load();
        let Some(selected) = sites.select(name) else {
            return Err(format!(
                "no site has the host {name}: add it to a site's `hosts`"
            ));
        };
        let site = &selected.site.config;
        let site_name = &site.name;
        match site.tls.as_deref() {
            _ if !self.parts.is_standalone => Err(format!(
                "the control plane has sent no certificate for {name}; `control-plane certificates list` shows why"
            )),
            None => Err(format!(
                "site {site_name} has no certificate for {name}: set its `tls` to \"auto\" to order one, or add \
                 [[certificate]] with its files"
            )),
            Some(INTERNAL) => Ok(Absence::Internal),
            Some(AUTO) => self.order(site, name).map(|()| Absence::Ordered),
            Some(other) => Err(format!(
                "the certificate {other:?} of site {site_name} does not cover {name}: add [[certificate]] with name = \
                 {other:?} and files for this host, or set `tls` to \"auto\""
            )),
        }
    }

    /// Logs that browsers refuse an expired certificate, and what the operator can do.
    fn log_expired(&self, name: &str, selected: &SourcedCertificate, reason: &str) {
        if !self.expired.is_due(name) {
            return;
        }
        let hint = match selected.source {
            Source::Files => "renew its files, which are reloaded automatically",
            Source::ControlPlane => {
                "`control-plane certificates list` shows why it was not renewed"
            }
            Source::Orders | Source::Internal => reason,
        };
        let source = selected.source.label();
        warn!(
            name,
            source,
            "the certificate has expired, and browsers reject it: {hint}; logged once an hour per name"
        );
    }
}
