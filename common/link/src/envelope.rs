//! Envelopes: encrypted requests to control planes behind a proxy that does not pass TLS through, which rules out a
//! [link](crate).
//!
//! An envelope is a request wrapped in the body of another request. It is encrypted with the cluster secret, and its
//! response with a key that only the two sides of an [`Exchange`] have. Nobody in between can read or alter either. A
//! node can therefore safely send an envelope to any control plane address that responds in plaintext, even if an
//! attacker forces that downgrade.

use crypto::{invitation::Exchange, sealed, secret::ClusterSecret};
use http::{HeaderMap, Request, Response, request, response};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use wire::ENVELOPES;

/// Input to the key derivation, so that a key for envelopes decrypts nothing else.
const PURPOSE: &[u8] = b"letter";

#[derive(Serialize, Deserialize)]
struct EnvelopeRequest {
    /// The sender's public key for the exchange.
    exchange: String,
    method: String,
    /// The path and the query.
    target: String,
    headers: Vec<(String, String)>,
    body: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
struct EnvelopeResponse {
    status: u16,
    headers: Vec<(String, String)>,
    body: Vec<u8>,
}

/// Encrypts a request for sending through a plaintext proxy. The response can be decrypted only with `own`, the
/// sender's side of the key exchange.
pub fn seal_request(
    secret: &ClusterSecret,
    own: &Exchange,
    head: &request::Parts,
    body: &[u8],
) -> String {
    let target = head.uri.path_and_query().map_or("/", |path| path.as_str());
    let inner = EnvelopeRequest {
        exchange: own.public().to_owned(),
        method: head.method.to_string(),
        target: target.to_owned(),
        headers: text_headers(&head.headers),
        body: body.to_vec(),
    };
    sealed::seal(secret, ENVELOPES, &bytes_of(&inner))
}

/// Decrypts an envelope, and returns the sender's exchange key and the request. Returns `None` if the sender does not
/// know the secret, or the content is not a request.
pub fn open_request(secret: &ClusterSecret, envelope: &str) -> Option<(String, Request<Vec<u8>>)> {
    let inner: EnvelopeRequest = read(&sealed::open_accepted(secret, ENVELOPES, envelope).ok()?)?;
    let mut request = Request::builder().method(&*inner.method).uri(inner.target);
    for (name, value) in inner.headers {
        request = request.header(name, value);
    }
    Some((inner.exchange, request.body(inner.body).ok()?))
}

/// Encrypts a response for the sender whose public key is `exchange`. Anyone who knows that key can do this, so the
/// response also needs a [MAC](crate::auth::document_mac). Returns `None` if `exchange` is invalid.
pub fn seal_response(exchange: &str, head: &response::Parts, body: &[u8]) -> Option<String> {
    let own = Exchange::begin();
    let public = own.public().to_owned();
    let key = own.agree(PURPOSE, exchange)?;
    let inner = EnvelopeResponse {
        status: head.status.as_u16(),
        headers: text_headers(&head.headers),
        body: body.to_vec(),
    };
    let sealed = sealed::seal(&key, ENVELOPES, &bytes_of(&inner));
    Some(format!("{public} {sealed}"))
}

/// Decrypts a response whose MAC the caller has checked. Returns `None` if it is not for `own`.
pub fn open_response(own: Exchange, response: &str) -> Option<Response<Vec<u8>>> {
    let (exchange, sealed) = response.split_once(' ')?;
    let key = own.agree(PURPOSE, exchange)?;
    let inner: EnvelopeResponse = read(&sealed::open(&key, ENVELOPES, sealed).ok()?)?;
    let mut response = Response::builder().status(inner.status);
    for (name, value) in inner.headers {
        response = response.header(name, value);
    }
    response.body(inner.body).ok()
}

/// Returns the headers whose values are text; nodes send no others.
fn text_headers(head: &HeaderMap) -> Vec<(String, String)> {
    let headers = head.iter().filter_map(|(name, value)| {
        let value = value.to_str().ok()?;
        Some((name.as_str().to_owned(), value.to_owned()))
    });
    headers.collect()
}

fn bytes_of(message: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(message).expect("plain data always serializes")
}

fn read<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(text: &str) -> ClusterSecret {
        ClusterSecret::from_bytes(text.as_bytes()).unwrap()
    }

    #[test]
    fn only_members_can_decrypt_a_request_and_only_its_sender_the_response() {
        let ours = secret("0123456789abcdef");
        let own = Exchange::begin();
        let request =
            Request::post("http://proxy.test/v1/join?body=ab").header("cdn-node", "fra-1");
        let (head, body) = request.body(b"hello").unwrap().into_parts();
        let envelope = seal_request(&ours, &own, &head, body);
        assert!(open_request(&secret("fedcba9876543210"), &envelope).is_none());
        let (exchange, request) = open_request(&ours, &envelope).unwrap();
        assert_eq!(request.method(), "POST");
        assert_eq!(request.uri(), "/v1/join?body=ab");
        assert_eq!(request.headers()["cdn-node"], "fra-1");
        assert_eq!(request.body(), b"hello");

        let response = Response::builder().status(403).header("cdn-mac", "00");
        let (head, body) = response.body(b"no").unwrap().into_parts();
        let sealed = seal_response(&exchange, &head, body).unwrap();
        // Another cluster member that has recorded the request and the response cannot decrypt the response.
        assert!(open_response(Exchange::begin(), &sealed).is_none());
        let response = open_response(own, &sealed).unwrap();
        assert_eq!(response.status(), 403);
        assert_eq!(response.headers()["cdn-mac"], "00");
        assert_eq!(response.body(), b"no");
        assert!(seal_response("?", &head, body).is_none());
    }
}
