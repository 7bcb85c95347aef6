//! `control-plane top`: the traffic of the last minute, live in a terminal.

use std::{
    io::{self, IsTerminal, Read},
    sync::mpsc::{TryRecvError, sync_channel},
    thread,
    time::Duration,
};

use clap::Args;
use runtime::clock::utc;
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetwinsize, tcsetattr,
};
use wire::{Figures, NamedFigures, SUMMARY_INTERVAL, Share, TOP, TopResponse};

use super::{
    Api,
    client::encoded,
    pause, table,
    usage::{grouped, percent},
    write_out,
};
use crate::usage::site_name;

/// Refresh interval.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Time range of the URL and error lists, in minutes.
const MINUTES: u32 = 10;
/// Timeout for reading a key press, in tenths of a second.
const KEY_TENTHS: u8 = 1;
/// Lines per list if there is no terminal, and the maximum on a terminal.
const LINES: usize = 20;
/// Number of screen lines that are not available for the rows of the edge, site, URL and error lists.
const LINES_AROUND: usize = 10;
/// The bytes that Ctrl-C and Ctrl-D send.
const CTRL_C: u8 = 3;
const CTRL_D: u8 = 4;

#[derive(Debug, Args)]
pub(super) struct Top {
    /// Name of the site (default: all sites).
    #[arg(long)]
    site: Option<String>,
    /// Print the numbers once. This is the default if the output is not a terminal.
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    api: Api,
}

impl Top {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let site = self.site.as_deref().map(encoded);
        let site = site.map_or_else(String::new, |site| format!("&site={site}"));
        let path = format!("{TOP}?minutes={MINUTES}{site}");
        if self.once || self.api.json || !io::stdout().is_terminal() {
            return self.api.show(&path, |response| screen(response, LINES));
        }
        let lines = tcgetwinsize(io::stdout()).map_or(LINES, |size| {
            (usize::from(size.ws_row).saturating_sub(LINES_AROUND) / 4).clamp(2, LINES)
        });
        // Send requests from a separate thread, so that key presses are handled while a response is pending.
        let (sender, responses) = sync_channel(1);
        thread::spawn(move || {
            while sender
                .send(self.api.text(&path, |response| screen(response, lines)))
                .is_ok()
            {
                pause(REFRESH_INTERVAL);
            }
        });
        let keys = Keys::new();
        let mut shown: Option<String> = None;
        loop {
            let text = match responses.try_recv() {
                Ok(Ok(text)) => shown.insert(text).clone(),
                Ok(Err(error)) => match &shown {
                    Some(shown) => format!("{shown}\n{error:#}; retrying\n"),
                    None => return Err(error),
                },
                Err(TryRecvError::Empty) if keys.quit_pressed() => return Ok(()),
                Err(TryRecvError::Empty) => continue,
                Err(TryRecvError::Disconnected) => return Ok(()),
            };
            if !write_out(&in_place(&text))? {
                return Ok(());
            }
        }
    }
}

/// Adds escape codes that overwrite the screen without clearing it first, to avoid flicker.
fn in_place(text: &str) -> String {
    format!("\x1b[H{}\x1b[J", text.replace('\n', "\x1b[K\r\n"))
}

/// A guard for reading single key presses without echo. Dropping it restores the terminal settings.
struct Keys(Option<Termios>);

impl Keys {
    fn new() -> Self {
        let Ok(before) = tcgetattr(io::stdin()) else {
            return Self(None);
        };
        let mut single = before.clone();
        // Read Ctrl-C as a key instead of a signal, so that the terminal settings are restored on exit.
        single.local_modes -= LocalModes::ICANON | LocalModes::ECHO | LocalModes::ISIG;
        single.special_codes[SpecialCodeIndex::VMIN] = 0;
        single.special_codes[SpecialCodeIndex::VTIME] = KEY_TENTHS;
        let is_set = tcsetattr(io::stdin(), OptionalActions::Now, &single).is_ok();
        Self(is_set.then_some(before))
    }

    /// Waits briefly for a key press. Returns true if the key quits the command.
    fn quit_pressed(&self) -> bool {
        if self.0.is_none() {
            pause(Duration::from_millis(100 * u64::from(KEY_TENTHS)));
            return false;
        }
        let mut key = [0];
        let is_pressed = io::stdin().read(&mut key).is_ok_and(|count| count > 0);
        is_pressed && matches!(key, [b'q' | b'Q' | CTRL_C | CTRL_D])
    }
}

impl Drop for Keys {
    fn drop(&mut self) {
        if let Some(before) = &self.0 {
            // Ignore the error: there is no other way to restore the terminal settings.
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, before);
        }
    }
}

fn screen(response: &TopResponse, lines: usize) -> String {
    let now = &response.now;
    let seconds = response.seconds.max(SUMMARY_INTERVAL.as_secs_f64());
    let time = utc(response.at).strftime("%T");
    let of = response
        .site
        .as_deref()
        .map_or_else(|| "all sites".to_owned(), site_name);
    let mut text = format!(
        "{time} UTC, {of}: {} requests/s, {} from cache, {}bit/s\n",
        rate(now.requests, seconds),
        percent(now.hits, now.requests),
        bits(now.bytes, seconds),
    );
    if now.requests > 0 {
        text += &format!(
            "time to first byte: p50 {} ms, p99 {} ms; {} errors (5xx)\n",
            milliseconds(now.p50),
            milliseconds(now.p99),
            percent(now.statuses[4], now.requests),
        );
    }
    for (head, list) in [("EDGE", &response.nodes), ("SITE", &response.sites)] {
        // For a single site, skip the edge and site lists: the site's totals are in the heading.
        if !list.is_empty() && response.site.is_none() {
            text += &format!("\n{}", traffic(head, list, lines, seconds));
        }
    }
    for (head, list) in [("URL", &response.urls), ("ERROR", &response.errors)] {
        if !list.is_empty() {
            text += &format!("\n{}", shares(head, list, lines, response.minutes));
        }
    }
    text
}

fn traffic(head: &str, list: &[NamedFigures], lines: usize, seconds: f64) -> String {
    let line = |NamedFigures { name, figures }: &NamedFigures| {
        let Figures {
            requests,
            hits,
            bytes,
            p50,
            p99,
            ..
        } = figures;
        [
            site_name(name),
            rate(*requests, seconds),
            percent(*hits, *requests),
            bits(*bytes, seconds),
            milliseconds(*p50),
            milliseconds(*p99),
        ]
    };
    let head = [head, "REQS/S", "CACHED", "BIT/S", "P50 MS", "P99 MS"];
    table(head, list.iter().take(lines).map(line), [30, 9, 7, 8, 8, 8])
}

fn shares(head: &str, list: &[Share], lines: usize, minutes: u64) -> String {
    let line = |share: &Share| [share.name.clone(), grouped(share.requests)];
    let requests = format!("IN {minutes} MIN");
    table(
        [head, &requests],
        list.iter().take(lines).map(line),
        [66, 12],
    )
}

fn rate(count: u64, seconds: f64) -> String {
    let rate = count as f64 / seconds;
    if rate < 10.0 {
        format!("{rate:.1}")
    } else {
        grouped(rate.round() as u64)
    }
}

/// Formats a rate in bits per second, followed by a space and the SI prefix.
fn bits(bytes: u64, seconds: f64) -> String {
    let mut rate = bytes as f64 * 8.0 / seconds;
    let mut unit = "";
    for next in ["k", "M", "G", "T"] {
        if rate < 999.5 {
            break;
        }
        rate /= 1_000.0;
        unit = next;
    }
    if rate < 10.0 && !unit.is_empty() {
        format!("{rate:.1} {unit}")
    } else {
        format!("{rate:.0} {unit}")
    }
}

fn milliseconds(ms: f64) -> String {
    if ms <= 0.0 {
        return "-".to_owned();
    }
    if ms < 10.0 {
        format!("{ms:.1}")
    } else {
        format!("{ms:.0}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::tests::assert_fits;

    fn named(name: &str) -> NamedFigures {
        NamedFigures {
            name: name.into(),
            figures: Figures {
                requests: 1_200_000,
                hits: 1_154_000,
                bytes: 60_000_000_000,
                statuses: [0, 1_000_000, 0, 0, 12_000],
                p50: 1.24,
                p99: 38.2,
                ..Figures::default()
            },
        }
    }

    fn answer() -> TopResponse {
        let url = Share {
            name: format!("https://www.example.com/\x1b[2J{}", "a".repeat(90)),
            requests: 12_345,
            bytes: 0,
        };
        TopResponse {
            at: 1_797_584_712_000,
            minutes: 10,
            seconds: 60.0,
            now: named("").figures,
            sites: vec![named("shop"), named("")],
            nodes: (0..30).map(|n| named(&format!("edge-{n}"))).collect(),
            urls: vec![url],
            ..TopResponse::default()
        }
    }

    #[test]
    fn the_screen_fits_80_columns_and_replaces_control_characters() {
        let text = screen(&answer(), 5);
        assert_fits(&text);
        for words in [
            "09:05:12 UTC, all sites: 20,000 requests/s, 96.1 % from cache, 8.0 Gbit/s\n",
            "time to first byte: p50 1.2 ms, p99 38 ms; 1.0 % errors",
            "\nEDGE ",
            "\nedge-4 ",
            "\nshop ",
            "\n(no site) ",
            "\nURL ",
            "12,345\n",
        ] {
            assert!(text.contains(words), "{words:?}: {text}");
        }
        assert!(!text.contains("edge-5") && !text.contains('\x1b'), "{text}");
        let of_site = TopResponse {
            site: Some("shop".into()),
            ..answer()
        };
        let text = screen(&of_site, 5);
        assert!(
            text.contains("UTC, shop: ") && !text.contains("EDGE"),
            "{text}"
        );
        let idle = screen(&TopResponse::default(), 5);
        assert!(idle.contains(" 0.0 requests/s, - from cache") && !idle.contains("first byte"));
    }

    #[test]
    fn rates_have_si_prefixes() {
        for (bytes, text) in [
            (0, "0 "),
            (1, "8 "),
            (125, "1.0 k"),
            (12_500, "100 k"),
            (125_000_000_000, "1.0 T"),
        ] {
            assert_eq!(bits(bytes, 1.0), text);
        }
        assert_eq!(in_place("a\nb\n"), "\x1b[Ha\x1b[K\r\nb\x1b[K\r\n\x1b[J");
    }
}
