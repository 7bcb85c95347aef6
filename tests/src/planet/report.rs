//! Outcomes as a table.

use std::fmt::Write as _;

use super::outcome::{PlanetResult, Source};

/// The table, in Markdown, of runs in whatever order.
pub fn table(outcomes: &[PlanetResult]) -> String {
    let mut text = String::from(
        "| nodes | objects found by | first byte, ms: mean | p50 | p95 | p99 | p99.9 | last byte, ms: mean | p99 | origin requests per object | bytes from store / peer / home / origin, % | busiest sender / mean | digests per node: kB/s (most) | MB (most) | false hits, misses | timeouts |\n",
    );
    text.push_str(&"|---".repeat(16));
    text.push_str("|\n");
    for outcome in outcomes {
        let first = outcome.first();
        let last = outcome.last();
        let share = |source| 100.0 * outcome.share(source);
        let (rate, rate_most) = outcome.digest_rate();
        let (memory, memory_most) = outcome.digest_memory();
        let kb = 1e3;
        let mb = 1e6;
        let _ = writeln!(
            text,
            "| {} | {} | {:.1} | {:.1} | {:.1} | {:.0} | {:.0} | {:.1} | {:.0} | {:.2} | {:.0} / {:.0} / {:.0} / \
             {:.0} | {:.1} | {:.2} ({:.2}) | {:.2} ({:.2}) | {}, {} | {} |",
            outcome.nodes,
            outcome.strategy.name(),
            first.mean,
            first.p50,
            first.p95,
            first.p99,
            first.p999,
            last.mean,
            last.p99,
            outcome.origin_per_object(),
            share(Source::Store),
            share(Source::Peer),
            share(Source::Shield),
            share(Source::Origin),
            outcome.load_spread(),
            rate / kb,
            rate_most / kb,
            memory / mb,
            memory_most / mb,
            outcome.false_hits,
            outcome.false_misses,
            outcome.timeouts,
        );
    }
    text
}
