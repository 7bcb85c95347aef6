//! `control-plane secret`: rotates the cluster secret on running nodes, and reports the progress.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use axum::http::Method;
use clap::Subcommand;
use crypto::secret::read_for_import;
use tokio::time::Instant;

use super::{Api, client::parsed, pause, progress::ProgressLine, tables::joined};
use crate::{
    api::{
        recovery::{ImportedSecret, SECRET_IMPORT},
        trust::ROTATE,
    },
    store::json,
    trust::change::{RotationStatus, State, Step},
};

/// Polling interval for the status of a rotation.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Timeout for the end of a rotation: longer than a rotation can take.
const WAIT_MAX: Duration = Duration::from_secs(900);
/// How long the control plane may be unreachable during a rotation, for example while it restarts.
const UNREACHABLE_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Subcommand)]
pub(super) enum Secret {
    /// Give all running nodes a new secret, without a restart. A node that is offline now must be invited again.
    Rotate(Api),
    /// Show the progress of the last rotation, and which nodes do not have the new secret.
    Status(Api),
    /// Give a control plane that has lost its data the secret of an edge or of a backup. It uses the newest secret, and
    /// keeps the others for decryption.
    Import {
        /// A copy of the file `secret` in a data directory.
        file: PathBuf,
        #[command(flatten)]
        api: Api,
    },
}

impl Secret {
    pub(super) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Rotate(api) => {
                api.post(ROTATE)?;
                finish(&api)
            }
            Self::Import { file, api } => import(&file, &api),
            Self::Status(api) => api.show(ROTATE, text),
        }
    }
}

fn import(file: &Path, api: &Api) -> anyhow::Result<()> {
    let response = api.send(Method::POST, SECRET_IMPORT, json(&read_for_import(file)?))?;
    api.print(&response, |imported: &ImportedSecret| {
        let text = if imported.in_use {
            "the control plane uses this secret\n"
        } else {
            "the control plane keeps its secret, and uses this one only to decrypt older data\n\
             if an edge still uses it, run `edge-node join TOKEN --no-start` there, with a\n\
             token from `control-plane nodes invite`, and restart the edge\n"
        };
        text.to_owned()
    })
}

/// Waits for a rotation to finish, and prints its result. Fails if the secret was not changed.
pub(super) fn finish(api: &Api) -> anyhow::Result<()> {
    let started = Instant::now();
    let progress = ProgressLine::new();
    let mut last_response = Instant::now();
    let mut last_line = String::new();
    let response = loop {
        pause(POLL_INTERVAL);
        let response = match api.get(ROTATE) {
            Ok(response) => response,
            Err(error) if last_response.elapsed() > UNREACHABLE_MAX => return Err(error),
            Err(_) => continue,
        };
        last_response = Instant::now();
        let status: RotationStatus = parsed(&response)?;
        let ends = status.state != State::Running || started.elapsed() > WAIT_MAX;
        let line = progress_of(&status);
        if line != last_line || ends && progress.on_terminal {
            progress.write(&line, ends);
            last_line = line;
        }
        if ends {
            break response;
        }
    };
    api.print(&response, text)?;
    let status: RotationStatus = parsed(&response)?;
    match status.state {
        State::Done => Ok(()),
        State::Running => {
            anyhow::bail!("timed out waiting for the rotation, which continues in the background")
        }
        State::None | State::Failed => anyhow::bail!("the cluster secret is unchanged"),
    }
}

fn progress_of(status: &RotationStatus) -> String {
    let what = match status.step {
        _ if status.state != State::Running => "the secret rotation has ended",
        Some(Step::Accept) => "step 1 of 3: all nodes learn the new secret",
        Some(Step::Send) => "step 2 of 3: all nodes use the new secret",
        Some(Step::Forget) => "step 3 of 3: all nodes forget the old secret",
        Some(Step::Withdraw) | None => "all nodes go back to the old secret",
    };
    if status.waits_for.is_empty() {
        what.to_owned()
    } else {
        format!(
            "{what}; waiting for {}",
            joined(status.waits_for.keys(), ", ")
        )
    }
}

fn text(status: &RotationStatus) -> String {
    let by = status.by.as_deref().unwrap_or_default();
    let mut text = match status.state {
        State::None => "the secret was never changed through a control plane\n".to_owned(),
        State::Running => format!("{}; started by {by}\n", progress_of(status)),
        State::Done => {
            let all = if status.left_behind.is_empty() {
                "all nodes"
            } else {
                "all other nodes"
            };
            format!("{all} have the new secret; changed by {by}\n")
        }
        State::Failed => {
            let reason = status.reason.as_deref().unwrap_or_default();
            format!("the secret is unchanged: {reason}\n")
        }
    };
    if let Some(node) = &status.known_to_revoked
        && status.state != State::Running
    {
        text += &format!(
            "warning: the revoked node {node} still knows the cluster secret; the control plane retries the rotation\n"
        );
    }
    for (node, reason) in &status.left_behind {
        text += &format!(
            "left behind: {node} ({reason}): invite it again with `control-plane nodes invite`; if it is a control \
             plane, follow the instructions in its startup log\n"
        );
    }
    for (node, reason) in &status.remembering {
        text += &format!(
            "{node} still accepts the old secret ({reason}): the next rotation removes it\n"
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use membership::node::NodeId;

    use super::*;

    #[test]
    fn the_status_shows_the_remaining_rotation_steps() {
        let node = |reason: &str| {
            let id: NodeId = "fra-1".parse().unwrap();
            BTreeMap::from([(id, reason.to_owned())])
        };
        let done = RotationStatus {
            by: Some("ops".into()),
            left_behind: node("it is off"),
            ..RotationStatus::new(None, BTreeMap::new())
        };
        for (status, expected) in [
            (
                RotationStatus::new(None, BTreeMap::new()),
                "was never changed",
            ),
            (
                RotationStatus {
                    state: State::Done,
                    ..done.clone()
                },
                "all other nodes have the new secret; changed by ops\nleft behind: fra-1 (it is off): invite",
            ),
            (
                RotationStatus {
                    state: State::Running,
                    step: Some(Step::Send),
                    waits_for: node("disk full"),
                    ..done.clone()
                },
                "step 2 of 3: all nodes use the new secret; waiting for fra-1; started by ops",
            ),
            (
                RotationStatus {
                    state: State::Failed,
                    reason: Some("fra-1: disk full".into()),
                    ..done
                },
                "is unchanged: fra-1: disk full",
            ),
        ] {
            let reported = text(&status);
            assert!(reported.contains(expected), "{reported}");
        }
    }
}
