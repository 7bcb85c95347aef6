//! `GET /v1/explain?url=URL`: what each edge has cached for a URL, how it would respond to a request for it, and why.
//! The parameters are those of `/explain` on an edge's admin listener.

use std::{sync::Arc, time::Duration};

use axum::{
    Json,
    extract::State,
    http::{HeaderMap, Method, StatusCode, Uri},
};
use membership::node::NodeId;
use runtime::timer::TimeLimit;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use settings::quantity::Span;
use site::hidden::HIDDEN;
use wire::{EXPLAIN, ErrorResponse, ExplainResponse, Remedy, StoredObject};

use super::{
    ApiError, App,
    authentication::sees_secrets,
    extract::Pairs,
    route::{Route, Values},
};
use crate::{
    access::rights::{Caller, Permission},
    nodes::edge_client::query::{EdgeQuery, QueryResult},
};

/// Timeout for an edge's response.
const EDGE_TIMEOUT: TimeLimit = TimeLimit::from_secs(3);
/// Maximum size of an edge's response, which lists the peers that have the object, purges and slices.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of concurrent explain requests; each one queries all edges.
pub(super) const CONCURRENT_EXPLAINS_MAX: usize = 4;
/// The allowed query parameters.
const PARAMETERS: [&str; 4] = ["url", "method", "client", "header"];
/// The sentences of an edge that can quote hidden settings: how each begins, and the text after which it is cut.
const QUOTING_SENTENCES: [(&str, &str); 5] = [
    ("access rule ", ": "),
    ("taken down", ": "),
    ("redirected with", " to "),
    ("the origin gets", " gets "),
    ("after a 404", " gets "),
];

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Method::GET, EXPLAIN, explain, Permission::Read)
            .label("explain")
            .id("explain")
            .summary("Explains how each edge would handle a request for a URL.")
            .needs(
                "url",
                Values::Text,
                "The URL. The scheme defaults to `https://` if any node serves HTTPS.",
            )
            .query(
                "method",
                Values::Text,
                "The request method; GET by default.",
            )
            .query("client", Values::Text, "The client's IP address.")
            .query(
                "header",
                Values::Text,
                "A request header, as `Name:value`. May be repeated.",
            )
            .returns::<Explanation>(200, "The explanation from each edge.")
            .errors(&[400, 404, 503]),
    ]
}

/// The response to `GET /v1/explain`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Explanation {
    pub url: String,
    pub site: String,
    /// The object's cache key.
    pub key: String,
    /// The length of the newest copy. The media type and tags are also taken from that copy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub length: Option<u64>,
    /// The media type.
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub media_type: Option<String>,
    pub tags: Vec<String>,
    /// The source of the freshness lifetime, or the reason why nothing is stored, as a sentence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// A change of the site that would remove that reason.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fix: Option<Fix>,
    pub edges: Vec<EdgeExplanation>,
    /// The edges that did not respond.
    pub unanswered: Vec<FailedEdge>,
}

/// A `[[site.rule]]` that lets a URL be stored.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub(crate) struct Fix {
    /// The advice, as a sentence.
    pub text: String,
    /// The keys of the rule.
    pub rule: Value,
}

impl Fix {
    fn new(remedy: Remedy, path: &str) -> Self {
        let (keys, rule) = match remedy {
            Remedy::StripCookies => (
                "`strip_cookies = true`",
                json!({"path": path, "strip_cookies": true}),
            ),
            Remedy::Lifetime => (
                "`ttl_override = \"10m\"` and `withhold_cookies = true`",
                json!({"path": path, "ttl_override": "10m", "withhold_cookies": true}),
            ),
        };
        let text = format!(
            "If all URLs that begin with {path} are the same for every visitor, add a rule for that path with {keys}"
        );
        Self { text, rule }
    }
}

/// One edge's cache state for the URL, and how it would handle the request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ExplainedEdge")]
pub(crate) struct EdgeExplanation {
    pub node: NodeId,
    /// The cache tier: `memory`, `disk`, `no` (not cached), or `never` (responses to this request are never stored).
    #[schemars(extend("enum" = ["memory", "disk", "no", "never"]))]
    pub held: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub age_s: Option<u64>,
    /// The remaining freshness lifetime in seconds; negative if the copy is stale.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_s: Option<i64>,
    /// How long the copy may be served stale while it is revalidated, in seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grace_s: Option<u64>,
    /// The action that the edge would take.
    pub then: String,
    /// The reasons, in the order of the decisions.
    pub why: Vec<String>,
}

/// An edge that did not respond, and why.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub(crate) struct FailedEdge {
    pub node: NodeId,
    pub why: String,
}

/// Queries all live edges, and responds with their combined explanations.
async fn explain(
    State(app): State<Arc<App>>,
    caller: Caller,
    headers: HeaderMap,
    uri: Uri,
    Pairs(pairs): Pairs,
) -> Result<Json<Explanation>, ApiError> {
    if let Some((other, _)) = pairs
        .iter()
        .find(|(name, _)| !PARAMETERS.contains(&&**name))
    {
        return Err(ApiError::unknown_parameter(other));
    }
    let url = pairs.into_iter().find(|(name, _)| name == "url");
    let (_, url) = url.ok_or_else(|| ApiError::parameter("url", "missing"))?;
    let scheme = match has_scheme(&url) {
        true => "",
        false if app.topology().https_urls().is_empty() => "http://",
        false => "https://",
    };
    let target = with_scheme(uri.query().unwrap_or_default(), scheme);

    let _permit = app.query_slot().await?;
    let inquiry = EdgeQuery {
        target: &target,
        timeout: EDGE_TIMEOUT.get(),
        bytes_max: RESPONSE_BYTES_MAX,
    };
    let responses = app.edges.query_all(app.live_edges(), inquiry).await;
    let mut explanation = combine(format!("{scheme}{url}"), responses)?;
    if !sees_secrets(&caller, &headers) {
        for edge in &mut explanation.edges {
            hide_settings(&mut edge.then);
            edge.why.iter_mut().for_each(hide_settings);
        }
    }
    // A rule of the site decides alike on all edges.
    if let Some(edge) = explanation.edges.iter().find(|edge| edge.held == "never") {
        explanation.cause = edge.why.last().cloned();
    }
    Ok(Json(explanation))
}

/// Checks whether `url` starts with a scheme. Its path or query may contain another URL, which does not count.
fn has_scheme(url: &str) -> bool {
    let before = url.split_once("://").map(|(before, _)| before);
    before.is_some_and(|scheme| !scheme.contains(['/', '?', '#']))
}

/// Builds the request target for an edge: the same query, with `scheme` prepended to the URL.
fn with_scheme(query: &str, scheme: &str) -> String {
    let parameters = query.split('&').map(|one| match one.strip_prefix("url=") {
        Some(url) => format!("url={scheme}{url}"),
        None => one.to_owned(),
    });
    let parameters: Vec<_> = parameters.collect();
    format!("{EXPLAIN}?{}", parameters.join("&"))
}

/// Combines the responses of all edges. If no edge accepts the request, returns an edge's error instead.
fn combine(url: String, responses: Vec<(NodeId, QueryResult)>) -> Result<Explanation, ApiError> {
    let mut explanation = Explanation {
        url,
        ..Explanation::default()
    };
    let mut newest = None;
    let mut refused = None;
    let mut refused_at_ms = None;
    let mut remedy = None;
    for (node, response) in responses {
        let why = match response {
            Ok((StatusCode::OK, body)) => match serde_json::from_slice::<ExplainResponse>(&body) {
                Ok(mut reported) => {
                    // If responses to this request are never stored, ignore any cached copy: it would not be served.
                    reported.stored.take_if(|_| reported.is_never_stored);
                    let fetched_at = |stored: &StoredObject| stored.fetched_at_ms;
                    if reported.stored.as_ref().map(fetched_at) > newest.as_ref().map(fetched_at) {
                        newest.clone_from(&reported.stored);
                    }
                    if reported.refused_at_ms > refused_at_ms {
                        refused_at_ms = reported.refused_at_ms;
                        explanation.cause.clone_from(&reported.refusal);
                        remedy = reported.remedy;
                    }
                    explanation.site.clone_from(&reported.site);
                    explanation.key.clone_from(&reported.key);
                    explanation.edges.push(EdgeExplanation::new(node, reported));
                    continue;
                }
                Err(error) => format!("invalid response: {error}"),
            },
            Ok((StatusCode::SERVICE_UNAVAILABLE, _)) => "it is overloaded".to_owned(),
            Ok((status, body)) => match serde_json::from_slice::<ErrorResponse>(&body) {
                Ok(reported) => {
                    let why = reported.error.clone();
                    refused = Some((status, reported));
                    why
                }
                Err(_) => "it runs an older version".to_owned(),
            },
            Err(unanswered) => unanswered.to_string(),
        };
        explanation.unanswered.push(FailedEdge { node, why });
    }
    if let Some((status, reported)) = refused.filter(|_| explanation.edges.is_empty()) {
        let field = reported.field.as_deref().unwrap_or("url");
        return Err(ApiError::of_field(status, field, reported.error));
    }
    if let Some(newest) = newest {
        explanation.cause = cause(&newest, &explanation.site);
        explanation.length = newest.length;
        explanation.media_type = newest.content_type;
        explanation.tags = newest.tags;
    } else if let Ok(url) = explanation.url.parse::<Uri>() {
        explanation.fix = remedy.map(|remedy| Fix::new(remedy, url.path()));
    }
    Ok(explanation)
}

impl EdgeExplanation {
    fn new(node: NodeId, reported: ExplainResponse) -> Self {
        let stored = reported.stored;
        let held = match &stored {
            _ if reported.is_never_stored => "never",
            None => "no",
            Some(stored) if stored.tier == "disk" => "disk",
            // Objects that are still being fetched also count as in memory.
            Some(_) => "memory",
        };
        Self {
            node,
            held: held.to_owned(),
            age_s: stored.as_ref().map(|stored| stored.age_s.max(0.0) as u64),
            ttl_s: stored.as_ref().map(|stored| stored.ttl_s),
            grace_s: stored.map(|stored| stored.stale_while_revalidate_s),
            then: reported.then,
            why: reported.why,
        }
    }
}

/// Cuts a sentence before the settings that it quotes. Edges show the targets of redirects and rewrites, and older
/// edges also show parts of access rules.
fn hide_settings(sentence: &mut String) {
    for (start, separator) in QUOTING_SENTENCES {
        if sentence.starts_with(start)
            && let Some(at) = sentence.find(separator)
        {
            sentence.replace_range(at + separator.len().., HIDDEN);
        }
    }
}

/// Describes the source of a copy's freshness lifetime in a sentence. Returns `None` for an unknown source.
fn cause(stored: &StoredObject, site: &str) -> Option<String> {
    let by = match stored.lifetime_from.as_str() {
        "ttl-rule" => format!("according to a rule of {site}"),
        "default-ttl" => format!("as a guess, such as `default_ttl` or a rule's `ttl` of {site}"),
        "s-maxage" => "according to the origin's `s-maxage`".to_owned(),
        "max-age" => "according to the origin's `max-age`".to_owned(),
        "expires" => "according to the origin's `Expires`".to_owned(),
        "last-modified" => "as estimated from `Last-Modified`".to_owned(),
        "nothing" => return Some("No header or rule sets a freshness lifetime".to_owned()),
        _ => return None,
    };
    let lifetime = Duration::from_secs(stored.lifetime_s.max(0.0) as u64);
    Some(format!("Fresh for {} {by}", Span(lifetime)))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{nodes::edge_client::query::QueryError, store::json as bytes};

    fn edge_response(node: &str, status: StatusCode, body: &Value) -> (NodeId, QueryResult) {
        (node.parse().unwrap(), Ok((status, bytes(body))))
    }

    fn stored(tier: &str, fetched_at_ms: u64) -> Value {
        json!({"tier": tier, "fetched_at_ms": fetched_at_ms, "length": fetched_at_ms, "age_s": 12.7, "ttl_s": -5,
               "lifetime_s": 3600.0, "lifetime_from": "max-age", "stale_while_revalidate_s": 60, "tags": ["a"],
               "content_type": "text/css", "status": 200})
    }

    #[test]
    fn the_responses_of_all_edges_are_combined() {
        let reported = |stored: Value, never: bool| {
            json!({"site": "shop", "key": "60d5", "stored": stored, "is_never_stored": never, "then": "t", "why": ["w"],
                   "homes": {}})
        };
        let ok = StatusCode::OK;
        let silent = QueryError::NoResponse("silent".into());
        let responses = vec![
            edge_response("a", ok, &reported(stored("growing", 5), false)),
            edge_response("b", ok, &reported(stored("disk", 9), false)),
            edge_response("c", ok, &reported(Value::Null, false)),
            edge_response("d", ok, &reported(stored("disk", 20), true)),
            ("e".parse().unwrap(), Err(silent)),
            edge_response("f", StatusCode::NOT_FOUND, &Value::Null),
        ];
        let responses = combine("https://a.test/".into(), responses).unwrap();
        let reported = serde_json::to_value(&responses).unwrap();
        let held: Vec<_> = responses.edges.iter().map(|edge| &edge.held).collect();
        assert_eq!(held, ["memory", "disk", "no", "never"]);
        assert_eq!(
            reported["edges"][1],
            json!({"node": "b", "held": "disk", "age_s": 12, "ttl_s": -5, "grace_s": 60, "then": "t", "why": ["w"]})
        );
        assert_eq!(reported["edges"][2].get("age_s"), None);
        assert_eq!(
            reported["unanswered"][0],
            json!({"node": "e", "why": "silent"})
        );
        assert_eq!(reported["unanswered"][1]["why"], "it runs an older version");
        assert_eq!(reported["type"], "text/css");
        assert_eq!(
            reported["cause"],
            "Fresh for 1h according to the origin's `max-age`"
        );
    }

    #[test]
    fn an_error_from_all_edges_is_passed_on() {
        let error = json!({"error": "no site answers to this host", "field": "url"});
        let refusal = || edge_response("a", StatusCode::NOT_FOUND, &error);
        let refused = combine("http://x/".into(), vec![refusal()]).unwrap_err();
        let expected = "no site answers to this host";
        let expected = ApiError::of_field(StatusCode::NOT_FOUND, "url", expected);
        assert_eq!(refused, expected);
        // One edge refuses because it lacks the newest sites, but another one knows the site.
        let known = edge_response("b", StatusCode::OK, &json!({"site": "x"}));
        assert!(combine("http://x/".into(), vec![refusal(), known]).is_ok());
        let none = combine("http://x/".into(), Vec::new()).unwrap();
        assert!(none.edges.is_empty());
    }

    #[test]
    fn a_url_in_the_query_is_not_mistaken_for_a_scheme() {
        for (url, expected) in [
            ("https://a.test/", true),
            ("a.test/x", false),
            ("a.test:8080/x", false),
            ("a.test/?next=https://b.test/", false),
            ("a.test?next=https://b.test/", false),
            ("https://a.test/?next=https://b.test/", true),
        ] {
            assert_eq!(has_scheme(url), expected, "{url}");
        }
    }

    #[test]
    fn the_query_is_forwarded_unchanged() {
        for (query, scheme, target) in [
            (
                "url=https%3A%2F%2Fa.test%2F%26",
                "",
                "/v1/explain?url=https%3A%2F%2Fa.test%2F%26",
            ),
            (
                "method=HEAD&url=a.test/x&header=a:b",
                "https://",
                "/v1/explain?method=HEAD&url=https://a.test/x&header=a:b",
            ),
        ] {
            assert_eq!(with_scheme(query, scheme), target);
        }
    }

    #[test]
    fn sentences_are_cut_before_the_settings_that_they_quote() {
        for (kept, quoted) in [
            (
                "access rule 1 of site a: ",
                "a request with X-Key: 3f9c is denied",
            ),
            (
                "access rule 2: ",
                "a request whose query has key=3f9c needs a signed link",
            ),
            (
                "taken down by site a: ",
                "url /a?key=3f9c: copyright (a court)",
            ),
            ("redirected with 302 to ", "https://b.test/?key=3f9c"),
            ("after a 404, the origin gets ", "/a?key=3f9c"),
        ] {
            let mut sentence = format!("{kept}{quoted}");
            hide_settings(&mut sentence);
            assert_eq!(sentence, format!("{kept}{HIDDEN}"));
        }
        let other = "not stored 3 s ago: Cache-Control: private";
        let mut sentence = other.to_owned();
        hide_settings(&mut sentence);
        assert_eq!(sentence, other);
    }
}
