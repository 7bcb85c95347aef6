//! The preview of site changes on the command line: its text, and the question before a harmful change.

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal as _, Write as _},
};

use anyhow::bail;
use axum::http::Method;
use bytes::Bytes;
use clap::Args;
use site::Site;
use wire::{PREVIEW, Preview};

use super::{
    Api,
    client::{HarmfulChange, parsed},
    confirm,
    tables::plain,
};
use crate::{
    api::sites::preview::{FileDraft, Previews},
    store::json,
};

/// The flags that select what a change does about its preview.
#[derive(Debug, Args)]
pub(super) struct PreviewOptions {
    /// Make the change at once, without trying it on recent requests.
    #[arg(long)]
    force: bool,
    /// Fail if the change would harm recent requests, or cannot be tried on them. By default a terminal asks, and a
    /// script gets a warning.
    #[arg(long, conflicts_with = "force")]
    strict: bool,
}

impl PreviewOptions {
    /// Returns the value of `CDN-Preview` for a dry run.
    pub(super) fn mode(&self) -> &'static str {
        match (self.force, self.strict) {
            (true, _) => "skip",
            (_, true) => "refuse",
            _ => "warn",
        }
    }

    /// Makes a change with `send`, which takes the value of `CDN-Preview`. In a terminal, asks before a harmful one.
    pub(super) fn change(
        &self,
        send: impl Fn(&str) -> anyhow::Result<Bytes>,
    ) -> anyhow::Result<Bytes> {
        // The question must not go into a pipe or a log, where nobody sees it.
        let has_terminal = io::stdin().is_terminal() && io::stderr().is_terminal();
        if self.force || self.strict || !has_terminal {
            return send(self.mode());
        }
        match send("refuse").map_err(anyhow::Error::downcast::<HarmfulChange>) {
            Ok(response) => Ok(response),
            Err(Err(error)) => Err(error),
            Err(Ok(HarmfulChange(warnings))) => {
                if confirm(&format!("{warnings}\nMake this change anyway?"))? {
                    send("skip")
                } else {
                    Err(HarmfulChange(String::new()).into())
                }
            }
        }
    }
}

/// Previews the `sites` in the configuration file of the control plane `node`, and fails if they are harmful. The text
/// goes to standard error, because standard output is a configuration.
pub(super) fn check_file(api: &Api, node: String, sites: Vec<Site>) -> anyhow::Result<()> {
    let response = api.send(Method::POST, PREVIEW, json(&FileDraft { node, sites }))?;
    let previews: Previews = parsed(&response)?;
    let mut is_harmful = false;
    for (site, preview) in &previews.sites {
        let warnings = preview
            .warnings()
            .map(|text| format!("warning: site {site}: {text}"));
        let warnings = String::from_iter(warnings.map(|line| plain(&line) + "\n"));
        is_harmful |= !warnings.is_empty();
        io::stderr().write_all((notes_text(site, preview) + &warnings).as_bytes())?;
    }
    if is_harmful {
        bail!("the file is valid, but its sites would harm recent requests");
    }
    Ok(())
}

/// Formats what the previews of many sites have not checked.
pub(super) fn not_checked_text<'p>(previews: impl Iterator<Item = &'p Preview>) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for reason in previews.flat_map(|preview| &preview.not_checked) {
        *counts.entry(reason).or_default() += 1;
    }
    let line = |(reason, count)| format!("preview: not checked for {count} of the sites: {reason}");
    counts
        .into_iter()
        .map(|one| plain(&line(one)) + "\n")
        .collect()
}

/// Formats all of a preview but its warnings.
pub(super) fn notes_text(site: &str, preview: &Preview) -> String {
    let tried = match preview.tried_urls {
        0 => String::new(),
        1 => ", and 1 URL at the origin".to_owned(),
        count => format!(", and {count} URLs at the origin"),
    };
    let verdict = if preview.effects.is_empty() {
        "; no result differs"
    } else {
        ""
    };
    let summary = match preview.requests {
        0 => "no recent requests to try the change on".to_owned(),
        count => format!("tried {count} recent requests{tried}{verdict}"),
    };
    let harmless = preview.effects.iter().filter(|effect| !effect.is_harmful());
    let skipped = preview.not_checked.iter();
    let lines = [summary]
        .into_iter()
        .chain(harmless.map(|effect| preview.describe(effect)))
        .chain(skipped.map(|reason| format!("not checked: {reason}")));
    lines
        .map(|line| plain(&format!("preview: site {site}: {line}")) + "\n")
        .collect()
}
