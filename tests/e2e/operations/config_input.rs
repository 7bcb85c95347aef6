//! Config as operators type it and editors save it: it is either read as intended, or the error says how to write it.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use anyhow::ensure;
use harness::nodes::{
    cluster::{Cluster, Plan, write_secret},
    process::{Binaries, eventually, run},
};
use tempfile::TempDir;
use tokio::time::Instant;
use toml::{Table, Value};

use crate::{SECOND, started};

const SITE: &str =
    "[[site]]\nname = 'a'\nhosts = ['a.example']\norigins = ['http://127.0.0.1:9']\n";

/// Both programs, and a directory with a secret.
struct Fixture {
    programs: &'static Binaries,
    dir: TempDir,
}

/// The result of `check`.
struct CheckResult {
    is_accepted: bool,
    output: String,
}

impl CheckResult {
    fn config(&self) -> Table {
        assert!(self.is_accepted, "{}", self.output);
        self.output.parse().expect("a configuration")
    }
}

impl Fixture {
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        write_secret(&dir.path().join("secret")).unwrap();
        let programs = Binaries::find().await.unwrap();
        Self { programs, dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    async fn edge(&self, file: impl AsRef<[u8]>, env: &[(&str, &str)]) -> CheckResult {
        let config = self.write_config(file.as_ref());
        let env = [&[("EDGE_NODE__ID", "edge-1")][..], env].concat();
        let args = ["check", "--config", config.to_str().unwrap()];
        run_check(&self.programs.edge_node, &args, &env).await
    }

    async fn control_plane(&self, file: impl AsRef<[u8]>, env: &[(&str, &str)]) -> CheckResult {
        let config = self.write_config(file.as_ref());
        let secret = self.path("secret");
        let config = config.to_str().unwrap();
        let secret = secret.to_str().unwrap();
        let args = ["check", "--config", config, "--secret-file", secret];
        let env = [&[("CONTROL_PLANE_NODE__ID", "control")][..], env].concat();
        run_check(&self.programs.control_plane, &args, &env).await
    }

    fn write_config(&self, file: &[u8]) -> PathBuf {
        let path = self.path("node.toml");
        fs::write(&path, file).unwrap();
        path
    }
}

async fn run_check(program: &Path, args: &[&str], env: &[(&str, &str)]) -> CheckResult {
    let (status, output) = run(program, args, env).await.unwrap();
    CheckResult {
        is_accepted: status.success(),
        output,
    }
}

/// Starts edges with the same cluster name and seeds, each with its own secret file content.
async fn with_secrets(secrets: &[&[u8]]) -> Cluster {
    let mut plan = Plan::new(secrets.len(), "http://127.0.0.1:9");
    plan.control_plane = false;
    let mut cluster = plan.prepare().await.unwrap();
    for (edge, secret) in cluster.edges.iter_mut().zip(secrets) {
        let file = cluster.root.join(format!("secret-of-{}", edge.id));
        fs::write(&file, secret).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        let path = file.to_str().unwrap();
        edge.configure("cluster", "secret_file", path).unwrap();
        edge.launch().unwrap();
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn different_secrets_with_the_same_comment_do_not_form_a_cluster() {
    let cluster = with_secrets(&[
        b"# secret of the cluster\n11111111111111111111111111111111\n",
        b"# secret of the cluster\n22222222222222222222222222222222\n",
    ])
    .await;
    let seed = &cluster.edges[0];
    eventually("the other edge's datagrams are refused", async || {
        let rejected = ["result=\"rejected\""];
        let count = seed
            .metric("edge_gossip_datagrams_total", &rejected)
            .await?;
        ensure!(count >= 10.0, "{count}");
        Ok(())
    })
    .await
    .unwrap();
    for edge in &cluster.edges {
        let known = eventually("the edge responds", async || edge.peers().await).await;
        assert!(known.unwrap().is_empty(), "{}", edge.id);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_is_the_same_however_its_file_was_saved() {
    let cluster = with_secrets(&[
        b"11111111111111111111111111111111",
        b"\xEF\xBB\xBF11111111111111111111111111111111\n",
        b"# for all nodes\r\nexport CLUSTER_SECRET=\"11111111111111111111111111111111\"\r\n",
    ])
    .await;
    cluster.settled().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_world_readable_secret_is_reported_by_check() {
    let fixture = Fixture::new().await;
    let secret = fixture.path("secret");
    let file = format!("{SITE}[cluster]\nsecret_file = {secret:?}\n");
    let warning = "the cluster secret file is world-readable: chmod 600";
    for (mode, is_reported) in [(0o600, false), (0o644, true)] {
        fs::set_permissions(&secret, fs::Permissions::from_mode(mode)).unwrap();
        let edge = fixture.edge(&file, &[]);
        let control = fixture.control_plane(SITE, &[]);
        for result in [edge.await, control.await] {
            assert!(result.is_accepted, "{}", result.output);
            let in_comment = result.output.contains(&format!("# warning: {warning}"));
            assert_eq!(in_comment, is_reported, "{}", result.output);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_world_readable_secret_is_reported_at_start() {
    let plan = Plan::new(1, "http://127.0.0.1:9");
    let mut cluster = plan.prepare().await.unwrap();
    fs::set_permissions(&cluster.secret, fs::Permissions::from_mode(0o644)).unwrap();
    cluster.start().await.unwrap();
    for node in cluster.nodes() {
        let log = node.log();
        eventually(&format!("{} logs a warning", node.id), async || {
            let expected = log.matching("the cluster secret file is world-readable");
            ensure!(!expected.is_empty());
            Ok(())
        })
        .await
        .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_endless_file_is_rejected() {
    let fixture = Fixture::new().await;
    let secure = SITE.replace("http:", "https:");
    for setting in [
        "ca_file = '/dev/zero'",
        "origin_header = { name = 'X-Secret', value_file = '/dev/zero' }",
        "[cluster]\nsecret_file = '/dev/zero'",
        "[acme]\ndirectories = [{ url = 'https://ca.test/directory', ca_file = '/dev/zero' }]",
    ] {
        let result = fixture.edge(format!("{secure}{setting}"), &[]).await;
        assert!(result.output.contains("larger than"), "{}", result.output);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn purge_from_in_a_cluster_without_a_control_plane_is_reported_by_check() {
    let fixture = Fixture::new().await;
    let secret = fixture.path("secret");
    let alone = format!("{SITE}purge_from = ['10.0.0.5']\n");
    let with_peers = format!("{alone}[cluster]\nsecret_file = {secret:?}\n");
    let joined = format!("{with_peers}control_plane = ['http://127.0.0.1:9']\n");
    for (file, is_reported) in [(alone, false), (with_peers, true), (joined, false)] {
        let result = fixture.edge(&file, &[]).await;
        assert!(result.is_accepted, "{}", result.output);
        let in_comment = result.output.contains("purge_from has no effect");
        assert_eq!(in_comment, is_reported, "{}", result.output);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_that_does_not_exist_is_reported_by_check() {
    let fixture = Fixture::new().await;
    let file = format!("{SITE}tls = 'letsencrypt'\n[listen]\nhttps = '127.0.0.1:1'\n");
    let result = fixture.edge(&file, &[]).await;
    let expected = "# warning: site a: there is no [[certificate]] with name = \"letsencrypt\"";
    assert!(
        result.is_accepted && result.output.contains(expected),
        "{}",
        result.output
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn sizes_and_durations_accept_common_notations() {
    let fixture = Fixture::new().await;
    for (variable, written, shown) in [
        ("EDGE_CACHE__MEMORY", "512m", "512MiB"),
        ("EDGE_CACHE__MEMORY", "1G", "1GiB"),
        ("EDGE_CACHE__MEMORY", "0.5 gib", "512MiB"),
        ("EDGE_CACHE__DISK", "1.5TB", "1464843750KiB"),
        ("EDGE_CACHE__DISK", "\"10 gb\"", "9765625KiB"),
        ("EDGE_LIMITS__DRAIN", "1h30m", "90m"),
        ("EDGE_LIMITS__DRAIN", "90 sec", "90s"),
        ("EDGE_LIMITS__DRAIN", "0", "0ms"),
        ("EDGE_LIMITS__UPGRADE_DRAIN", "1W", "7d"),
    ] {
        let config = fixture.edge(SITE, &[(variable, written)]).await.config();
        let key = variable.to_lowercase().replace("edge_", "");
        let (section, key) = key.split_once("__").unwrap();
        assert_eq!(config[section][key].as_str(), Some(shown), "{written}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unambiguous_values_are_normalized() {
    let fixture = Fixture::new().await;
    let file = "[[site]]\nname = 'a'\nhosts = 'https://A.example./, B.example:443'\norigins = '127.0.0.1:9'\n\
                failover = 502\norigin_queue = '8'\nshield = 'Cluster'\nheuristic = 'no'\n\
                default_ttl = '2 hours'\npurge_from = '10.0.0.0-10.0.0.255, 192.168.*'\n\
                [[site.access]]\naction = 'Deny'\nmethods = 'post, Put'\ncountries = 'uk'\n";
    for result in [
        fixture.edge(file, &[]).await,
        fixture.control_plane(file, &[]).await,
    ] {
        let config = result.config();
        let site = &config["site"][0];
        let list = |values: &[&str]| Value::from(values.to_vec());
        assert_eq!(site["hosts"], list(&["a.example", "b.example"]));
        assert_eq!(site["origins"], list(&["http://127.0.0.1:9"]));
        assert_eq!(site["failover"], Value::from(vec![502]));
        assert_eq!(site["origin_queue"], Value::from(8));
        assert_eq!(site["shield"], Value::from("cluster"));
        assert_eq!(site["heuristic"], Value::from(false));
        assert_eq!(site["default_ttl"], Value::from("2h"));
        let networks = list(&["10.0.0.0/24", "192.168.0.0/16"]);
        assert_eq!(site["purge_from"], networks);
        let rule = &site["access"][0];
        assert_eq!(rule["methods"], list(&["POST", "PUT"]));
        assert_eq!(rule["countries"], list(&["GB"]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_config_is_rejected_with_a_hint() {
    let fixture = Fixture::new().await;
    for (file, expected) in [
        (
            &b"[[site]]\nname = \"www\" # Z\xFCrich\n"[..],
            "node.toml:2: column 17: the byte 0xFC is not UTF-8",
        ),
        (b"[site]\nname = 'a'\n", "write `[[site]]`"),
        (b"[limits]\ndrain = 3600\n", "write \"3600s\""),
        (b"[limits]\ndrain = '3600'\n", "write \"3600s\""),
        (b"[limits]\ndrain = '10M'\n", "write \"10m\""),
        (b"[limits]\ndrain = 30s\n", "with quotation marks: \"30s\""),
        (b"[limits]\ndrian = '3s'\n", "did you mean `drain`?"),
        (b"id = 'a'\n", "it belongs under `[node]`"),
        (
            b"[[rule]]\npath = '/'\n",
            "under `[[site]]`, as `[[site.rule]]`",
        ),
        (b"[node]\nid = a\n", "node.toml:2: column 6: "),
        (
            b"[[site]]\nname = 'a'\nobject_max = '1,5GB'\n",
            "write \"1.5GB\"",
        ),
    ] {
        for result in [
            fixture.edge(file, &[]).await,
            fixture.control_plane(file, &[]).await,
        ] {
            let is_reported =
                result.output.contains(expected) && result.output.lines().count() == 1;
            assert!(
                !result.is_accepted && is_reported,
                "{expected}: {}",
                result.output
            );
        }
    }
}

/// Returns the environment variables that Kubernetes sets in every container for a service with this name.
fn service_variables(name: &str) -> Vec<(String, String)> {
    [
        ("SERVICE_HOST", "10.0.0.1"),
        ("SERVICE_PORT", "80"),
        ("SERVICE_PORT_HTTP", "80"),
        ("PORT", "tcp://10.0.0.1:80"),
        ("PORT_80_TCP", "tcp://10.0.0.1:80"),
        ("PORT_80_TCP_PROTO", "tcp"),
        ("PORT_80_TCP_PORT", "80"),
        ("PORT_80_TCP_ADDR", "10.0.0.1"),
    ]
    .map(|(end, value)| (format!("{name}_{end}"), value.to_owned()))
    .to_vec()
}

#[tokio::test(flavor = "multi_thread")]
async fn kubernetes_service_variables_are_silently_ignored() {
    let fixture = Fixture::new().await;
    let services = [
        "EDGE",
        "EDGE_CACHE",
        "EDGE_SITE",
        "CONTROL_PLANE",
        "CONTROL_PLANE_API",
        "CONTROL_PLANE_TOKEN",
    ];
    let all: Vec<_> = services.into_iter().flat_map(service_variables).collect();
    let env: Vec<_> = all.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
    for (result, without) in [
        (
            fixture.edge(SITE, &env).await,
            fixture.edge(SITE, &[]).await,
        ),
        (
            fixture.control_plane(SITE, &env).await,
            fixture.control_plane(SITE, &[]).await,
        ),
    ] {
        assert!(result.is_accepted, "{}", result.output);
        assert_eq!(result.output, without.output);
    }
    // The operator's own typo is still reported.
    let misspelt = [&env[..], &[("EDGE_CACHE_MEMORY", "1GB")]].concat();
    let result = fixture.edge(SITE, &misspelt).await;
    let expected = "as in CACHE__MEMORY: EDGE_CACHE_MEMORY\n";
    assert!(result.output.contains(expected), "{}", result.output);

    let mut plan = Plan::standalone("http://127.0.0.1:9");
    plan.env.extend(all.iter().cloned());
    let cluster = started(plan).await;
    let warnings = cluster.edges[0].log().matching("that are not settings");
    assert!(warnings.is_empty(), "{warnings:?}");
}

/// If parsing were quadratic in the number of lines, this would take many minutes and `run` would time out. Release
/// builds take less than two seconds.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a large volume"]
async fn ten_thousand_sites_are_read() {
    let fixture = Fixture::new().await;
    let site = |n: usize| {
        format!(
            "[[site]]\nname = 's{n}'\nhosts = ['s{n}.example']\ndefault_ttl = '1h'\n\
             origins = [{{ url = 'http://127.0.0.1:9', weight = 2 }}]\n\n"
        )
    };
    let file: String = (0..10_000).map(site).collect();
    let begun = Instant::now();
    let edge = fixture.edge(&file, &[]).await;
    let between = Instant::now();
    let control = fixture.control_plane(&file, &[]).await;
    let took = [between - begun, between.elapsed()];
    println!("10,000 sites are read in {took:.1?}");
    for result in [edge, control] {
        assert!(result.is_accepted, "{}", result.output);
        assert!(result.output.contains("# Site s9999:"));
    }
    if !cfg!(debug_assertions) {
        assert!(took.iter().all(|took| *took < SECOND * 2), "{took:?}");
    }
}

#[tokio::test]
async fn unusable_advertised_addresses_are_rejected() {
    let fixture = Fixture::new().await;
    for (section, hint) in [
        (
            "http = 'http://{HOST}:8080'",
            "write {host} for the site's host",
        ),
        (
            "peer = 'fra-1.example.com'",
            "write \"fra-1.example.com:7947\"",
        ),
        ("gossip = '0.0.0.0:7946'", "a wildcard listen address"),
    ] {
        let result = fixture
            .edge(format!("[advertise]\n{section}\n{SITE}"), &[])
            .await;
        assert!(!result.is_accepted, "{section}");
        assert!(result.output.contains(hint), "{section}: {}", result.output);
    }
    let home = [("HOME", "/home/ada")];
    let file = format!("[node]\ndata_dir = '~/cdn'\n{SITE}");
    let config = fixture.edge(file, &home).await.config();
    assert_eq!(config["node"]["data_dir"].as_str(), Some("/home/ada/cdn"));
}
