//! `control-plane dns`: the DNS records to create, and the edges that visitors are sent to.

use std::{iter::repeat, net::IpAddr};

use clap::Args;
use steering::table::report::{SteeredEdge, SteeringCandidate, SteeringExplanation};

use super::{
    client::{Api, encoded},
    doctor::wrapped,
    tables::{joined, plain, table},
};
use crate::{
    api::dns::{DNS, DNS_EXPLAIN, DnsStatus},
    nodes::dns::{
        changes::DnsChange,
        records::{DnsRecord, RecordState},
    },
};

/// The output for a cluster without a zone.
const WITHOUT_ZONE: &str = "\
No zone is configured. To send visitors to their nearest edge:

1. Set `dns = \":53\"` in [listen] of two to four edges, and give each a host name.
2. Add this to the control plane's configuration, and reload it:

   [dns]
   zone = \"cdn.example.com\"
   name_servers = [\"fra.example.com\", \"nyc.example.com\"]

3. Run this command again for the records to create.
";

#[derive(Debug, Args)]
pub(super) struct DnsArgs {
    /// List only the records of this site, besides those of the zone.
    #[arg(long, value_name = "NAME")]
    site: Option<String>,
    /// Instead of the records, show the edge that a visitor with this IP address is sent to, and why.
    #[arg(long, value_name = "IP", conflicts_with = "site")]
    client: Option<IpAddr>,
    #[command(flatten)]
    api: Api,
}

impl DnsArgs {
    pub(super) fn run(self) -> anyhow::Result<()> {
        if let Some(client) = self.client {
            return self
                .api
                .show(&format!("{DNS_EXPLAIN}?client={client}"), explanation_text);
        }
        let query = self
            .site
            .map_or_else(String::new, |site| format!("?site={}", encoded(&site)));
        self.api.show(&format!("{DNS}{query}"), status_text)
    }
}

/// Formats the records as lines of a zone file, followed by the edges and the problems.
fn status_text(status: &DnsStatus) -> String {
    if status.zone.is_none() {
        return WITHOUT_ZONE.to_owned();
    }
    let width = status
        .records
        .iter()
        .map(|record| record.name.len() + 1)
        .max()
        .unwrap_or(0);
    let mut text: String = status
        .records
        .iter()
        .map(|record| record_line(record, width))
        .collect();
    if !status.changes.is_empty() {
        text += "\nThese records change when the domain moves:\n";
        text.extend(status.changes.iter().flat_map(change_lines));
    }
    if let Some(report) = &status.steering {
        let row = |edge: &SteeredEdge| {
            let address = |address: &IpAddr| {
                format!(
                    "{address}{}",
                    if edge.down.contains(address) {
                        " (down)"
                    } else {
                        ""
                    }
                )
            };
            [
                edge.id.to_string(),
                edge.state.label().to_owned(),
                format!("{}%", edge.shed_percent),
                joined(edge.addresses.iter().map(address), " "),
            ]
        };
        text += &format!(
            "\n{}",
            table(
                ["EDGE", "STATE", "SHEDS", "ADDRESSES"],
                report.edges.iter().map(row),
                [16, 8, 5, 45]
            )
        );
    }
    for problem in &status.problems {
        text += &format!("\n{}", wrapped("problem: ", problem));
    }
    text
}

fn change_lines(change: &DnsChange) -> impl Iterator<Item = String> {
    let DnsChange {
        name,
        kind,
        now,
        after,
    } = change;
    let removed = now.iter().filter(|value| !after.contains(value));
    let added = after.iter().filter(|value| !now.contains(value));
    let lines = repeat('-').zip(removed).chain(repeat('+').zip(added));
    lines.map(move |(sign, value)| plain(&format!("{sign} {name}.  {kind}  {value}")) + "\n")
}

fn record_line(record: &DnsRecord, width: usize) -> String {
    let state = match record.state {
        RecordState::InPlace => "in place",
        RecordState::Missing => "add now",
        RecordState::Wait => "wait",
        RecordState::Unknown => "lookup failed",
    };
    let note = record
        .note
        .as_ref()
        .map_or_else(String::new, |note| format!(": {note}"));
    let dot = if record.value.parse::<IpAddr>().is_ok() {
        ""
    } else {
        "."
    };
    let name = format!("{}.", record.name);
    let kind = &record.kind;
    let value = &record.value;
    plain(&format!(
        "{name:width$}  {kind:5}  {value}{dot}  ; {state}{note}"
    )) + "\n"
}

fn explanation_text(found: &SteeringExplanation) -> String {
    let place: Vec<_> = [&found.city, &found.country]
        .into_iter()
        .flatten()
        .map(|name| plain(name))
        .collect();
    let place = if place.is_empty() {
        String::new()
    } else {
        format!(" ({})", place.join(", "))
    };
    let edges = joined(&found.edges, ", ");
    let mut text = format!("{}{place} goes to {edges}\n", found.client);
    text.extend(found.why.iter().map(|reason| wrapped("- ", reason)));
    let row = |edge: &SteeringCandidate| {
        let shown = |value: Option<f64>, unit| {
            value.map_or_else(String::new, |value| format!("{value:.0} {unit}"))
        };
        [
            edge.id.to_string(),
            edge.state.label().to_owned(),
            shown(edge.distance_km, "km"),
            shown(edge.measured_ms, "ms"),
            format!("{}%", edge.shed_percent),
        ]
    };
    text + "\n"
        + &table(
            ["EDGE", "STATE", "DISTANCE", "MEASURED", "SHEDS"],
            found.candidates.iter().map(row),
            [30, 8, 9, 8, 5],
        )
}
