//! The record of one run: what visitors sent and received, and what the origin received and sent.

use std::{collections::BTreeMap, fmt, net::Ipv4Addr, time::Duration};

use bytes::Bytes;
use harness::doubles::origin::ReceivedRequest;

/// Request header with the index of the visit. It links a request at the origin to the visitor who sent it.
/// It is a tracing header, because an unknown one would count as a credential.
pub(super) const VISIT_ID: &str = "sentry-trace";
/// Response header with the index of the exchange. A 304 has it too, so in a cached response it names the exchange
/// that last validated it.
pub(super) const EXCHANGE_ID: &str = "x-exchange";

/// Request headers that an edge adds.
pub(super) const PROXY_HEADERS: [&str; 8] = [
    "cdn-loop",
    "forwarded",
    "traceparent",
    "via",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-request-id",
];

/// A position in the order of a run's events. The oracle uses no wall time.
pub(super) type Tick = u64;

#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) visits: Vec<Visit>,
    /// The requests that the origin received, in order, with its responses.
    pub(super) exchanges: Vec<Exchange>,
    /// Whether the edges have sent the requests to an access service first.
    pub(super) is_checked: bool,
    /// Whether the hints of an HTTP/2 origin are kept from HTTP/1.1 visitors.
    pub(super) drops_hints: bool,
}

/// A visitor's request and its result.
#[derive(Clone, Debug)]
pub(super) struct Visit {
    pub(super) id: usize,
    pub(super) address: Ipv4Addr,
    /// The edge that the request was sent to, or `None` if it went directly to the origin.
    pub(super) edge: Option<String>,
    pub(super) sent: Tick,
    pub(super) finished: Tick,
    pub(super) took: Duration,
    /// The request, without the cookies that the site removes, and with the identity from an access service.
    pub(super) request: Request,
    /// The `Link` headers of 103 responses.
    pub(super) hints: Vec<String>,
    /// The response with its body decompressed, or the error.
    pub(super) response: Result<Response, String>,
}

/// A request at the origin and its response.
#[derive(Clone, Debug)]
pub(super) struct Exchange {
    pub(super) id: usize,
    pub(super) received: Tick,
    pub(super) request: Request,
    /// The `Link` header of a 103 response.
    pub(super) hint: Option<String>,
    /// The response before conditions, `Range` and HEAD were applied.
    pub(super) full: Response,
    pub(super) response: Response,
    /// Whether the origin sent a 302 with the caching headers of `response`, and the storage sent its body.
    pub(super) is_redirected: bool,
    /// Whether the origin took longer than an edge waits before it may serve a stale copy.
    pub(super) is_delayed: bool,
}

impl Exchange {
    pub(super) fn visit_id(&self) -> Option<usize> {
        self.request.headers.get(VISIT_ID)?.parse().ok()
    }

    /// Checks whether the response has no body of its own, and can only renew a stored response.
    pub(super) fn is_validation(&self) -> bool {
        self.response.status == 304 || self.request.method == "HEAD"
    }

    /// Checks whether the origin's validator is that of `stored` (RFC 9111 §4.3.4).
    pub(super) fn validates(&self, stored: &Response) -> bool {
        let name = if stored.headers.has("etag") {
            "etag"
        } else {
            "last-modified"
        };
        stored.headers.has(name) && stored.headers.get(name) == self.full.headers.get(name)
    }

    /// Checks whether an edge has sent the request to test if a file is public.
    pub(super) fn is_guest_request(&self) -> bool {
        self.request.headers.get("x-forwarded-for") == Some("192.88.99.0")
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) method: String,
    pub(super) target: String,
    pub(super) headers: Headers,
}

impl From<&ReceivedRequest> for Request {
    fn from(received: &ReceivedRequest) -> Self {
        let headers = received.headers.iter();
        Self {
            method: received.method.clone(),
            target: received.target.clone(),
            headers: headers.map(|(name, value)| (&**name, &**value)).collect(),
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Response {
    pub(super) status: u16,
    pub(super) headers: Headers,
    pub(super) body: Bytes,
}

impl Response {
    pub(super) fn exchange_id(&self) -> Option<usize> {
        self.headers.get(EXCHANGE_ID)?.parse().ok()
    }
}

/// Headers by lowercase name. Repeated headers are joined with commas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Headers(BTreeMap<String, String>);

impl Headers {
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub(super) fn set(&mut self, name: &str, value: impl ToString) {
        self.0.insert(name.to_owned(), value.to_string());
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(n, v)| (n.as_str(), v.as_str()))
    }

    pub(super) fn without(&self, names: &[&str]) -> Self {
        let kept = self.iter().filter(|(name, _)| !names.contains(name));
        kept.collect()
    }

    /// Returns the members of a comma-separated header.
    pub(super) fn list(&self, name: &str) -> impl Iterator<Item = &str> {
        let value = self.get(name).into_iter();
        value.flat_map(|value| value.split(',')).map(str::trim)
    }

    pub(super) fn cookies(&self) -> impl Iterator<Item = (&str, &str)> {
        let pairs = self.get("cookie").unwrap_or_default().split("; ");
        pairs.filter_map(|pair| pair.split_once('='))
    }

    pub(super) fn cookie(&self, name: &str) -> Option<&str> {
        let found = self.cookies().find(|(cookie, _)| *cookie == name);
        found.map(|(_, value)| value)
    }
}

impl<'a> FromIterator<(&'a str, &'a str)> for Headers {
    fn from_iter<I: IntoIterator<Item = (&'a str, &'a str)>>(lines: I) -> Self {
        let mut headers: BTreeMap<String, String> = BTreeMap::new();
        for (name, value) in lines {
            headers
                .entry(name.to_owned())
                .and_modify(|joined| *joined = format!("{joined}, {value}"))
                .or_insert_with(|| value.to_owned());
        }
        Self(headers)
    }
}

/// Prints the events in order. A request at the origin is shown as its difference from the visitor's request.
impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lines = BTreeMap::new();
        for visit in &self.visits {
            let id = visit.id;
            let to = visit.edge.as_deref().unwrap_or("origin");
            lines.insert(visit.sent, format!("visit {id} > {to}: {}", visit.request));
            let result = match &visit.response {
                Ok(response) => response.to_string(),
                Err(error) => error.clone(),
            };
            let hints = visit.hints.iter();
            let hints: String = hints.map(|link| format!("103 {link}, ")).collect();
            lines.insert(visit.finished, format!("visit {id} < {hints}{result}"));
        }
        for exchange in &self.exchanges {
            let visit = (self.visits.iter()).find(|visit| Some(visit.id) == exchange.visit_id());
            let request = match visit {
                Some(visit) => format!(
                    "visit {}{}",
                    visit.id,
                    difference(&visit.request, &exchange.request)
                ),
                None => exchange.request.to_string(),
            };
            let via = exchange.request.headers.get("via").unwrap_or("nothing");
            let id = exchange.id;
            let response = &exchange.response;
            let redirect = if exchange.is_redirected {
                "302 to "
            } else {
                ""
            };
            let line = format!("    exchange {id} via {via}: {request} => {redirect}{response}");
            lines.insert(exchange.received, line);
        }
        lines.values().try_for_each(|line| writeln!(f, "{line}"))
    }
}

/// Describes how `received` differs from `sent`, apart from proxy headers.
pub(super) fn difference(sent: &Request, received: &Request) -> String {
    let mut changes = Vec::new();
    if (&sent.method, &sent.target) != (&received.method, &received.target) {
        changes.push(format!(" as {} {}", received.method, received.target));
    }
    let headers = received.headers.without(&PROXY_HEADERS);
    let removed = sent.headers.iter().filter(|(name, _)| !headers.has(name));
    changes.extend(removed.map(|(name, _)| format!(" -{name}")));
    let added = (headers.iter()).filter(|(name, value)| sent.headers.get(name) != Some(value));
    changes.extend(added.map(|(name, value)| format!(" +{name}: {value}")));
    changes.concat()
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let headers = self.headers.without(&PROXY_HEADERS);
        let headers = headers.without(&["host", VISIT_ID]);
        write!(f, "{} {}{headers}", self.method, self.target)
    }
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let omitted = ["accept-ranges", "content-type", "date", "via"];
        let start = self.body.iter().take(60).map(|byte| char::from(*byte));
        let first_line: String = start.take_while(|c| matches!(c, ' '..='~')).collect();
        let status = self.status;
        let headers = self.headers.without(&omitted);
        let length = self.body.len();
        write!(f, "{status}{headers} | {length} bytes {first_line:?}")
    }
}

impl fmt::Display for Headers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.iter()
            .try_for_each(|(name, value)| write!(f, " | {name}: {value}"))
    }
}
