//! Access log formats: `combined` as in Apache and nginx, `json`, or a template with nginx's variable names. No value
//! can terminate a line or a quoted string. No I/O.

mod escape;
mod second;
mod variable;

use std::io::Write as _;

use metrics::RequestOutcome;
use runtime::clock::millis;
use site::signed::value_without_token;

pub(super) use self::second::Second;
use self::{
    escape::{Escape, push_address, push_number, push_seconds},
    variable::{Variable, describe_errors, field_index, lookup},
};
use crate::telemetry::records::{Completion, Draft, Record};

const COMBINED: &str = "$remote_addr - $remote_user [$time_local] \"$request\" $status $body_bytes_sent \
                        \"$http_referer\" \"$http_user_agent\"";

/// The JSON template, with every field of a record.
const JSON: &str = r#"{"time":"$time_utc","remote_addr":"$remote_addr","country":"$country","site":"$site","scheme":"$scheme","host":"$host","request_method":"$request_method","request_uri":"$request_uri","server_protocol":"$server_protocol","ssl_protocol":"$ssl_protocol","status":$status,"body_bytes_sent":$body_bytes_sent,"request_completion":"$request_completion","request_time":$request_time,"first_byte_time":$first_byte_time,"outcome":"$outcome","source":"$source","detail":"$detail","http_referer":"$http_referer","http_user_agent":"$http_user_agent","request_id":"$request_id","traceparent":"$traceparent","hostname":"$hostname"}"#;

/// Facility `local7` and severity `info`, as in nginx (RFC 5424 §6.2.1).
const SYSLOG_PRIORITY: u8 = 23 * 8 + 6;

/// A parsed log format.
#[derive(Clone, Debug)]
pub struct Format {
    parts: Vec<Part>,
    escape: Escape,
    /// The header names that [`Variable::Field`] indexes.
    fields: Vec<String>,
}

#[derive(Clone, Debug, PartialEq)]
enum Part {
    Text(String),
    Value(Variable),
    /// A cookie: the index of the `Cookie` header in the format's list of header names, and the cookie's name.
    Cookie(usize, String),
    /// A response header.
    Sent(String),
}

impl Part {
    /// Returns the part for a variable, if it exists. Request headers are added to `fields`.
    fn named(name: &str, fields: &mut Vec<String>) -> Option<Self> {
        let after = |prefix: &str| name.strip_prefix(prefix).filter(|rest| !rest.is_empty());
        match (after("cookie_"), after("sent_http_")) {
            (Some(cookie), _) => Some(Self::Cookie(
                field_index("cookie", fields),
                cookie.to_owned(),
            )),
            (_, Some(header)) => Some(Self::Sent(header.replace('_', "-"))),
            _ => lookup(name, fields).map(Self::Value),
        }
    }
}

impl Format {
    /// Parses `combined`, `json` or a template.
    ///
    /// # Errors
    ///
    /// Returns why the format is invalid, and what to write instead.
    pub fn parse(value: &str) -> Result<Self, String> {
        let template = match value.trim() {
            name if name.eq_ignore_ascii_case("combined") => COMBINED,
            name if name.eq_ignore_ascii_case("json") => JSON,
            template => template,
        };
        if template.contains(['\n', '\r']) {
            return Err("contains a line break: write it on one line".to_owned());
        }
        let escape = if template.starts_with('{') {
            Escape::Json
        } else {
            Escape::Text
        };
        let mut parts = Vec::new();
        let mut fields = Vec::new();
        let mut rest = template;
        let mut unknown = Vec::new();
        while let Some((text, after)) = rest.split_once('$') {
            let (name, after) = split_variable(after);
            parts.push(Part::Text(text.to_owned()));
            match Part::named(name, &mut fields) {
                Some(part) => parts.push(part),
                None if unknown.contains(&name) => {}
                None => unknown.push(name),
            }
            rest = after;
        }
        let errors = describe_errors(&unknown, &fields);
        if !errors.is_empty() {
            return Err(errors.join("; "));
        }
        if parts.is_empty() {
            return Err(format!(
                "{value:?} contains no variable: write \"combined\", \"json\", or a template such as \
                 \"$remote_addr $status $request\""
            ));
        }
        parts.push(Part::Text(rest.to_owned()));
        parts.retain(|part| *part != Part::Text(String::new()));
        Ok(Self {
            parts,
            escape,
            fields,
        })
    }

    /// Prepends the syslog message header (RFC 5424 §6.2).
    pub(super) fn for_syslog(mut self) -> Self {
        let process = std::process::id();
        let head = [
            Part::Text(format!("<{SYSLOG_PRIORITY}>1 ")),
            Part::Value(Variable::TimeUtc),
            Part::Text(" ".to_owned()),
            Part::Value(Variable::Hostname),
            Part::Text(format!(" edge-node {process} access - ")),
        ];
        self.parts.splice(0..0, head);
        self
    }

    /// Replaces `$hostname` with the node's name.
    pub(super) fn with_hostname(mut self, node: &str) -> Self {
        for part in &mut self.parts {
            if *part == Part::Value(Variable::Hostname) {
                *part = Part::Text(node.to_owned());
            }
        }
        self
    }

    /// Checks whether the format includes request IDs or traces.
    pub(crate) fn uses_identities(&self) -> bool {
        let identities = [Variable::RequestId, Variable::Traceparent].map(Part::Value);
        self.parts.iter().any(|part| identities.contains(part))
    }

    /// Checks whether the format includes message sizes or response headers.
    pub(crate) fn uses_messages(&self) -> bool {
        let sizes = [Variable::BytesSent, Variable::RequestLength].map(Part::Value);
        self.parts
            .iter()
            .any(|part| sizes.contains(part) || matches!(part, Part::Sent(_)))
    }

    /// Checks whether the format includes the visitor's country.
    pub(crate) fn uses_country(&self) -> bool {
        self.parts.contains(&Part::Value(Variable::Country))
    }

    /// Returns the headers in the format, other than `Referer` and `User-Agent`.
    pub(crate) fn fields(&self) -> &[String] {
        &self.fields
    }

    /// Appends the line for a record, without the newline.
    pub(super) fn write(
        &self,
        record: &Record<'_>,
        draft: &Draft,
        second: &mut Second,
        line: &mut Vec<u8>,
    ) {
        for part in &self.parts {
            match part {
                Part::Text(text) => line.extend_from_slice(text.as_bytes()),
                Part::Value(variable) => self.value(*variable, record, draft, second, line),
                Part::Cookie(at, name) => self.escape.push_word(draft.cookie(*at, name), line),
                Part::Sent(name) => {
                    let values = draft.response_values(name).map(value_without_token);
                    let values: Vec<_> = values.collect();
                    self.escape.push(&values.join(&b", "[..]), line);
                }
            }
        }
    }

    fn value(
        &self,
        variable: Variable,
        record: &Record<'_>,
        draft: &Draft,
        second: &mut Second,
        line: &mut Vec<u8>,
    ) {
        let completion = &record.completion;
        let target = record.target;
        let at = || record.target.find('?');
        let text: &[u8] = match variable {
            Variable::RemoteAddr => match record.visitor {
                Some(address) => return push_address(address, line),
                None => b"",
            },
            Variable::RemoteUser => b"",
            Variable::TimeLocal => {
                return line.extend_from_slice(&second.of(completion.ended_ms).local);
            }
            Variable::TimeIso8601 => {
                line.extend_from_slice(&second.of(completion.ended_ms).iso8601);
                return line.extend_from_slice(b"+00:00");
            }
            Variable::TimeUtc => {
                line.extend_from_slice(&second.of(completion.ended_ms).iso8601);
                // Writing to memory does not fail.
                let _ = write!(line, ".{:03}Z", completion.ended_ms % 1_000);
                return;
            }
            Variable::Msec => return push_seconds(completion.ended_ms, line),
            Variable::Request => return self.request(record, line),
            Variable::RequestMethod => record.method.as_bytes(),
            Variable::RequestUri => target.as_bytes(),
            Variable::Uri => &target.as_bytes()[..at().unwrap_or(target.len())],
            Variable::Args => at().map_or("", |at| &target[at + 1..]).as_bytes(),
            Variable::ServerProtocol => record.protocol.label().as_bytes(),
            Variable::SslProtocol => record.tls.unwrap_or_default().as_bytes(),
            Variable::Scheme => record.scheme.label().as_bytes(),
            Variable::Host => record.host.as_bytes(),
            Variable::Status => return push_number(completion.status, line),
            Variable::BodyBytesSent => return push_number(completion.bytes, line),
            Variable::BytesSent => {
                return push_number(draft.message_bytes().1 + completion.bytes, line);
            }
            Variable::RequestLength => return push_number(draft.message_bytes().0, line),
            Variable::UpstreamAddr => upstream(completion).as_bytes(),
            Variable::UpstreamTime if upstream(completion).is_empty() => b"",
            Variable::RequestCompletion if completion.is_truncated => b"",
            Variable::RequestCompletion => b"OK",
            Variable::RequestTime => return push_seconds(millis(completion.duration), line),
            Variable::FirstByteTime | Variable::UpstreamTime => {
                return push_seconds(millis(completion.first_byte_time), line);
            }
            Variable::Referer => record.referer,
            Variable::UserAgent => record.agent,
            Variable::Field(at) => draft.header_value(at),
            Variable::CacheStatus => cache_status(completion.outcome).as_bytes(),
            Variable::RequestId => record.id.as_bytes(),
            Variable::Traceparent => draft.traceparent().as_bytes(),
            Variable::Site => completion.site.as_bytes(),
            Variable::Country => completion.country.unwrap_or_default().as_bytes(),
            Variable::Outcome => completion.outcome.label().as_bytes(),
            Variable::Source => completion.source.label().as_bytes(),
            Variable::Detail => completion.detail.as_bytes(),
            // `$hostname` was replaced by the node's name when the log was opened.
            Variable::Hostname => b"",
        };
        self.push_escaped(variable, text, line);
    }

    /// Appends the value of a variable. Parts of the request line and the host are escaped as single words.
    fn push_escaped(&self, variable: Variable, text: &[u8], line: &mut Vec<u8>) {
        match variable {
            Variable::RequestMethod
            | Variable::RequestUri
            | Variable::Uri
            | Variable::Args
            | Variable::Host => self.escape.push_word(text, line),
            _ => self.escape.push(text, line),
        }
    }

    /// Appends the request line.
    fn request(&self, record: &Record<'_>, line: &mut Vec<u8>) {
        if record.method.is_empty() {
            return self.escape.push(record.target.as_bytes(), line);
        }
        self.escape.push(record.method.as_bytes(), line);
        line.push(b' ');
        self.escape.push(record.target.as_bytes(), line);
        line.push(b' ');
        line.extend_from_slice(record.protocol.label().as_bytes());
    }
}

/// Splits the text after a `$` into the variable name, with or without braces, and the rest.
fn split_variable(text: &str) -> (&str, &str) {
    if let Some((name, after)) = text.strip_prefix('{').and_then(|text| text.split_once('}')) {
        return (name, after);
    }
    let is_part = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let end = text.find(|c| !is_part(c)).unwrap_or(text.len());
    text.split_at(end)
}

/// Returns the upstream that a request was forwarded to, as `Cache-Status` names it; empty if there is none.
fn upstream<'a>(completion: &Completion<'a>) -> &'a str {
    match completion.detail.split([':', '-']).next() {
        Some("origin") => "origin",
        Some("peer" | "home") => completion.detail,
        _ => "",
    }
}

/// Returns nginx's cache status for an outcome.
fn cache_status(outcome: RequestOutcome) -> &'static str {
    match outcome {
        RequestOutcome::Hit => "HIT",
        RequestOutcome::Stale => "STALE",
        RequestOutcome::Revalidated => "REVALIDATED",
        RequestOutcome::Miss | RequestOutcome::Collapsed => "MISS",
        RequestOutcome::Pass => "BYPASS",
        RequestOutcome::Error | RequestOutcome::Aborted => "",
    }
}

#[cfg(test)]
mod tests;
