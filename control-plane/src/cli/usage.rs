//! `control-plane usage`: a month's traffic, in a form suitable for invoices.

use clap::{Args, ValueEnum};
use membership::node::NodeId;
use runtime::label;
use wire::{Figures, Part, Period, USAGE, UsageResponse};

use super::{Api, client::encoded, print, table};
use crate::usage::{
    calendar::{date, minute_of, timestamp},
    part_of, site_name,
};

const DAY_MS: u64 = 86_400_000;

#[derive(Debug, Args)]
pub(super) struct Usage {
    /// Name of the site (default: all sites, with their sum).
    #[arg(long, conflicts_with = "node")]
    site: Option<String>,
    /// Name of the edge (default: all edges).
    #[arg(long)]
    node: Option<NodeId>,
    /// Month, as 2026-12 (default: the current month; with --by minute, the last day). Months and days are in UTC.
    #[arg(long, conflicts_with_all = ["from", "to"])]
    month: Option<String>,
    /// First day, as 2026-12-18, instead of a month.
    #[arg(long, value_name = "DAY")]
    from: Option<String>,
    /// Day after the last one (default: now).
    #[arg(long, value_name = "DAY", requires = "from")]
    to: Option<String>,
    /// How to group the rows (default: by site; with --site, by edge).
    #[arg(long, value_enum)]
    by: Option<GroupBy>,
    /// Print a table in CSV, for spreadsheets.
    #[arg(long, conflicts_with = "json")]
    csv: bool,
    #[command(flatten)]
    api: Api,
}

label! {
    #[derive(ValueEnum)]
    enum GroupBy {
        /// Each site.
        Site = "site",
        /// Each edge.
        Node = "node",
        /// Each day.
        Day = "day",
        /// Each hour of the last month.
        Hour = "hour",
        /// Each minute of the last day.
        Minute = "minute",
    }
}

impl Usage {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        if self.csv {
            let text = self.api.get(&format!("{}&format=csv", self.path()))?;
            return print(&String::from_utf8_lossy(&text));
        }
        self.api
            .show(&self.path(), |response| report(response, self.by))
    }

    fn path(&self) -> String {
        let node = self.node.as_ref().map(NodeId::as_str);
        let parameters = [
            ("site", self.site.as_deref()),
            ("node", node),
            ("month", self.month.as_deref()),
            ("from", self.from.as_deref()),
            ("to", self.to.as_deref()),
            ("by", self.by.map(GroupBy::label)),
        ];
        let given = parameters
            .into_iter()
            .filter_map(|(name, value)| Some(format!("{name}={}", encoded(value?))));
        format!("{USAGE}?{}", given.collect::<Vec<_>>().join("&"))
    }
}

fn report(response: &UsageResponse, by: Option<GroupBy>) -> String {
    let of = match (&response.site, &response.node) {
        (Some(site), _) => site_name(site),
        (_, Some(node)) => node.to_string(),
        (None, None) => "all sites".to_owned(),
    };
    let mut text = format!("{of}, {}\n\n", time_of(response));
    let by = by.unwrap_or(match response.site {
        Some(_) => GroupBy::Node,
        None => GroupBy::Site,
    });
    let (head, lines) = match by {
        GroupBy::Site => ("SITE", parts(&response.sites, site_name)),
        GroupBy::Node => ("EDGE", parts(&response.nodes, str::to_owned)),
        GroupBy::Day => ("DAY", periods(&response.days, date)),
        GroupBy::Hour => ("HOUR", periods(&response.hours, timestamp)),
        GroupBy::Minute => ("MINUTE", periods(&response.minutes, timestamp)),
    };
    if !lines.is_empty() {
        let head = [head, "REQUESTS", "CACHED", "DELIVERED", "ORIGINS"];
        text += &aligned(head, lines);
        text.push('\n');
    }
    text += &sum(&response.total);
    for missing in &response.missing {
        text += &format!(
            "\nnot final: {} has reported nothing since {}; its traffic is added when it does\n",
            missing.node,
            timestamp(minute_of(missing.since))
        );
    }
    if let Some(since) = response.since {
        let since = timestamp(minute_of(since));
        text += &format!("\nnot complete: this control plane only has records since {since}\n");
    }
    text
}

/// Describes the report's period in words.
fn time_of(response: &UsageResponse) -> String {
    if let Some(month) = &response.month {
        return match response.today {
            Some(_) => format!("{month} (UTC) so far"),
            None => format!("{month} (UTC)"),
        };
    }
    let is_whole = response.from.is_multiple_of(DAY_MS) && response.to.is_multiple_of(DAY_MS);
    let [from, to] = [response.from, response.to].map(|ms| {
        if is_whole {
            date(minute_of(ms))
        } else {
            timestamp(minute_of(ms))
        }
    });
    format!("{from} until {to} (UTC)")
}

type Line = [String; 5];

fn parts(parts: &[Part], name: impl Fn(&str) -> String) -> Vec<Line> {
    let line = |part: &Part| line(name(&part.name), part);
    parts.iter().map(line).collect()
}

fn periods(periods: &[Period], name: impl Fn(u32) -> String) -> Vec<Line> {
    let line = |Period { at, figures, .. }: &Period| line(name(minute_of(*at)), &part_of(figures));
    periods.iter().map(line).collect()
}

/// Formats a table with right-aligned numbers.
fn aligned(head: [&str; 5], lines: Vec<Line>) -> String {
    let mut all = vec![head.map(str::to_owned)];
    all.extend(lines);
    for column in 1..head.len() {
        let width = all.iter().map(|line| line[column].len()).max();
        let width = width.unwrap_or_default();
        for line in &mut all {
            line[column] = format!("{:>width$}", line[column]);
        }
    }
    let head = all.remove(0);
    let head = head.each_ref().map(|cell| &**cell);
    table(head, all.into_iter(), [26, 15, 7, 11, 11])
}

fn line(name: String, part: &Part) -> Line {
    [
        name,
        grouped(part.requests),
        percent(part.hits, part.requests),
        amount(part.bytes),
        amount(part.origin_bytes),
    ]
}

/// Formats the exact totals, with units.
fn sum(total: &Figures) -> String {
    let bytes = |bytes: u64| match bytes {
        0..1_000 => format!("{bytes} bytes"),
        _ => format!("{} bytes ({})", grouped(bytes), amount(bytes)),
    };
    let lines = [
        ("requests", grouped(total.requests)),
        ("served from the cache", percent(total.hits, total.requests)),
        ("delivered to visitors", bytes(total.bytes)),
        ("fetched from origins", bytes(total.origin_bytes)),
    ];
    let line = |(name, value)| format!("{name:<24} {value}\n");
    lines.into_iter().map(line).collect()
}

/// Formats a number with commas as thousands separators.
pub(super) fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (n, digit) in digits.chars().enumerate() {
        if n > 0 && (digits.len() - n).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats bytes in a human-readable decimal unit: 1 GB is 1,000,000,000 bytes.
pub(super) fn amount(bytes: u64) -> String {
    let units = ["kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 1_000 {
        return format!("{bytes} B");
    }
    let mut amount = bytes as f64 / 1_000.0;
    let mut unit = units.into_iter();
    let mut name = unit.next().unwrap_or_default();
    // Switch to the next unit if rounding would give 1000.00.
    while amount >= 999.995
        && let Some(next) = unit.next()
    {
        amount /= 1_000.0;
        name = next;
    }
    format!("{amount:.2} {name}")
}

/// Formats `part` as a percentage of `of`.
pub(super) fn percent(part: u64, of: u64) -> String {
    match of {
        0 => "-".to_owned(),
        // Show 100 % only if it is exact; otherwise round down.
        _ if part == of => "100 %".to_owned(),
        _ => format!(
            "{:.1} %",
            (part as f64 / of as f64 * 1_000.0).floor() / 10.0
        ),
    }
}

#[cfg(test)]
mod tests {
    use wire::MissingEdge;

    use super::*;
    use crate::cli::tests::assert_fits;

    fn part(name: &str, bytes: u64) -> Part {
        Part {
            name: name.into(),
            requests: 10_900_123,
            hits: 10_486_001,
            bytes,
            origin_bytes: bytes / 40,
        }
    }

    fn answer() -> UsageResponse {
        UsageResponse {
            month: Some("2026-12".into()),
            from: 1_796_083_200_000,
            to: 1_798_761_600_000,
            total: Figures {
                requests: 10_900_123,
                hits: 10_486_001,
                bytes: 447_123_456_789_012,
                origin_bytes: 999,
                ..Figures::default()
            },
            sites: vec![part("", 7), part(&"s".repeat(64), u64::MAX)],
            nodes: vec![part("edge-1", 5_000)],
            ..UsageResponse::default()
        }
    }

    #[test]
    fn an_invoice_has_exact_sums_with_units_and_lists_missing_data() {
        let text = report(&answer(), None);
        assert_fits(&text);
        for words in [
            "all sites, 2026-12 (UTC)\n",
            "(no site) ",
            "requests                 10,900,123\n",
            "served from the cache    96.2 %\n",
            "delivered to visitors    447,123,456,789,012 bytes (447.12 TB)\n",
            "fetched from origins     999 bytes\n",
        ] {
            assert!(text.contains(words), "{words:?}: {text}");
        }
        assert!(!text.contains("not "), "{text}");
        let partly = UsageResponse {
            site: Some("shop".into()),
            today: Some(18),
            since: Some(1_797_552_000_000),
            missing: vec![MissingEdge {
                node: "edge-2".parse().unwrap(),
                since: 1_797_552_060_000,
            }],
            ..answer()
        };
        let text = report(&partly, None);
        for words in [
            "shop, 2026-12 (UTC) so far\n",
            "\nEDGE ",
            "\nedge-1 ",
            "not final: edge-2 has reported nothing since 2026-12-18T00:01:00Z",
            "records since 2026-12-18T00:00:00Z",
        ] {
            assert!(text.contains(words), "{words:?}: {text}");
        }
    }

    #[test]
    fn numbers_are_human_readable() {
        for (bytes, text) in [
            (0, "0 B"),
            (999, "999 B"),
            (1_000, "1.00 kB"),
            (999_994, "999.99 kB"),
            (999_996, "1.00 MB"),
            (1_500_000_000, "1.50 GB"),
            (u64::MAX, "18.45 EB"),
        ] {
            assert_eq!(amount(bytes), text);
        }
        for (number, text) in [
            (0, "0"),
            (999, "999"),
            (1_000, "1,000"),
            (1_234_567, "1,234,567"),
        ] {
            assert_eq!(grouped(number), text);
        }
        for (part, of, text) in [
            (0, 0, "-"),
            (1, 3, "33.3 %"),
            (9_999, 10_000, "99.9 %"),
            (5, 5, "100 %"),
        ] {
            assert_eq!(percent(part, of), text);
        }
    }
}
