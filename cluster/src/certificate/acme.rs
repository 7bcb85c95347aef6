//! ACME client, built on instant-acme: orders certificates (RFC 8555) and fetches renewal information (RFC 9773).
//!
//! Any node of the cluster can respond to HTTP challenges ([`challenge_response`]). DNS challenges are published through
//! [`DnsChallenges`].

mod account;
mod failure;
mod section;
mod transport;

use std::{
    borrow::Cow,
    collections::HashMap,
    fmt,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use http::{Method, Request, StatusCode, header};
use http_body_util::BodyExt as _;
use instant_acme::{
    Account, AuthorizationStatus, BodyWrapper, BytesResponse, CertificateIdentifier, ChallengeType,
    Error, HttpClient, Identifier, NewOrder, Order, OrderStatus, Problem, RetryPolicy,
};
use runtime::{clock::Clock, net::Net};
use serde::Deserialize;
use tokio::time::timeout;

use self::transport::Transport;
pub use self::{
    account::{AccountKey, BadKey, CHALLENGE_PATH, challenge_response},
    failure::{Failure, Fault},
    section::{Acme, AcmeSection, BadAcme, Directory, DirectorySection, LETS_ENCRYPT},
};
use super::{Certificate, renewal::Window};
use crate::tls::client::Connector;

/// Timeout for a whole order. CAs validate from several locations, which takes up to half a minute.
const ORDER_TIMEOUT: Duration = Duration::from_secs(180);
/// Timeout for the CA to validate the challenges, and again for it to issue the certificate.
const POLL_TIMEOUT: Duration = Duration::from_secs(80);
/// Maximum number of attempts at an order that fails with `badNonce`.
const TRIES_MAX: u32 = 4;
/// Maximum number of attempts at an account registration that fails with `badNonce`.
const NONCES_MAX: usize = 6;

/// A way to publish the TXT records of DNS-01 challenges. `name` is the host or wildcard of the order.
#[async_trait]
pub trait DnsChallenges: Send + Sync {
    /// Checks whether a CA that looks up the challenge of `name` would find a published value.
    async fn is_delegated(&self, name: &str) -> bool;

    /// Publishes the value, and waits until all name servers have it.
    ///
    /// # Errors
    ///
    /// The reason why the value is not published.
    async fn publish(&self, name: &str, value: String) -> Result<(), String>;

    /// Removes the value of `name`, if there is one.
    async fn withdraw(&self, name: &str);
}

/// An ACME client that orders certificates. Clones share their state.
#[derive(Clone)]
pub struct Client(Arc<Inner>);

struct Inner {
    key: AccountKey,
    acme: Acme,
    net: Arc<dyn Net>,
    clock: Clock,
    /// ACME account URLs by directory. They are not persisted, because the CA returns the same URL for the same key.
    accounts: Mutex<HashMap<String, String>>,
}

/// Renewal information from the CA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RenewalInfo {
    /// When to renew the certificate.
    pub window: Window,
    /// Delay until the renewal information should be fetched again.
    pub retry_after: Duration,
}

impl Client {
    /// Creates a client that uses one account key for all directories.
    pub fn new(acme: Acme, key: AccountKey, net: Arc<dyn Net>, clock: Clock) -> Self {
        Self(Arc::new(Inner {
            key,
            acme,
            net,
            clock,
            accounts: Mutex::default(),
        }))
    }

    /// Returns the ACME directories in the order in which they are tried.
    pub fn directories(&self) -> &[Directory] {
        self.0.acme.directories()
    }

    /// Returns the account key.
    pub fn key(&self) -> &AccountKey {
        &self.0.key
    }

    /// Orders a certificate for `name`. Its challenge is published through `dns`, or else must be served on port 80. For a
    /// renewal, `replaces` is the old certificate.
    ///
    /// The future is safe to drop: an unfinished order expires at the CA.
    ///
    /// # Errors
    ///
    /// The CA rejects the order, or cannot be reached within a few minutes.
    pub async fn order(
        &self,
        directory: &Directory,
        name: &str,
        replaces: Option<&Certificate>,
        dns: Option<&dyn DnsChallenges>,
    ) -> Result<Certificate, Failure> {
        let ordering = async {
            let mut tries = 1;
            loop {
                let ordered = self.order_once(directory, name, replaces, dns);
                match Box::pin(ordered).await {
                    // A busy CA forgets nonces, and instant-acme gives up after three attempts.
                    Err(failure) if failure.kind == "badNonce" && tries < TRIES_MAX => tries += 1,
                    ordered => return ordered,
                }
            }
        };
        let ordered = timeout(ORDER_TIMEOUT, ordering).await.unwrap_or_else(|_| {
            let reason = format!("{}: no certificate within {ORDER_TIMEOUT:?}", directory.url);
            Err(Failure::directory(reason))
        });
        let Some(dns) = dns else {
            return ordered;
        };
        dns.withdraw(name).await;
        ordered.map_err(Failure::over_dns)
    }

    async fn order_once(
        &self,
        directory: &Directory,
        name: &str,
        replaces: Option<&Certificate>,
        dns: Option<&dyn DnsChallenges>,
    ) -> Result<Certificate, Failure> {
        let transport = self.transport_for(directory).await?;
        let failed = |error| failure(error, &transport);
        let identifiers = [name
            .parse()
            .map_or_else(|_| Identifier::Dns(name.to_owned()), Identifier::Ip)];
        let created = self.create_replacement_order(directory, &transport, &identifiers, replaces);
        let mut order = created.await.map_err(failed)?;

        if order.state().status == OrderStatus::Pending {
            start_challenges(&mut order, name, dns, &transport).await?;
            let policy = RetryPolicy::new().backoff(1.5).timeout(POLL_TIMEOUT);
            match order.poll_ready(&policy).await {
                Ok(OrderStatus::Ready) => {}
                ended => {
                    let rejected = rejection_reason(&mut order).await;
                    let error = rejected.map(Error::Api).or_else(|| ended.err());
                    let error = error.unwrap_or(Error::Str("a reason for the rejection"));
                    return Err(failed(error));
                }
            }
        }
        let key = order.finalize().await.map_err(failed)?;
        let policy = RetryPolicy::new().backoff(1.5).timeout(POLL_TIMEOUT);
        let chain = order.poll_certificate(&policy).await.map_err(failed)?;
        Certificate::read(&chain, &key).map_err(Failure::directory)
    }

    /// Fetches the CA's renewal information for `certificate`. Returns `None` if the CA has none.
    ///
    /// # Errors
    ///
    /// The directory cannot be reached.
    pub async fn renewal_info(
        &self,
        directory: &Directory,
        certificate: &Certificate,
    ) -> Result<Option<RenewalInfo>, Failure> {
        let Some((issuer, serial)) = certificate.ari_id() else {
            return Ok(None);
        };
        let transport = self.transport_for(directory).await?;
        let id = CertificateIdentifier {
            authority_key_identifier: Cow::Owned(issuer),
            serial: Cow::Owned(serial),
        };
        // Renewal information needs no account.
        let account = self.account(directory, &transport, String::new()).await;
        let account = account.map_err(|error| failure(error, &transport))?;
        match Box::pin(account.renewal_info(&id)).await {
            Ok((info, retry_after)) => {
                let second = |time: i64| u64::try_from(time).unwrap_or(0);
                let window = info.suggested_window;
                Ok(Some(RenewalInfo {
                    window: Window {
                        start_s: second(window.start.unix_timestamp()),
                        end_s: second(window.end.unix_timestamp()),
                    },
                    retry_after,
                }))
            }
            Err(Error::Unsupported(_) | Error::Api(_)) => Ok(None),
            Err(error) => Err(failure(error, &transport)),
        }
    }

    async fn transport_for(&self, directory: &Directory) -> Result<Transport, Failure> {
        let ca = directory.ca.clone();
        let reading = tokio::task::spawn_blocking(move || Connector::new(ca.as_deref())).await;
        let tls = reading
            .map_err(Failure::directory)?
            .map_err(Failure::directory)?;
        Ok(Transport::new(
            self.0.net.clone(),
            self.0.clock.clone(),
            tls,
        ))
    }

    /// Creates an order, marked as the replacement of `replaces` if the CA knows that certificate.
    async fn create_replacement_order(
        &self,
        directory: &Directory,
        transport: &Transport,
        identifiers: &[Identifier],
        replaces: Option<&Certificate>,
    ) -> Result<Order, Error> {
        let new_order = || match &directory.profile {
            Some(profile) => NewOrder::new(identifiers).profile(profile),
            None => NewOrder::new(identifiers),
        };
        let wanted = new_order();
        let Some((issuer, serial)) = replaces.and_then(Certificate::ari_id) else {
            return self.create_order(directory, transport, &wanted).await;
        };
        let renewal = new_order().replaces(CertificateIdentifier {
            authority_key_identifier: issuer.into(),
            serial: serial.into(),
        });
        match self.create_order(directory, transport, &renewal).await {
            // The old certificate is already replaced, or the CA does not know it.
            Err(Error::Unsupported(_) | Error::Other(_)) => {}
            Err(Error::Api(problem)) if !is_problem(&problem, "rateLimited") => {}
            created => return created,
        }
        self.create_order(directory, transport, &wanted).await
    }

    /// Creates an order. Registers the account again if the CA has forgotten it.
    async fn create_order(
        &self,
        directory: &Directory,
        transport: &Transport,
        wanted: &NewOrder<'_>,
    ) -> Result<Order, Error> {
        let known = self.accounts().get(&directory.url).cloned();
        if let Some(id) = known {
            let account = self.account(directory, transport, id).await?;
            match account.new_order(wanted).await {
                Err(Error::Api(problem)) if is_problem(&problem, "accountDoesNotExist") => {}
                created => return created,
            }
        }
        let id = self.register(directory, transport).await?;
        self.accounts().insert(directory.url.clone(), id.clone());
        let account = self.account(directory, transport, id).await?;
        account.new_order(wanted).await
    }

    fn accounts(&self) -> std::sync::MutexGuard<'_, HashMap<String, String>> {
        let accounts = self.0.accounts.lock();
        accounts.unwrap_or_else(PoisonError::into_inner)
    }

    async fn account(
        &self,
        directory: &Directory,
        transport: &Transport,
        id: String,
    ) -> Result<Account, Error> {
        let builder = Account::builder_with_http(Box::new(transport.clone()));
        let key = self.0.key.pkcs8().into();
        builder.from_parts(id, key, directory.url.clone()).await
    }

    /// Returns the account URL, creating the account if necessary. instant-acme cannot do this: it generates a new key
    /// for each account with an external binding, and accepts no contact for an existing key.
    async fn register(
        &self,
        directory: &Directory,
        transport: &Transport,
    ) -> Result<String, Error> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Urls {
            new_nonce: String,
            new_account: String,
        }
        let send = async |method, url: &str, body: String| {
            let request = Request::builder()
                .method(method)
                .uri(url)
                .header(header::USER_AGENT, USER_AGENT)
                .header(header::CONTENT_TYPE, "application/jose+json")
                .body(Bytes::from(body))?;
            let exchanged = transport.exchange(request).await;
            exchanged.map_err(|error| Error::Other(Box::new(error)))
        };
        let urls = send(Method::GET, &directory.url, String::new()).await?;
        let urls: Urls = serde_json::from_slice(urls.body())?;
        let mut problem = None;
        for _ in 0..NONCES_MAX {
            let fresh = send(Method::HEAD, &urls.new_nonce, String::new()).await?;
            let nonce = fresh.headers().get("replay-nonce");
            let nonce = nonce.and_then(|nonce| nonce.to_str().ok());
            let signed = self.0.key.registration(
                &urls.new_account,
                nonce.ok_or(Error::Str("a nonce"))?,
                &self.0.acme.contact,
                directory.binding.as_ref(),
            );
            let response = send(Method::POST, &urls.new_account, signed).await?;
            if response.status().is_success() {
                let id = response.headers().get(header::LOCATION);
                let id = id.and_then(|id| id.to_str().ok());
                return Ok(id.ok_or(Error::Str("the account's URL"))?.to_owned());
            }
            let reported: Problem = serde_json::from_slice(response.body())?;
            let is_nonce =
                response.status() == StatusCode::BAD_REQUEST && is_problem(&reported, "badNonce");
            problem = Some(reported);
            if !is_nonce {
                break;
            }
        }
        Err(problem.map_or(Error::Str("an account"), Error::Api))
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Client").field(&self.0.acme).finish()
    }
}

const USER_AGENT: &str = concat!("geo-cdn/", env!("CARGO_PKG_VERSION"));

/// Tells the CA to validate each pending challenge.
async fn start_challenges(
    order: &mut Order,
    name: &str,
    dns: Option<&dyn DnsChallenges>,
    transport: &Transport,
) -> Result<(), Failure> {
    let failed = |error| failure(error, transport);
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization.map_err(failed)?;
        match authorization.status {
            AuthorizationStatus::Valid => continue,
            AuthorizationStatus::Pending => {}
            _ => return Err(failed(Error::Str("a pending authorization"))),
        }
        let kind = if dns.is_some() {
            ChallengeType::Dns01
        } else {
            ChallengeType::Http01
        };
        let unsupported =
            || Failure::of_name("the CA does not offer this kind of challenge for the name");
        let mut challenge = authorization.challenge(kind).ok_or_else(unsupported)?;
        if let Some(dns) = dns {
            let published = dns
                .publish(name, challenge.key_authorization().dns_value())
                .await;
            published.map_err(Failure::of_name)?;
        }
        challenge.set_ready().await.map_err(failed)?;
    }
    Ok(())
}

/// Returns the reason why an order was rejected, taken from the failed challenge.
async fn rejection_reason(order: &mut Order) -> Option<Problem> {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization.ok()?;
        let state = authorization.refresh().await.ok()?;
        let reported = state.challenges.iter().find_map(|c| c.error.clone());
        if reported.is_some() {
            return reported;
        }
    }
    None
}

fn is_problem(problem: &Problem, kind: &str) -> bool {
    let known = problem.r#type.as_deref();
    known.is_some_and(|known| known.rsplit(':').next() == Some(kind))
}

fn failure(error: Error, transport: &Transport) -> Failure {
    match error {
        Error::Api(problem) => {
            // With several names, the details are in the subproblems.
            let part = problem.subproblems.first();
            let kind = part.and_then(|part| part.r#type.as_deref());
            let kind = kind.or(problem.r#type.as_deref()).unwrap_or_default();
            let detail = part.and_then(|part| part.detail.as_deref());
            let detail = detail.or(problem.detail.as_deref()).unwrap_or_default();
            Failure::problem(kind, detail, transport.retry_at_s())
        }
        Error::Json(error) => Failure::directory(format!("its response is not ACME: {error}")),
        error => Failure {
            retry_at_s: transport.retry_at_s(),
            ..Failure::directory(error)
        },
    }
}

impl HttpClient for Transport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let transport = self.clone();
        Box::pin(async move {
            let (parts, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            let request = Request::from_parts(parts, body.to_bytes());
            let response = transport.exchange(request).await;
            let (parts, body) = response
                .map_err(|error| Error::Other(Box::new(error)))?
                .into_parts();
            Ok(BytesResponse {
                parts,
                body: Box::new(body),
            })
        })
    }
}

#[cfg(test)]
mod tests;
