//! `control-plane certificates`: uploads and lists certificates, and prints the root certificate of the internal CA.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use anyhow::Context;
use axum::http::Method;
use bytes::Bytes;
use certificate::PEM_BYTES_MAX;
use clap::{Args, Subcommand};
use settings::text;
use wire::{
    CERTIFICATES, CertificatePut, CertificatePutResponse, CertificateStatus, CertificatesResponse,
};

use super::{
    Api, ago,
    client::path_of,
    now_ms, print, table,
    tables::{joined, plain, warning_lines},
};
use crate::{api::CERTIFICATE_AUTHORITY, store::json};

/// Maximum number of edges named in the list; `certificates show` names all that serve a certificate.
const EDGES_SHOWN_MAX: usize = 20;

#[derive(Debug, Subcommand)]
pub(super) enum Certificates {
    /// Upload a certificate with its key, or replace it. Sites select it with `tls = "NAME"`.
    Put(PutArgs),
    /// List all certificates: the edges that serve them, expiry, renewal, and the last failure with advice.
    List(Api),
    /// Show one certificate in full, with its chain.
    Show {
        /// Name of the certificate; `certificates list` shows it.
        name: String,
        #[command(flatten)]
        api: Api,
    },
    /// Renew an ACME certificate now, or retry a failed order.
    Renew {
        /// Name of the certificate; `certificates list` shows it.
        name: String,
        #[command(flatten)]
        api: Api,
    },
    /// Delete a certificate. If it was ordered and a site still needs it, it is ordered again.
    Delete {
        /// Name of the certificate; `certificates list` shows it.
        name: String,
        #[command(flatten)]
        api: Api,
    },
    /// Print the root certificate of the cluster's internal CA, for visitors of sites with `tls = "internal"` to
    /// install.
    Root(Api),
}

#[derive(Debug, Args)]
pub(super) struct PutArgs {
    /// Name of the certificate, as in `tls = "NAME"` of a site.
    name: String,
    /// File with the chain (PEM): the server's certificate first, then the intermediate ones (fullchain.pem).
    #[arg(long, value_name = "FILE")]
    cert: PathBuf,
    /// File with the private key (PEM).
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// Author of the upload, for the list. If tokens are in use, the token's name is recorded instead.
    #[arg(long, env = "USER", value_name = "NAME", hide_env_values = true)]
    by: Option<String>,
    #[command(flatten)]
    api: Api,
}

impl Certificates {
    pub(super) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Put(put) => put.run(),
            Self::List(api) => api.show(CERTIFICATES, |response| list(response, now_ms())),
            Self::Show { name, api } => {
                let path = path_of(CERTIFICATES, &name);
                api.show(&path, |status: &CertificateStatus| {
                    let chain = status.chain.clone().unwrap_or_default();
                    details(status, now_ms()) + &chain
                })
            }
            Self::Renew { name, api } => {
                let path = format!("{}/renew", path_of(CERTIFICATES, &name));
                let response = api.post(&path)?;
                api.print(&response, |status: &CertificateStatus| {
                    let id = &status.id;
                    format!(
                        "certificate {id} is being renewed; `certificates show {id}` shows the progress\n"
                    )
                })
            }
            Self::Delete { name, api } => {
                let path = path_of(CERTIFICATES, &name);
                let response = api.delete(&path)?;
                show(&api, &response, "is deleted")
            }
            Self::Root(api) => {
                let pem = api.get(CERTIFICATE_AUTHORITY)?;
                if api.json {
                    print(&format!(
                        "{}\n",
                        serde_json::json!({"root": String::from_utf8_lossy(&pem)})
                    ))
                } else {
                    print(&String::from_utf8_lossy(&pem))
                }
            }
        }
    }
}

impl PutArgs {
    fn run(self) -> anyhow::Result<()> {
        let put = CertificatePut {
            certificate: pem("--cert", &self.cert)?,
            key: pem("--key", &self.key)?,
        };
        let path = path_of(CERTIFICATES, &self.name);
        let by = self.by.as_deref();
        let response = self
            .api
            .send_with(by, None, Method::PUT, &path, json(&put))?;
        show(&self.api, &response, "is stored")
    }
}

fn pem(flag: &str, path: &Path) -> anyhow::Result<String> {
    let text = text::read_pem(path, PEM_BYTES_MAX as u64);
    text.with_context(|| format!("{flag}: {}", path.display()))
}

fn show(api: &Api, response: &Bytes, what: &str) -> anyhow::Result<()> {
    api.print(response, |response: &CertificatePutResponse| {
        let mut text = format!(
            "certificate {} {what}, for {}",
            response.id,
            response.names.join(", ")
        );
        if let Some(until) = response.not_after {
            let left = ago(now_ms(), until);
            text.push_str(&format!(", valid for {left} more"));
        }
        text.push('\n');
        text + &warning_lines(&response.warnings)
    })
}

fn list(response: &CertificatesResponse, now_ms: u64) -> String {
    if response.certificates.is_empty() {
        return "no certificates: set `tls = \"auto\"` in a site, or upload one with `control-plane certificates put`\n"
            .into();
    }
    let until = |at: Option<u64>| match at {
        None => "-".to_owned(),
        Some(at) if at <= now_ms => "now".to_owned(),
        Some(at) => format!("in {}", ago(now_ms, at)),
    };
    let rows = response.certificates.iter().map(|one| {
        let edges = one.served_by.len() + one.missing_at.len();
        [
            one.id.clone(),
            one.state.to_string(),
            one.sites.join(" "),
            format!("{} of {edges}", one.served_by.len()),
            match one.not_after {
                Some(at) if at <= now_ms => format!("{} ago", ago(at, now_ms)),
                at => until(at),
            },
            until(one.renews_at),
        ]
    });
    let mut text = table(
        [
            "CERTIFICATE",
            "STATE",
            "SITES",
            "EDGES",
            "EXPIRES",
            "RENEWS",
        ],
        rows,
        [32, 8, 12, 8, 8, 7],
    );
    let edges: BTreeSet<_> = (response.certificates.iter())
        .flat_map(|one| one.served_by.iter().chain(&one.missing_at))
        .map(ToString::to_string)
        .collect();
    if !edges.is_empty() {
        let names = joined(edges.iter().take(EDGES_SHOWN_MAX), ", ");
        let more = match edges.len().saturating_sub(EDGES_SHOWN_MAX) {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        text.push_str(&format!("\nedges: {names}{more}\n"));
    }
    for one in &response.certificates {
        text.push_str(&format_problems(one, now_ms));
    }
    text
}

/// Formats a certificate's problems, with advice.
fn format_problems(one: &CertificateStatus, now_ms: u64) -> String {
    let mut text = String::new();
    if !one.missing_at.is_empty() && one.version != 0 {
        let edges = joined(&one.missing_at, ", ");
        text.push_str(&format!("\n{}: not yet at {edges}\n", one.id));
    }
    if one.failure.is_none() && one.advice.is_none() {
        return text;
    }
    text.push_str(&format!("\n{}:", one.id));
    if let Some(failure) = &one.failure {
        let when = one.failed_at.map_or_else(String::new, |at| {
            format!(" failed {} ago:", ago(at, now_ms))
        });
        text.push_str(&format!("{when} {}\n", plain(failure)));
    }
    if let Some(advice) = &one.advice {
        let indent = if one.failure.is_some() {
            "  what to do:"
        } else {
            ""
        };
        text.push_str(&format!("{indent} {}\n", plain(advice)));
    }
    text
}

fn details(one: &CertificateStatus, now_ms: u64) -> String {
    let time = |at: u64| {
        if at <= now_ms {
            format!("{} ago", ago(at, now_ms))
        } else {
            format!("in {}", ago(now_ms, at))
        }
    };
    let lines = [
        ("state", Some(one.state.to_string())),
        ("for", Some(one.names.join(", "))),
        ("sites", Some(one.sites.join(", "))),
        ("issuer", one.issuer.clone()),
        ("uploaded by", one.by.clone()),
        ("valid from", one.not_before.map(time)),
        ("expires", one.not_after.map(time)),
        ("renews", one.renews_at.map(time)),
        ("served by", Some(joined(&one.served_by, ", "))),
        ("not yet at", Some(joined(&one.missing_at, ", "))),
        ("failed", one.failed_at.map(time)),
        ("reason", one.failure.as_deref().map(plain)),
        ("what to do", one.advice.as_deref().map(plain)),
    ];
    let mut text = format!("certificate {}\n", one.id);
    for (name, value) in lines {
        if let Some(value) = value.filter(|value| !value.is_empty()) {
            text.push_str(&format!("  {name:<11} {value}\n"));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use wire::CertificateState;

    use super::*;
    use crate::cli::tests::assert_fits;

    const NOW: u64 = 1_780_000_000_000;
    const DAY_MS: u64 = 86_400_000;

    fn status(id: &str, state: CertificateState) -> CertificateStatus {
        CertificateStatus {
            id: id.into(),
            state,
            version: 1,
            names: vec!["a.example.com".into()],
            sites: vec!["shop".into(), "x".repeat(64)],
            issuer: None,
            not_before: None,
            not_after: Some(NOW + 3_000 * DAY_MS),
            renews_at: Some(NOW + 2_000 * DAY_MS),
            by: None,
            served_by: vec!["edge-1".parse().unwrap()],
            missing_at: vec![],
            failed_at: None,
            failure: None,
            advice: None,
            chain: None,
        }
    }

    #[test]
    fn the_list_fits_80_columns_and_says_what_to_do() {
        let failed = CertificateStatus {
            missing_at: vec!["edge-2".parse().unwrap()],
            failed_at: Some(NOW - 60_000),
            failure: Some("no A record\u{1b}[2J".into()),
            advice: Some("add one".into()),
            ..status("auto:b.example.com", CertificateState::Failed)
        };
        let response = CertificatesResponse {
            version: 1,
            certificates: vec![
                status(&format!("auto:{}", "a".repeat(64)), CertificateState::Valid),
                failed,
            ],
        };
        let text = list(&response, NOW);
        let lines: Vec<_> = text.lines().collect();
        for line in &lines[..3] {
            assert_fits(line);
        }
        for words in [
            "not yet at edge-2",
            "failed 1m ago: no A record",
            "what to do: add one",
            "1 of 2",
            "edges: edge-1, edge-2\n",
        ] {
            assert!(text.contains(words), "{words}: {text}");
        }
        assert!(!text.contains('\u{1b}'));
        let none = CertificatesResponse {
            version: 0,
            certificates: vec![],
        };
        assert!(list(&none, NOW).starts_with("no certificates"));
    }
}
