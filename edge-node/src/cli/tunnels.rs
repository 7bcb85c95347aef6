//! `edge-node connect`, which runs a tunnel's connector, and `edge-node token`, which prints the token of a tunnel on
//! an edge without a control plane.

mod allowed_origins;
mod learned_edges;

use std::{
    collections::BTreeMap,
    io::{self, Write as _},
    sync::Arc,
};

use anyhow::{Context, anyhow, bail};
use clap::Args;
use crypto::{
    identity::NodeKey,
    tunnel::{TunnelSecret, TunnelToken},
};
use hyper_util::client::proxy::matcher::Matcher;
use runtime::{
    net::{SystemNet, allows_bbr},
    process::{self, notify},
};
use settings::host::{authority, without_port};
use site::Site;
use tokio::sync::watch;
use tracing::{info, warn};
use tunnel::connector::Connector;

use self::allowed_origins::Source;
use crate::{ServeArgs, load, print, single_thread_runtime, variables};

/// The environment variable for the token. Other users of the machine can read a command line.
const TOKEN_VARIABLE: &str = "TUNNEL_TOKEN";

#[derive(Args)]
pub(crate) struct ConnectArgs {
    /// Token printed by `control-plane tunnels create` or `edge-node token`. Default: TUNNEL_TOKEN from the
    /// environment.
    token: Vec<String>,
    /// Origin that edges may reach, as in the site's `origins`: http://localhost:3000, or the path of a folder. May
    /// be repeated. @FILE names a file with such URLs, which may change at any time.
    #[arg(long, value_name = "URL", required = true, value_delimiter = ',', value_parser = Source::parse)]
    to: Vec<Source>,
    /// HTTPS address of an edge to connect to, instead of those in the token. May be repeated.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = edge_address)]
    edge: Vec<String>,
    /// Lowest level to log. RUST_LOG takes precedence.
    #[arg(long, value_name = "FILTER", default_value = "info")]
    log: String,
    /// Log as JSON, one object per line.
    #[arg(long)]
    log_json: bool,
}

#[derive(Args)]
pub(crate) struct TokenArgs {
    /// Name of the tunnel, as in the `tunnel` of an origin.
    name: String,
    #[command(flatten)]
    node: ServeArgs,
}

fn edge_address(text: &str) -> Result<String, String> {
    allowed_origins::target_of(&format!("https://{}", authority(text)))
}

/// Runs a connector until the process is asked to stop.
pub(crate) fn connect(args: ConnectArgs) -> anyhow::Result<()> {
    let text = if args.token.is_empty() {
        variables().find_map(|(name, value)| (name == TOKEN_VARIABLE).then_some(value)).ok_or_else(|| {
            anyhow!("no token: give the one from `control-plane tunnels create`, or set {TOKEN_VARIABLE}")
        })?
    } else {
        args.token.concat()
    };
    let mut token: TunnelToken = text.parse()?;
    let learned_file = learned_edges::path(&token, variables());
    if !args.edge.is_empty() {
        token.edges = args.edge;
    }
    let origins = allowed_origins::read(&args.to).map_err(|reason| anyhow!(reason))?;
    process::init_telemetry(&args.log, "RUST_LOG", args.log_json)?;
    let learned = watch::Sender::new(learned_edges::read(&learned_file));
    // Each connection to an origin needs a descriptor.
    process::raise_descriptor_limit();
    if !allows_bbr() {
        warn!(
            "this process may not use BBR, so a lossy line will be slow: run `modprobe tcp_bbr`, and add bbr to the \
             sysctl net.ipv4.tcp_allowed_congestion_control"
        );
    }
    allowed_origins::warn_of_unreadable(&origins);
    info!(tunnel = token.name, to = origins.join(", "), "connecting");
    let origins = watch::Sender::new(origins);
    let connector = Connector {
        token,
        origins: origins.clone(),
        learned: learned.clone(),
        proxies: proxies(variables()),
        net: Arc::new(SystemNet),
    };
    let runtime = single_thread_runtime()?;
    runtime.block_on(async {
        let shutdown = process::shutdown_signal()?;
        runtime::spawn(allowed_origins::follow(args.to, origins));
        runtime::spawn(learned_edges::save(learned_file, learned.subscribe()));
        notify::ready();
        connector.run(shutdown).await;
        Ok(())
    })
}

/// Returns the proxy for edges that these environment `variables` select.
fn proxies(variables: impl Iterator<Item = (String, String)>) -> Matcher {
    let variables = BTreeMap::from_iter(variables);
    let get = |name: &str| {
        variables
            .get(name)
            .or_else(|| variables.get(&name.to_lowercase()))
            .map_or("", String::as_str)
    };
    // The library's `*` matches only host names, but tokens hold IP addresses.
    let exceptions = get("NO_PROXY").split(',').map(|entry| {
        if entry.trim() == "*" {
            "*,0.0.0.0/0,::/0"
        } else {
            entry
        }
    });
    let fallback = Some(get("ALL_PROXY")).filter(|url| !url.starts_with("socks"));
    Matcher::builder()
        .https(get("HTTPS_PROXY"))
        .all(fallback.unwrap_or_default())
        .no(Vec::from_iter(exceptions).join(","))
        .build_lossy()
}

/// Prints the token of one of this edge's tunnels.
pub(crate) fn token(TokenArgs { name, mut node }: TokenArgs) -> anyhow::Result<()> {
    node.select_file();
    let config = load(&node)?.config;
    if config.has_control_plane() {
        bail!(
            "this cluster's tunnels are on the control plane: run `control-plane tunnels create {name}`"
        );
    }
    if !config
        .sites
        .sites
        .iter()
        .flat_map(Site::tunnels)
        .any(|used| used == name)
    {
        bail!(
            "no origin uses this tunnel: write origins = [{{ url = \"http://localhost:3000\", tunnel = {name:?} }}] in a site"
        );
    }
    let me = edge_node::edge::advertised_node(&config)?;
    let address = me.connector_address();
    let address = address.context("connectors need HTTPS: set listen.https")?;
    let in_dir = || format!("node.data_dir {}", config.data_dir.display());
    let key = NodeKey::open(&config.data_dir).with_context(in_dir)?;
    // The token is printed even if standard error is closed.
    let _ = writeln!(
        io::stderr(),
        "Connectors will dial {address}. If they cannot reach {}, set advertise.https, or give them --edge.",
        without_port(&address)
    );
    let secret = TunnelSecret::derive(&key, &name);
    let token = TunnelToken::new(name, secret, me.connector_addresses());
    print(&format!("{}\n", token.reveal()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usual_variables_select_a_proxy() {
        for (variables, has_proxy) in [
            ("https_proxy=http://proxy", true),
            ("ALL_PROXY=http://proxy", true),
            ("ALL_PROXY=socks5://proxy", false),
            ("HTTPS_PROXY=http://proxy NO_PROXY=*", false),
            ("HTTPS_PROXY=http://proxy no_proxy=a.test,*", false),
            ("HTTPS_PROXY=http://proxy NO_PROXY=*.a.test", true),
        ] {
            let pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
            let proxies = proxies(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())));
            for edge in ["192.0.2.1", "[2001:db8::1]", "edge.test"] {
                let url = format!("https://{edge}:443").parse().unwrap();
                assert_eq!(
                    proxies.intercept(&url).is_some(),
                    has_proxy,
                    "{variables} {edge}"
                );
            }
        }
    }
}
