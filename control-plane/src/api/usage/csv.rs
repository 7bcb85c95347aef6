//! Usage as a table in CSV (RFC 4180), for spreadsheets.

use wire::{Part, Period, UsageResponse};

use super::Listing;
use crate::usage::{
    Granularity,
    calendar::{date, minute_of, timestamp},
    part_of, site_name,
};

const COLUMNS: [&str; 10] = [
    "site",
    "edge",
    "from",
    "to",
    "requests",
    "requests_from_cache",
    "delivered_bytes",
    "delivered_gb",
    "origin_bytes",
    "origin_gb",
];

/// Formats a usage report as CSV, grouped by `listing`. The default is one row per site.
pub(super) fn table(report: &UsageResponse, listing: Option<Listing>) -> String {
    let mut text = String::new();
    row(&mut text, COLUMNS.map(str::to_owned));
    let of_site = report.site.as_deref().map_or_else(String::new, site_name);
    let of_node = report
        .node
        .as_ref()
        .map_or_else(String::new, ToString::to_string);
    let period = [report.from, report.to].map(|ms| date(minute_of(ms)));
    let mut add = |site: String, node: String, [from, to]: [String; 2], part: &Part| {
        let mut cells = vec![text_cell(&site), text_cell(&node), from, to];
        let bytes = |bytes: u64| [bytes.to_string(), gigabytes(bytes)];
        cells.extend([part.requests.to_string(), part.hits.to_string()]);
        cells.extend([bytes(part.bytes), bytes(part.origin_bytes)].concat());
        row(&mut text, cells);
    };
    match listing {
        Some(Listing::Periods(by)) => {
            let (periods, length_ms) = match by {
                Granularity::Day => (&report.days, 86_400_000),
                Granularity::Hour => (&report.hours, 3_600_000),
                Granularity::Minute => (&report.minutes, 60_000),
            };
            for Period { at, figures, .. } in periods {
                let times = [*at, at + length_ms].map(|ms| match by {
                    Granularity::Day => date(minute_of(ms)),
                    Granularity::Hour | Granularity::Minute => timestamp(minute_of(ms)),
                });
                add(of_site.clone(), of_node.clone(), times, &part_of(figures));
            }
        }
        Some(Listing::Nodes) if report.node.is_none() => {
            for part in &report.nodes {
                add(of_site.clone(), part.name.clone(), period.clone(), part);
            }
        }
        Some(Listing::Sites) | None if report.site.is_none() => {
            for part in &report.sites {
                add(site_name(&part.name), of_node.clone(), period.clone(), part);
            }
        }
        _ => add(of_site, of_node, period, &part_of(&report.total)),
    }
    text
}

/// Formats bytes as decimal gigabytes, without rounding.
fn gigabytes(bytes: u64) -> String {
    format!("{}.{:09}", bytes / 1_000_000_000, bytes % 1_000_000_000)
}

/// Escapes text so that spreadsheets do not interpret it as a formula.
fn text_cell(text: &str) -> String {
    if text.starts_with(['=', '+', '-', '@', '\t', '\r', '\n']) {
        format!("'{text}")
    } else {
        text.to_owned()
    }
}

fn row(text: &mut String, cells: impl IntoIterator<Item = String>) {
    for (n, cell) in cells.into_iter().enumerate() {
        if n > 0 {
            text.push(',');
        }
        if cell.contains(['"', ',', '\r', '\n']) {
            text.push_str(&format!("\"{}\"", cell.replace('"', "\"\"")))
        } else {
            text.push_str(&cell)
        }
    }
    text.push_str("\r\n");
}

#[cfg(test)]
mod tests {
    use wire::Figures;

    use super::*;

    fn part(name: &str, requests: u64) -> Part {
        Part {
            name: name.into(),
            requests,
            hits: 1,
            bytes: 1_234_567_890,
            origin_bytes: 5,
        }
    }

    fn sample_report() -> UsageResponse {
        let figures = Figures {
            requests: 9,
            ..Figures::default()
        };
        UsageResponse {
            from: 1_796_083_200_000,
            to: 1_798_761_600_000,
            total: figures.clone(),
            days: vec![Period {
                at: 1_796_083_200_000,
                day: 1,
                figures,
            }],
            sites: vec![part("", 1), part("shop", 2), part("-2", 3)],
            nodes: vec![part("edge-1", 6)],
            ..UsageResponse::default()
        }
    }

    #[test]
    fn each_listing_produces_the_expected_csv_rows() {
        let head = COLUMNS.join(",");
        let same = "1,1234567890,1.234567890,5,0.000000005";
        let december = "2026-12-01,2027-01-01";
        let sites = [
            format!("(no site),,{december},1,{same}"),
            format!("shop,,{december},2,{same}"),
            format!("'-2,,{december},3,{same}"),
        ];
        let zeros = "0,0,0.000000000,0,0.000000000";
        for (site, listing, rows) in [
            (None, None, sites.to_vec()),
            (
                None,
                Some(Listing::Nodes),
                vec![format!(",edge-1,{december},6,{same}")],
            ),
            (
                Some("shop"),
                Some(Listing::Nodes),
                vec![format!("shop,edge-1,{december},6,{same}")],
            ),
            (
                Some("shop"),
                None,
                vec![format!("shop,,{december},9,{zeros}")],
            ),
            (
                Some("shop"),
                Some(Listing::Periods(Granularity::Day)),
                vec![format!("shop,,2026-12-01,2026-12-02,9,{zeros}")],
            ),
        ] {
            let report = UsageResponse {
                site: site.map(str::to_owned),
                ..sample_report()
            };
            let expected = format!("{head}\r\n{}\r\n", rows.join("\r\n"));
            assert_eq!(table(&report, listing), expected, "{site:?} {listing:?}");
        }
    }

    #[test]
    fn csv_cells_are_escaped_against_formulas_and_line_breaks() {
        for (text, cell) in [
            ("shop", "shop"),
            ("=1+1", "'=1+1"),
            ("+1", "'+1"),
            ("-1", "'-1"),
            ("@SUM(A1)", "'@SUM(A1)"),
            ("\t=1", "'\t=1"),
            ("\r=1", "\"'\r=1\""),
            ("a\"b", "\"a\"\"b\""),
            ("a,b", "\"a,b\""),
            ("=a\r\nb", "\"'=a\r\nb\""),
        ] {
            let mut written = String::new();
            row(&mut written, [text_cell(text), "1".to_owned()]);
            assert_eq!(written, format!("{cell},1\r\n"));
        }
    }
}
