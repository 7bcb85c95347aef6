//! The certificate report of `check`: certificates in files, planned orders, and configuration errors.

use std::time::{Duration, UNIX_EPOCH};

use certificate::names::{AUTO, INTERNAL, orderable};
use runtime::process::owner::as_owner;
use site::Site;

use super::{files::PemFile, on_demand::DOMAIN_NAMES_PER_WEEK_MAX};
use crate::config::Config;

/// Describes a configuration's certificates as TOML comments, and adds to `warnings`. Reads the certificate files.
/// Blocking.
///
/// # Errors
///
/// Fails if a certificate file cannot be used.
pub fn in_comments(config: &Config, warnings: &mut Vec<String>) -> Result<String, String> {
    let open = || -> Result<Vec<_>, _> {
        (config.certificates.iter().cloned().map(PemFile::open)).collect()
    };
    let files = open()?;
    if let Ok(Err(error)) = as_owner(&config.data_dir, open) {
        warnings.push(format!(
            "a service that runs as the owner of node.data_dir cannot start: {error}"
        ));
    }
    let mut lines: Vec<_> = files.iter().map(describe_file).collect();
    warnings.extend(files.iter().filter_map(PemFile::warning));
    for site in &config.sites.sites {
        match site.tls.as_deref() {
            None => {}
            Some(_) if config.listen.https.is_none() => warnings.push(format!(
                "site {}: `tls` has no effect on this node, because listen.https is not set",
                site.name
            )),
            Some(_) if config.has_control_plane() => {}
            Some(AUTO) => lines.extend(orders(site, config)),
            Some(INTERNAL) => lines.push(format!(
                "site {}: certificates from this node's internal CA; `edge-node root` prints the root that visitors \
                 must install",
                site.name
            )),
            Some(name) => warnings.extend(uncovered(site, name, &files)),
        }
    }
    Ok(lines.iter().map(|line| format!("# {line}\n")).collect())
}

fn describe_file(file: &PemFile) -> String {
    let one = &file.certificate;
    let cert = file.section.cert.display();
    let end = UNIX_EPOCH + Duration::from_secs(one.not_after_s());
    let until = httpdate::fmt_http_date(end);
    format!("{cert}: for {}, until {until}", one.names().join(", "))
}

/// Describes the orders for a site with `tls = "auto"`.
fn orders(site: &Site, config: &Config) -> Vec<String> {
    let directories = config.acme.directories().iter();
    let urls: Vec<_> = directories.map(|directory| &*directory.url).collect();
    let urls = urls.join(", else ");
    let (names, patterns) = orderable(site);
    let names = names.iter().map(|host| {
        format!(
            "{host}: ordered at start from {urls}; its A and AAAA records must point to this node, and port 80 there must \
             reach listen.http ({})",
            config.listen.http
        )
    });
    let patterns = patterns.iter().map(|pattern| {
        format!(
            "{pattern}: ordered from {urls} on demand for each requested name, at most {DOMAIN_NAMES_PER_WEEK_MAX} new ones \
             a week; a wildcard certificate needs a DNS challenge, which this node does not support: get it with another \
             ACME client and list its files in [[certificate]]"
        )
    });
    names.chain(patterns).collect()
}

/// Reports the hosts of a site that are not covered by the certificate named in its `tls`.
fn uncovered(site: &Site, tls: &str, files: &[PemFile]) -> Option<String> {
    let mut files = files.iter();
    let Some(named) = files.find(|file| file.section.name.as_deref() == Some(tls)) else {
        return Some(format!(
            "site {}: there is no [[certificate]] with name = {tls:?}; set tls = \"auto\" to order one",
            site.name
        ));
    };
    let missing = site.hosts.iter().filter(|host| {
        !named.certificate.names().contains(host) && !named.certificate.covers(host)
    });
    let missing: Vec<_> = missing.map(String::as_str).collect();
    (!missing.is_empty()).then(|| {
        format!(
            "site {}: the certificate {tls:?} does not cover {}; visitors get another certificate that does, or none",
            site.name,
            missing.join(", ")
        )
    })
}
