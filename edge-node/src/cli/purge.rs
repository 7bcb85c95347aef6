//! `edge-node purge` sends a purge to the admin listener of a standalone edge on this machine.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, bail};
use api_client::{Client, ClientLimits, read_body};
use clap::{ArgGroup, Args};
use edge_node::config::ConfigFile;
use http::{Request, header::CONTENT_TYPE};
use runtime::net::SystemNet;
use settings::{ConfigSource, listen::parse_listen_address};
use tokio::time::timeout;
use wire::{ErrorResponse, PURGES, PurgeRequest, PurgeStatus};

use crate::{ENV_PREFIX, INSTALLED_CONFIG, print, single_thread_runtime, variables};

/// Timeout for the whole request. The admin listener gives up sooner.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum size of the response, which repeats the scopes.
const RESPONSE_BYTES_MAX: usize = 8 << 20;

const EXAMPLES: &str = "\
Examples:
  edge-node purge https://www.example.com/news 'https://www.example.com/img/*'
  edge-node purge --site www /cart --tag product-17
  edge-node purge --all";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
#[command(group = ArgGroup::new("what").required(true).multiple(true).args(["urls", "prefix", "tag", "all"]))]
pub(crate) struct PurgeArgs {
    /// URLs to purge, or paths on all hosts of the site; with * at the end, prefixes.
    #[arg(value_name = "URL")]
    urls: Vec<String>,
    /// Name of the site. Default: the only site, or the one that serves the first URL.
    #[arg(long)]
    site: Option<String>,
    /// Prefix of URLs, or of paths on all hosts of the site. May be repeated.
    #[arg(long)]
    prefix: Vec<String>,
    /// Tag that the origin set on objects. May be repeated.
    #[arg(long)]
    tag: Vec<String>,
    /// Purge the whole site.
    #[arg(long)]
    all: bool,
    /// Mark the objects stale instead of deleting them.
    #[arg(long)]
    soft: bool,
    /// The edge's configuration file, for its listen.admin. Default: /etc/cdn/edge.toml, if it exists.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Address of the edge's admin listener. Default: from the file, or 127.0.0.1:9090.
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    admin: Option<SocketAddr>,
}

/// Sends the purge, and returns once the edge has it on disk.
pub(crate) fn purge(args: PurgeArgs) -> anyhow::Result<()> {
    let mut admin = match args.admin {
        Some(admin) => admin,
        None => configured_admin(args.config.as_deref())?,
    };
    if admin.ip().is_unspecified() {
        admin.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    let request = PurgeRequest {
        site: args.site.unwrap_or_default(),
        urls: args.urls,
        prefixes: args.prefix,
        tags: args.tag,
        all: args.all,
        soft: args.soft,
        ..PurgeRequest::default()
    };
    let runtime = single_thread_runtime()?;
    let sent = runtime.block_on(async { timeout(TIMEOUT, send(admin, &request)).await });
    let status =
        sent.with_context(|| format!("the edge at {admin} has not confirmed the purge"))??;
    let mut text = String::new();
    for scope in &status.scopes {
        text.push_str(&format!("purged from site {}: {scope}\n", status.site));
    }
    print(&text)
}

fn configured_admin(config: Option<&Path>) -> anyhow::Result<SocketAddr> {
    let source = ConfigSource::select(config, Path::new(INSTALLED_CONFIG), false);
    let file = settings::load::<ConfigFile>(source.path(), ENV_PREFIX, variables(), Vec::new());
    Ok(file
        .context("cannot find the edge; give its --admin address")?
        .listen
        .admin)
}

async fn send(admin: SocketAddr, request: &PurgeRequest) -> anyhow::Result<PurgeStatus> {
    let request = Request::post(format!("http://{admin}{PURGES}"))
        .header(CONTENT_TYPE, "application/json")
        .body(serde_json::to_vec(request)?.into())?;
    let client = Client::new(Arc::new(SystemNet), None, ClientLimits::default());
    let hint = "start it, or give its --admin address or its --config file";
    let response = match client.send(request).await {
        Ok(response) => response,
        Err(error) => bail!(
            "no edge responds at {admin}: {}; {hint}",
            error.root_cause()
        ),
    };
    let status = response.status();
    let body = read_body(response.into_body(), RESPONSE_BYTES_MAX).await?;
    if let Ok(ErrorResponse { error, .. }) = serde_json::from_slice(&body) {
        bail!("{error}");
    }
    let purged = serde_json::from_slice::<PurgeStatus>(&body).ok();
    purged.filter(|purged| purged.complete).with_context(|| {
        format!("{admin} responds with {status}, so it is no edge of this release; {hint}")
    })
}
