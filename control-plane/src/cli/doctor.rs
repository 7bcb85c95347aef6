//! `control-plane doctor`: lists the cluster's problems, and how to fix them.

use std::process::ExitCode;

use runtime::clock::Clock;

use super::{Api, FAILED, ago, client::parsed, tables::plain};
use crate::{
    api::problems::DOCTOR,
    doctor::{Report, Severity},
};

/// Output width, in columns.
const WIDTH: usize = 80;
/// Indentation of a problem's text.
const INDENT: &str = "      ";

/// Prints the report. The exit code is non-zero if a problem is rated `bad`.
pub(super) fn run(api: &Api) -> anyhow::Result<ExitCode> {
    let answer = api.get(DOCTOR)?;
    let report: Report = parsed(&answer)?;
    let now_ms = Clock::system().unix_ms();
    api.print(&answer, |report| text(report, now_ms))?;
    let is_bad = report.problems.iter().any(|one| one.kind == Severity::Bad);
    Ok(if is_bad {
        ExitCode::from(FAILED)
    } else {
        ExitCode::SUCCESS
    })
}

fn text(report: &Report, now_ms: u64) -> String {
    let mut text = String::new();
    for problem in &report.problems {
        let kind = match problem.kind {
            Severity::Bad => "bad   ",
            Severity::Warn => "warn  ",
        };
        let age = ago(problem.since, now_ms);
        text += &wrapped(kind, &format!("{} (for {age})", problem.what));
        text += &wrapped(INDENT, &problem.then);
        text.push('\n');
    }
    let looked_at = report.looked_at.join("; ");
    text += &if report.problems.is_empty() {
        wrapped("", &format!("No problems found. Checked: {looked_at}."))
    } else {
        wrapped("", &format!("Checked: {looked_at}."))
    };
    text
}

/// Wraps text to [`WIDTH`] columns. The first line starts with `begin`, and the others are indented to match.
pub(super) fn wrapped(begin: &str, text: &str) -> String {
    let indent = " ".repeat(begin.len());
    let mut lines = String::new();
    let mut line = begin.to_owned();
    let mut is_first = true;
    for word in plain(text).split_whitespace() {
        if !is_first && line.chars().count() + 1 + word.chars().count() > WIDTH {
            lines.push_str(line.trim_end());
            lines.push('\n');
            line.clone_from(&indent);
            is_first = true;
        }
        if !is_first {
            line.push(' ');
        }
        line.push_str(word);
        is_first = false;
    }
    format!("{lines}{line}\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::Problem;

    #[test]
    fn the_report_lists_problems_hints_and_completed_checks() {
        let mut report = Report {
            at: 1,
            looked_at: vec!["the store".into(), "one certificate".into()],
            problems: vec![Problem {
                id: "clock-edge-2".into(),
                kind: Severity::Bad,
                place: None,
                since: 1_000,
                what: "The clock of edge-2 is 60 min ahead of that of control-1".into(),
                then: "Run an NTP client there,\n such as chrony.\x1b Until the clock is right, others refuse it.".into(),
                href: String::new(),
            }],
        };
        let expected = "\
bad   The clock of edge-2 is 60 min ahead of that of control-1 (for 2m)
      Run an NTP client there, such as chrony. Until the clock is right, others
      refuse it.

Checked: the store; one certificate.
";
        assert_eq!(text(&report, 121_000), expected);
        report.problems.clear();
        let expected = "No problems found. Checked: the store; one certificate.\n";
        assert_eq!(text(&report, 121_000), expected);
    }
}
