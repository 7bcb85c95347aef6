//! The certificate API: `GET /v1/certificates` lists all; `/v1/certificates/{id}` supports `GET`, `PUT`, `DELETE`, and
//! `POST …/renew`. Edges fetch certificates with encrypted private keys from `/v1/sealed-certificates`; no other
//! response contains keys.
//!
//! The version of a certificate is its `ETag`; `If-Match` and `If-None-Match` work as for sites.

use std::sync::Arc;

use axum::{
    Json,
    extract::{Query, State, rejection::QueryRejection},
    http::{
        HeaderMap, Method, StatusCode, Uri,
        header::{CONTENT_TYPE, ETAG},
    },
    response::{IntoResponse, Response},
};
use certificate::{Certificate, PEM_BYTES_MAX, split_restriction};
use serde::Deserialize;
use wire::{
    CERTIFICATES, CertificateKind, CertificatePut, CertificatePutResponse, CertificateState,
    CertificateStatus, CertificatesResponse, SEALED_CERTIFICATES,
};

use super::{
    ApiError, App, blocking,
    error::truncated,
    extract::{FullBody, PathName, from_json},
    rollback::check_copy,
    route::{
        IF_ABSENT, IF_VERSION, JSON, MAC, NODE_ID, Route, VERSION, Values, any_object, labelled,
        text,
    },
    sites::{author, precondition, precondition_to_remove, version_etag},
};
use crate::{
    access::{
        rights::{Caller, Permission},
        tokens::Role,
    },
    certificates::{
        CertificatesError,
        status::View,
        upload::{check_name, confine, validate},
    },
    sites::Precondition,
    store::{StoreError, json, versions::Document},
};

/// The path of the root certificate of the cluster's internal CA.
pub(crate) const ROOT: &str = "/v1/certificate-authority";
/// Maximum request size, in bytes: a chain and a key, with the PEM line breaks escaped for JSON.
const REQUEST_BYTES_MAX: usize = PEM_BYTES_MAX * 2 + (64 << 10);

pub(super) fn routes() -> Vec<Route> {
    let routes = [
        Route::new(Method::GET, CERTIFICATES, list, Permission::Read)
            .id("certificates")
            .summary("Lists all certificates, including those that sites are waiting for, without private keys.")
            .returns::<CertificatesResponse>(200, "The certificates, sorted by ID."),
        Route::new(Method::GET, format!("{CERTIFICATES}/{{id}}"), show, Permission::CertificateStatus)
            .id("certificate")
            .summary("Returns a certificate with its chain, but without its private key.")
            .returns::<CertificateStatus>(200, "The certificate.")
            .sets(VERSION)
            .errors(&[404]),
        Route::new(Method::PUT, format!("{CERTIFICATES}/{{id}}"), replace, Permission::Certificate)
            .id("putCertificate")
            .summary("Uploads or replaces a certificate. Edges use it within a second, without dropping connections.")
            .segment("id", NODE_ID)
            .header(IF_VERSION)
            .header(IF_ABSENT)
            .takes::<CertificatePut>(REQUEST_BYTES_MAX)
            .returns::<CertificatePutResponse>(200, "Replaced, or unchanged.")
            .returns::<CertificatePutResponse>(201, "Created.")
            .sets(VERSION)
            .errors(&[400, 412, 413, 422, 503]),
        Route::new(Method::DELETE, format!("{CERTIFICATES}/{{id}}"), remove, Permission::Certificate)
            .id("deleteCertificate")
            .summary("Deletes a certificate. If the cluster obtained it and a site still needs it, the cluster obtains a \
                 new one.")
            .header(IF_VERSION)
            .returns::<CertificatePutResponse>(200, "Deleted.")
            .errors(&[400, 404, 409, 412, 503]),
        Route::new(Method::POST, format!("{CERTIFICATES}/{{id}}/renew"), renew, Permission::Certificate)
            .id("renewCertificate")
            .summary("Renews an ACME or internal certificate now, or retries a failed order. Get the certificate to see \
                 the result.")
            .returns::<CertificateStatus>(202, "Accepted. The order starts as soon as the CA allows it.")
            .errors(&[404, 409, 503]),
        Route::new(Method::GET, ROOT, root, Permission::Read)
            .id("certificateAuthority")
            .summary("Returns the root certificate of the cluster's internal CA, which is used for sites with `tls = \
                 \"internal\"`.")
            .responds(200, "The certificate, in PEM format.")
            .with("application/pem-certificate-chain", text)
            .errors(&[404]),
        Route::new(Method::GET, SEALED_CERTIFICATES, sealed, Permission::Node)
            .id("sealedCertificates")
            .summary("For edges: returns certificates and their private keys, which are encrypted with the cluster secret.")
            .query("since", Values::From(0), "The version up to which the edge has all certificates.")
            .responds(200, "One page of the newer certificates.")
            .with(JSON, any_object)
            .sets(MAC)
            .errors(&[400]),
    ];
    labelled("certificates", routes)
}

/// Returns the version of the certificate set, and the status of each certificate.
pub(super) async fn statuses(app: &App) -> Result<(u64, Vec<CertificateStatus>), ApiError> {
    let snapshot = app.certificates.snapshot();
    let topology = app.topology();
    let sites = app.sites.snapshot();
    let environment = app.certificate_context(&topology);
    let now_s = app.clock.unix_ms() / 1000;
    // With thousands of sites, this would block a runtime thread for too long.
    blocking(move || {
        let view = View {
            snapshot: &snapshot,
            context: &environment,
            edges: &topology.https_edges(),
            now_s,
        };
        let sites = sites.map().sites().iter().map(AsRef::as_ref);
        (snapshot.version(), view.statuses(sites))
    })
    .await
}

async fn list(State(app): State<Arc<App>>) -> Result<Json<CertificatesResponse>, ApiError> {
    let (version, certificates) = statuses(&app).await?;
    Ok(Json(CertificatesResponse {
        version,
        certificates,
    }))
}

/// Returns the status of one certificate.
async fn status(app: &App, id: &str) -> Result<CertificateStatus, ApiError> {
    let (_, all) = statuses(app).await?;
    let status = all.into_iter().find(|one| one.id == id);
    Ok(status.ok_or_else(|| CertificatesError::Unknown(truncated(id)))?)
}

/// Returns the status of a certificate that the caller may change. It learns nothing about others, not even whether
/// they exist.
async fn own_status(app: &App, caller: &Caller, id: &str) -> Result<CertificateStatus, ApiError> {
    let status = status(app, id).await;
    let mut sites = users(app, id);
    sites.extend(status.iter().flat_map(|status| status.sites.clone()));
    caller.check_certificate(id, &sites)?;
    status
}

/// Responds with one certificate, including its chain.
async fn show(
    State(app): State<Arc<App>>,
    caller: Caller,
    PathName(id): PathName,
) -> Result<Response, ApiError> {
    let mut status = match caller.check(Permission::Read, app.config.api.public_read) {
        Ok(()) => status(&app, &id).await?,
        Err(_) => own_status(&app, &caller, &id).await?,
    };
    let snapshot = app.certificates.snapshot();
    status.chain = snapshot.get(&id).map(|stored| {
        let uploaded = split_restriction(&stored.chain).map(|(_, chain)| chain);
        uploaded.unwrap_or(&stored.chain).to_owned()
    });
    Ok(([(ETAG, version_etag(status.version))], Json(status)).into_response())
}

async fn replace(
    State(app): State<Arc<App>>,
    caller: Caller,
    PathName(id): PathName,
    headers: HeaderMap,
    FullBody(body): FullBody,
) -> Result<Response, ApiError> {
    check_name(&id).map_err(invalid_field)?;
    let sites = app.sites.snapshot();
    caller.check_certificate(&id, &users(&app, &id))?;
    let expected = precondition(&headers)?;
    let before = app.certificates.snapshot().get(&id).cloned();
    let chain = before.as_ref().map(|before| before.chain.clone());
    let mut certificate = completed(read(&body).await?, chain).await?;
    if caller.role() == Some(Role::Certificates) {
        let (own_sites, own_ids) = caller.scope();
        certificate = confine(
            &id,
            certificate,
            before.as_deref(),
            own_sites,
            own_ids,
            sites.map(),
        )
        .map_err(|reason| ApiError::field(StatusCode::FORBIDDEN, "certificate", reason))?;
    }
    let sites = sites.map().sites();
    let now_s = app.clock.unix_ms() / 1000;
    let warnings = validate(&id, &certificate, sites.iter().map(AsRef::as_ref), now_s);
    let warnings = warnings.map_err(invalid_field)?;

    let opened = (before.as_ref()).and_then(|stored| app.certificates.decrypt(&id, stored).ok());
    let is_same = opened.is_some_and(|snapshot| {
        snapshot.chain() == certificate.chain() && snapshot.key() == certificate.key()
    });
    let names = certificate.names().to_vec();
    let not_after = certificate.not_after_s() * 1000;
    let version = match &before {
        Some(before) if is_same && expected == Precondition::Anything => before.version,
        _ => {
            let fresh = vec![(id.clone(), Some(certificate))];
            let by = author(&caller, &headers);
            let change = app
                .certificates
                .change(fresh, &by, Some(&expected), Vec::new(), None);
            change.await?
        }
    };
    let status = match before {
        None => StatusCode::CREATED,
        Some(_) => StatusCode::OK,
    };
    let response = CertificatePutResponse {
        id,
        version,
        changed: !is_same,
        names,
        not_after: Some(not_after),
        warnings,
    };
    Ok((status, [(ETAG, version_etag(version))], Json(response)).into_response())
}

/// Adds the intermediates of the chain `before` to a renewal without any, which would fail in most clients.
async fn completed(
    certificate: Certificate,
    before: Option<String>,
) -> Result<Certificate, ApiError> {
    let Some(before) = before else {
        return Ok(certificate);
    };
    blocking(move || certificate.completed_from(&before).unwrap_or(certificate)).await
}

/// Parses the certificate in a request body.
async fn read(body: &[u8]) -> Result<Certificate, ApiError> {
    let put: CertificatePut = settings::from_json(from_json(body)?)?;
    // A large key takes some milliseconds to parse.
    let read = blocking(move || Certificate::read(&put.certificate, &put.key)).await?;
    read.map_err(|bad| ApiError::invalid_field("certificate", bad))
}

fn invalid_field((field, reason): (&str, String)) -> ApiError {
    ApiError::invalid_field(field, reason)
}

async fn remove(
    State(app): State<Arc<App>>,
    caller: Caller,
    PathName(id): PathName,
    headers: HeaderMap,
) -> Result<Json<CertificatePutResponse>, ApiError> {
    let users = users(&app, &id);
    caller.check_certificate(&id, &users)?;
    let snapshot = app.certificates.snapshot();
    let stored = snapshot.get(&id).cloned();
    let stored = stored.ok_or_else(|| CertificatesError::Unknown(truncated(&id)))?;
    let mut warnings = Vec::new();
    match CertificateKind::id(&id) {
        CertificateKind::Uploaded(_) => {
            if !users.is_empty() {
                let reason = format!(
                    "the certificate is in use by {}: change their `tls` or `client_certificate` first",
                    users.join(", ")
                );
                return Err(ApiError::conflict(reason));
            }
        }
        _ => warnings.push("sites that still need it get a new one immediately".to_owned()),
    }
    let expected = precondition_to_remove(&headers)?;
    let gone = vec![(id.clone(), None)];
    let by = author(&caller, &headers);
    let change = app
        .certificates
        .change(gone, &by, Some(&expected), Vec::new(), None);
    Ok(Json(CertificatePutResponse {
        version: change.await?,
        id,
        changed: true,
        names: stored.names.clone(),
        not_after: None,
        warnings,
    }))
}

/// Triggers the immediate renewal of an automatically issued certificate, or a retry of a failed order. The response
/// does not wait for the result.
async fn renew(
    State(app): State<Arc<App>>,
    caller: Caller,
    PathName(id): PathName,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let snapshot = own_status(&app, &caller, &id).await?;
    let conflict = match (CertificateKind::id(&id), snapshot.state) {
        (CertificateKind::Uploaded(_), _) => Some(
            "an uploaded certificate cannot be renewed automatically: upload a new one".to_owned(),
        ),
        (_, CertificateState::Impossible) => snapshot.advice,
        _ if snapshot.sites.is_empty() => Some("no site needs it any more".to_owned()),
        _ => None,
    };
    if let Some(conflict) = conflict {
        return Err(ApiError::conflict(conflict));
    }
    app.certificates
        .renew(&id, &author(&caller, &headers))
        .await?;
    let now = status(&app, &id).await?;
    Ok((StatusCode::ACCEPTED, Json(now)).into_response())
}

/// Returns the sites that use an uploaded certificate, for visitors or for origins.
fn users(app: &App, id: &str) -> Vec<String> {
    let sites = app.sites.snapshot();
    let sites = sites.map().sites().iter();
    let id = Some(id.to_owned());
    let users = sites.filter(|site| site.tls == id || site.client_certificate == id);
    users.map(|site| site.name.clone()).collect()
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct SinceQuery {
    /// The version up to which the edge has all certificates.
    #[serde(default)]
    since: u64,
}

/// Responds to an edge with the certificates that it lacks and their encrypted keys. The response has a MAC.
async fn sealed(
    State(app): State<Arc<App>>,
    caller: Caller,
    query: Result<Query<SinceQuery>, QueryRejection>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let Query(SinceQuery { since }) = query.map_err(|e| ApiError::parameter("since", e))?;
    app.certificates.record_use_of_ca().await;
    let known = app.certificates.snapshot().version();
    let copy_version = check_copy(&app, &caller, &headers, Document::Certificates, known).await?;
    let store = app.trust.snapshot().store;
    let snapshot = app.certificates.snapshot();
    let page = blocking(move || {
        let mut page = snapshot.page(since);
        page.store = store;
        page.outdated_through = copy_version.unwrap_or(0);
        json(&page)
    });
    let page = page.await?;
    Ok(app.signed_response(&uri, page))
}

async fn root(State(app): State<Arc<App>>) -> Result<Response, ApiError> {
    let snapshot = app.certificates.snapshot();
    let ca = snapshot.internal_ca().ok_or_else(|| {
        ApiError::not_found(
            "the cluster has no internal CA yet: it is created for the first site with `tls = \"internal\"`",
        )
    })?;
    let pem = [(CONTENT_TYPE, "application/pem-certificate-chain")];
    Ok((pem, ca.root.clone()).into_response())
}

impl From<CertificatesError> for ApiError {
    fn from(error: CertificatesError) -> Self {
        let status = match error {
            CertificatesError::Unknown(_) => StatusCode::NOT_FOUND,
            CertificatesError::Outdated { .. } => StatusCode::PRECONDITION_FAILED,
            CertificatesError::TooMany => StatusCode::PAYLOAD_TOO_LARGE,
            CertificatesError::Store(StoreError::Refused(_)) => StatusCode::BAD_REQUEST,
            CertificatesError::Store(StoreError::Failed(_))
            | CertificatesError::Busy
            | CertificatesError::LeaseLost => StatusCode::SERVICE_UNAVAILABLE,
            CertificatesError::Damaged { .. } => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, error)
    }
}
