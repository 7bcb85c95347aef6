//! `control-plane requests`: the recent requests of all edges, filtered and grouped.

use clap::Args;
use runtime::clock::utc;
use wire::{REQUESTS, RecentRequest, RequestRow};

use super::{Api, client::encoded, doctor::wrapped, table, tables::plain};
use crate::api::requests::RecentRequests;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  control-plane requests --status 403 --address 203.0.113.7
  control-plane requests --cache uncached --by path
  control-plane requests --by path --slowest --since 10m")]
pub(super) struct Requests {
    /// Only this site.
    #[arg(long)]
    site: Option<String>,
    /// Only this status, or these: 403, 5xx, 400-499.
    #[arg(long)]
    status: Option<String>,
    /// Only requests that the access rule with this number has refused.
    #[arg(long)]
    rule: Option<String>,
    /// Only this cache result; "uncached" is every GET or HEAD that was fetched.
    #[arg(long, value_parser = [
        "uncached", "hit", "stale", "revalidated", "miss", "collapsed", "pass", "error", "aborted",
    ])]
    cache: Option<String>,
    /// Only URLs that contain this text.
    #[arg(long)]
    path: Option<String>,
    /// Only agents that contain this text, in any case.
    #[arg(long)]
    agent: Option<String>,
    /// Only clients with this address, or in this network.
    #[arg(long)]
    address: Option<String>,
    /// Only clients in this country, such as FR.
    #[arg(long)]
    country: Option<String>,
    /// Only requests of this last period, such as 10m (default: a day).
    #[arg(long)]
    since: Option<String>,
    /// Group the requests.
    #[arg(long, value_parser = [
        "site", "status", "rule", "cache", "path", "agent", "address", "country",
    ])]
    by: Option<String>,
    /// Sort by the time to the first byte; groups by their total time.
    #[arg(long)]
    slowest: bool,
    /// Maximum number of rows.
    #[arg(long, default_value = "20")]
    limit: u16,
    #[command(flatten)]
    api: Api,
}

impl Requests {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let mut path = format!("{REQUESTS}?limit={}&slowest={}", self.limit, self.slowest);
        for (name, value) in [
            ("site", &self.site),
            ("status", &self.status),
            ("rule", &self.rule),
            ("cache", &self.cache),
            ("path", &self.path),
            ("agent", &self.agent),
            ("address", &self.address),
            ("country", &self.country),
            ("since", &self.since),
            ("by", &self.by),
        ] {
            path.extend(
                value
                    .iter()
                    .map(|value| format!("&{name}={}", encoded(value))),
            );
        }
        self.api
            .show(&path, |recent| text(recent, self.by.as_deref()))
    }
}

fn text(recent: &RecentRequests, by: Option<&str>) -> String {
    let mut text = match by {
        _ if recent.rows.is_empty() => "no recent request matches\n".to_owned(),
        Some(by) => groups_text(recent, by),
        None => recent
            .rows
            .iter()
            .map(|row| request_text(&row.last))
            .collect(),
    };
    for count in recent.rules.iter().filter(|_| by == Some("rule")) {
        text.push_str(&format!(
            "{} rule {} has refused exactly {} since the site last changed\n",
            plain(&count.site),
            count.rule,
            count.refused
        ));
    }
    for edge in &recent.unanswered {
        text.push_str(&wrapped(&format!("{}: missing: ", edge.node), &edge.why));
    }
    text
}

fn request_text(request: &RecentRequest) -> String {
    let time = utc(request.at_ms).strftime("%T");
    let address = request.address.map(|address| address.to_string());
    let from = [
        Some(&request.client),
        address.as_ref(),
        request.country.as_ref(),
    ];
    let from = Vec::from_iter(from.into_iter().flatten().map(String::as_str)).join(" ");
    let first = format!(
        "{time} {} {} {}",
        request.status, request.method, request.url
    );
    let is_refused = request.cache == "error" && (400..500).contains(&request.status);
    let result = if is_refused {
        "refused"
    } else {
        &request.cache
    };
    let second = format!(
        "{from}; {result} in {} ms at {}",
        request.wait_ms, request.node
    );
    format!(
        "{}\n{}{}",
        plain(&first),
        wrapped("    ", &second),
        reason_text(request)
    )
}

/// Formats a table of the groups. Where a group is about one thing, a line below it gives the usual reason.
fn groups_text(recent: &RecentRequests, by: &str) -> String {
    let cells = |row: &RequestRow| {
        let group = row.group.clone().filter(|group| !group.is_empty());
        [
            row.requests.to_string(),
            format!(
                "{}%",
                row.requests.saturating_mul(100) / recent.requests.max(1)
            ),
            format!("{} ms", row.wait_ms / row.requests.max(1)),
            group.unwrap_or_else(|| "(none)".to_owned()),
        ]
    };
    let head = ["REQUESTS", "SHARE", "WAIT", &by.to_uppercase()];
    let table = table(head, recent.rows.iter().map(cells), [10, 5, 9, 200]);
    let reasons = recent.rows.iter().map(|row| match by {
        "path" => reason_text(&row.last),
        "rule" if row.last.rule.is_some() => reason_text(&row.last),
        _ => String::new(),
    });
    let lines = table
        .lines()
        .zip([String::new()].into_iter().chain(reasons));
    lines
        .map(|(line, reason)| format!("{line}\n{reason}"))
        .collect()
}

fn reason_text(request: &RecentRequest) -> String {
    let rule = request.rule.map(|rule| format!("access rule {rule}: "));
    let reason = request.reason.as_ref();
    reason.map_or_else(String::new, |reason| {
        wrapped("    ", &format!("{}{reason}", rule.unwrap_or_default()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_from_an_edge_cannot_control_the_terminal() {
        let hostile = "a\u{1b}[2J\u{9b}\u{202e}\r".to_owned();
        let last = RecentRequest {
            node: hostile.clone(),
            method: hostile.clone(),
            url: hostile.clone(),
            client: hostile.clone(),
            country: Some(hostile.clone()),
            cache: hostile.clone(),
            reason: Some(hostile.clone()),
            ..RecentRequest::default()
        };
        let row = RequestRow {
            group: Some(hostile),
            last,
            ..RequestRow::default()
        };
        let recent = RecentRequests {
            rows: vec![row],
            ..RecentRequests::default()
        };
        for by in [None, Some("path")] {
            let text = text(&recent, by);
            assert!(text.contains("[2J"), "{text}");
            assert!(
                text.chars().all(|c| c == '\n' || (' '..='~').contains(&c)),
                "{text:?}"
            );
        }
    }
}
