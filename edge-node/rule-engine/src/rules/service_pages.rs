//! The pages that sign-on services have on a site's own hosts. They show the user's identity without saying that they
//! are private, so no override may store them. No I/O.

use http::Uri;
use site::{Site, access::Access, origin::Origin, path_pattern::PathPattern};

use super::path::LaxPatterns;

/// Returns the rules whose services know the users.
pub(super) fn services(site: &Site) -> impl Iterator<Item = &Access> {
    let has_service = |rule: &&Access| rule.service.is_some() && !rule.is_crowdsec();
    site.access.iter().filter(has_service)
}

/// Checks whether the `origins` of a path are a service, and not the site's application.
pub(super) fn is_service(site: &Site, origins: &[Origin]) -> bool {
    let mut services = services(site).flat_map(|rule| &rule.service);
    services.any(|service| {
        let is_same = |origin: &Origin| origin.is_same_server(service);
        origins.iter().any(is_same) && !site.origins.iter().any(is_same)
    })
}

/// Returns the directories of the services' URLs and sign-in pages. The application's own server may forward these to
/// the service, or the site may know the service by two names.
pub(super) fn paths(site: &Site) -> LaxPatterns {
    let urls = services(site).flat_map(|rule| {
        let service = rule.service.iter().map(|service| &service.url);
        service.chain(&rule.sign_in)
    });
    let patterns = urls.filter_map(|url| {
        let url: Uri = url.split('?').next()?.parse().ok()?;
        match url.path().rsplit_once('/')? {
            ("", "") => None,
            ("", _) => Some(PathPattern::whole(url.path())),
            (directory, _) => Some(PathPattern::prefix(&format!("{directory}/"))),
        }
    });
    LaxPatterns::new(&Vec::from_iter(patterns))
}
