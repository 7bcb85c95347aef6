//! The whole CDN on this machine: `cargo lab` starts a control plane and edges as real processes on
//! loopback in front of a demo origin, with the delays of real distances between them. `tests/lab` builds it first.

#![expect(
    clippy::print_stdout,
    reason = "this is a command; what it says goes to the terminal"
)]

use std::{
    fmt::{self, Write as _},
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    process::ExitCode,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use clap::Parser;
use harness::{
    doubles::origin::{Directory, MockResponse, Origin},
    links::{
        proxy::{Conditions, Proxy},
        region::{REGIONS, Region},
    },
    nodes::{
        cluster::{BASE_PORT, Cluster, EDGES_MAX, EdgeLinks, Node, Plan},
        process::{Binaries, Log, checkout, is_free},
    },
    pattern::Pattern,
};
use runtime::process::shutdown_signal;
use site::Site;

/// Size of the generated download.
const DOWNLOAD_BYTES: u64 = 48 << 20;
/// Its checksum. The content never changes, so a cache from an earlier run stays valid.
const DOWNLOAD_SHA256: &str = "3ba7fa261bdac1c15f771760d606abdebc6dddbb4984389337dcf803ad17b1c6";
/// The hosts of the lab's site. Any other host gets a 421.
const HOSTS: [&str; 5] = [
    "demo.localhost",
    "localhost",
    "127.0.0.1",
    "*.localhost",
    ZONE,
];

/// The zone that the first edge serves.
const ZONE: &str = "cdn.test";
/// The distance of the name server's port below the first edge's.
const DNS_PORT_OFFSET: u16 = 28;

/// Runs the whole CDN on this machine.
#[derive(Parser)]
#[command(name = "cargo lab", bin_name = "cargo lab", term_width = 0)]
struct Arguments {
    /// How many edges, each in a region of its own.
    #[arg(long, default_value_t = 3, value_name = "N")]
    edges: usize,
    /// Put this origin behind them instead of the demo site.
    #[arg(long, value_name = "URL", conflicts_with = "site")]
    origin: Option<String>,
    /// Serve this directory as the origin.
    #[arg(long, value_name = "DIR")]
    site: Option<PathBuf>,
    /// Location of the origin: a region or a city of the lab.
    #[arg(long, value_name = "PLACE", default_value = "Virginia")]
    origin_region: String,
    /// Do not simulate network latency.
    #[arg(long)]
    no_delay: bool,
    /// Port of the first edge; all others follow from it.
    #[arg(long, value_name = "PORT", default_value_t = BASE_PORT,
          value_parser = clap::value_parser!(u16).range(1300..60_000))]
    base_port: u16,
    /// Keep caches and configurations here; a temporary directory otherwise.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Run the programs in this directory; those of target/release if they are current, or else newly built ones.
    #[arg(long, value_name = "DIR")]
    binaries: Option<PathBuf>,
    /// Stop after this many seconds.
    #[arg(long, value_name = "SECONDS")]
    run_for: Option<u64>,
}

impl Arguments {
    /// Whether the user supplied the origin, so that its content is unknown.
    const fn is_custom_origin(&self) -> bool {
        self.origin.is_some() || self.site.is_some()
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    match run(Arguments::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            #[expect(clippy::print_stderr, reason = "an error of a command")]
            {
                eprintln!("lab: {error:#}");
            }
            ExitCode::FAILURE
        }
    }
}

async fn run(arguments: Arguments) -> Result<()> {
    ensure!(
        (1..=EDGES_MAX).contains(&arguments.edges),
        "--edges: 1 to {EDGES_MAX}, not {}",
        arguments.edges
    );
    let place = &arguments.origin_region;
    let origin_region = Region::named(place).with_context(|| {
        let cities: Vec<_> = REGIONS.iter().map(|r| r.city).collect();
        format!(
            "--origin-region: {place:?} is none of {}",
            cities.join(", ")
        )
    })?;
    if let Some(directory) = &arguments.binaries {
        Binaries::use_directory(directory).context("--binaries")?;
    }
    let mut ended = Box::pin(shutdown_signal()?);

    let (origin, site, about) = origin_and_site(&arguments).await?;
    let plan = build_plan(&arguments, site, origin_region)?;
    let mut cluster = plan.prepare().await?;
    check_ports(&cluster, arguments.base_port)?;
    let _public = configure_dns(&cluster).await?;
    println!("Starting a control plane and {} edges …", arguments.edges);
    let outcome = tokio::select! {
        outcome = run_cluster(&mut cluster, &arguments, origin_region, &about) => outcome,
        () = &mut ended => Ok(()),
    };
    println!("Stopping …");
    let stopped = cluster.stop().await;
    drop(origin);
    outcome.and(stopped)
}

/// The cluster that the arguments describe.
fn build_plan(arguments: &Arguments, site: Site, origin_region: Region) -> Result<Plan> {
    let plan = Plan {
        site,
        links: if arguments.no_delay {
            EdgeLinks::Direct
        } else {
            EdgeLinks::Delayed {
                origin: origin_region,
            }
        },
        base_port: Some(arguments.base_port),
        data: arguments
            .data
            .as_ref()
            .map(std::path::absolute)
            .transpose()?,
        ..Plan::new(arguments.edges, "http://replaced.invalid").production_timing()
    };
    // So that requests from this machine can pose as any client.
    let trusted = toml::Value::Array(vec!["127.0.0.0/8".into()]);
    // No GeoIP database has a location for loopback addresses.
    let first_region = plan.regions[0];
    let network = toml::Table::from_iter([
        ("cidr".to_owned(), "127.0.0.0/8".into()),
        ("region".to_owned(), first_region.name.into()),
        ("latitude".to_owned(), first_region.latitude.into()),
        ("longitude".to_owned(), first_region.longitude.into()),
    ]);
    let networks = vec![toml::Value::Table(network)];
    let plan = plan
        .control_setting("steer", "trust_forwarded", trusted)
        .control_setting("geo", "network", networks)
        .control_setting("dns", "zone", ZONE)
        .control_setting("dns", "name_servers", vec!["edge-1.test"])
        // Enough for the lab, and within the file descriptor limit of most systems.
        .edge_setting("limits", "connections", 4_096);
    Ok(plan)
}

/// Makes the first edge a name server, and gives each edge a loopback address of its own for DNS to hand out. Returns the
/// proxies on those addresses.
async fn configure_dns(cluster: &Cluster) -> Result<Vec<Proxy>> {
    cluster.edges[0].configure("listen", "dns", name_server(cluster).to_string())?;
    let mut proxies = Vec::new();
    for (number, edge) in (1..).zip(&cluster.edges) {
        let at = (Ipv4Addr::new(127, 0, 8, number), edge.http.port()).into();
        let to = edge.http.to_string();
        // Some systems have only one loopback address.
        if let Ok(proxy) =
            Proxy::start_at(at, &to, Conditions::default(), Arc::new(|_, _| None)).await
        {
            edge.configure("advertise", "addresses", vec![at.ip().to_string()])?;
            proxies.push(proxy);
        }
    }
    Ok(proxies)
}

fn name_server(cluster: &Cluster) -> SocketAddr {
    (
        Ipv4Addr::LOCALHOST,
        cluster.edges[0].http.port() - DNS_PORT_OFFSET,
    )
        .into()
}

/// Lists DNS queries from two continents.
fn write_queries(text: &mut String, cluster: &Cluster) -> fmt::Result {
    let dig = |subnet| {
        format!(
            "dig @127.0.0.1 -p {} +short +subnet={subnet} {ZONE}",
            name_server(cluster).port()
        )
    };
    let queries = [
        (dig("141.1.1.0/24"), "for a visitor in Germany"),
        (dig("18.0.0.0/24"), "for a visitor in the USA"),
    ];
    write_commands(
        text,
        "Ask DNS for the nearest edge (edge-N is 127.0.8.N):",
        &queries,
    )
}

/// Starts the cluster, prints its description, and monitors it until the run time is over.
async fn run_cluster(
    cluster: &mut Cluster,
    arguments: &Arguments,
    origin_region: Region,
    about: &str,
) -> Result<()> {
    if let Some(control) = &mut cluster.control {
        control.launch()?;
        report_problems(&control.id, &control.log());
        control.ready().await?;
    }
    for edge in &mut cluster.edges {
        edge.launch()?;
        report_problems(&edge.id, &edge.log());
    }
    cluster.update_origin_delays();
    for edge in &mut cluster.edges {
        edge.ready().await?;
    }
    cluster.settled().await?;
    wait_for_routes(cluster, origin_region).await?;
    let tour = Tour::prepare(cluster, arguments).await?;
    println!(
        "{}",
        description(cluster, arguments, origin_region, about, &tour).await?
    );
    let over = async {
        match arguments.run_for {
            Some(seconds) => tokio::time::sleep(Duration::from_secs(seconds)).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        () = over => Ok(()),
        never = watch_exits(cluster) => never,
    }
}

/// Reports each process that exits unexpectedly. The others keep running, as in production.
async fn watch_exits(cluster: &mut Cluster) -> Result<()> {
    let mut reported = Vec::new();
    loop {
        tokio::time::sleep(Duration::from_millis(500)).await;
        for node in cluster.edges.iter_mut().chain(&mut cluster.control) {
            if !reported.contains(&node.id)
                && let Some(status) = node.process().try_wait()?
            {
                println!("[{}] has ended: {status}", node.id);
                reported.push(node.id.clone());
            }
        }
    }
}

async fn origin_and_site(arguments: &Arguments) -> Result<(Option<Origin>, Site, String)> {
    let at: SocketAddr = (Ipv4Addr::LOCALHOST, 0).into();
    let site_at = |url: &str| Site::new("demo", &HOSTS, &[url]);
    if let Some(url) = &arguments.origin {
        let mut site = site_at(url.trim_end_matches('/'));
        // An external origin expects its own host name.
        site.origin_host = url
            .split("://")
            .nth(1)
            .map(|a| a.trim_end_matches('/').to_owned());
        site.check().context("--origin")?;
        return Ok((None, site, url.clone()));
    }
    let (directory, about) = if let Some(root) = &arguments.site {
        ensure!(root.is_dir(), "--site: {} is no directory", root.display());
        let cache_control: fn(&str) -> Option<&'static str> = |_| Some("public, max-age=3600");
        let root = root.canonicalize()?;
        let about = root.display().to_string();
        (
            Directory {
                root,
                cache_control,
            },
            about,
        )
    } else {
        let root = checkout().join("deploy/demo-site");
        ensure!(
            root.is_dir(),
            "{} is missing from the checkout",
            root.display()
        );
        let about = "the demo site, and /download/horizons.bin".to_owned();
        (
            Directory {
                root,
                cache_control: demo_cache_control,
            },
            about,
        )
    };
    let origin = Origin::start_at(at, Some(directory)).await?;
    if arguments.site.is_none() {
        let download = MockResponse::pattern(&download())
            .header("content-type", "application/octet-stream")
            .header("etag", format!("\"{:.16}\"", DOWNLOAD_SHA256))
            .header("cache-control", IMMUTABLE);
        origin.route("/download/horizons.bin", download);
        let sums = MockResponse::bytes(format!("{DOWNLOAD_SHA256}  horizons.bin\n"))
            .header("content-type", "text/plain; charset=utf-8")
            .header("cache-control", IMMUTABLE);
        origin.route("/download/SHA256SUMS", sums);
    }
    let mut site = site_at(&origin.url());
    // The demo site shows how each request was served, so a browser reload must not bypass the cache.
    site.honour_client_reload = arguments.site.is_none().then_some(false);
    Ok((Some(origin), site, about))
}

const IMMUTABLE: &str = "public, max-age=31536000, immutable";

/// Matches deploy/nginx.conf: pages can change, and everything else is immutable.
fn demo_cache_control(path: &str) -> Option<&'static str> {
    Some(if path.ends_with('/') || path.ends_with(".html") {
        "public, max-age=30, stale-while-revalidate=60, stale-if-error=86400"
    } else {
        IMMUTABLE
    })
}

fn download() -> Pattern {
    Pattern::new(1, DOWNLOAD_BYTES)
}

fn check_ports(cluster: &Cluster, base_port: u16) -> Result<()> {
    for node in cluster.nodes() {
        let all = [
            Some(node.http),
            Some(node.admin),
            node.peer,
            node.gossip,
            node.steer,
            Some(name_server(cluster)),
        ];
        if let Some(taken) = all.into_iter().flatten().find(|at| !is_free(at.port())) {
            bail!(
                "port {} for {} is taken; end what holds it, or move the lab: --base-port {}",
                taken.port(),
                node.id,
                base_port.saturating_add(1_000).min(59_999)
            );
        }
    }
    Ok(())
}

/// Prints warnings and errors of a process as they come.
fn report_problems(name: &str, log: &Log) {
    let name = name.to_owned();
    let mut lines = log.follow();
    runtime::spawn(async move {
        use tokio::sync::broadcast::error::RecvError;
        loop {
            match lines.recv().await {
                Ok(line) if line.contains(" WARN ") || line.contains(" ERROR ") => {
                    println!("[{name}] {line}");
                }
                Ok(_) | Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            }
        }
    });
}

/// How long an edge may take to learn what another has cached. It usually takes about a second.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(10);

/// An edge counts as nearest to the origin if its one-way delay is at most this much longer than the shortest.
const NEAR_DELAY: Duration = Duration::from_millis(15);

/// Returns the IDs of the edges that may make the last hop to the origin. Without delays, that is any edge.
fn nearest_to_origin(cluster: &Cluster, origin: Region) -> Vec<&str> {
    let delay = |edge: &Node| {
        let region = edge.region.filter(|_| cluster.origin_link().is_some());
        region.map_or(Duration::ZERO, |region| region.one_way(origin))
    };
    let limit = cluster.edges.iter().map(delay).min().unwrap_or_default() + NEAR_DELAY;
    let nearest = cluster.edges.iter().filter(|edge| delay(edge) <= limit);
    nearest.map(|edge| edge.id.as_str()).collect()
}

/// Waits until the edges have had time to measure their distances to the origin and to tell each other.
async fn wait_for_routes(cluster: &Cluster, origin: Region) -> Result<()> {
    let nearest = nearest_to_origin(cluster, origin);
    let is_right = |last_hop: &serde_json::Value| {
        let why = last_hop["why"].as_str().unwrap_or_default();
        why.contains("from the origin") && nearest.iter().any(|id| last_hop["id"] == *id)
    };
    let begun = tokio::time::Instant::now();
    for edge in cluster.edges.iter().filter(|_| cluster.edges.len() > 1) {
        while begun.elapsed() < ANNOUNCE_TIMEOUT {
            let explained = edge
                .get_admin("/explain?url=http://localhost/")
                .await?
                .json()?;
            let last_hops = explained["homes"]["cluster"].as_array();
            if last_hops.is_some_and(|all| !all.is_empty() && all.iter().all(is_right)) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    Ok(())
}

/// URLs for the printed example requests, prepared so that each behaves as described right away.
struct Tour {
    /// Not cached on any edge.
    uncached: String,
    /// Cached on the first edge.
    cached: String,
    /// Whether the last edge fetches it from the first one rather than from the origin.
    from_peer: bool,
}

impl Tour {
    /// Has the first edge fetch an object, and waits until the last one knows of it.
    async fn prepare(cluster: &Cluster, arguments: &Arguments) -> Result<Self> {
        // Caches from an earlier run may already have every URL without a query.
        let tag = match &arguments.data {
            Some(_) => format!("?{}", rand::random::<u32>()),
            None => String::new(),
        };
        if arguments.is_custom_origin() {
            return Ok(Self {
                uncached: "/".to_owned(),
                cached: "/".to_owned(),
                from_peer: false,
            });
        }
        let new = format!("/style.css{tag}");
        let cached = format!("/images/map.svg{tag}");
        let (first, last) = first_and_last(cluster);
        let mut from_peer = false;
        if first.id != last.id {
            first.get_with(&cached, &[("host", "localhost")]).await?;
            let target = format!("/explain?url=http://localhost{cached}");
            let expected = format!("requested from \"{}\"", first.id);
            let begun = tokio::time::Instant::now();
            while !from_peer && begun.elapsed() < ANNOUNCE_TIMEOUT {
                tokio::time::sleep(Duration::from_millis(100)).await;
                let explained = last.get_admin(&target).await?.json()?;
                let then = explained["then"].as_str().unwrap_or_default();
                from_peer = then.starts_with(&expected);
            }
        }
        Ok(Self {
            uncached: new,
            cached,
            from_peer,
        })
    }
}

/// The first and the last edge.
fn first_and_last(cluster: &Cluster) -> (&Node, &Node) {
    (&cluster.edges[0], &cluster.edges[cluster.edges.len() - 1])
}

/// A command that prints only the response headers.
const CURL_HEADERS: &str = "curl -sD- -o/dev/null";

async fn description(
    cluster: &Cluster,
    arguments: &Arguments,
    origin_region: Region,
    about: &str,
    tour: &Tour,
) -> Result<String> {
    let mut text = String::from("\n");
    let control = cluster
        .control
        .as_ref()
        .context("the lab has a control plane")?;
    let steer = control
        .steer
        .context("the control plane has no steering listener")?;
    writeln!(text, "  origin         {about}, in {}", origin_region.city)?;
    writeln!(
        text,
        "  control plane  http://{}   steering http://{steer}",
        control.http
    )?;
    write_edges(&mut text, cluster, arguments, origin_region)?;
    writeln!(text, "  kept in        {}", cluster.root.display())?;
    write_requests(&mut text, cluster, arguments, tour)?;
    write_queries(&mut text, cluster)?;

    let new = &tour.uncached;
    let steering = format!("http://localhost:{}", steer.port());
    let american = "-H 'X-Forwarded-For: 8.8.8.8'";
    write_commands(
        &mut text,
        "Look at Location:",
        &[
            (
                format!("{CURL_HEADERS} {steering}{new}"),
                "307 to the nearest edge",
            ),
            (
                format!("{CURL_HEADERS} {american} {steering}{new}"),
                "307 for a visitor in the USA",
            ),
        ],
    )?;
    let operator = Binaries::find().await?.control_plane.display();
    let (first, _) = first_and_last(cluster);
    let api = format!("--api http://{}", control.http);
    let admin = first.admin;
    let inside = [
        format!("curl -s http://{admin}/peers"),
        format!("curl -s 'http://{admin}/explain?url=http://localhost{new}'"),
        format!("curl -s http://{admin}/metrics"),
        format!("{operator} nodes {api}"),
        format!("{operator} peers {api} --node {}", first.id),
        format!("{operator} dns {api} --client 8.8.8.8"),
    ];
    let inside = inside.map(|command| (command, ""));
    write_commands(&mut text, "Look inside:", &inside)?;
    match arguments.run_for {
        Some(seconds) => writeln!(text, "Ends in {seconds} s. Warnings and errors follow.")?,
        None => writeln!(text, "Ctrl-C ends it. Warnings and errors follow.")?,
    }
    Ok(text)
}

/// Lists the edges, each with its distance from the origin.
fn write_edges(
    text: &mut String,
    cluster: &Cluster,
    arguments: &Arguments,
    origin_region: Region,
) -> Result<()> {
    for edge in &cluster.edges {
        let region = edge.region.context("every lab edge has a region")?;
        write!(
            text,
            "  {:<14} http://{}   admin http://{}   {}",
            edge.id, edge.http, edge.admin, region.city
        )?;
        if !arguments.no_delay {
            let round_trip = region.one_way(origin_region) * 2;
            write!(text, ", {} ms from the origin", round_trip.as_millis())?;
        }
        text.push('\n');
    }
    Ok(())
}

/// Lists example requests that show where responses come from.
fn write_requests(
    text: &mut String,
    cluster: &Cluster,
    arguments: &Arguments,
    tour: &Tour,
) -> fmt::Result {
    let (first, last) = first_and_last(cluster);
    let at = |node: &Node| format!("http://localhost:{}", node.http.port());
    let here = at(first);
    let there = at(last);
    let Tour {
        uncached: new,
        cached,
        from_peer,
    } = tour;
    let of_peer = format!("a miss: from the peer {}", first.id);
    let mut requests = if arguments.is_custom_origin() {
        vec![
            (format!("{CURL_HEADERS} {here}/"), ""),
            (format!("{CURL_HEADERS} {there}/"), ""),
        ]
    } else {
        vec![
            (
                format!("{CURL_HEADERS} {here}{new}"),
                "a miss: from the origin, by the fastest route",
            ),
            (format!("{CURL_HEADERS} {here}{new}"), "a hit"),
        ]
    };
    if *from_peer {
        requests.push((format!("{CURL_HEADERS} {there}{cached}"), &of_peer));
    }
    if !arguments.is_custom_origin() {
        let download = format!("curl -s {there}/download/horizons.bin | sha256sum");
        let sum = format!("curl -s {here}/download/SHA256SUMS");
        requests.push((download, "48 MiB, through the cluster in pieces"));
        requests.push((sum, "the same"));
    }
    requests.push((
        format!("{CURL_HEADERS} -H 'Host: elsewhere.test' {here}/"),
        "421: no site has this host",
    ));
    let open = if arguments.is_custom_origin() {
        "is the site"
    } else {
        "is a small site that explains how it reached you"
    };
    let heading = format!("\n{here}/ {open}. Or look at Cache-Status:");
    write_commands(text, &heading, &requests)
}

/// Lists commands, each with what it shows.
fn write_commands(text: &mut String, heading: &str, commands: &[(String, &str)]) -> fmt::Result {
    writeln!(text, "{heading}")?;
    let width = commands.iter().map(|(command, _)| command.len()).max();
    for (command, claim) in commands {
        match *claim {
            "" => writeln!(text, "  {command}")?,
            claim => writeln!(text, "  {command:<0$}  # {claim}", width.unwrap_or(0))?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{
        io::Write as _,
        process::{Command, Stdio},
    };

    use super::*;

    #[test]
    fn the_checksum_matches_the_download() {
        let mut child = Command::new("sha256sum")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        child
            .stdin
            .take()
            .unwrap()
            .write_all(&download().bytes())
            .unwrap();
        let output = child.wait_with_output().unwrap();
        let stdout = String::from_utf8(output.stdout).unwrap();
        assert_eq!(stdout.split(' ').next(), Some(DOWNLOAD_SHA256));
    }

    #[test]
    fn the_help_matches_that_of_the_launcher() {
        use clap::CommandFactory;
        let mut command = Arguments::command();
        command.build();
        let help = command.render_help().to_string();
        assert_eq!(help, include_str!("../../lab/help.txt"));
    }
}
