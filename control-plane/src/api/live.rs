//! `GET /v1/live`: cluster activity as server-sent events, produced only while a client is connected. [`clients`]
//! tracks the subscribers, [`events`] (pure) builds the payloads, and [`publish`] watches for changes to send.
//!
//! | event | data | when |
//! | --- | --- | --- |
//! | `pulse` | the traffic of the last minute | every 2 s |
//! | `minute` | one minute's traffic by source; on connect, the last hour | every minute |
//! | `transfer` | an edge's fetch from a peer or an origin | sampled |
//! | `purge` | an edge has acknowledged a purge, or has failed to | immediately |
//! | `change` | an entry of `GET /v1/changes` | immediately |
//! | `nodes`, `problems` | the responses to `GET /v1/nodes` and `GET /v1/problems` | when they change |

mod clients;
mod events;
mod publish;
mod transfers;

use std::{net::SocketAddr, sync::Arc};

use axum::{
    body::Body,
    extract::{ConnectInfo, Request, State},
    http::{HeaderMap, HeaderName, Method, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
};
use wire::Summaries;

pub(crate) use self::publish::run;
use self::{
    clients::{Client, Clients, Rights},
    events::{INITIAL_MINUTES, Pulse, empty_pulse, event, minutes},
    transfers::Transfers,
};
use super::{
    ApiError, App,
    authentication::reauthenticate,
    blocking,
    route::{Route, text},
    session::check_host,
};
use crate::{
    access::rights::{Caller, Permission},
    api::connection::LongLivedFlag,
};

/// The API path of the event stream.
pub(crate) const LIVE: &str = "/v1/live";
/// The header that, with the value `no`, makes nginx forward each event without buffering.
const BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Method::GET, LIVE, stream, Permission::Read)
            .label("live")
            .id("live")
            .summary("Streams live activity as server-sent events, until the client disconnects.")
            .details("The data of each event is JSON. `pulse`: the traffic of the last minute, every 2 seconds. `minute`: \
                 traffic by source, in bits per second; the first event covers the last hour. `transfer`: a sample of \
                 the edges' fetches. `purge`: a purge receipt. `change`: an entry of `/v1/changes`. `nodes` and \
                 `problems`: the responses of `/v1/nodes` and `/v1/problems`, when they change. Without a `read` or \
                 `admin` token, a pulse has only its time, and traffic events are not sent. A client that reads too \
                 slowly is disconnected, and may reconnect.")
            .responds(200, "The events.")
            .with("text/event-stream", text)
            .errors(&[503]),
    ]
}

/// The event subscribers, and the transfer samples queued for them.
#[derive(Debug, Default)]
pub(crate) struct Live {
    clients: Clients,
    transfers: Transfers,
}

impl Live {
    /// Queues the transfer samples from an edge's summaries, if there are subscribers.
    pub(super) fn queue_transfers(&self, summaries: &Summaries, now_ms: u64) {
        if !self.clients.is_empty() {
            self.transfers.enqueue(summaries, now_ms);
        }
    }

    /// Closes all streams, and refuses new ones.
    pub(super) fn end(&self) {
        self.clients.end();
    }
}

/// Streams events until the client disconnects, reads too slowly or loses read access, or until this control plane
/// shuts down.
async fn stream(
    State(app): State<Arc<App>>,
    ConnectInfo(from): ConnectInfo<SocketAddr>,
    caller: Caller,
    request: Request,
) -> Result<Response, ApiError> {
    let long_lived = request.extensions().get::<LongLivedFlag>();
    let headers = request.headers();
    let rights = rights(&caller, headers);
    let client = Client {
        from,
        headers: headers.clone(),
        rights,
        long_lived: long_lived.cloned().unwrap_or_default(),
    };
    let first = if rights >= Rights::Usage {
        let usage = app.usage.clone();
        let initial = blocking(move || {
            [
                event("pulse", &Pulse::new(&usage.pulse())),
                event("minute", &minutes(&usage.minutes(INITIAL_MINUTES))),
            ]
        });
        initial.await?.to_vec()
    } else {
        vec![empty_pulse(app.clock.unix_ms())]
    };
    let frames = app.live.clients.admit(client, &first).ok_or_else(|| {
        let reason = "too many subscribers, or this control plane is shutting down: try again";
        ApiError::unavailable(reason)
    })?;
    let headers = [(CONTENT_TYPE, "text/event-stream"), (BUFFERING, "no")];
    Ok((headers, Body::from_stream(frames)).into_response())
}

/// Returns which events a caller with read access may see, given its request headers.
fn rights(caller: &Caller, headers: &HeaderMap) -> Rights {
    let may = |needed| caller.check(needed, false).is_ok();
    match may(Permission::Admin) {
        _ if caller.is_bootstrap() && check_host(headers).is_err() => Rights::Read,
        true => Rights::Admin,
        false if may(Permission::Usage) => Rights::Usage,
        false => Rights::Read,
    }
}

/// Checks the credentials of all clients again, and closes the streams of those that have lost read access.
fn recheck_clients(app: &App) {
    let rights = |from: SocketAddr, headers: &HeaderMap| {
        let caller = reauthenticate(app, from, headers, Permission::Read);
        caller.map(|caller| rights(&caller, headers))
    };
    app.live.clients.update_rights(rights);
}
