//! Flags for origin timeouts and certificates, for a node without a configuration file.

use std::path::PathBuf;

use certificate::{
    acme::{AcmeSection, DirectorySection, LETS_ENCRYPT},
    names::{AUTO, INTERNAL},
};
use clap::Args;
use edge_node::config::ConfigFile;
use settings::quantity::Span;
use site::Site;

/// Timeouts of the origin.
#[derive(Args, Clone)]
pub(crate) struct TimeoutArgs {
    /// Timeout for connecting to --origin, such as 500ms. Default: 3s.
    #[arg(long, value_name = "TIME", requires = "origin")]
    connect_timeout: Option<Span>,
    /// Timeout for the first byte of a response from --origin, such as 10s. Default: 60s.
    #[arg(long, value_name = "TIME", requires = "origin")]
    first_byte_timeout: Option<Span>,
    /// Timeout between two reads of a response from --origin, such as 10s. Default: 60s. Event streams
    /// (text/event-stream) have no limit.
    #[arg(long, value_name = "TIME", requires = "origin")]
    between_bytes_timeout: Option<Span>,
}

impl TimeoutArgs {
    /// Writes the given timeouts into `site`.
    pub(crate) fn apply(&self, site: &mut Site) {
        for (given, timeout) in [
            (self.connect_timeout, &mut site.connect_timeout),
            (self.first_byte_timeout, &mut site.first_byte_timeout),
            (self.between_bytes_timeout, &mut site.between_bytes_timeout),
        ] {
            *timeout = given.unwrap_or(*timeout);
        }
    }
}

/// Hosts, and the CAs that issue their certificates.
#[derive(Args, Clone)]
pub(crate) struct CertificateArgs {
    /// Host to serve with --origin. Repeatable. Default: every host. With ACME (see --acme-contact), certificates for
    /// listed hosts are ordered at startup, and those for other public names on the first request.
    #[arg(long = "host", value_name = "NAME", requires = "origin")]
    pub(crate) hosts: Vec<String>,
    /// Order certificates over ACME, with this contact email address. Repeatable. You accept the terms of the CA, by
    /// default Let's Encrypt. The hosts' DNS records must point to this node, and port 80 must reach it.
    #[arg(long, value_name = "MAIL")]
    acme_contact: Vec<String>,
    /// ACME directory to order certificates from. Repeatable: if one fails, the next is tried. Default: Let's Encrypt.
    #[arg(long, value_name = "URL")]
    acme_directory: Vec<String>,
    /// PEM file with the CAs to trust for connections to the ACME directories. Default: the public CAs.
    #[arg(long, value_name = "FILE", requires = "acme_directory")]
    acme_ca: Option<PathBuf>,
    /// Key ID for external account binding (EAB) at the first ACME directory.
    #[arg(long, value_name = "ID", requires = "acme_eab_key_file")]
    acme_eab_kid: Option<String>,
    /// File with the key of --acme-eab-kid, in base64.
    #[arg(long, value_name = "FILE", requires = "acme_eab_kid")]
    acme_eab_key_file: Option<PathBuf>,
}

impl CertificateArgs {
    /// Writes the values of the certificate flags into the configuration `file`.
    pub(crate) fn apply(&self, file: &mut ConfigFile) {
        let acme = &mut file.acme;
        if !self.acme_contact.is_empty() {
            acme.contact.clone_from(&self.acme_contact);
        }
        if !self.acme_directory.is_empty() {
            let urls = self.acme_directory.iter();
            let directories = urls.map(|url| DirectorySection {
                ca_file: self.acme_ca.clone(),
                ..DirectorySection::from(&**url)
            });
            acme.directories = directories.collect();
        }
        if self.acme_eab_kid.is_some() {
            if acme.directories.is_empty() {
                acme.directories.push(LETS_ENCRYPT.into());
            }
            let first = &mut acme.directories[0];
            first.eab_key_id.clone_from(&self.acme_eab_kid);
            first.eab_key_file.clone_from(&self.acme_eab_key_file);
        }
    }

    /// Returns the `tls` setting for the site of --origin. Certificates are ordered only if ACME is configured, such as
    /// by a contact or a directory.
    pub(crate) fn tls(file: &ConfigFile) -> Option<String> {
        let orders = file.acme != AcmeSection::default();
        match () {
            () if file.listen.https.is_none() => None,
            () if orders => Some(AUTO.to_owned()),
            () if file.certificate.is_empty() => Some(INTERNAL.to_owned()),
            () => None,
        }
    }
}
