//! The configuration file generated for a new node. No I/O.

use std::{net::SocketAddr, path::Path};

use crypto::invitation::Token;
use edge_node::config::CacheSection;
use geo::GeoPoint;
use toml::Value;
use wire::JoinSettings;

use super::{
    Node,
    machine::{ExternalAddresses, ListenAddresses},
};

/// The values that go into the generated file.
pub(super) struct ConfigTemplate<'a> {
    /// The file's path.
    pub(super) config: &'a Path,
    /// The installed JSON Schema of the file, if any.
    pub(super) schema: Option<&'a Path>,
    pub(super) node: &'a Node,
    pub(super) listen: ListenAddresses,
    pub(super) external: Option<ExternalAddresses>,
    pub(super) token: &'a Token,
    /// The URL of the control plane that admitted the node.
    pub(super) url: &'a str,
    pub(super) admitted: &'a JoinSettings,
}

/// Returns the marker that records in a configuration file which token the node joined with.
pub(super) fn token_marker(token: &Token) -> String {
    format!("(invitation {})", token.id())
}

impl ConfigTemplate<'_> {
    /// Returns the text of the whole file.
    pub(super) fn text(&self) -> String {
        [
            self.header(),
            self.node(),
            self.listen(),
            self.advertise(),
            self.cluster(),
            cache(),
        ]
        .join("\n")
    }

    fn header(&self) -> String {
        let schema = self
            .schema
            .map(|path| format!("#:schema {}\n", path.display()));
        schema.unwrap_or_default()
            + &format!(
                "# An edge node of the cluster {}, written by `edge-node join` {}.\n\
             # You can edit this file: `join` does not overwrite it. docs/reference/configuration.md lists all keys.\n\
             #\n\
             #   edge-node check --config {}\n",
                text(&self.admitted.cluster),
                token_marker(self.token),
                self.config.display()
            )
    }

    fn node(&self) -> String {
        let mut lines = format!(
            "[node]\n\
             # Node ID: must be unique in the cluster and stable across restarts.\n\
             id = {}\n",
            text(self.node.id.as_str())
        );
        if !self.admitted.region.is_empty() {
            lines += &format!(
                "# Edges with the same label fetch from origins for each other.\n\
                 region = {}\n",
                text(&self.admitted.region)
            );
        }
        if let Some(point) = self.admitted.location {
            lines += &location(point);
        }
        lines += &format!(
            "# Objects, certificates and the cluster's secret.\n\
             data_dir = {}\n",
            path(&self.node.data_dir)
        );
        lines
    }

    fn listen(&self) -> String {
        let listen = self.listen;
        let https = listen
            .https
            .map_or_else(String::new, |at| format!("https = {}\n", address(at)));
        let dns = listen.dns.map_or_else(
            || "# dns = \":53\"".to_owned(),
            |at| format!("dns = [{}]", address(at)),
        );
        format!(
            "[listen]\n\
             # Visitors.\n\
             http = {}\n\
             {https}\
             # DNS queries, if this edge is one of the name servers.\n\
             {dns}\n\
             # Other edges, and gossip (UDP): open both ports for all nodes.\n\
             peer = {}\n\
             gossip = {}\n\
             # Admin API and metrics. Do not expose it to the public.\n\
             admin = {}\n",
            address(listen.http),
            address(listen.peer),
            address(listen.gossip),
            address(listen.admin)
        )
    }

    fn advertise(&self) -> String {
        let Some(external) = self.external else {
            return "# [advertise]: others reach this node at the addresses above.\n".to_owned();
        };
        let lines = [
            ("http", external.at(external.visitors, self.listen.http)),
            ("peer", external.at(external.nodes, self.listen.peer)),
            ("gossip", external.at(external.nodes, self.listen.gossip)),
        ];
        let lines = lines.map(|(key, at)| {
            at.map_or_else(String::new, |at| format!("{key} = {}\n", address(at)))
        });
        format!(
            "[advertise]\n\
             # Addresses at which others reach this node. DNS gives visitors the address in `http`.\n\
             {}",
            lines.concat()
        )
    }

    fn cluster(&self) -> String {
        format!(
            "[cluster]\n\
             name = {}\n\
             # Gossip addresses to contact at startup.\n\
             seeds = {}\n\
             # Control planes, which provide sites, certificates and rankings.\n\
             control_plane = {}\n\
             # The cluster secret. `edge-node join` with a new token updates it.\n\
             secret_file = {}\n",
            text(&self.admitted.cluster),
            Value::from(self.seeds()),
            Value::from(self.control_planes()),
            path(&self.node.secret_file)
        )
    }

    /// Returns the gossip seeds. The first is the control plane that admitted the node. Behind NAT it knows only its
    /// private address, so the host at which it responded is added as a seed too.
    fn seeds(&self) -> Vec<String> {
        let mut seeds = self.admitted.seeds.clone();
        let url = self.url.parse::<http::Uri>().ok();
        let host = url.as_ref().and_then(http::Uri::host);
        let port = seeds.first().and_then(|seed| seed.rsplit_once(':'));
        if let Some((host, (_, port))) = host.zip(port) {
            let external = format!("{host}:{port}");
            if !seeds.contains(&external) {
                seeds.push(external);
            }
        }
        seeds
    }

    /// Returns the control planes' URLs, starting with the one known to be reachable. The URLs are `http://`, because
    /// nodes add their own TLS.
    fn control_planes(&self) -> Vec<String> {
        let responding = std::iter::once(self.url);
        let advertised = self
            .token
            .urls()
            .iter()
            .chain(&self.admitted.control_planes);
        let mut all: Vec<String> = Vec::new();
        for url in responding.chain(advertised.map(String::as_str)) {
            let url = url.trim_end_matches('/');
            if url.starts_with("http://") && all.iter().all(|known| known != url) {
                all.push(url.to_owned());
            }
        }
        all
    }
}

fn location(point: GeoPoint) -> String {
    let degrees = |exact: f64| Value::Float((exact * 100.0).round() / 100.0);
    format!(
        "# Location in degrees, estimated from this machine's IP address. Correct it if it is wrong.\n\
         latitude = {}\n\
         longitude = {}\n",
        degrees(point.latitude()),
        degrees(point.longitude())
    )
}

fn cache() -> String {
    let CacheSection { memory, disk, .. } = CacheSection::default();
    format!(
        "[cache]\n\
         # Memory for popular objects, and disk space for all objects.\n\
         memory = \"{memory}\"\n\
         disk = \"{disk}\"\n"
    )
}

fn text(text: &str) -> Value {
    Value::from(text)
}

fn path(path: &Path) -> Value {
    text(&path.display().to_string())
}

fn address(address: SocketAddr) -> Value {
    text(&address.to_string())
}

#[cfg(test)]
mod tests {
    use crypto::secret::generate;
    use edge_node::config::ConfigFile;

    use super::*;

    fn admitted() -> JoinSettings {
        JoinSettings {
            rotated_at: None,
            cluster: "my \"cdn\"".into(),
            secret: generate(),
            seeds: vec!["10.0.0.1:7946".into()],
            control_planes: vec!["http://10.0.0.1:7900".into()],
            region: "eu".into(),
            location: GeoPoint::new(52.374_03, 4.889_69),
            address: None,
        }
    }

    #[test]
    fn the_generated_configuration_is_valid() {
        let dir = tempfile::tempdir().unwrap();
        let node = Node {
            id: "fra-1".parse().unwrap(),
            data_dir: "/var/lib/edge-node".into(),
            secret_file: dir.path().join("secret"),
        };
        let at = |text: &str| text.parse::<SocketAddr>().unwrap();
        let listen = ListenAddresses {
            dns: None,
            http: at("[::]:80"),
            https: Some(at("[::]:443")),
            peer: at("0.0.0.0:7947"),
            gossip: at("0.0.0.0:7946"),
            admin: at("127.0.0.1:9090"),
        };
        let url = "https://control.example.com".to_owned();
        let token = Token::new("my \"cdn\"", vec![url.clone(), "http://c:1".into()]);
        let admitted = admitted();
        std::fs::write(&node.secret_file, &admitted.secret).unwrap();
        let generated = |external| {
            let generated = ConfigTemplate {
                config: Path::new("/etc/cdn/edge.toml"),
                schema: Some(Path::new("/usr/share/skerry/schemas/edge.json")),
                node: &node,
                listen,
                external,
                token: &token,
                url: &url,
                admitted: &admitted,
            };
            let text = generated.text();
            assert!(text.lines().all(|line| line.len() <= 120), "{text}");
            assert!(text.starts_with("#:schema /usr/share/"), "{text}");
            assert!(text.contains(&token_marker(&token)), "{text}");
            let file: ConfigFile = toml::from_str(&text).unwrap();
            file.check("").unwrap()
        };
        let config = generated(Some(ExternalAddresses {
            nodes: [10, 0, 0, 7].into(),
            visitors: [198, 51, 100, 7].into(),
            is_behind_nat: true,
        }));
        assert_eq!((config.id.as_str(), &*config.region), ("fra-1", "eu"));
        let point = config.location.unwrap();
        assert_eq!((point.latitude(), point.longitude()), (52.37, 4.89));
        let advertised = &config.advertise;
        assert_eq!(advertised.http.as_deref(), Some("198.51.100.7:80"));
        assert_eq!(advertised.peer.as_deref(), Some("10.0.0.7:7947"));
        assert_eq!(advertised.gossip.as_deref(), Some("10.0.0.7:7946"));
        let cluster = config.cluster.unwrap();
        assert_eq!(cluster.name, "my \"cdn\"");
        let control_planes = ["http://c:1", "http://10.0.0.1:7900"];
        assert_eq!(cluster.control_planes, control_planes);
        let seeds = ["10.0.0.1:7946", "control.example.com:7946"];
        assert_eq!(cluster.seeds, seeds);
        assert_eq!(generated(None).advertise.peer, None);
    }
}
