//! Getting started: every command in README.md and the first pages of the manual, and the responses that they and
//! `cargo lab` promise.

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use harness::{
    doubles::origin::{MockResponse, Origin, Script},
    external::browser::headless,
    nodes::process::{Binaries, Process, checkout, eventually, free_port, is_free, run},
};

use crate::installed;

const PAGES: [&str; 3] = ["README.md", "docs/quick-start.md", "docs/cluster.md"];
/// Every line of these pages' shell blocks, without comments, and every inline command, with the file that runs it.
const COMMANDS: [(&str, &str); 26] = [
    ("cargo lab", HERE),
    ("cargo lab --help", HERE),
    ("cargo test --workspace --locked", ".ci/run"),
    ("docker compose up -d --build", ".ci/run"),
    (
        "ORIGIN=https://your-site docker compose up -d --build",
        ".ci/run",
    ),
    (
        "cargo install --locked --target-dir skerry-build --git REPOSITORY edge-node control-plane",
        ".ci/release-from-git",
    ),
    (
        "sudo setcap cap_net_bind_service=+ep /usr/local/bin/edge-node",
        ".ci/release",
    ),
    ("edge-node --origin http://localhost:3000", ON_MACHINES),
    (
        "curl -si http://localhost:8080/ | grep cache-status",
        ON_MACHINES,
    ),
    (
        "edge-node --origin http://localhost:3000 --host www.example.com --https :443 --acme-contact you@example.com",
        ON_MACHINES,
    ),
    ("edge-node --origin /srv/www", ON_MACHINES),
    ("edge-node purge --all", ON_MACHINES),
    ("apt install -y skerry-control", ".ci/release"),
    ("apt install -y skerry-edge", ".ci/release"),
    ("systemctl enable --now control-plane", ".ci/release"),
    ("systemctl enable --now edge-node", ".ci/release"),
    ("systemctl reload control-plane", ".ci/release"),
    ("systemctl stop edge-node", ".ci/release"),
    (
        "mv /etc/cdn/edge.toml /etc/cdn/standalone.toml",
        ".ci/release",
    ),
    ("control-plane check", ON_MACHINES),
    (
        "control-plane sites apply -f /etc/cdn/sites.toml",
        ON_MACHINES,
    ),
    ("control-plane nodes invite --uses 3", ON_MACHINES),
    ("edge-node join TOKEN --no-start --dns :53", ON_MACHINES),
    ("control-plane dns", ON_MACHINES),
    ("control-plane doctor", ON_MACHINES),
    ("control-plane nodes --watch", ON_MACHINES),
];
const HERE: &str = "tests/e2e/docs/readme.rs";
const ON_MACHINES: &str = "tests/e2e/docs/readme.py";
const SECRET: &str = "head -c 32 /dev/urandom | base64 > secret && chmod 600 secret";

/// Reads a page of the manual.
fn page(path: &str) -> String {
    fs::read_to_string(checkout().join(path)).unwrap()
}

/// Returns the contents of a page's code blocks in `language`.
fn blocks(page: &str, language: &str) -> Vec<String> {
    let fence = format!("```{language}\n");
    let blocks = page.split(&fence).skip(1);
    blocks
        .map(|rest| rest.split("```").next().unwrap().to_owned())
        .collect()
}

/// Returns the path of the cargo that runs the tests.
fn cargo() -> PathBuf {
    let cargo = std::env::var_os("CARGO");
    cargo.unwrap_or_else(|| "cargo".into()).into()
}

/// Strips the comment from a shell line.
fn command(line: &str) -> &str {
    line.split(" #").next().unwrap_or_default().trim()
}

/// Runs a shell line with both programs in `PATH`, and returns its output.
async fn shell(line: &str, directory: &Path) -> Result<String> {
    let mut process = started("shell", directory, &[], line).await?;
    let status = process.wait().await?;
    let output = process.log().tail(usize::MAX).join("\n");
    ensure!(status.success(), "{line}: {status}\n{output}");
    Ok(output)
}

/// Starts a shell line in `directory`, with these environment variables and both programs in `PATH`.
async fn started(
    name: &str,
    directory: &Path,
    settings: &[(&str, String)],
    line: &str,
) -> Result<Process> {
    let programs = Binaries::find().await?;
    let mut path = std::env::var_os("PATH").unwrap_or_default();
    for program in [&programs.edge_node, &programs.control_plane] {
        let directory = program
            .parent()
            .context("the program has no parent directory")?;
        path = [directory.as_os_str(), &path].join(OsStr::new(":"));
    }
    let path = path.to_string_lossy();
    let settings = settings.iter().map(|(name, value)| (*name, value.as_str()));
    let settings: Vec<_> = settings.chain([("PATH", &*path)]).collect();
    let line = format!("cd '{}' && {line}", directory.display());
    Process::start(name, Path::new("/bin/sh"), &["-c", &line], &settings)
}

#[test]
fn every_readme_command_is_covered_by_a_test() {
    let pages = PAGES.map(page).concat();
    let blocks = blocks(&pages, "sh");
    let lines = blocks.iter().flat_map(|block| block.lines()).map(command);
    let sentences = pages.split("```").step_by(2);
    let quoted = sentences.flat_map(|text| text.split('`').skip(1).step_by(2));
    let is_command = |text: &&str| {
        let programs = ["cargo ", "sudo ", "edge-node ", "control-plane "];
        programs.iter().any(|program| text.starts_with(program))
    };
    let lines = lines.chain(quoted.filter(is_command));
    let documented: BTreeSet<&str> = lines.filter(|line| !line.is_empty()).collect();
    let tried: BTreeSet<&str> = COMMANDS.iter().map(|(line, _)| *line).collect();
    assert_eq!(documented, tried);
    for (line, file) in COMMANDS {
        assert!(checkout().join(file).exists(), "{line}: {file}");
    }
}

#[tokio::test]
#[cfg_attr(
    not(feature = "external"),
    ignore = "needs Python, Pebble, curl, dig and ip"
)]
async fn one_edge_and_a_cluster_run_as_printed() {
    let programs = Binaries::find().await.unwrap();
    let output = tokio::process::Command::new(installed("python3"))
        .arg(checkout().join(ON_MACHINES))
        .args([&programs.edge_node, &programs.control_plane])
        .output()
        .await
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
}

#[tokio::test]
async fn both_programs_contain_the_allocator_options() {
    for program in ["edge-node", "control-plane"] {
        let line = format!("env MALLOC_CONF=confirm_conf:true {program} --version");
        let output = shell(&line, checkout()).await.unwrap();
        assert!(
            output.contains("Set conf value: dirty_decay_ms:1000"),
            "{output}"
        );
    }
}

#[tokio::test]
async fn lab_help_needs_no_build() {
    let line = format!("'{}' lab --help", cargo().display());
    let help = shell(&line, checkout()).await.unwrap();
    for flag in ["--edges", "--origin", "--no-delay"] {
        assert!(help.contains(flag), "{help}");
    }
    assert!(!help.contains("Compiling tests"), "{help}");
}

/// Returns what each program prints after its name and version number for `--version`.
async fn version_suffixes() -> Vec<String> {
    let programs = Binaries::find().await.unwrap();
    let mut suffixes = Vec::new();
    for (name, program) in [
        ("edge-node", &programs.edge_node),
        ("control-plane", &programs.control_plane),
    ] {
        let (_, version) = run(program, &["--version"], &[]).await.unwrap();
        let rest = version.strip_prefix(&format!("{name} {}", env!("CARGO_PKG_VERSION")));
        suffixes.push(rest.unwrap_or_else(|| panic!("{version}")).to_owned());
    }
    suffixes
}

#[tokio::test]
async fn programs_print_their_name_and_version() {
    version_suffixes().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "external"), ignore = "needs git")]
async fn programs_name_the_commit_that_they_were_built_from() {
    installed("git");
    assert!(
        checkout().join(".git").exists(),
        "this test needs a git checkout"
    );
    for suffix in version_suffixes().await {
        let commit = suffix
            .strip_prefix(" (")
            .and_then(|rest| rest.strip_suffix(')'));
        let (hash, date) = commit.unwrap().split_once(' ').unwrap();
        let hash = hash.trim_end_matches("-dirty");
        assert!(hash.len() >= 10 && hash.bytes().all(|b| b.is_ascii_hexdigit()));
        assert_eq!(date.len(), "2026-12-24".len(), "{suffix}");
    }
}

/// A line that `cargo lab` prints: a command, and its claim about the response.
struct LabCommand {
    command: String,
    claim: Option<String>,
}

/// Returns a base port with enough free ports around it for three edges and a control plane.
fn base_port() -> u16 {
    let needed = [7900, 7946, 7951, 7952, 7953, 7971, 7972, 7973];
    let needed = needed
        .into_iter()
        .chain(8081..=8083)
        .chain([8088, 9091, 9092, 9093]);
    let needed: Vec<u16> = needed.collect();
    loop {
        let base = free_port();
        // The same offsets as in `Ports::at`.
        let mut ports = needed.iter().map(|port| port - 7900 + (base - 181));
        if (13_000..30_000).contains(&base) && ports.all(is_free) {
            return base;
        }
    }
}

/// Runs `cargo lab` as in the README, but on other ports. The requests are sent in order, without pauses.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: builds and runs `cargo lab`"]
async fn the_lab_behaves_as_documented() {
    installed("curl");
    let port = base_port();
    let line = format!(
        "cd '{}' && exec '{}' lab --base-port {port}",
        checkout().display(),
        cargo().display()
    );
    let mut lab = Process::start("lab", Path::new("/bin/sh"), &["-c", &line], &[]).unwrap();
    // Wait for the lab to start, which takes minutes if it must be built first.
    while lab.log().matching("Ctrl-C ends it").is_empty() {
        let ended = lab.try_wait().unwrap();
        assert!(ended.is_none(), "{ended:?}: {:?}", lab.log().tail(20));
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // Skip cargo's build output.
    let output: Vec<String> = lab.log().tail(100);
    let begins = output.iter().position(|line| line.starts_with("Starting "));
    let lines = output[begins.unwrap()..]
        .iter()
        .filter_map(|line| line.strip_prefix("  "));
    let commands = lines.filter(|line| {
        ["curl ", "dig ", "control-plane "]
            .iter()
            .any(|program| line.contains(program))
    });
    let claimed = commands.map(|line| LabCommand {
        command: command(line).to_owned(),
        claim: line.split_once(" # ").map(|(_, claim)| claim.to_owned()),
    });
    let claimed: Vec<LabCommand> = claimed.collect();
    let claims = claimed.iter().filter(|line| line.claim.is_some()).count();
    assert!(claims >= 8, "{output:#?}");

    let here = checkout();
    let mut sum = String::new();
    for LabCommand { command, claim } in claimed {
        let response = shell(&command, here).await.unwrap();
        let has = |part: &str| response.to_lowercase().contains(part);
        let place = format!("location: http://localhost:{}", port + 1);
        let is_true = match claim.as_deref() {
            None => response.len() > 50,
            Some("a miss: from the origin, by the fastest route") => {
                has("fwd=uri-miss") && has("detail=\"home:edge-2\"")
            }
            Some("for a visitor in Germany") => response.trim() == "127.0.8.1",
            Some("for a visitor in the USA") => response.trim() == "127.0.8.2",
            Some("a hit") => has("; hit;"),
            Some("a miss: from the peer edge-1") => {
                has("fwd=uri-miss") && has("detail=\"peer:edge-1\"")
            }
            Some("48 MiB, through the cluster in pieces") => {
                response.split(' ').next().unwrap().clone_into(&mut sum);
                sum.len() == 64
            }
            Some("the same") => response.starts_with(&sum),
            Some("421: no site has this host") => has(" 421 "),
            Some("307 to the nearest edge") => {
                has(" 307 ") && has(&format!("location: http://localhost:{port}/"))
            }
            Some("307 for a visitor in the USA") => has(" 307 ") && has(&place),
            Some(other) => panic!("no check for the claim {other:?}"),
        };
        assert!(is_true, "{command}   # {claim:?}\n{response}");
    }

    // Run the manual's `nodes --watch` command against this lab's API port.
    let api = format!("--api http://127.0.0.1:{}", port - 181);
    let watch = format!("timeout 2 control-plane nodes --watch {api} || true");
    let nodes = shell(&watch, here).await.unwrap();
    assert!(
        (1..=3).all(|n| nodes.contains(&format!("edge-{n}"))),
        "{nodes}"
    );
    the_demo_site_tells_the_truth(port).await;
    assert!(lab.terminate().await.unwrap().success());
}

/// Checks that the demo page reports a fetch through the shield on the first visit and a cache hit on the second.
async fn the_demo_site_tells_the_truth(port: u16) {
    let chromium = installed("chromium");
    for expected in ["fetched it through", "served it from its own cache"] {
        let profile = tempfile::tempdir().unwrap();
        let profile = format!("--user-data-dir={}", profile.path().display());
        let url = format!("http://localhost:{port}/");
        let mut args = headless();
        args.extend(["--virtual-time-budget=5000", "--dump-dom", &profile, &url]);
        let (_, page) = run(&chromium, &args, &[]).await.unwrap();
        assert!(page.contains(expected), "{expected}: {page}");
    }
    // A browser sends this header on reload, and still gets the cached page.
    let reload = format!("curl -sI -H 'Cache-Control: max-age=0' http://localhost:{port}/");
    let response = shell(&reload, checkout()).await.unwrap();
    assert!(response.contains("; hit;"), "{response}");
}

/// Without flags for the public, an edge must not be reachable from other machines.
#[tokio::test]
async fn one_edge_listens_on_loopback_and_stores_its_data_in_the_current_directory() {
    let dir = tempfile::tempdir().unwrap();
    let check = "edge-node check --origin http://localhost:3000";
    let checked = shell(check, dir.path()).await.unwrap();
    assert!(checked.contains("http = \"127.0.0.1:8080\""), "{checked}");
    assert!(checked.contains("data_dir = \"./data\""), "{checked}");
}

/// Returns the configuration files for a manually configured cluster, with their names.
fn files_by_hand() -> Vec<(String, String)> {
    let blocks = blocks(&page("docs/reference/deployment.md"), "toml").into_iter();
    // Each TOML block starts with its file name: `# edge.toml, on each …`.
    let named = blocks.filter_map(|block| {
        let name = block.strip_prefix("# ")?.split(',').next()?.to_owned();
        name.ends_with(".toml").then_some((name, block))
    });
    named.collect()
}

#[tokio::test]
async fn the_documented_cluster_config_files_are_valid() {
    let dir = tempfile::tempdir().unwrap();
    shell(SECRET, dir.path()).await.unwrap();
    let secret = dir.path().join("secret").display().to_string();
    for (name, text) in files_by_hand() {
        let text = text.replace("/etc/cdn/secret", &secret);
        fs::write(dir.path().join(name), text).unwrap();
    }
    let edge = shell("edge-node check --config edge.toml", dir.path());
    let edge = edge.await.unwrap();
    assert!(edge.contains("id = \"fra-1\"") && edge.contains("memory = \"1GiB\""));
    let check = "control-plane check --config control-plane.toml";
    let control = shell(check, dir.path()).await.unwrap();
    assert!(control.contains("id = \"control\""), "{control}");
}

#[test]
fn every_example_configuration_turns_public_reading_off() {
    for path in [
        "docs/tutorial.md",
        "docs/reference/deployment.md",
        "install.sh",
        "deploy/debian/postinst",
        "deploy/control-plane.toml",
        "deploy/compose/first/config/control-plane.toml",
        "deploy/kubernetes.yaml",
    ] {
        let text = page(path).replace("\\n", "\n");
        let mut lines = text.lines().map(str::trim);
        assert!(
            lines.any(|line| line.starts_with("public_read = false")),
            "{path}"
        );
    }
}

/// An edge and a control plane with the example files share neither a port nor a directory.
#[test]
fn both_programs_can_run_on_one_machine_without_conflicts() {
    let shipped = |name: &str| fs::read_to_string(checkout().join("deploy").join(name)).unwrap();
    let by_hand = |name: &str| {
        let found = files_by_hand().into_iter().find(|(found, _)| found == name);
        found.unwrap_or_else(|| panic!("{name}")).1
    };
    for (edge, control) in [
        (by_hand("edge.toml"), by_hand("control-plane.toml")),
        (shipped("edge.toml"), shipped("control-plane.toml")),
    ] {
        let edge: edge_node::config::ConfigFile = toml::from_str(&edge).unwrap();
        let control: control_plane::config::ConfigFile = toml::from_str(&control).unwrap();
        let at = &edge.listen;
        let there = &control.listen;
        let mut ports = vec![at.http, at.peer, at.gossip, at.admin];
        ports.extend(at.https);
        ports.extend([there.http, there.gossip, there.steer]);
        ports.extend(there.steer_https);
        let different: BTreeSet<u16> = ports.iter().map(|at| at.port()).collect();
        assert_eq!(different.len(), ports.len(), "{ports:?}");
        assert_ne!(edge.node.data_dir, control.node.data_dir);
    }
}

/// A control plane in a container loses whatever it writes outside a volume. Operators keep their
/// `control-plane.toml` when they upgrade, and the first preview's file uses a different directory.
#[test]
fn docker_compose_has_a_volume_for_the_data_of_each_control_plane() {
    let read = |name: &str| fs::read_to_string(checkout().join(name)).unwrap();
    let compose = read("docker-compose.yml");
    let shipped: control_plane::config::ConfigFile =
        toml::from_str(&read("deploy/control-plane.toml")).unwrap();
    for data_dir in [&*shipped.node.data_dir, Path::new("/var/lib/cdn")] {
        let volume = format!("- control-plane-data:{}", data_dir.display());
        let is_there = |line: &str| line.split(" #").next() == Some(&*volume);
        assert!(compose.lines().map(str::trim).any(is_there), "{volume}");
    }
}

/// Tests `docker-compose.yml` without containers: its control plane script, plus an edge with the same settings as
/// its edges.
#[tokio::test]
#[cfg_attr(not(feature = "external"), ignore = "needs curl")]
async fn docker_compose_can_serve_a_custom_origin() {
    installed("curl");
    let compose = fs::read_to_string(checkout().join("docker-compose.yml")).unwrap();
    for part in [
        "ORIGIN: ${ORIGIN:-}",
        "host.docker.internal:host-gateway",
        "./deploy/control-plane.sh:/control-plane.sh:ro",
    ] {
        assert!(compose.contains(part), "{part}");
    }
    let dir = tempfile::tempdir().unwrap();
    shell(SECRET, dir.path()).await.unwrap();
    let secret = dir.path().join("secret").display().to_string();
    let config = checkout().join("deploy/control-plane.toml");
    let script = checkout().join("deploy/control-plane.sh");
    let with_origin = |origin: &str, verb: &str| {
        format!(
            "exec env ORIGIN='{origin}' CONTROL_PLANE_CLUSTER__SECRET_FILE='{secret}' sh '{}' {verb} --config '{}'",
            script.display(),
            config.display()
        )
    };

    // The origin URL and host that each value of `ORIGIN` results in.
    for (origin, url, host) in [
        ("", "http://origin:80", "origin"),
        (
            "https://www.example.com/",
            "https://www.example.com",
            "www.example.com",
        ),
        (
            "http://localhost:3000",
            "http://host.docker.internal:3000",
            "localhost:3000",
        ),
        (
            "http://127.0.0.1",
            "http://host.docker.internal",
            "127.0.0.1",
        ),
        (
            "http://host.docker.internal:3000",
            "http://host.docker.internal:3000",
            "host.docker.internal:3000",
        ),
    ] {
        let check = with_origin(origin, "check");
        let checked = shell(&check, dir.path()).await.unwrap();
        assert!(checked.contains(&format!("\"{url}\"")), "{checked}");
        let host = format!("origin_host = \"{host}\"");
        assert!(checked.contains(&host), "{host}: {checked}");
        let has_header = checked.contains("name = \"X-Forwarded-Host\"");
        assert_eq!(has_header, url.starts_with("https:"), "{checked}");
    }

    // A site that knows only one host name, and redirects to it.
    let at = ([127, 0, 0, 2], 0).into();
    let origin = Origin::start_at(at, None).await.unwrap();
    let login = format!("{}/login", origin.url());
    let to_login = MockResponse::status(302).header("location", login);
    origin.route("/", to_login);
    origin.route_by("/login", |seen| {
        let host = seen.header("host").unwrap_or_default().to_owned();
        Script::from(MockResponse::bytes(host))
    });
    let ports: Vec<u16> = (0..8).map(|_| free_port()).collect();
    let at = |n: usize| format!("127.0.0.1:{}", ports[n]);
    let control = [
        ("CONTROL_PLANE_NODE__DATA_DIR", "control".to_owned()),
        ("CONTROL_PLANE_LISTEN__HTTP", at(0)),
        ("CONTROL_PLANE_LISTEN__GOSSIP", at(1)),
        ("CONTROL_PLANE_LISTEN__STEER", at(2)),
        ("CONTROL_PLANE_ADVERTISE__HTTP", at(0)),
        ("CONTROL_PLANE_ADVERTISE__GOSSIP", at(1)),
        ("CONTROL_PLANE_CLUSTER__SEEDS", at(1)),
    ];
    let edge = [
        ("EDGE_NODE__ID", "edge-frankfurt".to_owned()),
        ("EDGE_NODE__DATA_DIR", "edge".to_owned()),
        ("EDGE_LISTEN__HTTP", at(3)),
        ("EDGE_LISTEN__PEER", at(4)),
        ("EDGE_LISTEN__GOSSIP", at(5)),
        ("EDGE_LISTEN__ADMIN", at(6)),
        ("EDGE_ADVERTISE__PEER", at(4)),
        ("EDGE_ADVERTISE__GOSSIP", at(5)),
        ("EDGE_CLUSTER__SEEDS", at(1)),
        ("EDGE_CLUSTER__CONTROL_PLANE", format!("http://{}", at(0))),
        ("EDGE_CLUSTER__SECRET_FILE", secret.clone()),
        ("EDGE_CACHE__HONOUR_CLIENT_RELOAD", "false".to_owned()),
    ];
    let serve = with_origin(&origin.url(), "serve");
    let edge_config = checkout().join("deploy/edge.toml");
    let serve_edge = format!("exec edge-node --config '{}'", edge_config.display());
    let control = started("control-plane", dir.path(), &control, &serve)
        .await
        .unwrap();
    let edge = started("edge-node", dir.path(), &edge, &serve_edge)
        .await
        .unwrap();
    let visit = format!("curl -sL -D- http://localhost:{}/", ports[3]);
    let response = eventually("the site responds", async || {
        let response = shell(&visit, dir.path()).await?;
        ensure!(response.contains("200 OK"), "{response}");
        Ok(response)
    });
    let response = response.await.unwrap();
    let own = format!("location: http://localhost:{}/login", ports[3]);
    assert!(response.to_lowercase().contains(&own), "{response}");
    let host = origin.address().to_string();
    assert!(
        response.ends_with(&host),
        "the origin gets its own name: {response}"
    );
    for mut process in [edge, control] {
        assert!(process.terminate().await.unwrap().success());
    }
}
