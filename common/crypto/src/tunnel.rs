//! The secret that a tunnel's connectors share with the edges, and the token that carries it to a connector.

use std::{collections::BTreeMap, str::FromStr};

use runtime::debug_by_name;
use serde::{Deserialize, Serialize};

use super::{
    identity::NodeKey,
    sealed::{self, UnsealError},
    secret::ClusterSecret,
    token::{BadToken, TokenKind},
};

const KIND: &TokenKind = &TokenKind {
    name: "tunnel",
    prefix: "cdntunnel_",
    command: "control-plane tunnels create",
};
/// Maximum number of edges in a token. A connector learns the others from them.
const TOKEN_EDGES_MAX: usize = 6;

/// The secret of one tunnel.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelSecret([u8; 32]);

debug_by_name!(TunnelSecret);

impl TunnelSecret {
    /// Generates a secret.
    pub fn generate() -> Self {
        Self(rand::random())
    }

    /// Derives the secret of the tunnel `name` on an edge without a control plane.
    pub fn derive(key: &NodeKey, name: &str) -> Self {
        let material = [key.pkcs8(), name.as_bytes()].concat();
        Self(blake3::derive_key(
            "geo cdn 2026 tunnel secret v1",
            &material,
        ))
    }

    /// Returns the proof that `side` knows this secret, for the connection with this `binding`.
    pub fn prove(&self, side: &str, binding: &[u8]) -> blake3::Hash {
        blake3::keyed_hash(&self.0, &[side.as_bytes(), binding].concat())
    }

    /// Encrypts the secret of the tunnel `name`.
    pub fn seal(&self, cluster: &ClusterSecret, name: &str) -> String {
        sealed::seal_deterministic(cluster, &context(name), &self.0)
    }

    /// Decrypts the secret of the tunnel `name`.
    ///
    /// # Errors
    ///
    /// The value cannot be decrypted with this cluster secret.
    pub fn open(cluster: &ClusterSecret, name: &str, sealed: &str) -> Result<Self, UnsealError> {
        let bytes = sealed::open(cluster, &context(name), sealed)?;
        bytes
            .try_into()
            .map(Self)
            .map_err(|_| UnsealError::Malformed)
    }
}

fn context(name: &str) -> String {
    format!("tunnels/{name}")
}

/// All that a connector needs to know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelToken {
    /// The tunnel's name.
    pub name: String,
    /// The tunnel's secret.
    pub secret: TunnelSecret,
    /// The `host:port` of the HTTPS listeners of some edges.
    pub edges: Vec<String>,
    /// The IPv6 addresses of those `edges` that have both families. They follow the rest of the token, where connectors
    /// of 0.2.0 ignore them.
    #[serde(skip)]
    pub ipv6_addresses: BTreeMap<String, String>,
}

impl TunnelToken {
    /// Creates a token for the first few `edges`, each with its address and any further one for IPv6.
    pub fn new(
        name: String,
        secret: TunnelSecret,
        edges: impl IntoIterator<Item = (String, Option<String>)>,
    ) -> Self {
        let mut token = Self {
            name,
            secret,
            edges: Vec::new(),
            ipv6_addresses: BTreeMap::new(),
        };
        for (address, ipv6) in edges.into_iter().take(TOKEN_EDGES_MAX) {
            token
                .ipv6_addresses
                .extend(ipv6.map(|ipv6| (address.clone(), ipv6)));
            token.edges.push(address);
        }
        token
    }

    /// Returns the token as text, including its secret.
    pub fn reveal(&self) -> String {
        KIND.write(&(self, &self.ipv6_addresses))
    }
}

impl FromStr for TunnelToken {
    type Err = BadToken;

    fn from_str(text: &str) -> Result<Self, BadToken> {
        let Ok((token, ipv6_addresses)) = KIND.read(text) else {
            return KIND.read(text);
        };
        Ok(Self {
            ipv6_addresses,
            ..token
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_has_both_families_of_an_edge_and_the_form_of_0_2_0_still_works() {
        let edge = (
            "192.0.2.1:8443".to_owned(),
            Some("[2001:db8::1]:8443".to_owned()),
        );
        let token = TunnelToken::new("home".to_owned(), TunnelSecret::generate(), [edge]);
        assert_eq!(token.ipv6_addresses["192.0.2.1:8443"], "[2001:db8::1]:8443");
        assert_eq!(token.reveal().parse(), Ok(token.clone()));
        let earlier = TunnelToken {
            ipv6_addresses: BTreeMap::new(),
            ..token.clone()
        };
        assert_eq!(KIND.write(&token).parse(), Ok(earlier.clone()));
        assert_eq!(KIND.read(&token.reveal()), Ok(earlier));
    }
}
