//! Moving a site to the cluster: with BIND as the owner's name server, unbound as the resolver, and pebble as the CA.

use std::{
    fs,
    sync::atomic::{AtomicBool, Ordering},
};

use certificate::authority::Authority;
use harness::{
    external::pebble::{Pebble, PebbleConfig, get_over_tls},
    nodes::process::{Process, checkout},
};
use tempfile::TempDir;

use super::*;
use crate::text;

const KEY: &str = "key \"cdn\" { algorithm hmac-sha256; secret \"c2VjcmV0IG9mIGEgdGVzdCwgMzIgYnl0ZXMgbG9uZyE=\"; };\n";

/// The owner's name server for `example.test`, and a resolver that follows its referrals.
struct Internet {
    owner: SocketAddr,
    resolver: SocketAddr,
    dir: TempDir,
    _processes: [Process; 2],
}

impl Internet {
    async fn start(steered: &Steered) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = text(dir.path());
        let port = free_port();
        let owner = SocketAddr::from(([127, 0, 0, 1], port));
        let resolver = SocketAddr::from((steered.host(53), steered.dns_port));
        let [own, first, second, old] = [54, 1, 2, 99].map(|last| steered.host(last));
        let zone = format!(
            "$TTL 1\n@ SOA ns owner 1 1 1 1 1\n@ NS ns\nns A {own}\nns1 A {first}\nns2 A {second}\nwww A {old}\n"
        );
        let named = format!(
            "{KEY} controls {{ }};
            options {{ directory \"{path}\"; pid-file none; session-keyfile none; recursion no; notify no; dnssec-validation no;
                listen-on port {port} {{ 127.0.0.1; }}; listen-on-v6 {{ none; }}; }};
            zone \"example.test\" {{ type primary; file \"zone\"; allow-update {{ key \"cdn\"; }}; }};"
        );
        // The root is a stub too, so that no query leaves this machine.
        let unbound = format!(
            "server:\n interface: {}@{}\n access-control: 127.0.0.0/8 allow\n directory: \"{path}\"\n username: \"\"\n chroot: \"\"
             pidfile: \"\"\n use-syslog: no\n do-not-query-localhost: no\n local-zone: \"test.\" nodefault\n use-caps-for-id: yes
             qname-minimisation: yes\n module-config: \"subnetcache iterator\"\n send-client-subnet: {first}\n send-client-subnet: {second}
            stub-zone:\n name: \"example.test\"\n stub-addr: 127.0.0.1@{port}\nstub-zone:\n name: \".\"\n stub-addr: 127.0.0.1@{port}\n",
            resolver.ip(),
            resolver.port()
        );
        for (name, content) in [
            ("zone", &*zone),
            ("named.conf", &named),
            ("unbound.conf", &unbound),
            ("key", KEY),
        ] {
            fs::write(dir.path().join(name), content).unwrap();
        }
        let start = |program, flag, ready: &str| {
            Process::start(
                program,
                &installed(program),
                &[flag, "-c", &format!("{path}/{ready}")],
                &[],
            )
            .unwrap()
        };
        let named = start("named", "-g", "named.conf");
        named.log().wait_for("all zones loaded").await.unwrap();
        let unbound = start("unbound", "-d", "unbound.conf");
        let internet = Self {
            owner,
            resolver,
            dir,
            _processes: [named, unbound],
        };
        internet
            .resolves("www.example.test", &old.to_string())
            .await;
        internet
    }

    /// Changes the owner's zone with these lines of `nsupdate`.
    async fn update(&self, lines: &[&str]) {
        let file = self.dir.path().join("update");
        let key = self.dir.path().join("key");
        let address = self.owner.ip();
        let port = self.owner.port();
        fs::write(
            &file,
            format!(
                "server {address} {port}\nzone example.test\n{}\nsend\n",
                lines.join("\n")
            ),
        )
        .unwrap();
        run_program(
            &installed("nsupdate"),
            &words(&format!("-k {} {}", text(&key), text(&file))),
        )
        .await
        .unwrap();
    }

    /// Waits until the last line of the resolver's result is `expected`.
    async fn resolves(&self, query: &str, expected: &str) {
        let matches = async || {
            let found = dig(self.resolver, &format!("+short {query}")).await?;
            ensure!(found.rsplit(' ').next() == Some(expected), "{found}");
            Ok(())
        };
        eventually(&format!("{query} is {expected}"), matches)
            .await
            .unwrap();
    }

    /// Starts a CA that uses the resolver, and makes the control plane order from it.
    async fn start_ca(&self, steered: &Steered) -> Pebble {
        let config = PebbleConfig {
            http_port: free_port(),
            resolver: Some(self.resolver),
            ..PebbleConfig::default()
        };
        let pebble = Pebble::start(
            &installed("pebble"),
            &installed("pebble-challtestsrv"),
            &config,
        )
        .await
        .unwrap();
        let directory = [
            ("url", pebble.directory.as_str()),
            ("ca_file", text(&pebble.ca)),
        ];
        let directory =
            Table::from_iter(directory.map(|(key, value)| (key.to_owned(), value.into())));
        let control = steered.cluster.control.as_ref().unwrap();
        control
            .configure("acme", "directories", vec![Value::Table(directory)])
            .unwrap();
        pebble
    }
}

fn with_certificates(plan: Plan) -> Plan {
    plan.site(|site| {
        site.hosts = ["www.example.test", "*.www.example.test"]
            .map(String::from)
            .into();
        site.tls = Some("auto".into());
    })
}

/// Serves the site where its name points before the move: a standalone edge with a certificate of its own.
async fn old_server(steered: &Steered) -> (Cluster, Authority) {
    let plan = Plan::standalone(&steered.origin.url())
        .site(|site| site.hosts = vec!["www.example.test".into()]);
    let mut old = plan
        .edge_setting(
            "listen",
            "https",
            format!("{}:{}", steered.host(99), steered.https_port),
        )
        .prepare()
        .await
        .unwrap();
    let now = runtime::clock::Clock::system().now();
    let authority = Authority::generate("old", now);
    let own = authority
        .issue(&["www.example.test".to_owned()], now)
        .unwrap();
    let files = [("cert", own.chain()), ("key", own.key())].map(|(name, content)| {
        fs::write(old.root.join(name), content).unwrap();
        (name.to_owned(), text(&old.root.join(name)).into())
    });
    let mut config = old.edges[0].read_config().unwrap();
    config.insert(
        "certificate".into(),
        vec![Value::Table(Table::from_iter(files))].into(),
    );
    old.edges[0].write_config(&config).unwrap();
    old.start().await.unwrap();
    (old, authority)
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(
    not(feature = "external"),
    ignore = "needs dig, named, unbound, pebble, and port 53"
)]
async fn a_site_gets_its_wildcard_certificate_before_it_moves_and_no_request_fails() {
    let mut steered = Steered::prepare(53, with_certificates).await;
    let internet = Internet::start(&steered).await;
    let pebble = internet.start_ca(&steered).await;
    let (_old, old_authority) = old_server(&steered).await;
    steered.start().await;
    let challenge =
        "_acme-challenge.www.example.test. CNAME www.example.test.acme.cdn.example.test.";
    let alias = "www.example.test. CNAME cdn.example.test.";
    steered
        .prints(
            "doctor",
            &["cdn.example.test is not delegated to ns1.example.test"],
        )
        .await;
    let waiting = [
        "cdn.example.test. NS ns2.example.test. ; add now",
        &format!("{challenge} ; add now {alias} ; wait"),
    ];
    steered.prints("dns", &waiting).await;

    let add = |record: &str| format!("update add {}", record.replacen(' ', " 1 ", 1));
    internet
        .update(&[
            &add("cdn.example.test. NS ns1.example.test."),
            &add("cdn.example.test. NS ns2.example.test."),
        ])
        .await;
    for (edge, subnet) in SUBNETS.iter().enumerate() {
        internet
            .resolves(
                &format!("{ZONE} +subnet={subnet}"),
                &steered.address(edge).to_string(),
            )
            .await;
    }
    internet.update(&[&add(challenge)]).await;
    let safe = [
        &*format!("{challenge} ; in place {alias} ; add now *.{alias} ; add now"),
        "ns1.example.test. ; in place",
    ];
    steered.prints("dns", &safe).await;
    assert!(!steered.command("dns").await.contains("problem"));
    internet
        .resolves(
            "_acme-challenge.www.example.test TXT",
            "www.example.test.acme.cdn.example.test.",
        )
        .await;

    let roots = [pebble.root().await.unwrap(), old_authority.root().into()].concat();
    let resolver = client::Resolver::at(internet.resolver);
    let load = async |host: &str| {
        let address = eventually("an address", async || Ok(resolver.addresses(host).await?))
            .await
            .unwrap()
            .pop_first()
            .unwrap();
        let response = get_over_tls((address, steered.https_port).into(), host, "/a", &roots)
            .await
            .unwrap();
        assert_eq!((response.status, &*response.text()), (200, "page"));
        address
    };
    let has_moved = AtomicBool::new(false);
    let visit = async || {
        while !has_moved.load(Ordering::Relaxed) {
            load("www.example.test").await;
        }
    };
    let switch = async {
        assert_eq!(load("www.example.test").await, steered.host(99));
        internet
            .update(&[
                "update delete www.example.test. A",
                &add(alias),
                &add(&format!("*.{alias}")),
            ])
            .await;
        steered
            .prints(
                "dns",
                &[&format!("{alias} ; in place *.{alias} ; in place")],
            )
            .await;
        internet
            .resolves("www.example.test", &steered.address(0).to_string())
            .await;
        has_moved.store(true, Ordering::Relaxed);
    };
    tokio::join!(visit(), visit(), switch);
    assert_eq!(load("shop.www.example.test").await, steered.address(0));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(
    not(feature = "external"),
    ignore = "needs dig, nsupdate, named, unbound and pebble"
)]
async fn the_example_command_publishes_addresses_and_challenges() {
    let mut steered = Steered::prepare(free_port(), with_certificates).await;
    let internet = Internet::start(&steered).await;
    let pebble = internet.start_ca(&steered).await;
    let script = checkout().join("deploy/nsupdate.sh");
    let key = internet.dir.path().join("key");
    let owner = format!("{} {}", internet.owner.ip(), internet.owner.port());
    let command = vec![
        "/usr/bin/env",
        "SECONDARIES_S=2",
        text(&script),
        text(&key),
        &owner,
        ZONE,
    ];
    let control = steered.cluster.control.as_ref().unwrap();
    let mut config = control.read_config().unwrap();
    config.insert(
        "dns".into(),
        Table::from_iter([("command".to_owned(), command.into())]).into(),
    );
    control.write_config(&config).unwrap();
    steered.cluster.start().await.unwrap();

    let root = pebble.root().await.unwrap();
    let at = (steered.address(2), steered.https_port).into();
    for host in ["www.example.test", "shop.www.example.test"] {
        eventually(host, async || get_over_tls(at, host, "/a", &root).await)
            .await
            .unwrap();
    }
    let has_values = async |name: &str, rtype, count| {
        let has = async || {
            let values = client::query(internet.owner, Protocol::Udp, name, rtype).await?;
            ensure!(values.len() == count, "{values:?}");
            Ok(())
        };
        eventually(name, has).await.unwrap();
    };
    has_values("_acme-challenge.www.example.test", Rtype::TXT, 0).await;
    has_values(ZONE, Rtype::A, 3).await;
    steered.cluster.edges[1].kill9().await.unwrap();
    has_values(ZONE, Rtype::A, 2).await;

    fs::remove_file(&key).unwrap();
    steered.cluster.edges[2].kill9().await.unwrap();
    steered
        .prints("doctor", &["dns.command failed for `addresses`"])
        .await;
}
