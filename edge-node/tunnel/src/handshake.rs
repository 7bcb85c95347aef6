//! The first bytes after TLS, with which both ends prove that they know the tunnel's secret. A proof is a MAC of the
//! TLS connection's [`Binding`], so it is useless on any other connection.
//!
//! ```text
//! connector: length of the name 1 | name of the tunnel | proof 32
//! edge:      verdict 1 | proof 32, if the verdict is `ACCEPTED`
//! ```

use std::io;

use blake3::Hash;
use crypto::tunnel::{TunnelSecret, TunnelToken};
use runtime::net::BoxStream;
use tls::tunnel::Binding;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const ACCEPTED: u8 = 0;

/// The reason why an edge rejects a connector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Rejection {
    #[error(
        "the edge does not know this tunnel: it was deleted, or the edge has not received it yet"
    )]
    UnknownTunnel = 1,
    #[error("the edge rejects the token: use the latest one that was created for this tunnel")]
    WrongToken = 2,
    #[error("the tunnel has too many connectors: stop some")]
    TooMany = 3,
}

/// Performs the connector's side.
pub(crate) async fn introduce(
    stream: &mut BoxStream,
    token: &TunnelToken,
    binding: &Binding,
) -> io::Result<()> {
    let name = token.name.as_bytes();
    let length = u8::try_from(name.len()).map_err(io::Error::other)?;
    let own = token.secret.prove("connector", binding);
    send(stream, &[&[length], name, own.as_bytes()]).await?;
    let verdict = stream.read_u8().await?;
    if verdict == ACCEPTED && read_proof(stream).await? == token.secret.prove("edge", binding) {
        return Ok(());
    }
    let known = [
        Rejection::UnknownTunnel,
        Rejection::WrongToken,
        Rejection::TooMany,
    ];
    Err(match known.into_iter().find(|one| *one as u8 == verdict) {
        Some(rejection) => io::Error::other(rejection),
        None => io::Error::other("the server cannot prove that it is an edge of this tunnel"),
    })
}

/// A connector's unverified claim.
pub(crate) struct Introduction {
    pub(crate) name: String,
    proof: Hash,
    binding: Binding,
}

impl Introduction {
    pub(crate) async fn read(stream: &mut BoxStream, binding: Binding) -> io::Result<Self> {
        let mut name = vec![0; stream.read_u8().await?.into()];
        stream.read_exact(&mut name).await?;
        Ok(Self {
            name: String::from_utf8_lossy(&name).into_owned(),
            proof: read_proof(stream).await?,
            binding,
        })
    }

    /// Checks whether the connector knows `secret`. The comparison takes constant time.
    pub(crate) fn proves(&self, secret: &TunnelSecret) -> bool {
        self.proof == secret.prove("connector", &self.binding)
    }

    /// Sends the edge's verdict.
    pub(crate) async fn reply(
        &self,
        stream: &mut BoxStream,
        verdict: Result<TunnelSecret, Rejection>,
    ) -> io::Result<()> {
        match verdict.map(|secret| secret.prove("edge", &self.binding)) {
            Ok(proof) => send(stream, &[&[ACCEPTED], proof.as_bytes()]).await,
            Err(rejection) => send(stream, &[&[rejection as u8]]).await,
        }
    }
}

async fn send(stream: &mut BoxStream, parts: &[&[u8]]) -> io::Result<()> {
    stream.write_all(&parts.concat()).await?;
    stream.flush().await
}

async fn read_proof(stream: &mut BoxStream) -> io::Result<Hash> {
    let mut proof = [0; blake3::OUT_LEN];
    stream.read_exact(&mut proof).await?;
    Ok(proof.into())
}
