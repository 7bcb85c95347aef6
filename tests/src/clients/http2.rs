//! An HTTP/2 client without TLS that reports interim responses, which hyper's does not.

use std::{
    future::poll_fn,
    net::{IpAddr, SocketAddr},
};

use anyhow::Result;
use bytes::{Bytes, BytesMut};
use h2::client::{SendRequest, handshake};
use http::{Request, Response};
use tokio::net::TcpSocket;

/// A connection. Clones share it.
#[derive(Clone)]
pub struct Http2(SendRequest<Bytes>);

impl Http2 {
    /// Connects from the address `from`.
    ///
    /// # Errors
    ///
    /// Fails if the server does not accept the connection.
    pub async fn connect(from: IpAddr, to: SocketAddr) -> Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((from, 0).into())?;
        let stream = socket.connect(to).await?;
        stream.set_nodelay(true)?;
        let (sender, driver) = handshake(stream).await?;
        runtime::spawn(driver);
        Ok(Self(sender))
    }

    /// Checks whether the connection takes requests.
    pub async fn is_open(&self) -> bool {
        self.0.clone().ready().await.is_ok()
    }

    /// Sends `request`, and calls `on_link` with each `Link` header of an interim response as it arrives.
    ///
    /// # Errors
    ///
    /// Fails if the response is incomplete.
    pub async fn send(
        &self,
        request: Request<Bytes>,
        mut on_link: impl FnMut(String),
    ) -> Result<Response<Bytes>> {
        let (parts, body) = request.into_parts();
        let mut sender = self.0.clone().ready().await?;
        let (mut response, mut upload) =
            sender.send_request(Request::from_parts(parts, ()), body.is_empty())?;
        if !body.is_empty() {
            upload.send_data(body, true)?;
        }
        while let Some(interim) = poll_fn(|context| response.poll_informational(context)).await {
            for link in interim?.headers().get_all("link") {
                on_link(link.to_str()?.to_owned());
            }
        }
        let (parts, mut stream) = response.await?.into_parts();
        let mut body = BytesMut::new();
        while let Some(data) = stream.data().await.transpose()? {
            stream.flow_control().release_capacity(data.len())?;
            body.extend_from_slice(&data);
        }
        Ok(Response::from_parts(parts, body.freeze()))
    }
}
