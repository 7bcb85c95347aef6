//! The `edge-node` binary: parses arguments, loads the configuration, sets up logging, and runs the node.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

mod cli;

use std::{
    io::{self, Write},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
};

use anyhow::{Context, bail};
use clap::{
    Args, CommandFactory as _, Parser, Subcommand,
    builder::{PossibleValuesParser, TypedValueParser as _},
};
use command::print;
use crypto::secret::{self, ClusterSecret};
use edge_node::{
    config::{CertificateSection, Config, ConfigFile},
    edge::{
        reload::LoadedConfig,
        upgrade::{self, Load},
    },
};
use geo::Database;
use runtime::{
    causes::error_chain,
    clock::Clock,
    process::{
        self,
        owner::{as_owner, create_files_for_owner},
        sockets,
    },
};
use settings::{ConfigSource, listen::parse_listen_address, network::Network};
use site::{Site, preset::Preset};
use tokio::runtime::{Builder, Runtime};
use toml::Value;

use self::cli::{
    flags::{CertificateArgs, TimeoutArgs},
    folders,
    join::JoinArgs,
    purge::PurgeArgs,
    tunnels::{ConnectArgs, TokenArgs},
};

/// The end of the help text.
const EXAMPLES: &str = "\
Examples:
  edge-node --origin http://127.0.0.1:3000
  edge-node --origin /srv/www
  edge-node purge http://localhost:8080/news
  edge-node check
  edge-node --config /etc/cdn/edge.toml
  edge-node join TOKEN
  edge-node connect TOKEN --to http://localhost:3000";

/// The edge node of Skerry, a self-hosted CDN: caches in front of an origin, alone or with its peers.
#[derive(Parser)]
#[command(version = env!("CDN_VERSION"), args_conflicts_with_subcommands = true)]
#[command(max_term_width = 100, after_help = EXAMPLES)]
struct Cli {
    #[command(flatten)]
    serve: ServeArgs,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Check the configuration, and print the effective values and a description of each site's rules. Without flags,
    /// checks /etc/cdn/edge.toml.
    Check(Box<ServeArgs>),
    /// Remove URLs, prefixes, tags or a whole site from the cache of a standalone edge on this machine.
    Purge(PurgeArgs),
    /// Join a cluster with a token from `control-plane nodes invite`: write this node's configuration and the cluster
    /// secret, and run the node. If the node is already configured for that cluster, only update the secret.
    Join(Box<JoinArgs>),
    /// Connect an origin without a public address to the edges. Run this beside the origin; it only dials out.
    Connect(ConnectArgs),
    /// Print the token for `connect`, on an edge without a control plane.
    Token(Box<TokenArgs>),
    /// Print the root certificate of this node's internal CA, to be installed by visitors of sites with
    /// tls = "internal".
    Root(Box<ServeArgs>),
    /// Check whether a running node is ready. Exit code 0: ready; 1: not ready.
    Healthy {
        /// Address of the node's admin listener.
        #[arg(long, default_value = "127.0.0.1:9090")]
        admin: SocketAddr,
    },
    /// Print the completions of these commands for a shell: `source <(edge-node completions bash)`.
    Completions {
        /// Name of the shell.
        shell: clap_complete::Shell,
    },
    /// Write a man page for each command into a directory.
    Man {
        /// The directory; created if it does not exist.
        dir: PathBuf,
    },
}

#[derive(Args, Clone)]
struct ServeArgs {
    /// Configuration file, in TOML. Other flags take precedence over it.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Origin to cache, for requests to every host: http://host:port, https://host:port, or the path of a folder.
    #[arg(long, value_name = "URL", value_parser = folders::absolute)]
    origin: Option<String>,
    /// Settings for a well-known application at --origin: static, wordpress, nextjs, apt or app.
    #[arg(
        long,
        value_name = "NAME",
        requires = "origin",
        ignore_case = true,
        hide_possible_values = true
    )]
    #[arg(value_parser = PossibleValuesParser::new(Preset::ALL.map(Preset::label))
        .try_map(|name| name.parse::<Preset>()))]
    preset: Option<Preset>,
    #[command(flatten)]
    timeouts: TimeoutArgs,
    /// Address for visitors over HTTP; ":80" means port 80 on all addresses. Default: ":8080"; without --config
    /// 127.0.0.1:8080, or ":80" if there is --https.
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    listen: Option<SocketAddr>,
    /// Address for visitors over HTTPS, such as ":443". Default: none.
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    https: Option<SocketAddr>,
    /// Serve HTTP/3 as well, over UDP on the port of --https. Experimental.
    #[arg(long)]
    http3: bool,
    /// PEM file with a certificate chain for HTTPS, the server's certificate first.
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// PEM file with the private key of --cert.
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// Addresses or networks of trusted proxies in front of this node, such as 10.0.0.5 or 10.0.0.0/8. Their
    /// X-Forwarded-For, X-Forwarded-Proto and Forwarded headers are trusted. Default: none.
    #[arg(long, value_name = "NET", value_delimiter = ',')]
    trusted_proxies: Vec<Network>,
    /// Addresses or networks of proxies that begin each connection with a PROXY header, version 1 or 2. Connections
    /// from other addresses must not have one. Default: none.
    #[arg(long, value_name = "NET", value_delimiter = ',')]
    proxy_protocol: Vec<Network>,
    #[command(flatten)]
    certificates: CertificateArgs,
    /// Address for the admin API and metrics. Default: 127.0.0.1:9090.
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    admin: Option<SocketAddr>,
    /// Directory for cached objects, certificates and other state. Default: ./data.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Lowest level to log, or a filter such as "info,edge_node=debug". RUST_LOG takes precedence.
    #[arg(long, value_name = "FILTER", default_value = "info")]
    log: String,
    /// Log as JSON, one object per line.
    #[arg(long)]
    log_json: bool,
    /// Take over the listening sockets and the data directory of the running node, which then only finishes its
    /// transfers. On SIGUSR2, a running node starts a new process with this flag.
    #[arg(long)]
    take_over: bool,
}

/// Prefix of the environment variables that are settings.
const ENV_PREFIX: &str = "EDGE_";
/// The configuration file of the packages.
const INSTALLED_CONFIG: &str = "/etc/cdn/edge.toml";

impl ServeArgs {
    /// Selects the packages' file if no flag sets an origin, an address or a directory, and reports that on standard error.
    fn select_file(&mut self) -> ConfigSource {
        let source = self.source(self.origin.is_some() || !self.settings().is_empty());
        if let Some(notice) = source.notice() {
            print_notice(&notice);
        }
        self.config = source.path().map(Path::to_owned);
        source
    }

    fn source(&self, has_flags: bool) -> ConfigSource {
        ConfigSource::select(
            self.config.as_deref(),
            Path::new(INSTALLED_CONFIG),
            has_flags,
        )
    }

    /// Loads the configuration from the file, the environment and the flags.
    fn config_file(&self) -> anyhow::Result<ConfigFile> {
        let flags = self.settings();
        let mut file: ConfigFile =
            settings::load(self.config.as_deref(), ENV_PREFIX, variables(), flags)?;
        let listen = &mut file.listen;
        if !self.trusted_proxies.is_empty() {
            listen.trusted_proxies.clone_from(&self.trusted_proxies);
        }
        if !self.proxy_protocol.is_empty() {
            listen.proxy_protocol.clone_from(&self.proxy_protocol);
        }
        if let (Some(cert), Some(key)) = (&self.cert, &self.key) {
            file.certificate.push(CertificateSection {
                name: None,
                cert: cert.clone(),
                key: key.clone(),
            });
        }
        self.certificates.apply(&mut file);
        if let Some(origin) = &self.origin {
            if !file.site.is_empty() {
                bail!("--origin: the configuration already has sites; use one or the other");
            }
            let site = self.site(origin, &file)?;
            file.site.push(site);
        }
        if self.config.is_none() && file.site.is_empty() && file.cluster.control_plane.is_empty() {
            bail!("nothing to serve: give --config FILE or --origin URL (see --help)");
        }
        folders::check_public(&file, self.config.as_deref())?;
        let dir = self.config.as_deref().and_then(Path::parent);
        for site in &mut file.site {
            site.read_files(dir.unwrap_or_else(|| Path::new("")))?;
        }
        Ok(file)
    }

    /// Returns the flags that map to a single configuration key each.
    fn settings(&self) -> Vec<(String, Value)> {
        // Without a file, a node serves only localhost by default. With HTTPS it serves the public: port 80 redirects
        // visitors and receives ACME challenges.
        let default_listen = match self.https {
            Some(_) => ":80",
            None => "127.0.0.1:8080",
        };
        let uses_default = self.config.is_none() && self.origin.is_some();
        let http = self.listen.map(|address| address.to_string());
        let http = http.or_else(|| uses_default.then(|| default_listen.to_owned()));
        let data_dir = self.data_dir.as_ref().map(|d| d.display().to_string());
        let texts = [
            ("listen.http", http),
            ("listen.https", self.https.map(|a| a.to_string())),
            ("listen.admin", self.admin.map(|a| a.to_string())),
            ("node.data_dir", data_dir),
        ];
        let texts = texts.map(|(key, text)| (key, text.map(Value::String)));
        let http3 = ("listen.http3", self.http3.then_some(Value::Boolean(true)));
        let all = texts.into_iter().chain([http3]);
        all.filter_map(|(key, value)| Some((key.to_owned(), value?)))
            .collect()
    }

    /// Builds the site for --origin.
    fn site(&self, origin: &str, file: &ConfigFile) -> anyhow::Result<Site> {
        let mut site = Site::new("default", &["*"], &[origin]);
        if !self.certificates.hosts.is_empty() {
            site.hosts.clone_from(&self.certificates.hosts);
        }
        site.tls = CertificateArgs::tls(file);
        site.preset = self.preset;
        self.timeouts.apply(&mut site);
        folders::check_readable(&site).context("--origin")?;
        site.validated().context("--origin")
    }
}

/// The global allocator. A miss allocates memory on one thread that another thread frees, moments or hours later. The
/// system allocator is slower at that, and mimalloc retains several times as much free memory.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    let cli = Cli::parse();
    let done = match cli.command {
        Some(Command::Check(args)) => check(*args),
        Some(Command::Purge(args)) => cli::purge::purge(args),
        Some(Command::Join(args)) => cli::join::join(&args),
        Some(Command::Connect(args)) => cli::tunnels::connect(args),
        Some(Command::Token(args)) => cli::tunnels::token(*args),
        Some(Command::Root(args)) => root(*args),
        Some(Command::Healthy { admin }) => healthy(admin),
        Some(Command::Completions { shell }) => command::print_completions(Cli::command(), shell),
        Some(Command::Man { dir }) => command::write_man_pages(Cli::command(), &dir),
        None => serve(&cli.serve),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Print the reason why the node did not start as one line.
            print_notice(&error_chain(&*error));
            ExitCode::FAILURE
        }
    }
}

/// Prints a message for the operator to stderr.
fn print_notice(text: &str) {
    // A closed stderr is not an error.
    let _ = writeln!(io::stderr(), "edge-node: {text}");
}

/// Builds the runtime of a command that does not run the node.
fn single_thread_runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

fn variables() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().filter_map(settings::as_text)
}

fn serve(args: &ServeArgs) -> anyhow::Result<()> {
    process::init_telemetry(&args.log, "RUST_LOG", args.log_json)?;
    // A node reads no file without --config, so that installing a package does not change its configuration.
    let source = args.source(true);
    if let Some(notice) = source.notice() {
        tracing::warn!("{notice}");
    }
    let loaded = load(args)?;
    if let Some(file) = source.path() {
        tracing::info!(?file, "configuration loaded");
    }
    let config = &loaded.config;
    create_files_for_owner(&config.data_dir)?;
    let others = settings::ignored_variables::<ConfigFile>(ENV_PREFIX, variables());
    if !others.is_empty() {
        tracing::warn!(
            variables = others.join(", "),
            "{}",
            settings::IGNORED_VARIABLES
        );
    }
    // Must run before any thread starts, because it modifies the environment variables in which systemd passes sockets.
    let activated = sockets::activated()?;
    let descriptors = process::raise_descriptor_limit();
    // Each client needs one descriptor, and its origin request another.
    if descriptors < 2 * config.limits.connections as u64 {
        let connections = config.limits.connections;
        tracing::warn!(
            descriptors,
            connections,
            "the open file limit may be too low for limits.connections: raise it to twice as much, with LimitNOFILE or \
             ulimit -n"
        );
    }
    if let Some(warning) = replaced_sites_warning(config) {
        tracing::warn!("{warning}");
    }
    for site in &config.sites.sites {
        // The other sites must not wait for a disk that is not mounted.
        if let Err(error) = folders::check_readable(site) {
            tracing::warn!(site = site.name, "{error}");
        }
        if ignores_purge_from(config, site) {
            tracing::warn!(site = site.name, "{WITHOUT_PURGES}");
        }
    }
    let reload = args.clone();
    let reload: Load = Arc::new(move || load(&reload));
    upgrade::run(loaded, reload, activated, args.take_over)
}

/// Loads the configuration to run with. Mistakes that an earlier release accepted are only logged.
fn load(args: &ServeArgs) -> anyhow::Result<LoadedConfig> {
    let (loaded, mistakes) = settings::tolerating(|| load_strictly(args));
    for mistake in mistakes.iter().filter(|_| loaded.is_ok()) {
        tracing::warn!(%mistake, "{}", settings::TOLERATED);
    }
    loaded
}

fn load_strictly(args: &ServeArgs) -> anyhow::Result<LoadedConfig> {
    let file = args.config_file()?;
    let host_name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let config = file.clone().check(host_name.trim())?;
    Ok(LoadedConfig { file, config })
}

/// Returns a warning if an edge has both its own sites and a control plane.
fn replaced_sites_warning(config: &Config) -> Option<&'static str> {
    (config.has_control_plane() && !config.sites.sites.is_empty()).then_some(
        "this edge ignores its own sites once its control plane has any: move them there with \
         `control-plane sites apply`",
    )
}

/// The note that `check` prints for a site with rules about addresses, if no proxy is configured.
const BEHIND_PROXY: &str = "\
    # - its rules for addresses, countries and purges use the connection's source address. If a proxy is in front of\n\
    #   this node (nginx, HAProxy, a load balancer), that is the proxy's address for every visitor: list the proxy in\n\
    #   listen.trusted_proxies or listen.proxy_protocol\n";

/// The warning for a site whose `purge_from` has no effect.
const WITHOUT_PURGES: &str = "purge_from has no effect, because a cluster needs a control plane to purge: add one to cluster.control_plane";

fn ignores_purge_from(config: &Config, site: &Site) -> bool {
    !site.purge_from.is_empty() && config.cluster.is_some() && !config.has_control_plane()
}

/// The note that `check` prints for a node whose advertised URL is the same for all sites.
const WITHOUT_HOST: &str = "\
    \n# advertise has a URL without {host}: as soon as there are several sites, the control plane redirects no visitors\n\
    # here. Steering by DNS is not affected. For redirects, write a URL such as http://{host}.fra.example.net\n";

fn check(mut args: ServeArgs) -> anyhow::Result<()> {
    let source = args.select_file();
    let LoadedConfig { mut file, config } = load_strictly(&args)?;
    file.site.clone_from(&config.sites.sites);
    // Hide secrets, because operators share this output.
    file.site.iter_mut().for_each(Site::hide_secrets);
    if let Database::File(_) = &config.database {
        config.database.open().context("geo.database")?;
    }
    let mut text = source.comment();
    text.push_str(&settings::to_toml(&file)?);
    text.extend(settings::ignored_variables_comment::<ConfigFile>(
        ENV_PREFIX,
        variables(),
    ));
    if config.has_control_plane() && !config.advertise.names_sites() {
        text.push_str(WITHOUT_HOST);
    }
    let secret_file = file.cluster.secret_file.as_deref();
    let replaced = replaced_sites_warning(&config).map(str::to_owned);
    let permissions = secret_file.and_then(secret::permission_warning);
    let mut warnings = Vec::from_iter(permissions.into_iter().chain(replaced));
    let secret = config.cluster.as_ref().map(|cluster| &cluster.secret);
    if let Some(remark) = secret.and_then(ClusterSecret::describe_source) {
        text.push_str(&format!("\n# {remark}\n"));
    }
    for site in &config.sites.sites {
        edge_node::check_credentials(&config, site)?;
        folders::check_readable(site).with_context(|| format!("site {:?}", site.name))?;
        text.push_str(&site.describe_as_comments());
        if site.uses_client_address() && !config.listen.has_proxies() {
            text.push_str(BEHIND_PROXY);
        }
        if ignores_purge_from(&config, site) {
            warnings.push(format!("site {}: {WITHOUT_PURGES}", site.name));
        }
        warnings.extend(site.named_warnings());
    }
    let certificates =
        edge_node::certificates_in_comments(&config, &mut warnings).map_err(anyhow::Error::msg);
    text.push_str(&certificates.context("certificate")?);
    // Warnings also go to standard error, because scripts discard the output.
    for warning in &warnings {
        print_notice(&format!("warning: {warning}"));
    }
    print(&(text + &settings::verdict(&warnings)))
}

fn root(mut args: ServeArgs) -> anyhow::Result<()> {
    args.select_file();
    let file = args.config_file()?;
    if !file.cluster.control_plane.is_empty() {
        bail!(
            "this cluster's CA is on the control plane: `control-plane certificates root` prints its root certificate"
        );
    }
    let data_dir = &file.node.data_dir;
    if data_dir.is_relative() && !data_dir.exists() {
        bail!(
            "there is no {} here: run this in the node's working directory, or give --data-dir",
            data_dir.display()
        );
    }
    let authority = as_owner(data_dir, || {
        edge_node::authority(data_dir, &Clock::system())
    })
    .flatten()
    .with_context(|| format!("node.data_dir {}", data_dir.display()))?;
    print(authority.root())
}

/// Checks whether the node at `admin` is ready, with a plain HTTP/1.0 request.
fn healthy(admin: SocketAddr) -> anyhow::Result<()> {
    use std::io::Read;
    let limit = std::time::Duration::from_secs(3);
    let mut stream = std::net::TcpStream::connect_timeout(&admin, limit)
        .with_context(|| format!("cannot connect to a node at {admin}"))?;
    stream.set_read_timeout(Some(limit))?;
    stream.write_all(b"GET /readyz HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.take(4096).read_to_string(&mut response)?;
    if response.split(' ').nth(1) == Some("200") {
        return Ok(());
    }
    let why = response.rsplit("\r\n").next().unwrap_or_default().trim();
    bail!("not ready: {why}")
}
