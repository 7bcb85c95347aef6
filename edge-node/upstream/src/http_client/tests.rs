//! Tests of TLS to origins, with real handshakes.

use std::{
    io::{Read as _, Write as _},
    net::TcpListener,
    time::{SystemTime, UNIX_EPOCH},
};

use certificate::{Certificate, authority::Authority};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use runtime::{clock::Clock, net::SystemNet};
use rustls::{
    RootCertStore, ServerConfig, ServerConnection, StreamOwned,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    server::WebPkiClientVerifier,
};
use tls::client::TrustedCerts;

use super::*;

/// Longer than the lifetime of the certificates that our CAs issue.
const YEARS: Duration = Duration::from_secs(5 * 365 * 24 * 3600);

fn now() -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(Clock::system().unix_ms())
}

/// Starts a TLS server with this certificate that responds with the SNI name that the client sent. With a CA in
/// `client_ca`, it requires a client certificate signed by that CA.
fn tls_server(certificate: &Certificate, client_ca: Option<&Authority>) -> u16 {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let config = ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .unwrap();
    let config = match client_ca {
        None => config.with_no_client_auth(),
        Some(ca) => {
            let mut roots = RootCertStore::empty();
            let root = CertificateDer::from_pem_slice(ca.root().as_bytes());
            roots.add(root.unwrap()).unwrap();
            let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
            config.with_client_cert_verifier(clients.build().unwrap())
        }
    };
    let chain = CertificateDer::pem_slice_iter(certificate.chain().as_bytes());
    let key = PrivateKeyDer::from_pem_slice(certificate.key().as_bytes());
    let config = config.with_single_cert(chain.map(Result::unwrap).collect(), key.unwrap());
    let config = Arc::new(config.unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        while let Ok((stream, _)) = listener.accept() {
            let tls = ServerConnection::new(config.clone()).unwrap();
            let mut stream = StreamOwned::new(tls, stream);
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                let mut byte = [0];
                match stream.read_exact(&mut byte) {
                    Ok(()) => request.extend(byte),
                    Err(_) => break,
                }
            }
            let name = stream.conn.server_name().unwrap_or("none").to_owned();
            let length = name.len();
            let _ = write!(
                stream,
                "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{name}"
            );
        }
    });
    port
}

/// Creates a self-signed CA certificate, as `openssl req -x509` does.
fn self_signed(name: &str) -> Certificate {
    let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let signed = params.self_signed(&key).unwrap();
    Certificate::read(&signed.pem(), &key.serialize_pem()).unwrap()
}

fn trusting(pem: Option<&str>, client_certificate: Option<&Certificate>) -> Pool {
    let trusted = pem.map(|pem| TrustedCerts::read(pem.as_bytes(), 0).unwrap());
    let identity = client_certificate.map(|certificate| certificate.identity().clone());
    let client_certificate = identity.map(|identity| Arc::new(move || Some(identity.clone())) as _);
    let tls = Tls::Default(Connector::to_origins(trusted, client_certificate));
    let pool = Pool::new(Arc::new(SystemNet), KeepAliveLimits::ORIGINS);
    Pool::with_opener(Opener { tls, ..pool.opener })
}

async fn body_of(pool: &Pool, url: &str) -> Result<Bytes, SendError> {
    let limit = Duration::from_secs(20);
    let timeouts = RequestTimeouts {
        connect: limit,
        head: limit,
    };
    let request = || {
        let mut request = get(url, HeaderMap::new()).unwrap();
        // The certificate is not checked against the `Host` header.
        request
            .headers_mut()
            .insert("host", "www.example.com".try_into().unwrap());
        Ok::<_, SendError>(request)
    };
    let document = pool.document(request, timeouts, 1000, Instant::now() + limit);
    Ok(document.await?.body)
}

#[tokio::test]
async fn a_fingerprint_accepts_only_its_certificate_under_any_name() {
    let own = self_signed("nas.home");
    let der = own.identity().chain().next().unwrap();
    let provider = aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256;
    let fingerprint = provider.tls13().unwrap().common.hash_provider.hash(der);
    let trusted = TrustedCerts::with_fingerprint(fingerprint.as_ref().try_into().unwrap());
    let tls = Tls::Default(Connector::to_origins(Some(trusted), None));
    let pool = Pool::new(Arc::new(SystemNet), KeepAliveLimits::ORIGINS);
    let pool = Pool::with_opener(Opener { tls, ..pool.opener });
    for (certificate, expected) in [
        (own, None),
        (self_signed("localhost"), Some(Fault::UnknownCa)),
    ] {
        let url = format!("https://localhost:{}/", tls_server(&certificate, None));
        assert_eq!(
            body_of(&pool, &url).await.err().map(|error| error.fault),
            expected
        );
    }
}

#[tokio::test]
async fn https_origin_certificate_must_match_the_url_host() {
    let ca = Authority::generate("Test", now());
    let names = ["localhost".to_owned()];
    let good = tls_server(&ca.issue(&names, now()).unwrap(), None);
    let old = ca.issue(&names, now() - YEARS).unwrap();
    let old = tls_server(&old, None);
    let own = self_signed("localhost");
    let own_port = tls_server(&own, None);
    let root = Some(ca.root());
    for (trusted, url, expected) in [
        (root, format!("https://localhost:{good}/"), Ok("localhost")),
        (
            root,
            format!("https://127.0.0.1:{good}/"),
            Err(Fault::NameMismatch),
        ),
        (
            None,
            format!("https://localhost:{good}/"),
            Err(Fault::UnknownCa),
        ),
        (
            root,
            format!("https://localhost:{old}/"),
            Err(Fault::CertificateExpired),
        ),
        (
            root,
            format!("https://localhost:{own_port}/"),
            Err(Fault::UnknownCa),
        ),
        // A certificate that is trusted directly needs neither a CA nor a matching name.
        (
            Some(own.chain()),
            format!("https://localhost:{own_port}/"),
            Ok("localhost"),
        ),
        (
            Some(own.chain()),
            format!("https://127.0.0.1:{own_port}/"),
            Ok("none"),
        ),
    ] {
        let found = body_of(&trusting(trusted, None), &url).await;
        let found = found.map_err(|error| error.fault);
        assert_eq!(found, expected.map(Bytes::from), "{url}");
    }
}

#[tokio::test]
async fn a_client_certificate_is_sent_to_an_origin_that_requires_one() {
    let ca = Authority::generate("Test", now());
    let server = ca.issue(&["localhost".to_owned()], now()).unwrap();
    let port = tls_server(&server, Some(&ca));
    let url = format!("https://localhost:{port}/");
    let mut client = CertificateParams::new(vec!["edge".to_owned()]).unwrap();
    client.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
    let key = KeyPair::generate().unwrap();
    let signer = KeyPair::from_pem(ca.key()).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(ca.root(), signer).unwrap();
    let signed = client.signed_by(&key, &issuer).unwrap();
    let client = Certificate::read(&signed.pem(), &key.serialize_pem()).unwrap();
    let root = Some(ca.root());
    let response = body_of(&trusting(root, Some(&client)), &url).await;
    assert_eq!(response.unwrap(), "localhost");
    for other in [None, Some(&self_signed("edge"))] {
        let error = body_of(&trusting(root, other), &url).await.unwrap_err();
        assert_eq!(error.fault, Fault::ClientCertificate, "{error}");
    }
}
