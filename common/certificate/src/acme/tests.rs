//! Tests of renewal information, against a mock directory that supports nothing else.
//! `tests/e2e/tls/acme_standalone.rs` tests orders against a real CA.

use std::sync::Arc;

use runtime::net::SystemNet;
use rustls::{
    ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
};
use tokio_rustls::TlsAcceptor;

use super::*;
use crate::authority::Authority;

/// Serves `responses` (headers and body by path) over TLS, and 404 otherwise. Returns the base URL and the root to
/// trust.
async fn serve(responses: fn(&str, &str) -> Option<(&'static str, String)>) -> (String, String) {
    let now = Clock::system().now();
    let authority = Authority::generate("Test", now);
    let own = authority.issue(&["127.0.0.1".to_owned()], now).unwrap();
    let chain = CertificateDer::pem_slice_iter(own.chain().as_bytes());
    let key = PrivateKeyDer::from_pem_slice(own.key().as_bytes()).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain.map(Result::unwrap).collect(), key)
        .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let origin = format!("https://{}", listener.local_addr().unwrap());
    let base_url = origin.clone();
    runtime::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let Ok(mut stream) = acceptor.accept(stream).await else {
                continue;
            };
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                let Ok(byte) = stream.read_u8().await else {
                    break;
                };
                head.push(byte);
            }
            let head = String::from_utf8(head).unwrap();
            let path = head.split(' ').nth(1).unwrap_or_default();
            let (status, headers, body) = match responses(path, &base_url) {
                Some((headers, body)) => (200, headers, body),
                None => (404, "", "{}".to_owned()),
            };
            let length = body.len();
            let response = format!(
                "HTTP/1.1 {status} x\r\ncontent-length: {length}\r\nconnection: close\r\n{headers}\r\n{body}"
            );
            let _ = stream.write_all(response.as_bytes()).await;
            let _ = stream.shutdown().await;
        }
    });
    (origin, authority.root().to_owned())
}

fn client(origin: &str, ca: &str) -> Client {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("ca.pem");
    std::fs::write(&file, ca).unwrap();
    let section = AcmeSection {
        contact: Vec::new(),
        directories: vec![DirectorySection {
            ca_file: Some(file),
            ..DirectorySection::from(&*format!("{origin}/dir"))
        }],
    };
    let acme = section.check().unwrap();
    Client::new(
        acme,
        AccountKey::generate(),
        Arc::new(SystemNet),
        Clock::system(),
    )
}

fn certificate() -> Certificate {
    let now = Clock::system().now();
    let authority = Authority::generate("Test", now);
    authority.issue(&["a.test".to_owned()], now).unwrap()
}

const URLS: &str =
    r#""newNonce": "https://x/n", "newAccount": "https://x/a", "newOrder": "https://x/o""#;

#[tokio::test]
async fn renewal_info_is_fetched_from_the_ca() {
    let (origin, ca) = serve(|path, origin| match path {
        "/dir" => Some(("", format!(r#"{{{URLS}, "renewalInfo": "{origin}/ari"}}"#))),
        _ if path.starts_with("/ari/") && path.contains('.') => Some((
            "retry-after: 21600\r\n",
            r#"{"suggestedWindow": {"start": "2025-01-02T04:00:00Z", "end": "2025-01-03T04:00:00Z"}}"#.to_owned(),
        )),
        _ => None,
    })
    .await;
    let client = client(&origin, &ca);
    let advice = client
        .renewal_info(&client.directories()[0], &certificate())
        .await;
    let advice = advice.unwrap().unwrap();
    let window = Window {
        start_s: 1_735_790_400,
        end_s: 1_735_876_800,
    };
    assert_eq!(advice.window, window);
    assert!(advice.retry_at_s.is_some());
}

#[tokio::test]
async fn renewal_info_is_optional() {
    let (origin, ca) = serve(|path, _| (path == "/dir").then(|| ("", format!("{{{URLS}}}")))).await;
    let client = client(&origin, &ca);
    let advice = client
        .renewal_info(&client.directories()[0], &certificate())
        .await;
    assert_eq!(advice.unwrap(), None);
}

#[tokio::test]
async fn an_invalid_directory_is_a_directory_fault() {
    let (origin, ca) = serve(|_, _| Some(("", "<html>".to_owned()))).await;
    let of_another = certificate_root();
    for (ca, reason) in [(&ca, "not ACME"), (&of_another, "certificate")] {
        let client = client(&origin, ca);
        let directory = &client.directories()[0];
        let transport = client.transport_for(directory).await.unwrap();
        let created = client.create_order(directory, &transport, "a.test", None);
        let failure = Box::pin(created).await.err().unwrap();
        assert_eq!(failure.fault, Fault::Directory);
        assert!(failure.reason.contains(reason), "{failure}");
    }
}

fn certificate_root() -> String {
    let other = Authority::generate("Other", Clock::system().now());
    other.root().to_owned()
}
