//! An operator who knows no procedure, and runs the commands that `doctor` and these commands print.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail, ensure};
use crypto::secret::read_for_import;
use harness::nodes::{
    cluster::{Cluster, Node},
    process::{eventually, run},
};

use crate::{security::tokens::command, text};

/// Maximum number of commands until `doctor` is content.
const COMMANDS_MAX: usize = 16;

pub(super) struct Operator {
    pub cluster: Cluster,
    pub admin_token: Option<String>,
    /// A backup, and the secret that was saved with it.
    pub backup: Option<(PathBuf, PathBuf)>,
    /// The events and commands so far.
    pub log: Vec<String>,
}

impl Operator {
    pub(super) fn control(&self) -> &Node {
        self.cluster.control.as_ref().expect("the plan has one")
    }

    /// Runs a command of the control plane, and returns its output. An empty store knows no token and needs none.
    pub(super) async fn run(&self, line: &str) -> Result<String> {
        let arguments = Vec::from_iter(line.split(' '));
        let mut result = command(self.control(), &arguments, self.admin_token.as_deref()).await;
        if result.1.contains("unknown token") {
            result = command(self.control(), &arguments, None).await;
        }
        ensure!(result.0 == 0, "{}", result.1);
        Ok(result.1)
    }

    pub(super) async fn root_certificate(&self) -> Result<String> {
        eventually("there is an internal CA", async || {
            Ok(self.run("certificates root").await? + "\n")
        })
        .await
    }

    /// Invites an edge, and starts or restarts it.
    pub(super) async fn join(&mut self, edge: usize) -> Result<String> {
        let invitation = self.run("nodes invite").await?;
        let token = invitation
            .split_whitespace()
            .find(|word| word.starts_with("cdnjoin_"));
        let edge = &mut self.cluster.edges[edge];
        let arguments = [
            "join",
            token.context("no token")?,
            "--no-start",
            "--config",
            text(&edge.config),
        ];
        let (status, output) = run(&edge.binary, &arguments, &[]).await?;
        ensure!(status.success(), "{output}");
        if edge.is_started() {
            edge.kill9().await?;
        }
        edge.launch()?;
        Ok(output)
    }

    /// Follows the advice until `doctor` has no problem with the running nodes.
    pub(super) async fn follow_doctor(&mut self) -> Result<()> {
        let mut output = String::new();
        for _ in 0..COMMANDS_MAX {
            let advice = if self.is_practicable(&output) {
                Some(output)
            } else {
                eventually("doctor is content or has advice", async || {
                    self.advice().await
                })
                .await?
            };
            let Some(advice) = advice else {
                return Ok(());
            };
            output = self.follow(&advice).await.unwrap_or_else(|error| {
                self.log.push(format!("({})", error.to_string().trim()));
                error.to_string()
            });
        }
        bail!("doctor is not content after {COMMANDS_MAX} commands")
    }

    /// Runs the first command in `advice`, with values for its placeholders.
    async fn follow(&mut self, advice: &str) -> Result<String> {
        let alternative = advice
            .split_once("Otherwise")
            .filter(|_| self.backup.is_none());
        let printed =
            first_command(alternative.map_or(advice, |(_, rest)| rest)).context("no command")?;
        self.log.push(printed.to_owned());
        let Some(line) = printed.strip_prefix("control-plane ") else {
            return self
                .join(self.refused_edge().context("no edge is refused")?)
                .await;
        };
        let line = match (&self.backup, self.refused_edge()) {
            (Some((backup, _)), _) if advice.contains("`--backup FILE`") => {
                format!("{line} --backup {}", text(backup))
            }
            (Some((_, secret)), _) if advice.contains("is encrypted with") => {
                line.replace("FILE", text(secret))
            }
            (_, Some(edge)) => line.replace(
                "FILE",
                text(&self.cluster.edges[edge].data_dir.join("secret")),
            ),
            _ => line.to_owned(),
        };
        self.log.extend(
            line.contains("--backup")
                .then(|| "with the backup".to_owned()),
        );
        let output = self.run(&line).await?;
        // The reasons for skipped edges are doctor's subject.
        Ok(String::from_iter(
            output.lines().filter(|line| !line.starts_with("skipped")),
        ))
    }

    /// Checks whether `advice` has a command to run. Refusals are reported for some time after their cause has ended.
    fn is_practicable(&self, advice: &str) -> bool {
        first_command(advice).is_some_and(|printed| {
            let concerns_edge = printed.contains("join") || advice.contains("one of them");
            !concerns_edge || self.refused_edge().is_some()
        })
    }

    /// Returns a running edge with another secret. The advice names it by its address, which all edges share here.
    fn refused_edge(&self) -> Option<usize> {
        let own = secret_in(&self.control().data_dir);
        self.cluster
            .edges
            .iter()
            .position(|edge| edge.is_started() && secret_in(&edge.data_dir) != own)
    }

    /// Returns the advice for the worst problem, or `None` if all is well. An error means neither yet.
    async fn advice(&self) -> Result<Option<String>> {
        let in_step = self.edges_are_in_step().await;
        let report = self.control().get_admin("/v1/doctor").await?.json()?;
        let mut is_content = true;
        for problem in report["problems"].as_array().context("no problems")? {
            let text = problem.to_string();
            // The test itself stops and kills nodes, and requests deleted sites.
            let is_caused_by_test = [
                "stopped responding",
                "keeps restarting",
                "still has visitors",
            ]
            .iter()
            .any(|words| text.contains(words));
            // On loopback, a refusal outlasts its cause, and counts for the stopped edges, which have the same address.
            let is_outdated = problem["id"] == "older-secret" && self.refused_edge().is_none();
            if is_caused_by_test
                || is_outdated
                || problem["kind"] != "bad" && !text.contains("secret")
            {
                continue;
            }
            // The address of the control plane never changes here.
            if self.is_practicable(&text)
                && !text.contains("If the control plane has a new address")
            {
                return Ok(Some(text));
            }
            is_content &= problem["kind"] != "bad";
        }
        in_step.with_context(|| report.to_string())?;
        ensure!(is_content, "{report}");
        Ok(None)
    }

    /// Checks that each running edge is a member, and has the control plane's versions on its disk.
    pub(super) async fn edges_are_in_step(&self) -> Result<()> {
        ensure!(self.refused_edge().is_none(), "an edge has another secret");
        let running = || self.cluster.edges.iter().filter(|edge| edge.is_started());
        for (path, file) in [
            ("/v1/sites", "sites.json"),
            ("/v1/certificates", "certificates/handed-out.json"),
            ("/v1/trust", "trust.json"),
        ] {
            let own = self.control().get_admin(path).await?.json()?;
            for edge in running() {
                let copy: serde_json::Value =
                    serde_json::from_slice(&fs::read(edge.data_dir.join(file))?)?;
                ensure!(copy["version"] == own["version"], "{file} of {}", edge.id);
            }
        }
        let nodes = self.control().get_admin("/v1/nodes").await?.json()?;
        for edge in running() {
            let mut nodes = nodes["nodes"].as_array().context("no nodes")?.iter();
            ensure!(
                nodes.any(|node| node["id"] == edge.id
                    && node["alive"] == true
                    && node["phase"] == "ready"),
                "{} is absent",
                edge.id
            );
            ensure!(edge.get_admin("/readyz").await?.status == 200);
        }
        Ok(())
    }
}

/// Returns the lines of the secret file in a data directory.
pub(super) fn secret_in(data_dir: &Path) -> Vec<String> {
    read_for_import(&data_dir.join("secret"))
        .map(|secret| secret.lines)
        .unwrap_or_default()
}

fn first_command(advice: &str) -> Option<&str> {
    let mut quoted = advice.split('`').skip(1).step_by(2);
    quoted.find(|text| {
        (text.starts_with("control-plane ") || text.starts_with("edge-node "))
            && !text.ends_with("doctor")
    })
}
