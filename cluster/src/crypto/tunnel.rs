//! The secret that a tunnel's connectors share with the edges, and the token that carries it to a connector.

use std::str::FromStr;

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
pub const TOKEN_EDGES_MAX: usize = 6;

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
}

impl TunnelToken {
    /// Returns the token as text, including its secret.
    pub fn reveal(&self) -> String {
        KIND.write(self)
    }
}

impl FromStr for TunnelToken {
    type Err = BadToken;

    fn from_str(text: &str) -> Result<Self, BadToken> {
        KIND.read(text)
    }
}
