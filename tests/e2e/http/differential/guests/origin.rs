//! The origin's side of a scenario: it responds, fails for single visits, and records each exchange.

use std::time::Duration;

use harness::doubles::origin::{MockResponse, ReceivedRequest, Script};
use tokio::sync::watch;

use super::{application::Application, scenario::Fault};
use crate::http::differential::{
    application::{State, select},
    history::{EXCHANGE_ID, Exchange, Headers, Request, Response, Tick, VISIT_ID},
    runner::serialize,
};

/// The shortest duration of [`Fault::Delay`].
const DELAY: Duration = Duration::from_millis(6_500);
/// The status with which [`Fault::Disconnect`] and [`Fault::Garbage`] are recorded.
const NO_RESPONSE: u16 = 599;

#[derive(Default)]
pub(super) struct Run {
    application: Application,
    /// The number of the current step, which is the application's time.
    pub(super) step: u64,
    pub(super) exchanges: Vec<Exchange>,
    /// The fault of each visit so far.
    faults: Vec<Option<Fault>>,
    /// Becomes true when the origin may send the response that has [`Fault::Delay`].
    pub(super) gate: watch::Sender<bool>,
    clock: Tick,
}

impl Run {
    pub(super) fn new(application: Application) -> Self {
        Self {
            application,
            ..Self::default()
        }
    }

    /// Returns the ID of a new visit, whose requests will get `fault`.
    pub(super) fn add_visit(&mut self, fault: Option<Fault>) -> usize {
        self.faults.push(fault);
        self.faults.len() - 1
    }

    pub(super) const fn tick(&mut self) -> Tick {
        self.clock += 1;
        self.clock
    }

    pub(super) fn respond(&mut self, request: &ReceivedRequest) -> Script {
        let request = Request::from(request);
        let received = self.tick();
        let id = self.exchanges.len();
        let visit = request.headers.get(VISIT_ID);
        let fault = visit.and_then(|visit| self.faults[visit.parse::<usize>().unwrap()]);
        let resource = self.application.resource(&request.target);
        let state = State {
            revision: self.step,
            requests: id,
        };
        let mut full = match (fault, resource) {
            (Some(Fault::Status(status)), _) => error(status, id),
            (Some(Fault::Disconnect | Fault::Garbage), _) => error(NO_RESPONSE, id),
            (_, Some(resource)) => resource.full_response(&request, state),
            (_, None) => error(404, id),
        };
        full.headers.set(EXCHANGE_ID, id);
        let support = resource.map(|resource| resource.support(&request));
        let response = select(&request, &full, support.unwrap_or_default());
        let is_chunked = resource.is_some_and(|resource| resource.is_chunked);
        let latency = resource.map_or(Duration::ZERO, |resource| resource.latency);
        let is_held = resource.is_some_and(|resource| !resource.looks_shareable());
        let bytes = serialize(response.clone(), None, is_chunked).concat();
        let script = match fault {
            Some(Fault::Disconnect) => Script::Close,
            Some(Fault::Garbage) => Script::Parts(vec![(latency, "Warning\r\n\r\n".into())]),
            Some(Fault::Delay) if is_held => self.held(&full, response.status).into(),
            Some(Fault::Delay) => Script::Parts(vec![(DELAY, bytes.into())]),
            _ => Script::Parts(vec![(latency, bytes.into())]),
        };
        self.exchanges.push(Exchange {
            id,
            received,
            request,
            hint: None,
            full,
            response,
            is_redirected: false,
            is_delayed: fault == Some(Fault::Delay),
        });
        script
    }

    /// Returns a response of this `status`, which is sent once [`DELAY`] has passed and the gate is open.
    fn held(&self, full: &Response, status: u16) -> MockResponse {
        let mut response = MockResponse::bytes(full.body.clone()).with_status(status);
        for (name, value) in full.headers.iter() {
            response = response.header(name, value);
        }
        let response = response.without_conditions().without_ranges();
        response.head_after(DELAY).held(self.gate.subscribe())
    }
}

/// Returns an error as Express makes it: with an ETag, and no other caching header.
fn error(status: u16, id: usize) -> Response {
    let mut headers = Headers::default();
    headers.set("content-type", "text/plain");
    headers.set("etag", format!("W/\"error-{id}\""));
    Response {
        status,
        headers,
        body: format!("error {id}").into(),
    }
}
