//! `apt-get` behind `preset = "apt"`.

use std::{fs, net::Ipv4Addr};

use harness::{
    doubles::origin::{Directory, Origin},
    nodes::{cluster::Node, process::free_port},
};
use site::preset::Preset;
use tempfile::TempDir;

use super::{cluster_for, fixture, succeed};
use crate::{hit, text};

const HEADERS: &[(&str, &str)] = &[("host", "127.0.0.1")];
const DAY_S: i64 = 24 * 60 * 60;

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs apt")]
async fn apt_sees_each_update_at_once_and_gets_packages_from_the_cache() {
    let root = tempfile::tempdir().unwrap();
    let repository = root.path().join("debian");
    fs::create_dir(&repository).unwrap();
    let directory = Directory {
        root: root.path().to_owned(),
        cache_control: |_| None,
    };
    let port = free_port();
    let origin = Origin::start_at((Ipv4Addr::LOCALHOST, port).into(), Some(directory));
    let origin = origin.await.unwrap();
    let cluster = cluster_for(Preset::Apt, "127.0.0.1", port).await;
    let machines: Vec<_> = (cluster.edges.iter())
        .flat_map(|edge| ["yes", "no"].map(|by_hash| Machine::new(edge, by_hash)))
        .collect();

    // Without the preset, these dates would give the index a heuristic lifetime of a day.
    for (version, date) in [("1.0~rc1", "2020-01-01"), ("1.0+b1", "2020-02-01")] {
        let publish = fixture("apt/publish");
        let args = [text(&publish), text(&repository), version, date];
        succeed("sh", &args, &[]).await;
        let release = fs::read_to_string(repository.join("dists/stable/Release")).unwrap();
        // Unlike apt, this client does not send `Cache-Control: max-age=0`.
        for edge in &cluster.edges {
            let response = edge.get_with("/debian/dists/stable/Release", HEADERS).await;
            assert_eq!(response.unwrap().text(), release);
        }
        let name = format!("greeting_{version}_all.deb");
        let package = fs::read(repository.join("pool/main").join(&name)).unwrap();
        for machine in &machines {
            assert_eq!(machine.download(&name).await, package);
        }

        // apt escapes `~` and `+` in lower case.
        let name = name.replace('~', "%7e").replace('+', "%2b");
        let index = "/debian/dists/stable/main/binary-all";
        let hash = release.split_whitespace().nth_back(2).unwrap();
        for path in [
            format!("/debian/pool/main/{name}"),
            format!("{index}/by-hash/SHA256/{hash}"),
        ] {
            let requests = origin.received(&path).len();
            assert!((1..=3).contains(&requests), "{path}: {requests}");
            let response = hit(&cluster.edges[0], &path, HEADERS).await;
            let status = response.cache_status();
            assert!(status.ttl > Some(29 * DAY_S), "{path}: {status:?}");
        }
    }
}

/// A private apt root, which shares no configuration or state with the system's.
struct Machine(TempDir);

impl Machine {
    fn new(edge: &Node, by_hash: &str) -> Self {
        let root = tempfile::tempdir().unwrap();
        for directory in ["etc/apt", "var/lib/apt/lists", "var/cache/apt/archives"] {
            fs::create_dir_all(root.path().join(directory)).unwrap();
        }
        let config = format!(
            r#"Dir "{0}"; Dir::State::status "{0}/status"; Acquire::http::Proxy "DIRECT";"#,
            text(root.path())
        );
        let url = edge.url("/debian");
        let source = format!("deb [trusted=yes arch=all by-hash={by_hash}] {url} stable main\n");
        fs::write(root.path().join("apt.conf"), config + "\n").unwrap();
        fs::write(root.path().join("etc/apt/sources.list"), source).unwrap();
        Self(root)
    }

    /// Updates the package lists, downloads the newest package, and returns the file with this name.
    async fn download(&self, name: &str) -> Vec<u8> {
        let config = self.0.path().join("apt.conf");
        let env = [("APT_CONFIG", text(&config))];
        succeed("apt-get", &["update", "--error-on=any"], &env).await;
        let install = ["install", "--download-only", "--yes", "greeting"];
        succeed("apt-get", &install, &env).await;
        let file = self.0.path().join("var/cache/apt/archives").join(name);
        fs::read(file).expect("apt has downloaded the newest version")
    }
}
