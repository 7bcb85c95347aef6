//! `--watch`: prints a response again whenever it changes.

use std::{
    io::{self, IsTerminal, Write},
    time::Duration,
};

use clap::Args;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::{Api, pause, write_out};

/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long the control plane may be unreachable, for example while it restarts.
const UNREACHABLE_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct Watch {
    /// Print the output again whenever it changes, until interrupted.
    #[arg(long)]
    watch: bool,
}

impl Watch {
    pub(super) fn is_enabled(self) -> bool {
        self.watch
    }

    /// Requests `path` once or repeatedly, and prints the response like [`Api::show`].
    pub(super) fn show<T: DeserializeOwned>(
        self,
        api: &Api,
        path: &str,
        table: impl Fn(&T) -> String,
    ) -> anyhow::Result<()> {
        if !self.watch {
            return api.show(path, table);
        }
        let on_screen = io::stdout().is_terminal();
        let mut last_response = Instant::now();
        let mut shown = None;
        loop {
            match api.text(path, &table) {
                Ok(text) => {
                    last_response = Instant::now();
                    let is_new = shown.as_ref() != Some(&text);
                    if is_new && !write_out(&frame(&text, shown.is_none(), on_screen))? {
                        return Ok(());
                    }
                    shown = Some(text);
                }
                Err(error) if shown.is_none() || last_response.elapsed() > UNREACHABLE_MAX => {
                    return Err(error);
                }
                Err(error) => {
                    // Ignore a closed standard error: the result goes to standard output.
                    let _ = writeln!(io::stderr(), "control-plane: {error:#}; retrying");
                }
            }
            pause(POLL_INTERVAL);
        }
    }
}

/// Returns the text to write: on a terminal it replaces the previous output, elsewhere it is appended.
fn frame(text: &str, is_first: bool, on_screen: bool) -> String {
    match (on_screen, is_first || text.starts_with('{')) {
        (true, _) => format!("\x1b[H\x1b[2J{text}"),
        // Each JSON response is one line; tables are separated by an empty line.
        (false, true) => text.to_owned(),
        (false, false) => format!("\n{text}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_terminal_is_overwritten_and_a_file_is_appended_to() {
        assert_eq!(frame("A\n", false, true), "\x1b[H\x1b[2JA\n");
        assert_eq!(frame("A\n", true, false), "A\n");
        assert_eq!(frame("A\n", false, false), "\nA\n");
        assert_eq!(frame("{}\n", false, false), "{}\n");
    }
}
