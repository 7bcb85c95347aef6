//! Sends each problem to the operator's webhook: once when it begins, and once when it ends.
//!
//! The problems that were announced are kept in the data directory, so that a restart repeats none. A failed request is
//! repeated after the next check. Of several control planes, the live one with the lowest ID reports on the cluster, and
//! each reports on itself.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use anyhow::{anyhow, ensure};
use api_client::{Client, ClientLimits};
use axum::http::{Request, StatusCode, header};
use bytes::Bytes;
use membership::node::{NodeId, Role};
use runtime::{conditions::Condition, net::Net, process::json_file, task::spawn_blocking};
use serde::Serialize;
use tls::client::Connector;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tracing::warn;

use super::{Problem, Report, Severity, USER_AGENT};
use crate::{
    config::{Webhook, WebhookFormat},
    nodes::topology::Topology,
};

/// The file in the data directory that lists the announced problems.
pub(crate) const FILE: &str = "webhook.json";
/// Timeout for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait after a 429 response, and the wait if the response names no time.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(30);
/// Maximum size of a chat message: Discord's limit.
const MESSAGE_BYTES_MAX: usize = 2_000;
/// The subject of the condition that reports failed requests.
const SUBJECT: &str = "the webhook";
/// Time after a start in which reports are ignored, because not all nodes are known yet.
const START_DELAY: Duration = Duration::from_secs(10);

/// The announced problems, by ID.
type Announced = BTreeMap<String, Problem>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Status {
    Firing,
    Resolved,
}

/// The beginning or the end of a problem. This is also the body of a plain JSON request.
#[derive(Debug, Serialize)]
struct Event {
    status: Status,
    #[serde(flatten)]
    problem: Problem,
}

/// The task that sends problems to a webhook.
pub(crate) struct Announcer {
    pub webhook: Webhook,
    pub me: NodeId,
    /// The path of [`FILE`].
    pub path: PathBuf,
    pub topology: watch::Receiver<Arc<Topology>>,
    pub net: Arc<dyn Net>,
}

impl Announcer {
    /// Follows `reports` until the future is dropped.
    pub(crate) async fn run(self, mut reports: watch::Receiver<Arc<Report>>) {
        let path = self.path.clone();
        let read = spawn_blocking(move || json_file::read(&path).ok()).await;
        let mut announced: Announced = read.ok().flatten().unwrap_or_default();
        sleep(START_DELAY).await;
        reports.mark_unchanged();
        let mut failure = None;
        while reports.changed().await.is_ok() {
            let report = reports.borrow_and_update().clone();
            let mut events = events(&announced, &report.problems);
            // The webhook's own failure is sent only if no other message can show that it works again.
            if failure.is_none() || events.len() > 1 {
                events.retain(|one| {
                    one.status == Status::Resolved || !one.problem.what.ends_with(SUBJECT)
                });
            }
            if !events.is_empty() {
                failure = self.announce_all(events, &mut announced).await;
                Condition::Notify.set(SUBJECT, failure.as_ref());
            }
        }
    }

    /// Announces events, and returns the last failure. A refused message does not hold up the others.
    async fn announce_all(&self, events: Vec<Event>, announced: &mut Announced) -> Option<String> {
        let mut failure = None;
        for event in events {
            let Err(error) = self.announce(event, announced).await else {
                continue;
            };
            warn!(%error, "cannot notify webhook.url; trying again after the next check");
            failure = Some(error.to_string());
            let status = error.downcast_ref::<StatusCode>();
            if status.is_none_or(|status| *status == StatusCode::TOO_MANY_REQUESTS) {
                break;
            }
        }
        failure
    }

    async fn announce(&self, event: Event, announced: &mut Announced) -> anyhow::Result<()> {
        if self.is_responsible(&event.problem) {
            self.send(&event).await?;
        }
        match event.status {
            Status::Firing => announced.insert(event.problem.id.clone(), event.problem),
            Status::Resolved => announced.remove(&event.problem.id),
        };
        let path = self.path.clone();
        let announced = announced.clone();
        // A full disk is one of the problems, and must not hold up the others.
        if let Err(error) = spawn_blocking(move || json_file::write(&path, &announced)).await? {
            warn!(%error, "cannot save the announced problems; a restart may repeat them");
        }
        Ok(())
    }

    fn is_responsible(&self, problem: &Problem) -> bool {
        let topology = self.topology.borrow();
        let live = topology.live_nodes();
        let mut planes = live.filter(|node| node.role != Role::Edge);
        problem.place.as_deref() == Some(self.me.as_str()) || planes.all(|node| node.id >= self.me)
    }

    /// Sends an event, and once more after a 429. If the receiver refuses it, the error is the status code.
    async fn send(&self, event: &Event) -> anyhow::Result<()> {
        let tls = match self.webhook.url.scheme_str() {
            Some("https") => Some(
                spawn_blocking(|| Connector::new(None))
                    .await?
                    .map_err(anyhow::Error::msg)?,
            ),
            _ => None,
        };
        let client = Client::new(self.net.clone(), tls, ClientLimits::default());
        let post = || async {
            let sending = client.send(request(&self.webhook, event)?);
            let response = timeout(REQUEST_TIMEOUT, sending).await?;
            response.map_err(|error| anyhow!("{}", error.root_cause()))
        };
        let mut response = post().await?;
        if response.status() == StatusCode::TOO_MANY_REQUESTS {
            let value = response.headers().get(header::RETRY_AFTER);
            let seconds = value.and_then(|value| value.to_str().ok()?.parse().ok());
            let wait = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
            sleep(wait.unwrap_or(Duration::MAX).min(RETRY_AFTER_MAX)).await;
            response = post().await?;
        }
        ensure!(response.status().is_success(), response.status());
        Ok(())
    }
}

/// Returns the events that lead from the `announced` problems to the current ones. A warning that becomes bad is
/// announced again.
fn events(announced: &Announced, problems: &[Problem]) -> Vec<Event> {
    let is_new = |new: &&Problem| announced.get(&new.id).is_none_or(|old| new.kind < old.kind);
    let has_ended = |old: &&Problem| problems.iter().all(|problem| problem.id != old.id);
    let begun = problems.iter().filter(is_new);
    let ended = announced.values().filter(has_ended);
    let event = |status, problem: &Problem| Event {
        status,
        problem: problem.clone(),
    };
    begun
        .map(|problem| event(Status::Firing, problem))
        .chain(ended.map(|problem| event(Status::Resolved, problem)))
        .collect()
}

fn request(webhook: &Webhook, event: &Event) -> anyhow::Result<Request<Bytes>> {
    let Problem { what, then, .. } = &event.problem;
    let (title, priority, text) = match (event.status, event.problem.kind) {
        (Status::Resolved, _) => ("CDN problem resolved", "default", format!("{what}.")),
        (_, Severity::Warn) => ("CDN warning", "default", format!("{what}.\n{then}")),
        (_, Severity::Bad) => ("CDN problem", "high", format!("{what}.\n{then}")),
    };
    // A zero-width space keeps chat services from reading `@all` or `<!channel>` as a mention.
    let mut chat = format!("{title}: {text}").replace('@', "@\u{200b}");
    let request = Request::post(&webhook.url).header(header::USER_AGENT, USER_AGENT);
    let json = "application/json";
    let (request, content_type, body) = match webhook.format {
        WebhookFormat::Json => {
            chat = chat.replace("<!", "<\u{200b}!");
            chat.truncate(chat.floor_char_boundary(MESSAGE_BYTES_MAX));
            // Discord reads `content`, and Mattermost reads `text`.
            let mut body = serde_json::to_value(event)?;
            body["content"] = chat.clone().into();
            body["text"] = chat.into();
            body["allowed_mentions"] = serde_json::json!({ "parse": [] });
            (request, json, body.to_string())
        }
        WebhookFormat::Slack => {
            // Slack would read `<!channel>` or `<url|text>` as markup.
            let text = chat
                .replace('&', "&amp;")
                .replace('<', "&lt;")
                .replace('>', "&gt;");
            let message = serde_json::json!({ "text": text });
            (request, json, message.to_string())
        }
        WebhookFormat::Ntfy => {
            let request = request.header("title", title).header("priority", priority);
            (request, "text/plain; charset=utf-8", text)
        }
    };
    let request = request.header(header::CONTENT_TYPE, content_type);
    Ok(request.body(body.into())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(id: &str, kind: Severity) -> Problem {
        Problem {
            id: id.to_owned(),
            kind,
            place: None,
            since: 1,
            what: "<!channel> is down".to_owned(),
            then: "Start it.".to_owned(),
            href: String::new(),
        }
    }

    #[test]
    fn only_new_worse_and_resolved_problems_are_sent() {
        use Severity::{Bad, Warn};
        let old = [
            ("same", Bad),
            ("worse", Warn),
            ("better", Bad),
            ("gone", Bad),
        ];
        let old = old.map(|(id, kind)| (id.to_owned(), problem(id, kind)));
        let new = [
            ("same", Bad),
            ("worse", Bad),
            ("better", Warn),
            ("new", Warn),
        ];
        let events = events(&old.into(), &new.map(|(id, kind)| problem(id, kind)));
        let found = events
            .iter()
            .map(|event| (event.problem.id.as_str(), event.status));
        let expected = [
            ("worse", Status::Firing),
            ("new", Status::Firing),
            ("gone", Status::Resolved),
        ];
        assert_eq!(found.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn the_default_format_has_the_problem_and_a_short_chat_message_without_mentions() {
        let mut problem = problem("a", Severity::Bad);
        problem.then = format!("@everyone {}", "é".repeat(MESSAGE_BYTES_MAX));
        let status = Status::Firing;
        let format = WebhookFormat::Json;
        let url = "http://example.com/".parse().unwrap();
        let event = Event { status, problem };
        let request = request(&Webhook { url, format }, &event).unwrap();
        assert_eq!(request.headers()[header::USER_AGENT], USER_AGENT);
        let body: serde_json::Value = serde_json::from_slice(request.body()).unwrap();
        assert!(body["status"] == "firing" && body["then"] == event.problem.then);
        for key in ["content", "text"] {
            let text = body[key].as_str().unwrap();
            assert!(text.contains("is down") && text.len() <= MESSAGE_BYTES_MAX);
            assert!(!text.contains("@everyone") && !text.contains("<!"));
        }
    }

    #[test]
    fn each_webhook_format_escapes_the_message_correctly() {
        let event = Event {
            status: Status::Firing,
            problem: problem("a", Severity::Bad),
        };
        for (format, expected) in [
            (
                WebhookFormat::Slack,
                r#"{"text":"CDN problem: &lt;!channel&gt; is down.\nStart it."}"#,
            ),
            (WebhookFormat::Ntfy, "<!channel> is down.\nStart it."),
        ] {
            let url = "http://example.com/".parse().unwrap();
            let request = request(&Webhook { url, format }, &event).unwrap();
            let body = String::from_utf8_lossy(request.body());
            assert!(body.starts_with(expected), "{body}");
        }
    }
}
