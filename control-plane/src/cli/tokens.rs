//! `control-plane tokens`: creates, lists, rotates and revokes tokens, and resets a lost admin token.

use std::{
    ffi::OsString,
    io::{self, Write},
    path::Path,
    time::Duration,
};

use anyhow::{Context, bail};
use axum::http::Method;
use bytes::Bytes;
use clap::{Args, Subcommand};
use runtime::timer::TimeLimit;
use settings::quantity::Span;

use super::{
    Api, ServeArguments, ago, client::path_of_id, now_ms, pause, print, table, tables::joined,
};
use crate::{
    access::{
        keyring::TokenReset,
        rights::TOKENS,
        tokens::{NewToken, Role, TokenList, TokenRequest, TokenRotation, TokenStatus},
    },
    store::json,
};

/// How long to wait for a reset to be applied, before concluding that no control plane is running.
const APPLY_TIMEOUT: TimeLimit = TimeLimit::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Subcommand)]
pub(super) enum Tokens {
    /// Create a token. It is shown once.
    Create {
        /// Name of the token; it appears in logs and histories.
        #[arg(long)]
        name: String,
        /// Role of the token: admin (everything), purge (the sites in --site), certificates (change the certificates in
        /// --certificate, and those used by the sites in --site), or read.
        #[arg(long, hide_possible_values = true)]
        role: Role,
        /// Site for which the token may purge, or change certificates. May be repeated.
        #[arg(long)]
        site: Vec<String>,
        /// Name of a certificate that the token may change. May be repeated.
        #[arg(long, value_name = "NAME")]
        certificate: Vec<String>,
        /// Lifetime of the token, such as 90d (default: it never expires).
        #[arg(long)]
        expires: Option<Span>,
        #[command(flatten)]
        api: Api,
    },
    /// List all tokens, without their secrets.
    List(Api),
    /// Replace the secret of a token. The new one is shown once.
    Rotate {
        /// ID of the token; `tokens list` shows it.
        id: String,
        /// How long the current secret stays valid, from 0s to 7d (default: 1h).
        #[arg(long)]
        grace: Option<Span>,
        #[command(flatten)]
        api: Api,
    },
    /// Revoke a token immediately.
    Revoke {
        /// ID of the token; `tokens list` shows it.
        id: String,
        #[command(flatten)]
        api: Api,
    },
    /// Create an admin token without an existing token. Run this on the control plane's machine, as its user or as
    /// root. The token is shown once.
    Reset(Reset),
}

#[derive(Debug, Args)]
pub(super) struct Reset {
    /// Name of the token.
    #[arg(long, default_value = "reset")]
    name: String,
    /// Revoke all other tokens.
    #[arg(long)]
    revoke_others: bool,
    /// Print the token as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    of: ServeArguments,
}

impl Tokens {
    pub(super) fn run(self, env: impl Iterator<Item = (OsString, OsString)>) -> anyhow::Result<()> {
        match self {
            Self::Create {
                name,
                role,
                site,
                certificate,
                expires,
                api,
            } => {
                let request = TokenRequest {
                    name,
                    role,
                    sites: site,
                    certificates: certificate,
                    expires,
                };
                let created = api.send(Method::POST, TOKENS, json(&request))?;
                show(&created, &api, "created")
            }
            Self::List(api) => api.show(TOKENS, |list| tokens_table(list, now_ms())),
            Self::Rotate { id, grace, api } => {
                let path = format!("{}/rotate", path_of_id(TOKENS, &id));
                let created = api.send(Method::POST, &path, json(&TokenRotation { grace }))?;
                show(&created, &api, "has a new secret")
            }
            Self::Revoke { id, api } => {
                let response = api.delete(&path_of_id(TOKENS, &id))?;
                api.print(&response, |status: &TokenStatus| {
                    format!("token {} ({}) is revoked\n", status.id, status.name)
                })
            }
            Self::Reset(reset) => reset.run(env),
        }
    }
}

impl Reset {
    fn run(mut self, env: impl Iterator<Item = (OsString, OsString)>) -> anyhow::Result<()> {
        self.of.select_file();
        let request = TokenRequest {
            name: self.name,
            role: Role::Admin,
            sites: Vec::new(),
            certificates: Vec::new(),
            expires: None,
        };
        if let Err((field, reason)) = request.check() {
            bail!("--{field}: {reason}");
        }
        let dir = self.of.file(env)?.node.data_dir;
        let secret = TokenReset::write(&dir, &request, self.revoke_others, now_ms())
            .with_context(|| advice(&dir))?;
        let polls = APPLY_TIMEOUT.get().as_millis() / POLL_INTERVAL.as_millis();
        let taken = (0..polls).any(|_| {
            pause(POLL_INTERVAL);
            TokenReset::is_applied(&dir)
        });
        if self.json {
            let response = serde_json::json!({"token": secret, "taken": taken});
            return print(&format!("{response}\n"));
        }
        let when = if taken {
            "the running control plane has applied it"
        } else {
            "no control plane is running here; it takes effect at the next start"
        };
        print_stderr(&format!(
            "An admin token was created, and is shown only now; {when}."
        ));
        print(&format!("{}\n", secret.reveal()))
    }
}

fn advice(dir: &Path) -> String {
    format!(
        "node.data_dir: {}: give the --config or --data-dir that the control plane runs with",
        dir.display()
    )
}

fn show(created: &Bytes, api: &Api, what: &str) -> anyhow::Result<()> {
    api.print(created, |created: &NewToken| {
        let TokenStatus { id, name, role, .. } = &created.status;
        print_stderr(&format!(
            "Token {id} ({name}, {role}) {what}. It is shown only now: keep it, and send it as\n\
             `Authorization: Bearer …`; commands read it from CONTROL_PLANE_TOKEN or --token-file."
        ));
        format!("{}\n", created.token.reveal())
    })
}

/// Writes to standard error, because standard output must contain only the token.
pub(super) fn print_stderr(text: &str) {
    // Ignore a closed standard error: the token goes to standard output.
    let _ = writeln!(io::stderr(), "{text}");
}

fn tokens_table(list: &TokenList, now_ms: u64) -> String {
    if list.tokens.is_empty() {
        return "no tokens: only this machine may change anything\n".into();
    }
    let rows = list.tokens.iter().map(|token| {
        let expires = match token.expires_at {
            _ if token.expired => "expired".into(),
            None => "never".into(),
            Some(at) => format!("in {}", ago(now_ms, at)),
        };
        let secret = match (token.former_until, token.rotated_at) {
            (Some(until), _) => format!("two, {} more", ago(now_ms, until)),
            (None, Some(at)) => format!("{} old", ago(at, now_ms)),
            (None, None) => format!("{} old", ago(token.created_at, now_ms)),
        };
        [
            token.id.clone(),
            token.name.clone(),
            token.role.to_string(),
            match token.role {
                Role::Purge => token.sites.join(" "),
                Role::Certificates => joined(token.certificates.iter().chain(&token.sites), " "),
                Role::Admin | Role::Read => "all".into(),
            },
            token.created_by.clone(),
            secret,
            expires,
        ]
    });
    table(
        [
            "ID",
            "NAME",
            "ROLE",
            "SITES",
            "CREATED BY",
            "SECRET",
            "EXPIRES",
        ],
        rows,
        [12, 14, 5, 12, 10, 13, 8],
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::tests::assert_fits;

    const NOW: u64 = 1_780_000_000_000;
    const DAY_MS: u64 = 86_400_000;

    fn status(role: Role) -> TokenStatus {
        TokenStatus {
            id: "0123456789ab".into(),
            name: "x".repeat(64),
            role,
            sites: vec!["shop".into(), "y".repeat(64)],
            certificates: vec![],
            created_at: NOW - 400 * DAY_MS,
            created_by: "z".repeat(64),
            expires_at: Some(NOW + 3_650 * DAY_MS),
            rotated_at: None,
            former_until: Some(NOW + 7 * DAY_MS),
            expired: false,
        }
    }

    #[test]
    fn the_table_fits_80_columns() {
        let expired = TokenStatus {
            expired: true,
            former_until: None,
            rotated_at: Some(NOW - 3_600_000),
            ..status(Role::Admin)
        };
        let list = TokenList {
            tokens: vec![status(Role::Purge), expired],
        };
        let table = tokens_table(&list, NOW);
        assert_fits(&table);
        let lines: Vec<_> = table.lines().collect();
        assert!(lines[1].contains("shop yyyyyy…"), "{table}");
        assert!(lines[1].ends_with("two, 7d more in 3650d"), "{table}");
        assert!(lines[2].ends_with("1h old       expired"), "{table}");
        let none = TokenList { tokens: vec![] };
        assert!(tokens_table(&none, NOW).starts_with("no tokens"));
    }

    #[test]
    fn a_token_id_is_sanitized_in_the_api_path() {
        assert_eq!(path_of_id(TOKENS, "01/../x?y"), "/v1/tokens/01xy");
    }
}
