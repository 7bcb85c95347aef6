//! Joining a cluster with a token: from fresh machines to a page served by a peer, and the error for each kind of
//! bad token.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use crypto::{invitation::Token, secret::ClusterSecret};
use edge_node::edge::data_dir::{cluster_paths, copy_paths};
use harness::{
    clock::TestClock,
    doubles::origin::Origin,
    nodes::{
        cluster::{Cluster, Node, Plan},
        machines::{Isolation, Machine, Machines, run_program, words},
        process::{Binaries, Process, eventually, free_port, run},
    },
};
use serde_json::Value;
use tempfile::TempDir;

use crate::{expire, installed, started};

/// The files that a machine keeps when it moves to another cluster.
const MACHINE_FILES: [&str; 10] = [
    "LOCK",
    "VERSION",
    "certificates",
    "crashes.json",
    "invitation",
    "node.key",
    "requests.sock",
    "secret",
    "upgrade.sock",
    "volumes.json",
];

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

/// An edge on a machine of its own.
struct JoiningEdge<'m> {
    machine: &'m Machine,
    /// The HTTP port and the admin port.
    ports: [u16; 2],
    args: Vec<String>,
    /// The path of its configuration, as seen by its commands and by the test.
    config: [PathBuf; 2],
}

impl<'m> JoiningEdge<'m> {
    /// If machines share a network and file system, the join command needs more flags.
    fn new(machine: &'m Machine, token: &str) -> Self {
        let ports = [80, 9090].map(|port| machine.port(port));
        let mut args = words(&format!("join {token}"));
        let mut config = [
            "/etc/cdn/edge.toml".into(),
            machine.dir.join("etc/cdn/edge.toml"),
        ];
        if !machine.is_isolated() {
            let at = machine.address;
            let dir = machine.dir.display();
            let [http, admin] = ports;
            let [peer, gossip] = [7947, 7946].map(|port| machine.port(port));
            args.extend(words(&format!(
                "--id {} --config {dir}/edge.toml --data-dir {dir}/data --http {at}:{http} --admin {at}:{admin} \
                 --peer {at}:{peer} --gossip {at}:{gossip}",
                machine.name
            )));
            config = [(); 2].map(|()| machine.dir.join("edge.toml"));
        }
        Self {
            machine,
            ports,
            args,
            config,
        }
    }

    async fn curl(&self, url: &str) -> Result<String> {
        let args = words("-si --max-time 20 -H Host:www.test");
        let args = [&args[..], &[url.to_owned()]].concat();
        let curl = &installed("curl");
        Ok(self.machine.run(curl, &args).await?.0)
    }

    /// Requests a page of the site.
    async fn visit(&self, path: &str) -> Result<String> {
        let at = self.machine.address;
        self.curl(&format!("http://{at}:{}{path}", self.ports[0]))
            .await
    }

    /// Requests `path` from the admin port.
    async fn admin_get(&self, path: &str) -> Result<String> {
        let at = if self.machine.is_isolated() {
            "127.0.0.1".to_owned()
        } else {
            self.machine.address.to_string()
        };
        self.curl(&format!("http://{at}:{}{path}", self.ports[1]))
            .await
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs python3 and curl")]
async fn three_new_machines_form_a_cluster_with_one_command_each() {
    join_three_machines(Isolation::Loopback).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: mounts directories in namespaces, as root"]
async fn three_new_machines_form_a_cluster_with_one_command_each_in_namespaces() {
    join_three_machines(Isolation::Namespaces).await;
}

async fn join_three_machines(isolation: Isolation) {
    let python = installed("python3");
    let programs = Binaries::find().await.unwrap();
    let control_plane = &programs.control_plane;
    let edge_node = &programs.edge_node;
    let dir = tempfile::tempdir().unwrap();
    let machines = Machines::start(&["control", "fra-1", "vir-1"], dir.path(), isolation);
    let machines = machines.await.unwrap();
    let [control, first, second] = &machines.all[..] else {
        unreachable!()
    };

    // An origin with a page that was last modified long ago.
    let page = control.dir.join("work/page");
    fs::write(&page, "hello").unwrap();
    let old = ["-d", "1 year ago", page.to_str().unwrap()];
    run(Path::new("/usr/bin/touch"), &old, &[]).await.unwrap();
    let port = free_port();
    let at = control.address;
    let server = words(&format!("-m http.server {port} --bind {at}"));
    let _origin = control.start(&python, &server).unwrap();

    // Start the control plane on the first machine.
    let mut serve = words(&format!("serve --site www.test=http://{at}:{port}"));
    let mut api = Vec::new();
    if !control.is_isolated() {
        let [http, gossip, steer] = [7900, 7946, 8088].map(|port| control.port(port));
        serve.extend(words(&format!(
            "--id control --http {at}:{http} --gossip {at}:{gossip} --steer {at}:{steer}"
        )));
        api = words(&format!("--api http://{at}:{http}"));
    }
    let mut serving = control.start(control_plane, &serve).unwrap();
    let operate = async |line: &str| {
        let line = [words(line), api.clone()].concat();
        control.run(control_plane, &line).await
    };
    eventually("the control plane is ready", async || {
        operate("healthy").await
    })
    .await
    .unwrap();
    assert_eq!(
        mode(&control.dir.join("work/control-plane-data/secret")),
        0o600
    );
    let made = serving.log().wait_for("generated a cluster secret");
    let made = made.await.unwrap();
    assert_eq!(made.len(), 1, "{made:?}");
    let (token, advice) = operate("nodes invite --uses 2").await.unwrap();
    let token = token.strip_suffix('\n').unwrap();
    assert!(token.parse::<Token>().is_ok(), "{token}");
    assert!(advice.contains("edge-node join"), "{advice}");
    assert!(!advice.contains(token), "{advice}");

    // Join the other two machines as edges.
    let edges = [first, second].map(|machine| JoiningEdge::new(machine, token));
    let processes = edges
        .iter()
        .map(|edge| edge.machine.start(edge_node, &edge.args));
    let mut processes = processes.collect::<Result<Vec<_>>>().unwrap();
    for edge in &edges {
        eventually("the edge is ready", async || {
            let ready = edge.admin_get("/readyz").await?;
            ensure!(ready.contains("200 OK"), "{ready}");
            Ok(())
        })
        .await
        .unwrap();
        let [config, seen] = &edge.config;
        assert_eq!(mode(seen), 0o644);
        let text = fs::read_to_string(seen).unwrap();
        assert!(
            text.contains(&format!("id = \"{}\"", edge.machine.name)),
            "{text}"
        );
        let check = words(&format!("check --config {}", config.display()));
        edge.machine.run(edge_node, &check).await.unwrap();
    }
    let all_are_ready = async || {
        let (nodes, _) = operate("nodes").await?;
        let ready = nodes.lines().filter(|line| line.contains(" ready "));
        ensure!(ready.count() == 3, "{nodes}");
        Ok(())
    };
    eventually("all nodes are ready", async || all_are_ready().await)
        .await
        .unwrap();

    // A page goes from the origin to one edge, and from there to the other. The page's shield goes first, because
    // the other edge would use either the shield or the origin, depending on what gossip has delivered so far.
    let [second, first] = &edges;
    eventually("the first edge has the page", async || {
        let response = first.visit("/page").await?;
        ensure!(response.contains("; hit"), "{response}");
        Ok(())
    })
    .await
    .unwrap();
    eventually("the second edge has the digest", async || {
        let peers = second.admin_get("/peers").await?;
        let (_, body) = peers.split_once("\r\n\r\n").context("no response")?;
        let peers: Value = serde_json::from_str(body)?;
        let held = &peers["peers"][0]["digest"]["objects"];
        ensure!(held.as_u64() >= Some(1), "{peers}");
        Ok(())
    })
    .await
    .unwrap();
    let response = second.visit("/page").await.unwrap();
    assert!(response.ends_with("hello"), "{response}");
    assert!(response.contains("detail=\"peer:vir-1\""), "{response}");

    // The nodes get a new secret, and store it in place of the first. Each is restarted with the same command.
    operate("secret rotate").await.unwrap();
    assert!(serving.terminate().await.unwrap().success());
    serving = control.start(control_plane, &serve).unwrap();
    for (edge, process) in edges.iter().zip(&mut processes) {
        assert!(process.terminate().await.unwrap().success());
        *process = edge.machine.start(edge_node, &edge.args).unwrap();
    }
    eventually("all nodes are ready again", async || all_are_ready().await)
        .await
        .unwrap();
    for process in processes.iter_mut().chain([&mut serving]) {
        assert!(process.terminate().await.unwrap().success());
    }
}

/// An edge joins on the control plane's machine, as in README.md. The two programs need different ports, directories
/// and names.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs curl")]
async fn the_machine_of_a_control_plane_becomes_an_edge_as_well() {
    join_the_control_plane_machine(Isolation::Loopback).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: mounts directories in namespaces, as root"]
async fn the_machine_of_a_control_plane_becomes_an_edge_as_well_in_namespaces() {
    join_the_control_plane_machine(Isolation::Namespaces).await;
}

async fn join_the_control_plane_machine(isolation: Isolation) {
    let programs = Binaries::find().await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let machines = Machines::start(&["both"], dir.path(), isolation)
        .await
        .unwrap();
    let machine = &machines.all[0];
    let at = machine.address;
    let mut serve = words(&format!("serve --site www.test=http://{at}:9"));
    let mut api = Vec::new();
    if !machine.is_isolated() {
        let [http, gossip, steer] = [7900, 7946, 8088].map(|port| machine.port(port));
        serve.extend(words(&format!(
            "--id control --http {at}:{http} --gossip {at}:{gossip} --steer {at}:{steer}"
        )));
        api = words(&format!("--api http://{at}:{http}"));
    }
    let _control = machine.start(&programs.control_plane, &serve).unwrap();
    let operate = async |line: &str| {
        let line = [words(line), api.clone()].concat();
        machine.run(&programs.control_plane, &line).await
    };
    let token = eventually("a token is made", async || operate("nodes invite").await);
    let (token, _) = token.await.unwrap();
    let mut edge = JoiningEdge::new(machine, token.trim());
    if machine.is_isolated() {
        edge.args.extend(words("--id edge"));
    }
    let _edge = machine.start(&programs.edge_node, &edge.args).unwrap();
    eventually("both nodes are ready", async || {
        let ready = edge.admin_get("/readyz").await?;
        ensure!(ready.contains("200 OK"), "{ready}");
        let (nodes, _) = operate("nodes").await?;
        let ready = nodes.lines().filter(|line| line.contains(" ready "));
        ensure!(ready.count() == 2, "{nodes}");
        Ok(())
    })
    .await
    .unwrap();
}

/// A control plane with an edge, and directories for machines that join.
struct Fixture {
    cluster: Cluster,
    clock: TestClock,
    dir: TempDir,
}

impl Fixture {
    async fn new() -> Self {
        let origin = Origin::start().await.unwrap();
        // Joining must work with plaintext disabled, although a new machine cannot open a node-to-node TLS link yet.
        let plan = Plan::new(1, &origin.url()).control_setting("cluster", "plain_links", "never");
        let cluster = started(plan.clock(origin.clock())).await;
        let control = cluster.control.as_ref().unwrap();
        control.wait_for_edges(1).await.unwrap();
        let dir = tempfile::tempdir().unwrap();
        Self {
            cluster,
            clock: origin.clock().clone(),
            dir,
        }
    }

    fn control(&self) -> &Node {
        self.cluster.control.as_ref().unwrap()
    }

    /// Runs an operator command.
    async fn operate(&self, line: &str) -> Result<String> {
        let api = format!("--api {}", self.control().url(""));
        let args = words(&format!("{line} {api}"));
        Ok(run_program(&self.control().binary, &args).await?.0)
    }

    async fn invite(&self, more: &str) -> String {
        let token = self.operate(&format!("nodes invite{more}")).await.unwrap();
        token.trim().to_owned()
    }

    /// Joins a machine without starting its node, in a directory of the same name. On failure, returns the error
    /// output.
    async fn join(&self, machine: &str, token: &str) -> Result<String, String> {
        self.join_with(machine, token, "").await
    }

    async fn join_with(&self, machine: &str, token: &str, flags: &str) -> Result<String, String> {
        let dir = self.dir.path().join(machine);
        let mut args = vec!["join".to_owned(), token.to_owned()];
        args.extend(words(&format!(
            "--id {machine} --config {0}/edge.toml --data-dir {0}/data --no-start",
            dir.display()
        )));
        for flag in ["--http", "--peer", "--gossip", "--admin"] {
            args.extend([flag.to_owned(), format!("127.0.0.1:{}", free_port())]);
        }
        args.extend(words(flags));
        let args: Vec<_> = args.iter().map(String::as_str).collect();
        let (name, value) = self.clock.variable();
        let (status, output) = run(&self.cluster.edges[0].binary, &args, &[(&name, &value)])
            .await
            .unwrap();
        if status.success() {
            Ok(output)
        } else {
            Err(output)
        }
    }

    fn file(&self, path: &str) -> PathBuf {
        self.dir.path().join(path)
    }

    /// Returns the change log entries about invitations, newest first.
    async fn changes(&self) -> Vec<String> {
        let changes = self.control().get_admin("/v1/changes").await.unwrap();
        let changes = changes.json().unwrap();
        let about = changes.as_array().unwrap().iter();
        let about = about.filter(|change| change["kind"] == "invitation");
        let reported = about.map(|change| {
            let part = |name: &str| change[name].as_str().unwrap_or_default().to_owned();
            format!("{} {}: {}", part("by"), part("what"), part("note"))
        });
        reported.collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_token_gives_the_reason_and_who_used_it() {
    let fixture = Fixture::new().await;
    let token = fixture.invite("").await;
    fixture.join("fra-1", &token).await.unwrap();
    let used = fixture.join("thief", &token).await.unwrap_err();
    for reported in [
        "is used up: fra-1 joined with it from 127.0.0.1 at 2",
        "the token was copied",
        "nodes revoke",
    ] {
        assert!(used.contains(reported), "{used}");
    }
    let warned = fixture
        .control()
        .log()
        .wait_for("a token that is no longer valid")
        .await
        .unwrap();
    assert!(
        warned.len() == 1 && warned[0].contains("thief"),
        "{warned:?}"
    );
    let changes = eventually("the attempt is in the journal", async || {
        let changes = fixture.changes().await;
        ensure!(changes.len() == 3, "{changes:?}");
        Ok(changes)
    });
    let changes = changes.await.unwrap();
    for (change, reported) in changes.iter().zip([
        "thief was refused with the used token of: from 127.0.0.1; fra-1 joined",
        "fra-1 joined with: from 127.0.0.1",
        "loopback made: for 1 machine until 2",
    ]) {
        assert!(change.starts_with(reported), "{change}");
    }
    let list = fixture.operate("nodes invitations").await.unwrap();
    assert!(list.contains("used") && list.contains("1/1"), "{list}");
    assert!(list.contains("\nthief   127.0.0.1 2"), "{list}");
    assert!(!fixture.file("thief/edge.toml").exists());

    let short = fixture.invite(" --ttl 2m").await;
    expire(&fixture.cluster).await;
    let expired = fixture.join("late", &short).await.unwrap_err();
    assert!(expired.contains(") expired at 2"), "{expired}");

    let withdrawn = fixture.invite(" --uses 2").await;
    fixture.join("early", &withdrawn).await.unwrap();
    let id = withdrawn.parse::<Token>().unwrap().id();
    let withdraw = format!("nodes withdraw {id}");
    fixture.operate(&withdraw).await.unwrap();
    let refused = fixture.join("late", &withdrawn).await.unwrap_err();
    assert!(
        refused.contains("was withdrawn by loopback at 2"),
        "{refused}"
    );
    let twice = fixture.operate(&withdraw).await.unwrap_err().to_string();
    assert!(twice.contains("was withdrawn by loopback"), "{twice}");
    // A machine that has already joined may repeat the command with a withdrawn token, as a restarted container does.
    let again = fixture.join("early", &withdrawn).await.unwrap();
    assert!(
        again.contains("continues with its existing configuration"),
        "{again}"
    );

    let good = fixture.invite("").await;
    let foreign = Token::new("other", vec![fixture.control().url("")]).reveal();
    for (machine, token, reported) in [
        ("late", &good[..good.len() - 3], "this token is truncated"),
        ("late", "cdn_0123456789ab_00", "is an API token"),
        (
            "late",
            "hello",
            "not a join token: a join token begins with",
        ),
        (
            "late",
            &*foreign,
            "the cluster \"test\" does not know this token",
        ),
        (
            "edge-1",
            &*good,
            "edge-1 is the name of a live node: join with another name, such as --id edge-1-2",
        ),
    ] {
        let refused = fixture.join(machine, token).await.unwrap_err();
        assert!(refused.contains(reported), "{token}: {refused}");
    }
    // None of these attempts has consumed the token.
    fixture.join("edge-1-2", &good).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_rejoins_keeps_its_configuration_and_gets_the_current_secret() {
    let fixture = Fixture::new().await;
    let token = fixture.invite(" --region eu --ttl 1m").await;
    fixture.join("fra-1", &token).await.unwrap();
    let [config, secret] = ["fra-1/edge.toml", "fra-1/data/secret"].map(|path| fixture.file(path));
    assert_eq!((mode(&config), mode(&secret)), (0o644, 0o600));
    let text = fs::read_to_string(&config).unwrap();
    assert!(text.contains("region = \"eu\""), "{text}");
    let check = words(&format!("check --config {}", config.display()));
    let (checked, _) = run_program(&fixture.cluster.edges[0].binary, &check)
        .await
        .unwrap();
    assert!(checked.contains("id = \"fra-1\""), "{checked}");
    assert_eq!(
        fs::read(&secret).unwrap(),
        fs::read(&fixture.cluster.secret).unwrap()
    );

    // Repeating the command does not consume another use.
    let again = fixture.join("fra-1", &token).await.unwrap();
    assert!(again.contains("is unchanged"), "{again}");

    // The cluster's secret is rotated while the machine is off.
    let changed = fixture.operate("secret rotate").await.unwrap();
    assert!(changed.contains("have the new secret"), "{changed}");
    let present = fixture.control().data_dir.join("secret");
    let names = |file: &Path| ClusterSecret::load(file).unwrap().key_ids();
    assert_ne!(names(&secret), names(&present));
    // The invitation was sealed with the old secret, so it cannot be opened any more.
    let lost = fixture.join("fra-1", &token).await.unwrap();
    assert!(
        lost.contains("continues with its existing configuration"),
        "{lost}"
    );
    let token = fixture.invite(" --uses 2").await;
    let renewed = fixture.join("fra-1", &token).await.unwrap();
    assert!(renewed.contains("has the current secret"), "{renewed}");
    assert_eq!(names(&secret), names(&present));
    assert_eq!(
        (mode(&secret), fs::read_to_string(&config).unwrap()),
        (0o600, text.clone())
    );
    // A container restarts with its newest token even after that is withdrawn. Any other token must be valid.
    let unused = fixture.invite("").await;
    for token in [&token, &unused] {
        let withdraw = format!("nodes withdraw {}", token.parse::<Token>().unwrap().id());
        fixture.operate(&withdraw).await.unwrap();
    }
    let restarted = fixture.join("fra-1", &token).await.unwrap();
    assert!(restarted.contains("has joined before"), "{restarted}");
    let refused = fixture.join("fra-1", &unused).await.unwrap_err();
    assert!(refused.contains("withdrawn"), "{refused}");

    let program = &fixture.cluster.edges[0].binary;
    let args = ["--config", config.to_str().unwrap()];
    let mut node = Process::start("fra-1", program, &args, &[]).unwrap();
    eventually("the node is listed as ready", async || {
        let nodes = fixture.operate("nodes").await?;
        let is_it = |line: &str| line.contains("fra-1") && line.contains(" ready ");
        ensure!(nodes.lines().any(is_it), "{nodes}");
        Ok(())
    })
    .await
    .unwrap();
    assert!(node.terminate().await.unwrap().success());

    // Every file in the data directory must be listed in `MACHINE_FILES`, `cluster_paths` or `copy_paths`.
    let data = fixture.file("fra-1/data");
    let of_cluster = [cluster_paths(&data).unwrap(), copy_paths(&data)].concat();
    for entry in fs::read_dir(&data).unwrap() {
        let path = entry.unwrap().path();
        let is_of_machine = MACHINE_FILES.iter().any(|name| path.ends_with(name));
        let is_replaced_secret = path.to_string_lossy().contains("/secret.replaced-");
        assert!(
            is_of_machine || is_replaced_secret || of_cluster.contains(&path),
            "{path:?}"
        );
    }

    // Files that belong to another cluster are left alone.
    fs::write(&config, text.replace("name = \"test\"", "name = \"other\"")).unwrap();
    let token = fixture.invite("").await;
    let refused = fixture.join("fra-1", &token).await.unwrap_err();
    assert!(
        refused.contains("a node of the cluster \"other\""),
        "{refused}"
    );
    assert!(
        refused.contains("choose other paths with --config"),
        "{refused}"
    );
    fixture.join("vir-1", &token).await.unwrap();
}

/// The test follows the advice in the error message, and reuses the same token.
#[tokio::test(flavor = "multi_thread")]
async fn a_machine_from_another_cluster_starts_with_empty_state() {
    let mut former = Fixture::new().await;
    let mut fixture = Fixture::new().await;
    let token = former.invite("").await;
    former.join("fra-1", &token).await.unwrap();
    std::mem::swap(&mut former.dir, &mut fixture.dir);
    let [config, seeds, objects] = ["edge.toml", "data/seeds.json", "data/segments"]
        .map(|path| fixture.file("fra-1").join(path));
    // Files that a node leaves behind after running in the other cluster.
    fs::write(&seeds, r#"["127.0.0.1:9"]"#).unwrap();
    fs::create_dir(&objects).unwrap();

    let token = fixture.invite("").await;
    let refused = fixture.join("fra-1", &token).await.unwrap_err();
    assert!(
        refused.contains("a node of another cluster with the name \"test\": move it away"),
        "{refused}"
    );
    fs::remove_file(&config).unwrap();
    let joined = fixture.join("fra-1", &token).await.unwrap();
    assert!(
        joined.contains("removed the objects of another cluster"),
        "{joined}"
    );
    assert!(config.exists() && !seeds.exists() && !objects.exists());
}

/// As after `nodes adopt` and a rotation that the edge has missed: its file has neither a current address nor the secret.
#[tokio::test(flavor = "multi_thread")]
async fn a_machine_rejoins_its_cluster_at_an_address_that_it_has_learned() {
    let mut former = Fixture::new().await;
    let mut moved = Fixture::new().await;
    former
        .join("fra-1", &former.invite("").await)
        .await
        .unwrap();
    std::mem::swap(&mut former.dir, &mut moved.dir);
    let learned = format!(r#"["{}"]"#, moved.control().gossip.unwrap());
    fs::write(moved.file("fra-1/data/seeds.json"), learned).unwrap();
    let joined = moved.join("fra-1", &moved.invite("").await).await.unwrap();
    assert!(joined.contains("has the current secret"), "{joined}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_ends_earlier_invitations_and_a_later_one_restores_trust() {
    let fixture = Fixture::new().await;
    let before = fixture.invite(" --uses 2").await;
    let revoked = fixture.operate("nodes revoke edge-1 --yes").await.unwrap();
    assert!(revoked.contains("edge-1 is revoked"), "{revoked}");
    let refused = fixture.join("fra-1", &before).await.unwrap_err();
    assert!(
        refused.contains("with `control-plane nodes invite`"),
        "{refused}"
    );
    let list = fixture.operate("nodes invitations").await.unwrap();
    assert!(list.contains("withdrawn"), "{list}");

    let after = fixture.invite("").await;
    let nodes = fixture.operate("nodes").await.unwrap();
    assert!(nodes.contains("revoked: edge-1"), "{nodes}");
    fixture.join("edge-1", &after).await.unwrap();
    let nodes = fixture.operate("nodes").await.unwrap();
    assert!(!nodes.contains("revoked:"), "{nodes}");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs nginx")]
async fn a_machine_behind_nat_learns_its_public_address() {
    let nginx = installed("nginx");
    let fixture = Fixture::new().await;
    let root = fixture.dir.path().display();
    let port = free_port();
    // A proxy that reports the machine's address as one in Amsterdam.
    let config = format!(
        "daemon off;\nmaster_process off;\npid {root}/pid;\nerror_log stderr;\nevents {{}}\nhttp {{\n\
         access_log off;\nclient_body_temp_path {root}/body;\nproxy_temp_path {root}/proxy;\n\
         fastcgi_temp_path {root}/fastcgi;\nuwsgi_temp_path {root}/uwsgi;\nscgi_temp_path {root}/scgi;\n\
         server {{\nlisten 127.0.0.1:{port};\nlocation / {{\nproxy_pass {};\n\
         proxy_set_header X-Forwarded-For 193.0.6.139;\n}}\n}}\n}}\n",
        fixture.control().url("").trim_end_matches('/'),
    );
    let file = fixture.file("nginx.conf");
    fs::write(&file, config).unwrap();
    let file = file.display().to_string();
    let prefix = root.to_string();
    let _nginx = Process::start("nginx", &nginx, &["-c", &file, "-p", &prefix], &[]).unwrap();
    let url = format!("http://127.0.0.1:{port}");
    let token = fixture.invite(&format!(" --uses 9 --url {url}")).await;
    let output = eventually("a node joins through the proxy", async || {
        let joined = fixture.join("ams-1", &token).await;
        joined.map_err(anyhow::Error::msg)
    })
    .await
    .unwrap();
    assert!(
        output.contains("behind NAT. Unless 193.0.6.139"),
        "{output}"
    );
    let written = fs::read_to_string(fixture.file("ams-1/edge.toml")).unwrap();
    let written: toml::Table = written.parse().unwrap();
    assert_eq!(written["node"]["region"].as_str(), Some("eu"));
    assert_eq!(written["node"]["latitude"].as_float(), Some(52.37));
    for key in ["http", "peer", "gossip"] {
        let (_, port) = written["listen"][key]
            .as_str()
            .unwrap()
            .split_once(':')
            .unwrap();
        let reached = format!("193.0.6.139:{port}");
        assert_eq!(written["advertise"][key].as_str(), Some(&*reached), "{key}");
    }
    let control_planes = written["cluster"]["control_plane"].as_array().unwrap();
    assert_eq!(control_planes[0].as_str(), Some(&*url));
    eventually("the journal has the address as well", async || {
        let changes = fixture.changes().await;
        ensure!(changes[0].contains("from 193.0.6.139"), "{changes:?}");
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joined_edge_can_be_a_name_server() {
    let scene = Fixture::new().await;
    let token = scene.invite("").await;
    scene.join_with("ns", &token, "--dns :53").await.unwrap();
    let file = fs::read_to_string(scene.dir.path().join("ns/edge.toml")).unwrap();
    let file: edge_node::config::ConfigFile = toml::from_str(&file).unwrap();
    assert_eq!(file.listen.dns, ["[::]:53".parse().unwrap()]);
}
