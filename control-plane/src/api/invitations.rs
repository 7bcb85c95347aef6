//! Invitations. `GET` and `POST /v1/invitations` and `DELETE /v1/invitations/{id}` are for administrators. With
//! `POST /v1/admissions`, a new machine presents an invitation token, and gets the cluster secret and its own location.
//!
//! Keys derived from the token authenticate that request and its response, even a refusal. Only the requesting machine
//! can decrypt the secrets in the response. So the exchange is safe over plain HTTP and through proxies.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use axum::{
    Json,
    body::{Body, Bytes, to_bytes},
    extract::{ConnectInfo, State},
    http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, uri::Authority},
    response::{IntoResponse, Response},
};
use crypto::{
    invitation::{Exchange, Token, URL_BYTES_MAX, URLS_MAX, keys, message_to_sign},
    sealed,
    secret::ClusterSecret,
};
use link::auth::{AuthError, TIME_WINDOW, Verifier, document_mac};
use membership::node::{NodeId, NodeInfo, Role};
use runtime::{headers::HeaderText as _, sync::locked};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tracing::warn;
use wire::{
    ADMISSIONS, ADMITTED_BYTES_MAX, Admission, AdmissionResponse, CONTROL_PLANES, ErrorResponse,
    INVITATIONS, JoinSettings, MAC_HEADER, TIME_HEADER, Trust,
};

use super::{
    ApiError, App,
    authentication::{has_body_hash, is_forwarded},
    extract::{FullBody, JsonBody, PathName, from_json},
    location,
    route::{CREATED, Route, labelled},
    session,
    trust::check_trusted,
};
use crate::{
    access::rights::{Caller, Permission},
    nodes::topology::Topology,
    store::{json, mirror::wait_until},
    trust::invitations::{
        Attempt, Invitation, InvitationRequest, InvitationsError, JoinResult,
        State as InvitationState,
    },
};

/// Maximum request size, in bytes: enough for the URLs of an invitation.
const REQUEST_BYTES_MAX: usize = 8 << 10;
/// Maximum number of gossip seeds sent to a new machine. One live seed is enough, and the machine remembers others.
const SEEDS_MAX: usize = 8;
/// Maximum number of control plane URLs sent to a new machine.
const CONTROLS_MAX: usize = 8;
/// Maximum number of names tried when suggesting a free node name.
const NAMES_TRIED_MAX: usize = 1_000;

pub(super) fn routes() -> Vec<Route> {
    let routes = [
        Route::new(Method::GET, INVITATIONS, list, Permission::Admin)
            .id("invitations")
            .summary("Lists all invitations, without their tokens.")
            .returns::<InvitationList>(200, "The invitations, oldest first.")
            .errors(&[503]),
        Route::new(Method::POST, INVITATIONS, invite, Permission::Admin)
            .id("invite")
            .summary("Creates a token with which new machines can join the cluster: `edge-node join TOKEN`.")
            .takes::<InvitationRequest>(REQUEST_BYTES_MAX)
            .returns::<NewInvitation>(201, "Created. No other response contains the token.")
            .sets(CREATED)
            .errors(&[400, 409, 413, 415, 422, 503]),
        Route::new(Method::DELETE, format!("{INVITATIONS}/{{id}}"), withdraw, Permission::Admin)
            .id("withdrawInvitation")
            .summary("Withdraws an open invitation.")
            .returns::<InvitationStatus>(200, "The withdrawn invitation.")
            .errors(&[404, 409, 503]),
        Route::new(Method::POST, ADMISSIONS, admit, Permission::Public)
            .id("admit")
            .summary("For joining machines: requests the cluster secret. The invitation token authenticates both request \
                 and response.")
            .takes::<Admission>(REQUEST_BYTES_MAX)
            .returns::<AdmissionResponse>(200, "The machine is admitted.")
            .returns::<ErrorResponse>(410,
                "The invitation is no longer valid. `error` says since when, and which machine used it.")
            .errors(&[400, 404, 409, 413, 429, 503]),
    ];
    labelled("invitations", routes)
}

/// An invitation without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct InvitationStatus {
    pub id: String,
    pub state: InvitationState,
    /// Creation time, in Unix milliseconds.
    pub created_at: u64,
    /// The name of the token or user that created the invitation.
    pub created_by: String,
    /// Expiry time, in Unix milliseconds.
    pub expires_at: u64,
    /// The number of machines that may join with the invitation.
    #[schemars(range(min = 1))]
    pub uses: u32,
    /// The region of the joining machines; if empty, it is derived from their addresses.
    pub region: String,
    /// The machines that have joined.
    pub admitted: Vec<Attempt>,
    /// The machines that tried to join after the invitation was no longer valid; at most 20.
    pub refused: Vec<Attempt>,
}

impl InvitationStatus {
    fn of(one: Invitation, now_ms: u64) -> Self {
        Self {
            state: one.state(now_ms),
            id: one.id,
            created_at: one.created_at,
            created_by: one.created_by,
            expires_at: one.expires_at,
            uses: one.uses,
            region: one.region,
            admitted: one.admitted,
            refused: one.refused,
        }
    }
}

/// The response to `GET /v1/invitations`: all invitations in creation order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct InvitationList {
    pub invitations: Vec<InvitationStatus>,
}

/// The response to creating an invitation. No other response contains the token.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "InvitationMade")]
pub(crate) struct NewInvitation {
    /// The token for `edge-node join`.
    #[schemars(extend("pattern" = "^cdnjoin_[0-9A-Za-z_-]+$"))]
    pub token: String,
    /// Warnings for the operator.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    #[serde(flatten)]
    pub status: InvitationStatus,
}

async fn list(State(app): State<Arc<App>>) -> Result<Json<InvitationList>, ApiError> {
    let now_ms = app.clock.unix_ms();
    let all = app.invitations.all().await;
    let all = all.map_err(InvitationsError::from)?;
    let trust = app.trust.snapshot();
    let all = all.into_iter().map(|mut one| {
        one.apply_revocations(&trust);
        InvitationStatus::of(one, now_ms)
    });
    let invitations = all.collect();
    Ok(Json(InvitationList { invitations }))
}

async fn invite(
    State(app): State<Arc<App>>,
    caller: Caller,
    JsonBody(request): JsonBody<InvitationRequest>,
) -> Result<Response, ApiError> {
    request.check().map_err(ApiError::from_validation)?;
    check_trusted(&app)?;
    wait_for_rotation(&app).await?;
    // After startup, it takes a moment until this control plane appears in its own cluster view.
    wait_until(app.topology.clone(), |topology| {
        topology.live_node(&app.config.id).is_some()
    })
    .await;
    let urls = if request.urls.is_empty() {
        control_planes(
            &app.topology(),
            &app.trust.snapshot(),
            &app.config.id,
            URLS_MAX,
        )
    } else {
        let urls = parse_urls(&request.urls, app.config.listen.http.port());
        urls.map_err(|reason| ApiError::parameter("urls", reason))?
    };
    if urls.is_empty() {
        let reason = "this control plane does not know its own address yet: try again";
        return Err(ApiError::unavailable(reason));
    }
    let token = Token::new(&app.config.cluster_name, urls);
    let created = app.invitations.create(&request, &token, &caller).await?;
    let at = location(INVITATIONS, &created.id);
    let created = NewInvitation {
        token: token.reveal(),
        warnings: token
            .urls()
            .iter()
            .filter(|url| is_local_url(url))
            .map(|url| format!("other machines cannot reach {url}: specify another URL with --url"))
            .collect(),
        status: InvitationStatus::of(created, app.clock.unix_ms()),
    };
    Ok((StatusCode::CREATED, at, Json(created)).into_response())
}

async fn withdraw(
    State(app): State<Arc<App>>,
    caller: Caller,
    PathName(id): PathName,
) -> Result<Json<InvitationStatus>, ApiError> {
    let withdrawn = app.invitations.withdraw(&id, &caller).await?;
    super::withdrawn::record_invitation(&app, &withdrawn.id).await;
    Ok(Json(InvitationStatus::of(withdrawn, app.clock.unix_ms())))
}

/// Waits for a running rotation of the cluster secret to finish. A token created during a rotation would be invalid
/// afterwards, and a machine that joined during one would miss the new secret.
async fn wait_for_rotation(app: &App) -> Result<(), ApiError> {
    let reason = "the cluster secret is being rotated: try again when `control-plane secret status` shows that the \
        rotation has finished";
    if app.rotation.wait_until_finished().await {
        Ok(())
    } else {
        Err(ApiError::unavailable(reason))
    }
}

/// Returns the base URLs of live, trusted control planes, starting with this one (`me`). A new machine trusts all of
/// them.
fn control_planes(
    topology: &Topology,
    trust: &Trust,
    me: &NodeId,
    count_max: usize,
) -> Vec<String> {
    let nodes = topology.live_nodes();
    let is_trusted = |node: &NodeInfo| node.id == *me || trust.lists_node(node);
    let controls = nodes.filter(|node| is_trusted(node) && !node.http.is_empty());
    let mut controls: Vec<_> = controls.collect();
    controls.sort_by_key(|node| node.id != *me);
    let urls = controls.into_iter().map(|node| node.http.clone());
    urls.take(count_max).collect()
}

/// Parses control plane URLs as operators write them. A bare host gets the port `default_port` instead of 80.
fn parse_urls(written: &[String], default_port: u16) -> Result<Vec<String>, String> {
    if written.len() > URLS_MAX {
        return Err(format!("at most {URLS_MAX}, not {}", written.len()));
    }
    let read = |written: &String| {
        let url = written.trim().trim_end_matches('/');
        let is_host = |authority: Authority| authority.as_str() == authority.host();
        let url = match url.contains("://") {
            true => url.to_owned(),
            false if url.parse().is_ok_and(is_host) => format!("http://{url}:{default_port}"),
            false => format!("http://{url}"),
        };
        let parsed = url
            .parse::<Uri>()
            .ok()
            .filter(|_| url.len() <= URL_BYTES_MAX);
        let fits = parsed.is_some_and(|uri| {
            matches!(uri.scheme_str(), Some("http" | "https"))
                && uri.host().is_some_and(|host| !host.is_empty())
                && uri.path() == "/"
                && uri.query().is_none()
        });
        let reason = || {
            let written: String = written.chars().take(80).collect();
            format!(
                "{written:?} is not a control plane URL, such as http://control.example.com:7900"
            )
        };
        fits.then_some(url).ok_or_else(reason)
    };
    written.iter().map(read).collect()
}

/// Checks whether a URL is reachable only from this machine.
fn is_local_url(url: &str) -> bool {
    let uri = url.parse::<Uri>().ok();
    let host = uri.as_ref().and_then(Uri::host).unwrap_or_default();
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

/// Handles the request of a machine that presents an invitation token to join the cluster.
async fn admit(
    State(app): State<Arc<App>>,
    ConnectInfo(socket): ConnectInfo<SocketAddr>,
    uri: Uri,
    headers: HeaderMap,
    FullBody(body): FullBody,
) -> Result<Response, ApiError> {
    let from = session::client_address(&app, socket, &headers);
    let now_ms = app.clock.unix_ms();
    let delay = locked(&app.requests.attempts).retry_after(from, now_ms);
    if let Some(delay) = delay {
        return Ok(session::throttled_response(delay));
    }
    let admission: Admission = from_json(&body)?;
    let unknown = || {
        locked(&app.requests.attempts).record_failure(from, now_ms);
        warn!(%from, "join attempt with an unknown invitation token");
        let cluster = &app.config.cluster_name;
        ApiError::not_found(format!(
            "the cluster {cluster:?} does not know this token: it belongs to another cluster, or expired long ago"
        ))
    };
    let secret = match app.invitations.token_secret(&admission.invitation).await {
        Err(InvitationsError::Unknown) => return Err(unknown()),
        secret => secret?,
    };
    let keys = keys(&secret);
    let path = uri.path_and_query();
    let path = path.map_or(ADMISSIONS, |path| path.as_str());
    let response = match verify_sender(&keys, path, &headers, &body, now_ms) {
        Ok(node) => {
            let attempt = Attempt {
                at: now_ms,
                node,
                from,
                key: admission.key,
            };
            let address = is_direct(from, socket, &headers).then_some(from);
            admit_machine(&app, attempt, address, &secret, &admission).await
        }
        Err(AuthError::WrongTime { apart_ms }) => Err(wrong_clock(apart_ms)),
        Err(_) => return Err(unknown()),
    };
    Ok(with_mac(&keys, path, response.into_response()).await)
}

/// Verifies that a request is signed with the invitation token's keys, and returns the sender's node ID.
fn verify_sender(
    keys: &ClusterSecret,
    path: &str,
    headers: &HeaderMap,
    body: &[u8],
    now_ms: u64,
) -> Result<NodeId, AuthError> {
    let audience = CONTROL_PLANES
        .parse()
        .expect("the audience is a valid node ID");
    let header = |name: &str| headers.text(name);
    // A replay is harmless: the machine is admitted only once, and only it can decrypt the response.
    let node = Verifier::new(keys.clone(), audience).verify("POST", path, header, now_ms)?;
    let (_, query) = path.split_once('?').unwrap_or_default();
    if has_body_hash(query, body) {
        Ok(node)
    } else {
        Err(AuthError::WrongMac)
    }
}

fn wrong_clock(apart_ms: u64) -> ApiError {
    let apart_s = apart_ms / 1_000;
    let max_s = TIME_WINDOW.as_secs();
    let reason = format!(
        "this machine's clock differs from the control plane's by {apart_s} s, and at most {max_s} s is allowed: set \
         the clock, and enable NTP"
    );
    ApiError::of_field(StatusCode::BAD_REQUEST, TIME_HEADER, reason)
}

/// Checks whether `from` is the joining machine's own address, and neither a proxy's nor a loopback address.
fn is_direct(from: IpAddr, socket: SocketAddr, headers: &HeaderMap) -> bool {
    let is_proxy = is_forwarded(headers) && from == socket.ip().to_canonical();
    !is_proxy && !from.is_loopback()
}

/// Admits a machine, and returns the encrypted settings that it needs to join.
///
/// `address` is the machine's own address, if it has connected directly.
async fn admit_machine(
    app: &App,
    attempt: Attempt,
    address: Option<IpAddr>,
    secret: &[u8],
    admission: &Admission,
) -> Result<Json<AdmissionResponse>, ApiError> {
    let Attempt { node, key, .. } = &attempt;
    let (public, sealing) = agree_on_key(secret, admission)?;

    wait_for_rotation(app).await?;
    let topology = app.topology();
    let is_live = |id: &NodeId| {
        topology
            .live_node(id)
            .is_some_and(|live| live.key != Some(*key))
    };
    if is_live(node) {
        return Err(name_taken(node, is_live));
    }
    let trust = app.trust.snapshot();
    let admitted = app
        .invitations
        .admit(&admission.invitation, &attempt, &trust)
        .await;
    let (one, outcome) = admitted?;
    match outcome {
        JoinResult::Admitted | JoinResult::AlreadyAdmitted => {
            if is_invited_again(&trust, node, one.created_at) {
                app.trust.readmit(node, &one.created_by).await?;
            }
        }
        JoinResult::NameTaken => return Err(name_taken(node, |id| id == node || is_live(id))),
        JoinResult::Refused(state) | JoinResult::RefusedUnrecorded(state) => {
            return Err(ApiError::new(StatusCode::GONE, one.end_reason(state)));
        }
    }
    let admitted = join_settings(app, &topology, one.region, address);
    Ok(Json(AdmissionResponse {
        exchange: public,
        sealed: sealed::seal(&sealing, ADMISSIONS, &json(&admitted)),
    }))
}

/// Verifies the machine's signature, and completes the key exchange. Returns the control plane's public key and the
/// shared key.
fn agree_on_key(secret: &[u8], admission: &Admission) -> Result<(String, ClusterSecret), ApiError> {
    let Admission {
        invitation,
        key,
        exchange,
        signature,
    } = admission;
    let bad = |header| ApiError::parameter(header, "does not belong to this request");
    if !key.has_signed(&message_to_sign(invitation, exchange), signature) {
        return Err(bad("signature"));
    }
    let own = Exchange::begin();
    let public = own.public().to_owned();
    let sealing = own.agree(secret, exchange).ok_or_else(|| bad("exchange"))?;
    Ok((public, sealing))
}

/// Collects the settings for an admitted machine. Its region comes from the invitation, or else from its `address`.
fn join_settings(
    app: &App,
    topology: &Topology,
    region: String,
    address: Option<IpAddr>,
) -> JoinSettings {
    let by_address = || address.map(|address| app.places.region(address));
    let rotation = app.trust.rotation_state();
    let last_step = rotation.last.as_ref().map_or(0, |(last, _)| last.number());
    JoinSettings {
        rotated_at: Some(app.config.secret.rotated_at().max(last_step)),
        cluster: app.config.cluster_name.clone(),
        secret: app.config.secret.lines().join("\n") + "\n",
        seeds: seeds(topology, &app.config.id),
        control_planes: control_planes(
            topology,
            &app.trust.snapshot(),
            &app.config.id,
            CONTROLS_MAX,
        ),
        location: address.and_then(|address| app.places.locate(address).point()),
        region: Some(region)
            .filter(|region| !region.is_empty())
            .or_else(by_address)
            .unwrap_or_default(),
        address,
    }
}

/// Checks whether a node was revoked or quarantined before its invitation was created. If so, the invitation means that
/// the administrator trusts it again.
fn is_invited_again(trust: &Trust, node: &NodeId, invited_at: u64) -> bool {
    let revoked = trust.revoked.iter().map(|one| (&one.node, one.at));
    let quarantined = trust.quarantined.iter().map(|one| (&one.node, one.at));
    let mut untrusted = revoked.chain(quarantined);
    untrusted.any(|(id, at)| id == node && at < invited_at)
}

/// Returns the gossip addresses of live nodes: this control plane, then other control planes, then edges.
fn seeds(topology: &Topology, me: &NodeId) -> Vec<String> {
    let mut nodes: Vec<_> = topology.live_nodes().collect();
    nodes.retain(|node| !node.gossip.is_empty() && !node.is_leaving());
    nodes.sort_by_key(|node| (node.id != *me, node.role != Role::Control));
    let seeds = nodes.into_iter().map(|node| node.gossip.clone());
    seeds.take(SEEDS_MAX).collect()
}

/// Builds the error for a node name that is already taken, and suggests a free one.
fn name_taken(name: &NodeId, is_taken: impl Fn(&NodeId) -> bool) -> ApiError {
    // Leave room for the suffix: names have at most 64 characters.
    let base: String = name.as_str().chars().take(56).collect();
    let mut numbered =
        (2..NAMES_TRIED_MAX).filter_map(|n| format!("{base}-{n}").parse::<NodeId>().ok());
    let free = numbered.find(|id| !is_taken(id));
    let free = free.map_or_else(String::new, |id| format!(", such as --id {id}"));
    let reason = format!("{name} is the name of a live node: join with another name{free}");
    ApiError::of_field(StatusCode::CONFLICT, "node", reason)
}

/// Adds a MAC to a response, which proves that its sender knows the token.
async fn with_mac(keys: &ClusterSecret, path: &str, response: Response) -> Response {
    let (mut head, body) = response.into_parts();
    let body: Bytes = to_bytes(body, ADMITTED_BYTES_MAX).await.unwrap_or_default();
    let mac = HeaderValue::try_from(document_mac(keys, path, &body));
    let mac = mac.expect("a MAC is hex digits");
    head.headers
        .insert(HeaderName::from_static(MAC_HEADER), mac);
    Response::from_parts(head, Body::from(body))
}

impl From<InvitationsError> for ApiError {
    fn from(error: InvitationsError) -> Self {
        match error {
            InvitationsError::Store(_) => Self::unavailable(error),
            InvitationsError::Unknown => Self::not_found(error),
            InvitationsError::Conflict | InvitationsError::TooMany | InvitationsError::Ended(_) => {
                Self::conflict(error)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::http::header::FORWARDED;
    use crypto::identity::NodeKey;
    use membership::view::ClusterView;
    use wire::{ControlPlane, QuarantinedNode};

    use super::*;
    use crate::nodes::topology::geolocation::Geolocator;

    fn topology(nodes: &[(&str, Role)]) -> Topology {
        let nodes = nodes.iter().map(|(id, role)| {
            let mut node = NodeInfo::new(id.parse().unwrap(), *role);
            node.http = format!("http://{id}");
            node.gossip = format!("{id}:7946");
            node.key = Some(NodeKey::generate().public());
            node
        });
        let view = ClusterView::new(nodes);
        Topology::new(&view, vec![], &Geolocator::new(vec![], None), |_| None)
    }

    #[test]
    fn this_control_plane_is_listed_first() {
        let topology = topology(&[
            ("a", Role::Edge),
            ("b", Role::Control),
            ("c", Role::Edge),
            ("d", Role::Control),
            ("poser", Role::Control),
        ]);
        let me = "d".parse().unwrap();
        let order = ["d:7946", "b:7946", "poser:7946", "a:7946", "c:7946"];
        assert_eq!(seeds(&topology, &me), order);
        let b = topology.live_node(&"b".parse().unwrap()).unwrap();
        let trust = Trust {
            control_planes: vec![ControlPlane {
                node: b.id.clone(),
                key: b.key.unwrap(),
            }],
            ..Trust::default()
        };
        let urls = |count_max| control_planes(&topology, &trust, &me, count_max);
        assert_eq!(urls(9), ["http://d", "http://b"]);
        assert_eq!(urls(1), ["http://d"]);
    }

    #[test]
    fn a_free_name_is_suggested_for_a_taken_one() {
        for (name, taken, free) in [
            ("debian", &["debian"][..], "--id debian-2"),
            (
                "debian",
                &["debian", "debian-2", "debian-3"],
                "--id debian-4",
            ),
        ] {
            let refused = name_taken(&name.parse().unwrap(), |id| taken.contains(&id.as_str()));
            let refused = format!("{refused:?}");
            assert!(refused.contains(free), "{refused}");
        }
        let long = "x".repeat(64);
        let refused = format!("{:?}", name_taken(&long.parse().unwrap(), |_| false));
        assert!(
            refused.contains(&format!("--id {}-2", "x".repeat(56))),
            "{refused}"
        );
    }

    /// Checks that a node cannot end its quarantine by repeating the command with which it joined.
    #[test]
    fn only_a_later_invitation_restores_trust() {
        let quarantined = QuarantinedNode {
            node: "fra-1".parse().unwrap(),
            at: 5,
            reason: String::new(),
            by: vec![],
        };
        let trust = Trust {
            quarantined: vec![quarantined],
            ..Trust::default()
        };
        for (node, invited_at, expected) in
            [("fra-1", 6, true), ("fra-1", 5, false), ("vir-1", 6, false)]
        {
            let again = is_invited_again(&trust, &node.parse().unwrap(), invited_at);
            assert_eq!(again, expected, "{node} {invited_at}");
        }
    }

    #[test]
    fn control_plane_urls_are_normalized() {
        for (written, url) in [
            (
                "http://control.example.com:7900/",
                Some("http://control.example.com:7900"),
            ),
            ("10.0.0.1:7901", Some("http://10.0.0.1:7901")),
            (
                "control.example.com",
                Some("http://control.example.com:7900"),
            ),
            ("[2001:db8::1]", Some("http://[2001:db8::1]:7900")),
            (
                "http://control.example.com",
                Some("http://control.example.com"),
            ),
            (
                "https://control.example.com",
                Some("https://control.example.com"),
            ),
            ("ftp://control.example.com", None),
            ("http://control.example.com/api", None),
            ("", None),
            ("a b", None),
        ] {
            let read = parse_urls(&[written.to_owned()], 7900).ok();
            let read = read.map(|urls| urls.join(" "));
            assert_eq!(read.as_deref(), url, "{written}");
        }
        let many = vec!["a:1".to_owned(); URLS_MAX + 1];
        assert!(parse_urls(&many, 7900).is_err());
        for (url, here) in [
            ("http://127.0.0.1:7900", true),
            ("http://[::1]:7900", true),
            ("http://localhost:7900", true),
            ("http://10.0.0.1:7900", false),
        ] {
            assert_eq!(is_local_url(url), here, "{url}");
        }
    }

    #[test]
    fn an_address_is_direct_unless_it_is_loopback_or_a_proxy() {
        let forwarded = HeaderMap::from_iter([(FORWARDED, HeaderValue::from_static("for=a"))]);
        let none = HeaderMap::new();
        for (from, socket, headers, expected) in [
            ("192.0.2.1", "192.0.2.1:9", &none, true),
            ("192.0.2.1", "[::ffff:192.0.2.1]:9", &none, true),
            ("127.0.0.1", "127.0.0.1:9", &none, false),
            // The client address is the machine's own behind a trusted proxy, but not behind an untrusted one.
            ("192.0.2.1", "10.0.0.1:9", &forwarded, true),
            ("10.0.0.1", "10.0.0.1:9", &forwarded, false),
        ] {
            let direct = is_direct(from.parse().unwrap(), socket.parse().unwrap(), headers);
            assert_eq!(direct, expected, "{from} {socket}");
        }
    }
}
