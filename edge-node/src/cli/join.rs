//! `edge-node join TOKEN`: makes this machine an edge of a cluster. A control plane admits it based on an invitation
//! token. The command then writes the configuration and the cluster secret, and runs the node like
//! `edge-node --config FILE`.
//!
//! The command can be repeated. An existing configuration is left unchanged, and only the secret is updated.

mod existing;
mod machine;
mod previous_cluster;
mod template;

use std::{
    ffi::OsStr,
    fs::{self, File},
    io,
    net::SocketAddr,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use anyhow::{Context, anyhow, bail};
use clap::{Args, Parser as _};
use crypto::{identity::NodeKey, invitation::Token, secret::local::SECRET_FILE};
use membership::node::{NodeId, node_id};
use runtime::{
    clock::Clock,
    net::SystemNet,
    process::{
        directory::{is_in_use, to_absolute},
        owner::other_owner,
        replace::{Readers, UNFINISHED, replace},
    },
};
use settings::listen::parse_listen_address;
use upstream::control_plane::admission::{AdmissionError, request_admission};
use wire::JoinSettings;

use self::{existing::ExistingConfig, machine::Defaults, template::ConfigTemplate};
use crate::{Cli, load, print_notice, single_thread_runtime, variables};

/// The hint shown when the node is already running.
const RUNNING: &str =
    "the node is already running: reload its secret with `systemctl reload edge-node` or SIGHUP";

/// The directory that exists while systemd is running.
const SYSTEMD_DIR: &str = "/run/systemd/system";

#[derive(Args)]
pub(crate) struct JoinArgs {
    /// Token printed by `control-plane nodes invite`.
    #[arg(required = true)]
    token: Vec<String>,
    /// Name of this node in the cluster. Default: the host name.
    #[arg(long, value_name = "NAME")]
    id: Option<String>,
    /// Configuration file to write. Default: /etc/cdn/edge.toml, or ~/.config/cdn/edge.toml if you are not root.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Directory for cached objects, certificates, the cluster's secret and other state. Default: /var/lib/edge-node,
    /// or ~/.local/share/edge-node if you are not root.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Address for visitors over HTTP. Default: ":80", or ":8080" if you are not root.
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    http: Option<SocketAddr>,
    /// Address for visitors over HTTPS. Default: ":443"; none if you are not root, or give --http.
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    https: Option<SocketAddr>,
    /// Address for DNS queries, such as ":53". It makes this edge a name server. Default: none.
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    dns: Option<SocketAddr>,
    /// Address for other edges. Default: port 7947.
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    peer: Option<SocketAddr>,
    /// Address for gossip, over UDP. Default: port 7946, or the next free one.
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    gossip: Option<SocketAddr>,
    /// Address for the admin API and metrics. Default: 127.0.0.1:9090.
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    admin: Option<SocketAddr>,
    /// Write the files, and do not run the node.
    #[arg(long)]
    no_start: bool,
}

/// This machine's node ID and paths.
struct Node {
    id: NodeId,
    data_dir: PathBuf,
    secret_file: PathBuf,
}

/// Joins the cluster and runs the node.
pub(crate) fn join(args: &JoinArgs) -> anyhow::Result<()> {
    let token = parse_token(&args.token)?;
    let host_name = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let home_dir = variables().find(|(name, _)| name == "HOME");
    let home_dir = home_dir.map(|(_, home_dir)| PathBuf::from(home_dir));
    let defaults = Defaults::of(rustix::process::geteuid().is_root(), home_dir.as_deref());
    let config = args.config.as_ref().unwrap_or(&defaults.config);
    let config = to_absolute(config.clone());

    let existing = ExistingConfig::read(&config, &token)?;
    let node = match &existing {
        Some(existing) => existing.node(host_name.trim())?,
        None => args.node(&defaults, host_name.trim())?,
    };
    // Do not use up the invitation if this machine cannot serve or cannot store the result.
    if existing.is_none() && !args.no_start {
        machine::check_free(args, &defaults)?;
    }
    let key = NodeKey::open(&node.data_dir);
    let key = key.map_err(|error| unwritable("--data-dir ", &node.data_dir, &error))?;
    let new = existing.is_none().then_some(&config);
    for path in new.into_iter().chain([&node.secret_file]) {
        check_writable(path).map_err(|error| unwritable("", path, &error))?;
    }
    match (enrol(&token, &node.id, &key), &existing) {
        (Ok((_, admitted)), Some(existing)) => {
            existing.check_same_cluster(&token, &admitted)?;
            existing.store_secret(&admitted)?;
            existing.record_token(&token)?;
            print_notice(&format!(
                "{} has the current secret of the cluster {} in {}; {} is unchanged{}",
                node.id,
                admitted.cluster,
                node.secret_file.display(),
                config.display(),
                if args.has_node_flags() {
                    ", because flags apply only to a new configuration"
                } else {
                    ""
                }
            ));
        }
        (Ok((url, admitted)), None) => {
            if previous_cluster::remove_state(&node.data_dir, &admitted)? {
                print_notice(&format!(
                    "removed the objects of another cluster from {}; previous-cluster-* has its sites and keys",
                    node.data_dir.display()
                ));
            }
            args.write(&config, &node, &defaults, &token, &url, &admitted)?;
        }
        // Admission failed, but the node has joined with this token before, as when a container restarts.
        (Err(error), Some(existing)) if existing.has_joined_with(&token) => {
            print_notice(&format!(
                "this node has joined before and continues with its existing configuration: {error}"
            ));
        }
        (Err(error), _) => return Err(error.into()),
    }
    exec_node(&config, &node.data_dir, args.no_start)
}

/// Replaces this process with a node that uses this configuration. With `no_start`, only validates the configuration.
fn exec_node(config: &Path, data_dir: &Path, no_start: bool) -> anyhow::Result<()> {
    let start = [OsStr::new("--config"), config.as_os_str()];
    let as_started = [OsStr::new("edge-node")].into_iter().chain(start);
    load(&Cli::try_parse_from(as_started)?.serve)
        .with_context(|| format!("{} is invalid", config.display()))?;
    let is_running = is_in_use(data_dir);
    // As root, the node would leave files that the service cannot use.
    let is_service = other_owner(data_dir).is_some() && Path::new(SYSTEMD_DIR).exists();
    if no_start || is_service {
        print_notice(&if is_running {
            RUNNING.to_owned()
        } else if is_service {
            "to run it: systemctl enable --now edge-node".to_owned()
        } else {
            format!("to run it: edge-node --config {}", config.display())
        });
        return Ok(());
    }
    if is_running {
        bail!(RUNNING);
    }
    // Use exec, so that the token disappears from the process list and an upgrade starts the right command.
    let program = std::env::args_os().next();
    let program = program.unwrap_or_else(|| "edge-node".into());
    let error = Command::new(program).args(start).exec();
    Err(anyhow::Error::new(error).context("cannot start the node"))
}

/// Parses the token, which an email may have split into several words.
fn parse_token(words: &[String]) -> anyhow::Result<Token> {
    match words {
        [first, more, ..] if first.parse::<Token>().is_ok() => {
            bail!("{more:?} is not part of the token: a node name needs --id before it")
        }
        _ => Ok(words.concat().parse()?),
    }
}

/// Requests admission of this machine from a control plane.
fn enrol(
    token: &Token,
    me: &NodeId,
    key: &NodeKey,
) -> Result<(String, JoinSettings), AdmissionError> {
    let runtime = single_thread_runtime();
    let runtime = runtime.map_err(|error| AdmissionError::NoResponse(error.to_string()))?;
    let net = Arc::new(SystemNet);
    let clock = Clock::system();
    runtime.block_on(request_admission(net, clock, token, me, key))
}

impl JoinArgs {
    /// Checks whether any flags for a new configuration were given.
    fn has_node_flags(&self) -> bool {
        let listeners = [
            self.http,
            self.https,
            self.dns,
            self.peer,
            self.gossip,
            self.admin,
        ];
        self.id.is_some() || self.data_dir.is_some() || listeners.iter().any(Option::is_some)
    }

    /// Returns the node ID and paths for a machine that has no configuration yet.
    fn node(&self, defaults: &Defaults, host_name: &str) -> anyhow::Result<Node> {
        let id = node_id(self.id.as_deref(), host_name);
        let data_dir = self.data_dir.clone();
        let data_dir = to_absolute(data_dir.unwrap_or_else(|| defaults.data_dir.clone()));
        Ok(Node {
            id: id.map_err(|bad| anyhow!("--id: {}", bad.reason))?,
            secret_file: data_dir.join(SECRET_FILE),
            data_dir,
        })
    }

    /// Writes the files of a new node.
    fn write(
        &self,
        config: &Path,
        node: &Node,
        defaults: &Defaults,
        token: &Token,
        url: &str,
        admitted: &JoinSettings,
    ) -> anyhow::Result<()> {
        let listen = machine::ListenAddresses::of(self, defaults, admitted);
        let external = machine::ExternalAddresses::of(admitted.address, &listen);
        let text = ConfigTemplate {
            config,
            schema: installed_schema().as_deref(),
            node,
            listen,
            external,
            token,
            url,
            admitted,
        }
        .text();
        existing::store_secret(&node.secret_file, &node.data_dir, admitted)?;
        replace(config, Readers::Everybody, text.as_bytes())
            .with_context(|| config.display().to_string())?;
        print_notice(&format!(
            "{} has joined the cluster {}\n  {}\n      its configuration\n  {}\n      its data and the cluster secret",
            node.id,
            admitted.cluster,
            config.display(),
            node.data_dir.display()
        ));
        if let Some(external) = external.filter(|external| external.is_behind_nat) {
            let at = external.nodes;
            let peer = listen.peer.port();
            let gossip = listen.gossip.port();
            print_notice(&format!(
                "warning: this machine is behind NAT. Unless {at} forwards {peer}/tcp, {gossip}/udp and the ports for \
                 visitors to it, it cannot serve, and a secret rotation locks it out: see `control-plane doctor`"
            ));
        }
        let visitors = external.and_then(|external| external.at(external.visitors, listen.http));
        if let Some(at) = visitors.filter(SocketAddr::is_ipv6) {
            print_notice(&format!(
                "IPv4-only visitors cannot reach {at}: if control planes steer visitors here, set advertise.http to a \
                 name with an A record"
            ));
        }
        Ok(())
    }
}

/// Returns the schema of the configuration that a package or an archive has installed with this program.
fn installed_schema() -> Option<PathBuf> {
    let program = std::env::current_exe().ok()?;
    let path = (program.parent()?.parent()?).join("share/skerry/schemas/edge.json");
    path.exists().then_some(path)
}

/// Checks that a file can be created at `path`.
fn check_writable(path: &Path) -> io::Result<()> {
    let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    fs::create_dir_all(dir)?;
    let attempt = path.with_extension(UNFINISHED);
    File::create(&attempt)?;
    fs::remove_file(attempt)
}

/// Builds the error for a file that cannot be created, with a hint on how to fix it.
fn unwritable(flag: &str, path: &Path, error: &io::Error) -> anyhow::Error {
    let hint = match error.kind() {
        io::ErrorKind::PermissionDenied => {
            ": run this as root, or choose writable paths with --config and --data-dir"
        }
        _ => "",
    };
    anyhow!("{flag}{}: {error}{hint}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_split_token_is_joined_and_an_extra_word_is_rejected() {
        let token = Token::new("cdn", vec!["http://10.0.0.1:7900".into()]);
        let text = token.reveal();
        let (start, end) = text.split_at(60);
        let read = |words: &[&str]| {
            let words: Vec<_> = words.iter().map(|word| (*word).to_owned()).collect();
            parse_token(&words)
        };
        assert!(read(&[&text]).unwrap() == token);
        assert!(read(&[start, end]).unwrap() == token);
        let refused = read(&[&text, "fra-1"]).unwrap_err().to_string();
        assert!(refused.contains("needs --id"), "{refused}");
        let refused = read(&[start]).unwrap_err().to_string();
        assert!(refused.contains("is truncated"), "{refused}");
    }
}
