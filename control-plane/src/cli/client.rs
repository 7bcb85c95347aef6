//! The HTTP client with which commands send requests to a running control plane.

use std::{io::Read, path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context, anyhow, bail};
use api_client::{Client, ClientLimits, read_body};
use axum::http::{HeaderValue, Method, Request, StatusCode, Uri, header};
use bytes::Bytes;
use clap::Args;
use runtime::net::SystemNet;
use serde::de::DeserializeOwned;
use settings::text;
use tls::client::{Connector, TlsFiles};
use wire::{CERTIFICATES, ErrorResponse, PEERS, PURGES, SITES};

use super::{print, tables::plain};
use crate::{
    access::tokens::Secret,
    api::sites::{
        AUTHOR_HEADER,
        preview::{MODE_HEADER, REFUSAL_FIELD},
    },
    config::{API_CA_VARIABLE, API_VARIABLE, TOKEN_FILE_VARIABLE, TOKEN_VARIABLE},
};

/// How much longer a command waits than the control plane does, so that it never gives up on a change that succeeds.
const CONNECT_MARGIN: Duration = Duration::from_secs(5);
/// Maximum response size that a command reads: enough for a backup with ten thousand sites and certificates.
pub(super) const RESPONSE_BYTES_MAX: usize = 512 << 20;
/// Maximum size of a token file. A token is much shorter.
const TOKEN_FILE_BYTES_MAX: u64 = 1024;
/// Maximum number of bytes read from a CA bundle: enough for several hundred CAs.
const CA_BYTES_MAX: u64 = 1 << 20;
/// The hint for a request that the control plane does not recognize.
const OLDER_VERSION_HINT: &str = "; is the control plane older than this command?";
/// The additional hint for a failed TLS connection.
const TLS_HINT: &str =
    "; if its certificate is from a private CA, pass the CA's file with --api-ca";

/// An error for a request that the control plane rejected. After any other error, the request may have taken effect.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Rejection(pub(super) String);

/// The error for a change that was refused because of its preview, with the warnings.
#[derive(Debug, thiserror::Error)]
#[error("{}", format!("{}\nnothing was changed; use --force if you mean this", .0).trim_start())]
pub(super) struct HarmfulChange(pub(super) String);

#[derive(Debug, Args)]
pub(super) struct Api {
    /// URL of the control plane.
    #[arg(
        long,
        env = API_VARIABLE,
        default_value = "http://127.0.0.1:7900"
    )]
    pub(super) api: String,
    /// File with the certificates (PEM) to trust over https://, instead of the public CAs.
    #[arg(long, env = API_CA_VARIABLE, value_name = "FILE")]
    api_ca: Option<PathBuf>,
    /// The token. Set it in the environment, because every user of the machine can see a command line.
    #[arg(long, env = TOKEN_VARIABLE, hide = true, hide_env_values = true)]
    token: Option<Secret>,
    /// File with the token, instead of CONTROL_PLANE_TOKEN.
    #[arg(long, env = TOKEN_FILE_VARIABLE, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Print the response as JSON.
    #[arg(long)]
    pub(super) json: bool,
}

impl Api {
    /// Requests `path`, and prints the response as JSON or formatted by `table`.
    pub(super) fn show<T: DeserializeOwned>(
        &self,
        path: &str,
        table: impl FnOnce(&T) -> String,
    ) -> anyhow::Result<()> {
        print(&self.text(path, table)?)
    }

    /// Returns the output of [`Api::show`] instead of printing it.
    pub(super) fn text<T: DeserializeOwned>(
        &self,
        path: &str,
        table: impl FnOnce(&T) -> String,
    ) -> anyhow::Result<String> {
        let body = self.get(path)?;
        if self.json {
            let mut text =
                String::from_utf8(body.to_vec()).context("the response is not valid UTF-8")?;
            text.push('\n');
            return Ok(text);
        }
        let response = serde_json::from_slice(&body).with_context(|| {
            format!(
                "unexpected response from {}; is it a control plane?",
                self.api
            )
        })?;
        Ok(table(&response))
    }

    pub(super) fn get(&self, path: &str) -> anyhow::Result<Bytes> {
        self.send(Method::GET, path, Bytes::new())
    }

    /// Sends a POST request without a body.
    pub(super) fn post(&self, path: &str) -> anyhow::Result<Bytes> {
        self.send(Method::POST, path, Bytes::new())
    }

    /// Sends a DELETE request.
    pub(super) fn delete(&self, path: &str) -> anyhow::Result<Bytes> {
        self.send(Method::DELETE, path, Bytes::new())
    }

    /// Prints the response to a change, as JSON or formatted by `text`.
    pub(super) fn print<T: DeserializeOwned>(
        &self,
        response: &Bytes,
        text: impl FnOnce(&T) -> String,
    ) -> anyhow::Result<()> {
        if self.json {
            print(&format!("{}\n", String::from_utf8_lossy(response)))
        } else {
            print(&text(&parsed(response)?))
        }
    }

    /// Returns the token for the request. The token file overrides the environment.
    fn token(&self) -> anyhow::Result<Option<Secret>> {
        let Some(path) = &self.token_file else {
            return Ok(self.token.clone());
        };
        let text = text::read(path, TOKEN_FILE_BYTES_MAX);
        let text = text.with_context(|| format!("--token-file: {}", path.display()))?;
        let token = text::entries(&text).next().unwrap_or_default();
        Ok(Some(Secret::from(token.to_owned())))
    }

    /// Returns a TLS connector with the CAs to trust.
    fn tls(&self) -> anyhow::Result<Connector> {
        let Some(path) = &self.api_ca else {
            return Ok(TlsFiles::default().connector()?);
        };
        let context = || format!("--api-ca: {}", path.display());
        let mut pem = Vec::new();
        let file = std::fs::File::open(path).with_context(context)?;
        file.take(CA_BYTES_MAX)
            .read_to_end(&mut pem)
            .with_context(context)?;
        let tls = TlsFiles {
            ca: Some(pem),
            identity: None,
        };
        tls.connector().with_context(context)
    }

    /// Sends a request with a JSON body, and returns the body of a successful response.
    pub(super) fn send(&self, method: Method, path: &str, body: Bytes) -> anyhow::Result<Bytes> {
        self.send_with(None, None, method, path, body)
    }

    /// Sends a request with a JSON body, the change's author `by` and its `preview` mode, and returns the body of a
    /// successful response.
    pub(super) fn send_with(
        &self,
        by: Option<&str>,
        preview: Option<&str>,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> anyhow::Result<Bytes> {
        let given = self.api.trim_end_matches('/');
        // `host:port` is short for `http://host:port`.
        let api = if given.contains("://") {
            given.to_owned()
        } else {
            format!("http://{given}")
        };
        let uri: Uri = format!("{api}{path}")
            .parse()
            .with_context(|| format!("{api:?} is not a URL"))?;
        if !matches!(uri.scheme_str(), Some("http" | "https")) {
            bail!(
                "{api:?} must begin with http://, or with https:// if a proxy in front of the control plane \
                 terminates TLS"
            );
        }
        let tls = self.tls()?;
        let mut request = Request::builder()
            .method(method)
            .uri(uri)
            .header(header::CONTENT_TYPE, "application/json");
        if let Some(by) = by.filter(|by| by.is_ascii()) {
            request = request.header(AUTHOR_HEADER, by);
        }
        if let Some(mode) = preview {
            request = request.header(MODE_HEADER, mode);
        }
        if let Some(token) = self.token()? {
            let mut bearer =
                HeaderValue::try_from(format!("Bearer {}", token.reveal())).map_err(|_| {
                    anyhow!("the token is invalid: it contains characters that are not allowed")
                })?;
            bearer.set_sensitive(true);
            request = request.header(header::AUTHORIZATION, bearer);
        }
        let request = request.body(body)?;
        let limit =
            crate::api::response_timeout(request.method(), request.uri().path()) + CONNECT_MARGIN;
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?
            .block_on(async {
                tokio::time::timeout(limit, fetch(request, tls))
                    .await
                    .map_err(|_| anyhow!("no response within {limit:?}"))?
            })
            .with_context(|| format!("control plane at {api}"))
    }
}

async fn fetch(request: Request<Bytes>, tls: Connector) -> anyhow::Result<Bytes> {
    let path = request.uri().path().to_owned();
    let is_https = request.uri().scheme_str() == Some("https");
    let tls = is_https.then_some(tls);
    let client = Client::new(Arc::new(SystemNet), tls, ClientLimits::default());
    let response = client.send(request).await.map_err(|error| {
        let cause = error.root_cause();
        let hint = if is_https { TLS_HINT } else { "" };
        let advice = format!("set its address with --api or {API_VARIABLE}{hint}");
        anyhow!("cannot be reached: {cause}; is it running? {advice}")
    })?;
    let status = response.status();
    let body = read_body(response.into_body(), RESPONSE_BYTES_MAX)
        .await
        .map_err(|error| anyhow!("incomplete response: {error}"))?;
    if status.is_success() {
        return Ok(body);
    }
    Err(error_of(status, &path, &body))
}

/// Converts an unsuccessful response into an error.
fn error_of(status: StatusCode, path: &str, body: &[u8]) -> anyhow::Error {
    let Ok(response) = serde_json::from_slice::<ErrorResponse>(body) else {
        // `/readyz` responds with a line of plain text.
        let text = String::from_utf8_lossy(body);
        if text.starts_with("not ready") {
            return anyhow!("{}", text.trim_end());
        }
        return anyhow!(
            "responded with {status}, and does not look like a control plane; check the address in --api"
        );
    };
    if status == StatusCode::CONFLICT && response.field.as_deref() == Some(REFUSAL_FIELD) {
        let warnings = response
            .error
            .lines()
            .map(|line| format!("warning: {}", plain(line)));
        return HarmfulChange(Vec::from_iter(warnings).join("\n")).into();
    }
    let step = match &*response.error {
        // The control plane sends this error for a path that it does not know.
        "no such resource" => OLDER_VERSION_HINT,
        _ => next_step(status, path),
    };
    let reason = format!("{} ({status}){step}", response.error);
    if status.is_client_error() {
        Rejection(reason).into()
    } else {
        anyhow!(reason)
    }
}

/// Returns the path of an item in a collection. Validating the name is left to the control plane.
pub(super) fn path_of(resource: &str, name: &str) -> String {
    format!("{resource}/{}", encoded(name))
}

/// Returns the path of an item with a generated ID. Such an ID has only letters and digits, so other characters are
/// dropped, and cannot change the path.
pub(super) fn path_of_id(resource: &str, id: &str) -> String {
    let id: String = id.chars().filter(char::is_ascii_alphanumeric).collect();
    format!("{resource}/{id}")
}

/// Percent-encodes text for use as a path segment or a query value.
pub(super) fn encoded(text: &str) -> String {
    let is_kept = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    settings::path::encoded(text, is_kept)
}

/// Parses a control plane's JSON response.
pub(super) fn parsed<T: DeserializeOwned>(response: &Bytes) -> anyhow::Result<T> {
    serde_json::from_slice(response).context("unexpected response; is this a control plane?")
}

/// Returns a hint on how to fix the error, for an error response that has none.
fn next_step(status: StatusCode, path: &str) -> &'static str {
    match status {
        StatusCode::NOT_FOUND if path.starts_with(PEERS) => "; `control-plane nodes` lists them",
        StatusCode::NOT_FOUND if path.starts_with(PURGES) => {
            "; `control-plane purges list` and `control-plane sites list` show what exists"
        }
        StatusCode::NOT_FOUND if path.starts_with(SITES) => {
            "; `control-plane sites list` lists them"
        }
        StatusCode::NOT_FOUND if path.starts_with(CERTIFICATES) => {
            "; `control-plane certificates list` lists them"
        }
        StatusCode::METHOD_NOT_ALLOWED => OLDER_VERSION_HINT,
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_4xx_from_a_control_plane_is_a_rejection() {
        for (status, body, is_refused, expected) in [
            (422, r#"{"error": "hosts: none"}"#, true, "hosts: none (422"),
            (401, r#"{"error": "no token"}"#, true, "no token (401"),
            (
                503,
                r#"{"error": "the store failed"}"#,
                false,
                "the store failed (503",
            ),
            (502, "<html>", false, "does not look like a control plane"),
            (404, "", false, "does not look like a control plane"),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let error = error_of(status, SITES, body.as_bytes()).context("control plane at a");
            assert_eq!(error.is::<Rejection>(), is_refused, "{error:#}");
            assert!(format!("{error:#}").contains(expected), "{error:#}");
        }
    }

    #[test]
    fn a_control_plane_that_is_not_ready_gives_the_reason() {
        let status = StatusCode::SERVICE_UNAVAILABLE;
        let body = b"not ready: no change can be stored: the disk is full\n";
        let expected = error_of(status, "/readyz", body).to_string();
        assert_eq!(
            expected,
            "not ready: no change can be stored: the disk is full"
        );
    }
}
