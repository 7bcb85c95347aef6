//! The machine of a control plane that was replaced, and that may boot again.

use std::{fs, path::PathBuf};

use anyhow::{Result, ensure};
use harness::nodes::{
    cluster::Node,
    process::{Process, eventually, free_port},
};

use crate::{security::tokens::command, storage::rollback::copy, text};

pub(super) struct OldMachine {
    config: PathBuf,
    api: String,
}

impl OldMachine {
    /// Copies the disk of a stopped control plane. Its successor keeps the addresses, so the copy gets others.
    pub(super) async fn of(control: &Node) -> Result<Self> {
        let data_dir = control.data_dir.with_file_name("old");
        copy(&control.data_dir, &data_dir).await;
        let mut config = control.read_config()?;
        config["node"]["data_dir"] = text(&data_dir).into();
        for key in ["http", "gossip", "steer"] {
            config["listen"][key] = format!("127.0.0.1:{}", free_port()).into();
        }
        let address = config["listen"]["http"].as_str().unwrap_or_default();
        let machine = Self {
            config: data_dir.with_extension("toml"),
            api: format!("http://{address}"),
        };
        fs::write(&machine.config, config.to_string())?;
        Ok(machine)
    }

    /// Starts the program of `control` on this machine, and waits for its API.
    pub(super) async fn boot(&self, control: &Node, token: Option<&str>) -> Result<Process> {
        let arguments = ["serve", "--config", text(&self.config)];
        let process = Process::start("old", &control.binary, &arguments, &[])?;
        eventually("the old control plane responds", async || {
            let (code, output) = command(control, &["nodes", "--api", &self.api], token).await;
            ensure!(code == 0, "{output}");
            Ok(())
        })
        .await?;
        Ok(process)
    }

    /// Sends a purge here, and returns whether it is reported as complete.
    pub(super) async fn confirms_purge(
        &self,
        control: &Node,
        url: &str,
        token: Option<&str>,
    ) -> bool {
        let (code, _) = command(control, &["purge", url, "--api", &self.api], token).await;
        code == 0
    }
}
