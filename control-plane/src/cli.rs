//! The command line: runs a control plane, checks a configuration, and sends requests to a running control plane.

mod backup;
mod certificates;
mod client;
mod dns;
mod doctor;
mod explain;
mod hash;
mod invitations;
mod nodes;
mod preview;
mod progress;
mod purge;
mod requests;
mod secret;
mod sign;
mod sites;
mod tables;
mod tokens;
mod top;
mod tunnels;
mod usage;
mod warm;
mod watch;

use std::{
    env::VarsOs,
    ffi::OsString,
    io::{self, Write},
    net::IpAddr,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, anyhow};
use clap::{Args, CommandFactory as _, Parser, Subcommand};
use command::{print, write_out};
use membership::node::NodeId;
use runtime::{
    causes::error_chain,
    clock::Clock,
    process::{init_telemetry, owner::create_files_for_owner, sockets},
};
use settings::{ConfigSource, text};
use site::parse_host_input;
use toml::Value;
use wire::{EDGES, PEERS};

use self::{
    client::Api,
    tables::{ago, edges_table, peers_table, per_second, table},
};
use crate::{
    config::{COMMAND_VARIABLES, Config, ConfigFile, ENV_PREFIX},
    control::process::{self, Load},
};

/// The end of the help text. The exit codes are stable, so scripts can rely on them.
const AFTER_HELP: &str = "\
Examples:
  control-plane serve --site www.example.com=http://10.0.0.5:80
  control-plane nodes invite
  control-plane sites apply -f sites.toml --dry-run
  control-plane purge https://www.example.com/news
  control-plane explain https://www.example.com/news
  control-plane requests --status 403
  control-plane doctor

Exit codes:
  0  success
  1  failure; standard error says why, and what to do about it. Or `doctor` found a problem rated bad
  2  invalid command line
  3  a purge is in the log, but some edges have not acknowledged it yet; or a site differs (`sites diff`)";
/// The configuration file of the packages.
const INSTALLED_CONFIG: &str = "/etc/cdn/control-plane.toml";
/// Exit code for failures other than an invalid command line, for which clap uses 2.
const FAILED: u8 = 1;
/// Exit code of a purge that not every edge has acknowledged.
const INCOMPLETE: u8 = 3;

/// The control plane of Skerry, a self-hosted CDN: distributes sites, certificates and purges to the edges.
#[derive(Debug, Parser)]
#[command(name = "control-plane", version = env!("CDN_VERSION"), max_term_width = 100, after_help = AFTER_HELP)]
pub struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a control plane.
    Serve(ServeArguments),
    /// Check a configuration, and print the effective values. Without flags, checks /etc/cdn/control-plane.toml.
    Check {
        #[command(flatten)]
        arguments: ServeArguments,
        /// Also try the file's sites on the recent requests of the running cluster, and fail if they would harm them.
        #[arg(long)]
        preview: bool,
        #[command(flatten)]
        api: Api,
    },
    /// Check the whole cluster, and report problems and how to fix them. Exits with 1 if a problem is rated bad.
    Doctor(Api),
    /// List all nodes of the cluster; invite, drain, resume, forget, adopt, revoke and readmit nodes.
    Nodes(nodes::Nodes),
    /// Change the secret that all nodes of the cluster share.
    Secret {
        #[command(subcommand)]
        command: secret::Secret,
    },
    /// List the DNS records to create, and whether they are in place; or show where a visitor is sent.
    Dns(dns::DnsArgs),
    /// List the peers of a node, best first.
    Peers {
        /// Name of the node.
        #[arg(long)]
        node: NodeId,
        /// Maximum number of peers to list (default: 32).
        #[arg(long)]
        limit: Option<u16>,
        #[command(flatten)]
        api: Api,
    },
    /// List the edges that a visitor would be redirected to, best first.
    Edges {
        /// IP address of the visitor.
        #[arg(long)]
        client: IpAddr,
        /// Maximum number of edges to list (default: 32).
        #[arg(long)]
        limit: Option<u16>,
        #[command(flatten)]
        api: Api,
    },
    /// Show and change the sites that edges serve.
    Sites {
        #[command(subcommand)]
        command: sites::SitesCommand,
    },
    /// Show and change the certificates for HTTPS.
    Certificates {
        #[command(subcommand)]
        command: certificates::Certificates,
    },
    /// Warm the cache: have edges prefetch URLs.
    Warm(warm::WarmArgs),
    /// Report the traffic of a month by site, for invoices: requests, bytes to visitors, and bytes from origins.
    Usage(usage::Usage),
    /// Show the traffic of the last minute by site and edge, live, until `q` is pressed.
    Top(top::Top),
    /// Purge cached objects of a site at every edge, and show the acknowledgement of each edge.
    Purge(purge::PurgeCommand),
    /// Show what each edge has cached for a URL, how it would respond, and why.
    Explain(explain::Explain),
    /// List or group recent requests: who was refused and by which rule, what is slow, and why it is not cached.
    Requests(requests::Requests),
    /// Show the purge log.
    Purges {
        #[command(subcommand)]
        command: purge::PurgesCommand,
    },
    /// Print the content hashes of files, for `[[site.takedown]]`. Needs no control plane.
    Hash(hash::Hash),
    /// Print a signed link, for an access rule with `action = "signed"`. Needs no control plane.
    Sign(sign::Sign),
    /// Show and change the tokens for the API.
    Tokens {
        #[command(subcommand)]
        command: tokens::Tokens,
    },
    /// Show and change the tunnels, which lead to origins without a public address.
    Tunnels {
        #[command(subcommand)]
        command: tunnels::Tunnels,
    },
    /// Write a backup of a running control plane's store to a file.
    Backup(backup::BackupArgs),
    /// Recover the store from the edges and from a backup.
    Restore(backup::RestoreArgs),
    /// Exit with 0 if the control plane is ready, for health checks.
    Healthy(Api),
    /// Print the completions of these commands for a shell: `source <(control-plane completions bash)`.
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

/// Flags override environment variables (CONTROL_PLANE_LISTEN__HTTP=…), and these override the file.
#[derive(Clone, Debug, Default, Args)]
struct ServeArguments {
    /// Configuration file (TOML).
    #[arg(long)]
    config: Option<PathBuf>,
    /// Name of this node in the cluster (default: the host name).
    #[arg(long)]
    id: Option<String>,
    /// Directory for the state of the control plane (default: ./control-plane-data).
    #[arg(long)]
    data_dir: Option<String>,
    /// Store for tokens, sites and purges: "embedded", in the data directory (default), or
    /// "etcd://host:2379,host2:2379", for several control planes.
    #[arg(long)]
    store: Option<String>,
    /// Address of the API (default: 0.0.0.0:7900).
    #[arg(long)]
    http: Option<String>,
    /// Address of gossip, over UDP (default: 0.0.0.0:7946).
    #[arg(long)]
    gossip: Option<String>,
    /// Address that redirects visitors to edges (default: 0.0.0.0:8088).
    #[arg(long)]
    steer: Option<String>,
    /// `host:port` at which other nodes reach the API (default: the address of --http).
    #[arg(long)]
    advertise_http: Option<String>,
    /// `host:port` at which other nodes reach gossip (default: the address of --gossip).
    #[arg(long)]
    advertise_gossip: Option<String>,
    /// Name of the cluster (default: cdn).
    #[arg(long)]
    cluster: Option<String>,
    /// Gossip address (`host:port`) of another node. May be repeated.
    #[arg(long)]
    seed: Vec<String>,
    /// File with the secret that all nodes of the cluster share (default: `secret` in --data-dir, generated at the
    /// first start).
    #[arg(long)]
    secret_file: Option<String>,
    /// Path of a MaxMind database, City or Country, or "none" (default: the database that ships with the program).
    #[arg(long)]
    geo: Option<String>,
    /// A site to serve, as HOST=ORIGIN (www.example.com=http://10.0.0.5:80), instead of the sites in the file. May be
    /// repeated.
    #[arg(long, value_parser = site_flag)]
    site: Vec<(String, String)>,
    /// Take over the listening sockets and the data directory from the running control plane. On SIGUSR2, a running
    /// control plane starts a new process with this flag.
    #[arg(long)]
    take_over: bool,
}

fn site_flag(text: &str) -> Result<(String, String), String> {
    let (host, origin) = text.split_once('=').ok_or("must be HOST=ORIGIN")?;
    Ok((host.to_owned(), origin.to_owned()))
}

impl ServeArguments {
    /// Selects the packages' file if there are no flags, and reports that on standard error.
    fn select_file(&mut self) -> ConfigSource {
        let source = self.source(!self.flags().is_empty());
        if let Some(notice) = source.notice() {
            let _ = writeln!(io::stderr(), "control-plane: {notice}");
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

    /// Returns the flags that were given, each with the configuration key that it sets.
    fn flags(&self) -> Vec<(String, Value)> {
        let text = |value: &Option<String>| value.clone().map(Value::String);
        let list = |values: Vec<Value>| (!values.is_empty()).then_some(Value::Array(values));
        let seeds = self.seed.iter().cloned().map(Value::String);
        let sites = self.site.iter().map(|(host, origin)| {
            let name = parse_host_input(host).replace("*.", "").replace('*', "all");
            let strings = |one: &String| Value::Array(vec![Value::String(one.clone())]);
            Value::Table(toml::Table::from_iter([
                ("name".to_owned(), Value::String(name)),
                ("hosts".to_owned(), strings(host)),
                ("origins".to_owned(), strings(origin)),
            ]))
        });
        [
            ("node.id", text(&self.id)),
            ("node.data_dir", text(&self.data_dir)),
            ("store", text(&self.store)),
            ("listen.http", text(&self.http)),
            ("listen.gossip", text(&self.gossip)),
            ("listen.steer", text(&self.steer)),
            ("advertise.http", text(&self.advertise_http)),
            ("advertise.gossip", text(&self.advertise_gossip)),
            ("cluster.name", text(&self.cluster)),
            ("cluster.seeds", list(seeds.collect())),
            ("cluster.secret_file", text(&self.secret_file)),
            ("geo.database", text(&self.geo)),
            ("site", list(sites.collect())),
        ]
        .into_iter()
        .filter_map(|(key, value)| Some((key.to_owned(), value?)))
        .collect()
    }

    fn read(
        &self,
        env: impl Iterator<Item = (OsString, OsString)>,
    ) -> anyhow::Result<(ConfigFile, Config)> {
        let mut file = self.file(env)?;
        let dir = directory_of(self.config.as_deref().unwrap_or_else(|| Path::new("")));
        for site in &mut file.site {
            site.read_files(dir)?;
        }
        let config = file.clone().check(&host_name())?;
        Ok((file, config))
    }

    /// Loads the configuration file with the environment and the flags applied, but does not validate it.
    fn file(&self, env: impl Iterator<Item = (OsString, OsString)>) -> anyhow::Result<ConfigFile> {
        let file = settings::load(
            self.config.as_deref(),
            ENV_PREFIX,
            settings_of(env),
            self.flags(),
        )?;
        Ok(file)
    }
}

/// Returns the directory against which the paths in a file are resolved.
fn directory_of(file: &Path) -> &Path {
    file.parent().unwrap_or(file)
}

/// Returns the environment variables that may be configuration settings.
fn settings_of(
    env: impl Iterator<Item = (OsString, OsString)>,
) -> impl Iterator<Item = (String, String)> {
    env.filter_map(settings::as_text)
        .filter(|(name, _)| !COMMAND_VARIABLES.contains(&&**name))
}

/// Returns this machine's host name, or an empty string if it cannot be read.
fn host_name() -> String {
    std::fs::read_to_string(Path::new("/proc/sys/kernel/hostname"))
        .unwrap_or_default()
        .trim()
        .to_owned()
}

/// Moves `--api` and its sibling options from before the command to after it, where clap expects them. As global options
/// of clap, they would also be accepted by commands that connect to nothing, such as `serve`.
pub fn api_options_last(mut words: Vec<OsString>) -> Vec<OsString> {
    let api = Api::augment_args(clap::Command::new("api"));
    let option_words = |word: &OsString| -> Option<usize> {
        let word = word.to_string_lossy();
        let name = word.strip_prefix("--")?.split('=').next();
        let option = api.get_arguments().find(|one| one.get_long() == name)?;
        Some(1 + usize::from(option.get_action().takes_values() && !word.contains('=')))
    };
    let mut command = 1;
    while let Some(count) = words.get(command).and_then(option_words) {
        command += count;
    }
    let end = words.iter().position(|word| word == "--");
    let end = end.unwrap_or(words.len());
    if command < end {
        words[1..end].rotate_left(command - 1);
    }
    words
}

/// Runs the command, and returns the exit code.
pub fn run(arguments: Arguments, env: VarsOs) -> ExitCode {
    let done = match arguments.command {
        Command::Serve(arguments) => serve(&arguments, env),
        Command::Check {
            arguments,
            preview,
            api,
        } => check(arguments, env, preview.then_some(&api)),
        Command::Nodes(nodes) => nodes.run(),
        Command::Secret { command } => command.run(),
        Command::Dns(dns) => dns.run(),
        Command::Peers { node, limit, api } => api.show(
            &format!("{PEERS}?node={node}{}", limit_parameter(limit)),
            peers_table,
        ),
        Command::Edges { client, limit, api } => api.show(
            &format!("{EDGES}?client={client}{}", limit_parameter(limit)),
            edges_table,
        ),
        Command::Doctor(api) => match doctor::run(&api) {
            Ok(code) => return code,
            Err(error) => Err(error),
        },
        Command::Sites { command } => match command.run() {
            Ok(code) => return code,
            Err(error) => Err(error),
        },
        Command::Certificates { command } => command.run(),
        Command::Warm(warm) => warm.run(),
        Command::Usage(usage) => usage.run(),
        Command::Top(top) => top.run(),
        Command::Explain(explain) => explain.run(),
        Command::Requests(requests) => requests.run(),
        Command::Purge(purge) => purge.run(),
        Command::Purges { command } => command.run(),
        Command::Hash(hash) => hash.run(),
        Command::Sign(sign) => sign.run(),
        Command::Tokens { command } => command.run(env),
        Command::Tunnels { command } => command.run(),
        Command::Backup(backup) => backup.run(),
        Command::Restore(restore) => restore.run(env),
        Command::Healthy(api) => api.get("/readyz").map(|_| ()),
        Command::Completions { shell } => command::print_completions(Arguments::command(), shell),
        Command::Man { dir } => command::write_man_pages(Arguments::command(), &dir),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Ignore a closed standard error: the exit code also reports the failure.
            let _ = writeln!(io::stderr(), "control-plane: {}", error_chain(&*error));
            ExitCode::from(if error.is::<purge::IncompletePurge>() {
                INCOMPLETE
            } else {
                FAILED
            })
        }
    }
}

fn limit_parameter(limit: Option<u16>) -> String {
    limit.map_or_else(String::new, |limit| format!("&limit={limit}"))
}

fn serve(
    arguments: &ServeArguments,
    env: impl Iterator<Item = (OsString, OsString)>,
) -> anyhow::Result<()> {
    init_telemetry("info", "RUST_LOG", false)?;
    // A node reads no file without --config, so that installing a package does not change its configuration.
    let source = arguments.source(true);
    if let Some(notice) = source.notice() {
        tracing::warn!("{notice}");
    }
    let takes_over = arguments.take_over;
    let arguments = arguments.clone();
    let env = env.collect::<Vec<_>>();
    let others =
        settings::ignored_variables::<ConfigFile>(ENV_PREFIX, settings_of(env.iter().cloned()));
    if !others.is_empty() {
        tracing::warn!(
            variables = others.join(", "),
            "{}",
            settings::IGNORED_VARIABLES
        );
    }
    // The node reports an invalid file when it loads it.
    if let (Ok(file), _) = settings::tolerating(|| arguments.file(env.iter().cloned())) {
        create_files_for_owner(&file.node.data_dir)?;
    }
    let load: Load = Arc::new(move || {
        let (loaded, mistakes) = settings::tolerating(|| arguments.read(env.iter().cloned()));
        for mistake in mistakes.iter().filter(|_| loaded.is_ok()) {
            tracing::warn!(%mistake, "{}", settings::TOLERATED);
        }
        if let Some(file) = source.path().filter(|_| loaded.is_ok()) {
            tracing::info!(?file, "configuration loaded");
        }
        loaded
    });
    // Take the sockets from systemd before any thread starts, because they are passed in environment variables.
    let activated = sockets::activated()?;
    tokio::runtime::Runtime::new()?.block_on(process::run(load, activated, takes_over))
}

/// Checks a configuration, and with a `cluster` previews its sites there.
fn check(
    mut arguments: ServeArguments,
    env: impl Iterator<Item = (OsString, OsString)>,
    cluster: Option<&Api>,
) -> anyhow::Result<()> {
    let source = arguments.select_file();
    let env: Vec<_> = env.collect();
    let (mut file, config) = arguments.read(env.iter().cloned())?;
    file.site.clone_from(&config.sites);
    if let geo::Database::File(path) = &config.database {
        geo::GeoDb::open(path).context("geo.database")?;
    }
    file.node.id = Some(config.id.to_string());
    // The output must not contain secrets, because operators share it.
    file.webhook.hide();
    file.site.iter_mut().for_each(site::Site::hide_secrets);
    let mut text = source.comment();
    text.push_str(&settings::to_toml(&file)?);
    text.extend(settings::ignored_variables_comment::<ConfigFile>(
        ENV_PREFIX,
        settings_of(env.into_iter()),
    ));
    let secret_file = file.cluster.secret_file.as_deref();
    let mut warnings = Vec::from_iter(secret_file.and_then(crypto::secret::permission_warning));
    warnings.extend(config.unused_store().map(|dir| {
        format!(
            "`store` names an etcd, but {} has a store: move it with `control-plane restore --from-embedded`, or delete it",
            dir.display()
        )
    }));
    warnings.extend(config.sites.iter().flat_map(site::Site::named_warnings));
    if let Some(remark) = config.secret.describe_source() {
        text.push_str(&format!("\n# {remark}\n"));
    }
    text.extend(config.sites.iter().map(site::Site::describe_as_comments));
    // Warnings also go to standard error, because scripts discard the output.
    for warning in &warnings {
        let _ = writeln!(io::stderr(), "control-plane: warning: {warning}");
    }
    print(&(text + &settings::verdict(&warnings)))?;
    cluster.map_or(Ok(()), |api| {
        preview::check_file(api, config.id.to_string(), config.sites)
    })
}

/// Asks a question on the terminal, and returns whether the answer is yes.
fn confirm(question: &str) -> anyhow::Result<bool> {
    write!(io::stderr(), "{question} [y/N] ")?;
    let mut input = String::new();
    io::stdin().read_line(&mut input)?;
    Ok(matches!(
        input.trim().to_ascii_lowercase().as_str(),
        "y" | "yes"
    ))
}

/// Reads a file, or standard input for "-". If it is too large, the error suggests splitting it into several `parts`.
fn text_of(path: &Path, bytes_max: u64, parts: &str) -> anyhow::Result<String> {
    let read = if path == Path::new("-") {
        text::from_reader(io::stdin().lock(), bytes_max)
    } else {
        text::read(path, bytes_max)
    };
    read.map_err(|error| match error.kind() {
        io::ErrorKind::FileTooLarge => anyhow!("{error}: split it into several {parts}"),
        _ => error.into(),
    })
    .with_context(|| path.display().to_string())
}

#[expect(
    clippy::disallowed_methods,
    reason = "a command has one thread, and no runtime to hold up"
)]
fn pause(time: Duration) {
    std::thread::sleep(time);
}

fn now_ms() -> u64 {
    Clock::system().unix_ms()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asserts that the text fits an 80-column terminal.
    pub(super) fn assert_fits(text: &str) {
        for line in text.lines() {
            let width = line.chars().count();
            assert!(width <= 80, "{width} {line:?}");
        }
    }

    #[test]
    fn api_options_work_before_the_command() {
        for (given, expected) in [
            ("--api U nodes", "nodes --api U"),
            ("--api U nodes drain a", "nodes drain a --api U"),
            (
                "--json --api=U --api-ca C --token-file T sites list",
                "sites list --json --api=U --api-ca C --token-file T",
            ),
            ("--api U nodes drain -- a", "nodes drain --api U -- a"),
            ("doctor --api U", "doctor --api U"),
        ] {
            let words = |text: &str| -> Vec<OsString> {
                let words = std::iter::once("control-plane").chain(text.split(' '));
                words.map(OsString::from).collect()
            };
            let moved = api_options_last(words(given));
            assert_eq!(moved, words(expected));
            Arguments::try_parse_from(moved).unwrap();
        }
        let incomplete = vec![OsString::from("control-plane"), OsString::from("--api")];
        assert_eq!(api_options_last(incomplete.clone()), incomplete);
    }

    #[test]
    fn flags_set_their_config_keys() {
        let arguments = Arguments::try_parse_from([
            "control-plane",
            "serve",
            "--id",
            "cp",
            "--http",
            "127.0.0.1:0",
            "--seed",
            "a:1",
            "--seed",
            "b:2",
            "--secret-file",
            "s",
            "--site",
            "*.a.test=http://o:80",
            "--site",
            "https://WWW.b.test/=localhost:3000",
        ])
        .unwrap();
        let Command::Serve(arguments) = arguments.command else {
            panic!("expected the serve command");
        };
        let file: ConfigFile =
            settings::load(None, ENV_PREFIX, [].into_iter(), arguments.flags()).unwrap();
        assert_eq!(file.node.id.as_deref(), Some("cp"));
        assert_eq!(file.listen.http, "127.0.0.1:0".parse().unwrap());
        assert_eq!(file.listen.gossip.port(), 7946);
        assert_eq!(file.cluster.seeds, ["a:1", "b:2"]);
        assert_eq!(file.site[0].name, "a.test");
        assert_eq!(file.site[0].hosts, ["*.a.test"]);
        assert!(file.site[0].check().is_ok());
        let copied = file.site[1].validated().unwrap();
        assert_eq!(copied.name, "www.b.test");
        assert_eq!(copied.hosts, ["www.b.test"]);
        assert_eq!(copied.origins[0].url, "http://localhost:3000");
    }

    #[test]
    fn every_command_has_a_man_page_and_help_text() {
        let dir = tempfile::tempdir().unwrap();
        command::write_man_pages(Arguments::command(), dir.path()).unwrap();
        let page = |name: &str| {
            let path = dir.path().join(format!("{name}.1"));
            std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{name}: {e}"))
        };
        let root = page("control-plane");
        for words in ["Exit codes", "tokens", "serve", "completions"] {
            assert!(root.contains(words), "{words}: {root}");
        }
        let create = page("control-plane-tokens-create");
        assert!(create.contains("It is shown once"), "{create}");
        assert!(create.contains("expires"), "{create}");
        // `--token` must stay hidden: every user of the machine can see a token on a command line.
        assert!(!create.contains("\\-\\-token\\fR "), "{create}");
        fn all(command: &clap::Command) {
            for sub in command.get_subcommands() {
                assert!(
                    sub.get_about().is_some(),
                    "{} has no help text",
                    sub.get_name()
                );
                for argument in sub.get_arguments().filter(|a| !a.is_hide_set()) {
                    let says = argument.get_help().is_some();
                    assert!(
                        says,
                        "{} {} has no help text",
                        sub.get_name(),
                        argument.get_id()
                    );
                }
                all(sub);
            }
        }
        all(&Arguments::command());
        Arguments::command().debug_assert();
    }

    #[test]
    fn every_shell_has_completions() {
        for shell in [
            clap_complete::Shell::Bash,
            clap_complete::Shell::Zsh,
            clap_complete::Shell::Fish,
        ] {
            let mut text = Vec::new();
            let mut command = Arguments::command();
            clap_complete::generate(shell, &mut command, "control-plane", &mut text);
            let text = String::from_utf8(text).unwrap();
            for words in ["tokens", "rotate", "grace", "watch"] {
                assert!(text.contains(words), "{shell}: {words}");
            }
        }
    }
}
