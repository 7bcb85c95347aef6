//! ACME client, built on instant-acme: orders certificates (RFC 8555) and fetches renewal information (RFC 9773).

mod account;
mod challenge;
mod failure;
mod section;
mod transport;

use std::{
    collections::HashMap,
    pin::Pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use http::{Method, Request, Response, header};
use http_body_util::BodyExt as _;
use instant_acme::{
    Account, AuthorizationStatus, BodyWrapper, BytesResponse, CertificateIdentifier, ChallengeType,
    Error, HttpClient, Identifier, NewOrder, Order, OrderStatus, Problem, RetryPolicy,
};
use rcgen::{CertificateParams, DistinguishedName};
use runtime::{clock::Clock, headers::HeaderText as _, net::Net, sync::locked};
use serde::Deserialize;
use tls::client::Connector;
use tokio::{sync::OnceCell, time::timeout};

pub use self::{
    account::{AccountKey, BadKey},
    challenge::{
        ACME_CHALLENGE_PATH, AcmeChallenges, ChallengeKind, acme_challenge_response,
        acme_challenge_token, self_check,
    },
    failure::{Failure, Fault},
    section::{Acme, AcmeSection, BadAcme, Directory, DirectorySection, LETS_ENCRYPT},
};
use self::{failure::Step, transport::Transport};
use super::{Certificate, authority::new_key, renewal::Window};

/// Timeout for a whole order. CAs validate from several locations, which takes up to half a minute.
const ORDER_TIMEOUT: Duration = Duration::from_secs(180);
/// Timeout for the CA to validate the challenges, and again for it to issue the certificate.
const POLL_TIMEOUT: Duration = Duration::from_secs(80);
/// Maximum number of attempts at an order that fails because the CA has forgotten a nonce or the account, and at
/// the download of an issued certificate.
const TRIES_MAX: u32 = 4;
/// Maximum number of attempts at an account registration that fails with `badNonce`.
const NONCES_MAX: usize = 6;

/// An ACME client that orders certificates. Clones share their state.
#[derive(Clone)]
pub struct Client(Arc<Inner>);

struct Inner {
    key: AccountKey,
    acme: Acme,
    net: Arc<dyn Net>,
    clock: Clock,
    /// The registrations by directory. They are not persisted, because the CA returns the same URL for the same key.
    accounts: Mutex<HashMap<String, Arc<Registration>>>,
}

/// An account's URL, or why it was refused. Concurrent orders share one registration, because an external account
/// binding may be valid only once.
type Registration = OnceCell<Result<String, Failure>>;

/// The URLs in a CA's directory.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Urls {
    new_nonce: String,
    new_account: String,
    renewal_info: Option<String>,
}

/// Renewal information from the CA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RenewalInfo {
    /// When to renew the certificate.
    pub window: Window,
    /// When to fetch the renewal information again, in Unix seconds.
    pub retry_at_s: Option<u64>,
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

    /// Orders a certificate for `name`, with a challenge of this `kind`. For a renewal, `replaces` is the old certificate.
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
        kind: ChallengeKind,
        challenges: &dyn AcmeChallenges,
    ) -> Result<Certificate, Failure> {
        let order_once = || async {
            let transport = self.transport_for(directory).await?;
            let order = self
                .create_order(directory, &transport, name, replaces)
                .await?;
            let completed = complete(order, name, kind, challenges, &transport).await;
            completed.map_err(Failure::for_one_name)
        };
        // A busy CA forgets nonces, and instant-acme gives up after three attempts.
        let is_forgotten =
            |failure: &Failure| matches!(&*failure.kind, "badNonce" | "accountDoesNotExist");
        let ordering = async {
            let mut tries = 1;
            loop {
                match Box::pin(order_once()).await {
                    Err(failure) if is_forgotten(&failure) && tries < TRIES_MAX => tries += 1,
                    ordered => return ordered,
                }
            }
        };
        let ordered = timeout(ORDER_TIMEOUT, ordering).await.unwrap_or_else(|_| {
            let reason = format!("{}: no certificate within {ORDER_TIMEOUT:?}", directory.url);
            Err(Failure::directory(reason).for_one_name())
        });
        challenges.withdraw(kind, name).await;
        match kind {
            ChallengeKind::Http => ordered,
            ChallengeKind::Dns => ordered.map_err(Failure::over_dns),
        }
    }

    /// Fetches the CA's renewal information for `certificate`. Returns `None` if the CA does not support it.
    /// instant-acme cannot do this: it rejects a response without `Retry-After`.
    ///
    /// # Errors
    ///
    /// The directory cannot be reached, or does not know the certificate.
    pub async fn renewal_info(
        &self,
        directory: &Directory,
        certificate: &Certificate,
    ) -> Result<Option<RenewalInfo>, Failure> {
        let transport = self.transport_for(directory).await?;
        let fetch = async {
            let base = urls(directory, &transport).await?.renewal_info;
            let Some((base, (issuer, serial))) = base.zip(certificate.ari_id()) else {
                return Ok(None);
            };
            let url = format!("{base}/{issuer}.{serial}");
            let response = send(&transport, Method::GET, &url, String::new()).await?;
            let info: instant_acme::RenewalInfo = serde_json::from_slice(response.body())?;
            let second = |time: i64| u64::try_from(time).unwrap_or(0);
            Ok(Some(RenewalInfo {
                window: Window {
                    start_s: second(info.suggested_window.start.unix_timestamp()),
                    end_s: second(info.suggested_window.end.unix_timestamp()),
                },
                retry_at_s: transport.retry_at_s_of(&response),
            }))
        };
        fetch
            .await
            .map_err(|error| failure(Step::Order, error, &transport))
    }

    async fn transport_for(&self, directory: &Directory) -> Result<Transport, Failure> {
        let ca = directory.ca.clone();
        let reading = runtime::task::spawn_blocking(move || Connector::new(ca.as_deref())).await;
        let tls = reading
            .map_err(Failure::directory)?
            .map_err(Failure::directory)?;
        let Inner { net, clock, .. } = &*self.0;
        Ok(Transport::new(net.clone(), clock.clone(), tls))
    }

    /// Creates an order, and registers the account first if necessary.
    async fn create_order(
        &self,
        directory: &Directory,
        transport: &Transport,
        name: &str,
        replaces: Option<&Certificate>,
    ) -> Result<Order, Failure> {
        let registration = Arc::clone(
            locked(&self.0.accounts)
                .entry(directory.url.clone())
                .or_default(),
        );
        let forget =
            || locked(&self.0.accounts).retain(|_, known| !Arc::ptr_eq(known, &registration));
        let register = || async {
            let registered = self.register(directory, transport).await;
            registered.map_err(|error| failure(Step::Account, error, transport))
        };
        let id = registration.get_or_init(register).await.clone();
        let id = id.inspect_err(|_| forget())?;
        let created = self
            .new_order(directory, transport, id, name, replaces)
            .await;
        let created = created.map_err(|error| failure(Step::Order, error, transport));
        created.inspect_err(|failure| {
            if failure.kind == "accountDoesNotExist" {
                forget();
            }
        })
    }

    /// Requests an order for the account `id`, marked as the replacement of `replaces` if the CA knows that certificate.
    async fn new_order(
        &self,
        directory: &Directory,
        transport: &Transport,
        id: String,
        name: &str,
        replaces: Option<&Certificate>,
    ) -> Result<Order, Error> {
        let builder = Account::builder_with_http(Box::new(transport.clone()));
        let key = self.0.key.pkcs8().into();
        let account = builder.from_parts(id, key, directory.url.clone()).await?;
        let identifiers = &[name
            .parse()
            .map_or_else(|_| Identifier::Dns(name.to_owned()), Identifier::Ip)];
        let new_order = || match &directory.profile {
            Some(profile) => NewOrder::new(identifiers).profile(profile),
            None => NewOrder::new(identifiers),
        };
        let Some((issuer, serial)) = replaces.and_then(Certificate::ari_id) else {
            return account.new_order(&new_order()).await;
        };
        let renewal = new_order().replaces(CertificateIdentifier {
            authority_key_identifier: issuer.into(),
            serial: serial.into(),
        });
        match account.new_order(&renewal).await {
            // The old certificate is already replaced, or the CA does not know it.
            Err(Error::Unsupported(_) | Error::Other(_)) => {}
            Err(Error::Api(problem))
                if !matches!(kind_of(&problem), "rateLimited" | "badNonce") => {}
            created => return created,
        }
        account.new_order(&new_order()).await
    }

    /// Returns the account URL, creating the account if necessary. instant-acme cannot do this: it generates a new key
    /// for each account with an external binding, and accepts no contact for an existing key.
    async fn register(
        &self,
        directory: &Directory,
        transport: &Transport,
    ) -> Result<String, Error> {
        let urls = urls(directory, transport).await?;
        let mut problem = None;
        for _ in 0..NONCES_MAX {
            let fresh = send(transport, Method::HEAD, &urls.new_nonce, String::new()).await?;
            let nonce = fresh.headers().text("replay-nonce");
            let signed = self.0.key.registration(
                &urls.new_account,
                nonce.ok_or(Error::Str("a nonce"))?,
                &self.0.acme.contact,
                directory.binding.as_ref(),
            );
            let response = send(transport, Method::POST, &urls.new_account, signed).await?;
            if response.status().is_success() {
                let id = response.headers().text(header::LOCATION);
                return Ok(id.ok_or(Error::Str("the account's URL"))?.to_owned());
            }
            let reported: Problem = serde_json::from_slice(response.body())?;
            if kind_of(problem.insert(reported)) != "badNonce" {
                break;
            }
        }
        Err(problem.map_or(Error::Str("an account"), Error::Api))
    }
}

runtime::debug_by_name!(Client);

const USER_AGENT: &str = concat!("geo-cdn/", env!("CARGO_PKG_VERSION"));

async fn urls(directory: &Directory, transport: &Transport) -> Result<Urls, Error> {
    let response = send(transport, Method::GET, &directory.url, String::new()).await?;
    Ok(serde_json::from_slice(response.body())?)
}

async fn send(
    transport: &Transport,
    method: Method,
    url: &str,
    body: String,
) -> Result<Response<Bytes>, Error> {
    let request = Request::builder()
        .method(method)
        .uri(url)
        .header(header::USER_AGENT, USER_AGENT)
        .header(header::CONTENT_TYPE, "application/jose+json")
        .body(Bytes::from(body))?;
    let exchanged = transport.exchange(request).await;
    exchanged.map_err(|error| Error::Other(Box::new(error)))
}

/// Has the CA validate the name of a new order, and fetches the certificate.
async fn complete(
    mut order: Order,
    name: &str,
    kind: ChallengeKind,
    challenges: &dyn AcmeChallenges,
    transport: &Transport,
) -> Result<Certificate, Failure> {
    let failed = |error| failure(Step::Order, error, transport);
    let policy = RetryPolicy::new().backoff(1.5).timeout(POLL_TIMEOUT);
    if order.state().status == OrderStatus::Pending {
        start_challenges(&mut order, name, kind, challenges, transport).await?;
        let ended = order.poll_ready(&policy).await;
        if !matches!(ended, Ok(OrderStatus::Ready)) {
            let rejected = rejection_reason(&mut order).await;
            return Err(match rejected.map(Error::Api).or_else(|| ended.err()) {
                Some(error) => failure(Step::Challenge, error, transport),
                None => Failure::problem(Step::Challenge, "", "", None),
            });
        }
    }
    let key = new_key();
    let mut request = CertificateParams::new([name.to_owned()]).map_err(Failure::directory)?;
    request.distinguished_name = DistinguishedName::new();
    let request = request
        .serialize_request(&key)
        .map_err(Failure::directory)?;
    order.finalize_csr(request.der()).await.map_err(failed)?;
    // The certificate now counts against the CA's rate limits, so a failed request must not end the order.
    let mut tries = 1;
    let chain = loop {
        match order.poll_certificate(&policy).await {
            Err(_) if tries < TRIES_MAX && transport.retry_at_s().is_none() => tries += 1,
            chain => break chain.map_err(failed)?,
        }
    };
    Certificate::read(&chain, &key.serialize_pem()).map_err(Failure::directory)
}

/// Publishes each pending challenge, and tells the CA to validate it.
async fn start_challenges(
    order: &mut Order,
    name: &str,
    kind: ChallengeKind,
    challenges: &dyn AcmeChallenges,
    transport: &Transport,
) -> Result<(), Failure> {
    let failed = |error| failure(Step::Order, error, transport);
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization.map_err(failed)?;
        match authorization.status {
            AuthorizationStatus::Valid => continue,
            AuthorizationStatus::Pending => {}
            _ => return Err(failed(Error::Str("a pending authorization"))),
        }
        let challenge = authorization.challenge(match kind {
            ChallengeKind::Http => ChallengeType::Http01,
            ChallengeKind::Dns => ChallengeType::Dns01,
        });
        let unsupported =
            || Failure::of_name("the CA does not offer this kind of challenge for the name");
        let mut challenge = challenge.ok_or_else(unsupported)?;
        let value = match kind {
            ChallengeKind::Http => challenge.token.clone(),
            ChallengeKind::Dns => challenge.key_authorization().dns_value(),
        };
        let published = challenges.publish(kind, name, value).await;
        published.map_err(Failure::of_name)?;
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

/// Returns the type of a problem without its URN prefix.
fn kind_of(problem: &Problem) -> &str {
    let urn = problem.r#type.as_deref().unwrap_or_default();
    urn.rsplit(':').next().unwrap_or_default()
}

fn failure(step: Step, error: Error, transport: &Transport) -> Failure {
    let retry_at_s = transport.retry_at_s();
    let reason = match error {
        Error::Api(problem) => {
            // With several names, the details are in the subproblems.
            let part = problem.subproblems.first();
            let kind = part.and_then(|part| part.r#type.as_deref());
            let kind = kind.or(problem.r#type.as_deref()).unwrap_or_default();
            let detail = part.and_then(|part| part.detail.as_deref());
            let detail = detail.or(problem.detail.as_deref()).unwrap_or_default();
            return Failure::problem(step, kind, detail, retry_at_s);
        }
        Error::Json(error) => format!("its response is not ACME: {error}"),
        error => error.to_string(),
    };
    Failure {
        retry_at_s,
        ..Failure::directory(reason)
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
