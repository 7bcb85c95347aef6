//! Requests admission of this machine to a cluster, using an invitation token.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use crypto::{
    identity::NodeKey,
    invitation::{Exchange, Token, keys, message_to_sign},
    sealed,
};
use http::StatusCode;
use link::auth::Signer;
use membership::node::NodeId;
use runtime::{clock::Clock, net::Net};
use tokio::time::Instant;
use wire::{ADMISSIONS, ADMITTED_BYTES_MAX, Admission, AdmissionResponse, JoinSettings};

use super::{ControlPlanes, ReadLimits, error_message, timeouts};
use crate::http_client::{KeepAliveLimits, Pool};

/// Timeout for one control plane, which may first wait for a rotation of the cluster secret to finish. Control planes
/// are tried one after the other.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// The reason why this machine was not admitted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionError {
    /// The cluster refused to admit this machine; holds the reason.
    #[error("{0}")]
    Refused(String),
    /// A control plane refused for this reason, in an unauthenticated response: it may have lost the token's secret.
    #[error("no control plane in the token admitted this machine: {0}")]
    Unauthenticated(String),
    /// No control plane responded.
    #[error(
        "no control plane in the token admitted this machine: {0}. If it has a different URL from here, create a \
         token with \
         `control-plane nodes invite --url URL`"
    )]
    NoResponse(String),
}

/// Requests admission of this machine under the name `me`. Returns the URL of the control plane that responded, and its
/// response.
///
/// # Errors
///
/// The cluster refuses, or no control plane sends a valid response.
pub async fn request_admission(
    net: Arc<dyn Net>,
    clock: Clock,
    token: &Token,
    me: &NodeId,
    key: &NodeKey,
) -> Result<(String, JoinSettings), AdmissionError> {
    let keys = keys(token.secret());
    let pool = Pool::new(net, KeepAliveLimits::NODES);
    let planes = ControlPlanes {
        signing: Some((Signer::new(keys.clone(), me.clone()), clock)),
        ..ControlPlanes::new(pool, token.urls(), Some(keys))
    };
    let mut reasons = Vec::new();
    let mut has_response = false;
    for base in &*planes.bases() {
        match planes.request_admission_at(base, token, key).await {
            Ok(admitted) => return Ok((base.clone(), admitted)),
            Err(AdmissionError::NoResponse(reason)) => reasons.push(format!("{base}: {reason}")),
            Err(AdmissionError::Unauthenticated(reason)) => {
                has_response = true;
                reasons.push(format!("{base}: {reason}"));
            }
            Err(refused) => return Err(refused),
        }
    }
    let reasons = reasons.join("; ");
    Err(if has_response {
        AdmissionError::Unauthenticated(reasons)
    } else {
        AdmissionError::NoResponse(reasons)
    })
}

impl ControlPlanes {
    async fn request_admission_at(
        &self,
        base: &str,
        token: &Token,
        key: &NodeKey,
    ) -> Result<JoinSettings, AdmissionError> {
        let own = Exchange::begin();
        let invitation = token.id();
        let admission = Admission {
            key: key.public(),
            signature: key.sign(&message_to_sign(&invitation, own.public())),
            exchange: own.public().to_owned(),
            invitation,
        };
        let body = serde_json::to_vec(&admission).expect("plain data with text keys");
        let body = Bytes::from(body);
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        let bounds = ReadLimits::until(ADMITTED_BYTES_MAX, deadline);
        let request = self.post(base, ADMISSIONS, &body, timeouts(RESPONSE_TIMEOUT), bounds);
        let (path, response) = request.await.map_err(AdmissionError::NoResponse)?;
        let status = response.head.status;
        let reason = error_message(&response.body);
        let verified = self.verify_mac("response", &path, &response);
        match (status, verified) {
            (StatusCode::OK, Ok(())) => {}
            (_, Ok(())) if !reason.is_empty() => return Err(AdmissionError::Refused(reason)),
            (StatusCode::OK, Err(flaw)) => return Err(AdmissionError::NoResponse(flaw)),
            _ if reason.is_empty() => return Err(AdmissionError::NoResponse(status.to_string())),
            _ => return Err(AdmissionError::Unauthenticated(reason)),
        }
        let opened = || {
            let response: AdmissionResponse = serde_json::from_slice(&response.body).ok()?;
            let sealing = own.agree(token.secret(), &response.exchange)?;
            let plain = sealed::open(&sealing, ADMISSIONS, &response.sealed).ok()?;
            serde_json::from_slice(&plain).ok()
        };
        let unknown = || AdmissionError::NoResponse("invalid response".to_owned());
        opened().ok_or_else(unknown)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::OnceLock;

    use http::{Request, Response};
    use http_body_util::{BodyExt as _, Full};
    use hyper::body::Incoming;
    use link::auth::{Verifier, document_mac};
    use runtime::net::SystemNet;
    use wire::{CONTROL_PLANES, MAC_HEADER};

    use super::*;
    use crate::scripted::{ScriptedServer, serving};

    fn admission(secret: &str) -> JoinSettings {
        JoinSettings {
            rotated_at: None,
            cluster: "cdn".into(),
            secret: secret.into(),
            seeds: vec!["control:7946".into()],
            control_planes: vec![],
            region: "eu".into(),
            location: None,
            address: None,
        }
    }

    /// A token's secret. The token is created after the control planes, because it contains their URLs.
    type TokenSecret = Arc<OnceLock<Vec<u8>>>;

    /// Starts a control plane that admits machines which sign with this secret, or refuses with a status and a reason.
    async fn control_plane(
        token_secret: &TokenSecret,
        refusal: Option<(u16, &'static str)>,
    ) -> ScriptedServer {
        let token_secret = token_secret.clone();
        serving(move |request: Request<Incoming>| {
            let secret = token_secret.get().unwrap().clone();
            async move {
                let keys = keys(&secret);
                let path = request.uri().path_and_query().unwrap().to_string();
                let (head, body) = request.into_parts();
                let body = body.collect().await.unwrap().to_bytes();
                let sent_request: Admission = serde_json::from_slice(&body).unwrap();
                let message = message_to_sign(&sent_request.invitation, &sent_request.exchange);
                assert!(
                    sent_request
                        .key
                        .has_signed(&message, &sent_request.signature)
                );
                let field = |name: &str| head.headers.get(name)?.to_str().ok();
                let audience = CONTROL_PLANES.parse().unwrap();
                let now = Clock::system().unix_ms();
                let sender =
                    Verifier::new(keys.clone(), audience).verify("POST", &path, field, now);
                let response = Response::builder();
                if sender.is_err() {
                    let reason = Full::from(r#"{"error": "not known here"}"#);
                    return response.status(404).body(reason).unwrap();
                }
                let (status, body) = match refusal {
                    Some((status, reason)) => (status, format!(r#"{{"error": "{reason}"}}"#)),
                    None => {
                        let own = Exchange::begin();
                        let exchange = own.public().to_owned();
                        let sealing = own.agree(&secret, &sent_request.exchange).unwrap();
                        let admitted = serde_json::to_vec(&admission("s")).unwrap();
                        let sealed = sealed::seal(&sealing, ADMISSIONS, &admitted);
                        let response = AdmissionResponse { exchange, sealed };
                        (200, serde_json::to_string(&response).unwrap())
                    }
                };
                let mac = document_mac(&keys, &path, body.as_bytes());
                let response = response.status(status).header(MAC_HEADER, mac);
                response.body(Full::from(body)).unwrap()
            }
        })
        .await
    }

    async fn request_with(token: &Token) -> Result<(String, JoinSettings), AdmissionError> {
        let me = "fra-1".parse().unwrap();
        let key = NodeKey::generate();
        request_admission(Arc::new(SystemNet), Clock::system(), token, &me, &key).await
    }

    #[tokio::test]
    async fn the_first_control_plane_that_knows_the_token_admits_the_node() {
        let token_secret = TokenSecret::default();
        let other = TokenSecret::default();
        other.set(vec![7; 16]).unwrap();
        let gone = ScriptedServer::refusing().await;
        let foreign = control_plane(&other, None).await;
        let good = control_plane(&token_secret, None).await;
        let token = Token::new("cdn", vec![gone.clone(), foreign.url(), good.url()]);
        token_secret.set(token.secret().to_vec()).unwrap();
        let (url, admitted) = request_with(&token).await.unwrap();
        assert_eq!((url, admitted), (good.url(), admission("s")));

        let token = Token::new("cdn", vec![gone.clone(), foreign.url()]);
        let error = request_with(&token).await.unwrap_err().to_string();
        assert!(error.contains(&gone), "{error}");
        let refused = format!("{}: not known here", foreign.url());
        assert!(error.ends_with(&refused), "{error}");

        let token = Token::new("cdn", vec![gone]);
        let error = request_with(&token).await.unwrap_err().to_string();
        assert!(error.ends_with("nodes invite --url URL`"), "{error}");
    }

    #[tokio::test]
    async fn authenticated_refusal_is_final() {
        let token_secret = TokenSecret::default();
        let refusing = control_plane(&token_secret, Some((410, "is used up"))).await;
        let good = control_plane(&token_secret, None).await;
        let token = Token::new("cdn", vec![refusing.url(), good.url()]);
        token_secret.set(token.secret().to_vec()).unwrap();
        let refused = AdmissionError::Refused("is used up".into());
        assert_eq!(request_with(&token).await, Err(refused));
    }
}
