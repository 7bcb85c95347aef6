//! The owner's command (`dns.command`), which updates a DNS service that is hosted elsewhere. Each call has the whole
//! state of its subject, so calls can be repeated:
//!
//! - `COMMAND addresses ADDRESS…`: the healthy addresses of all edges;
//! - `COMMAND challenge NAME VALUE…`: the TXT values of a name; none to delete them.

use std::{
    collections::BTreeMap,
    process::Stdio,
    sync::{Arc, Mutex},
    time::Duration,
};

use membership::{Membership, node::NodeId};
use runtime::{
    net::Net,
    sync::{locked, publish},
};
use steering::health::{
    monitor::{Monitor, UPDATE_INTERVAL},
    selection::offered,
};
use tokio::{
    io::{self, AsyncReadExt},
    sync::watch,
    time::{sleep, timeout},
};
use tracing::{info, warn};
use wire::Trust;

/// Timeout for one call. A call for a challenge may wait for the DNS service's secondaries.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum size of the error output that is reported.
const MESSAGE_BYTES_MAX: u64 = 400;
/// Delay before the first call, so that gossip and probes can find all edges.
const FIRST_CALL_DELAY: Duration = Duration::from_secs(6);
/// Delay before a failed call with addresses is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The owner's command. Clones share its last errors.
#[derive(Clone, Debug)]
pub(crate) struct Command {
    program: String,
    arguments: Vec<String>,
    /// The error of the last call, by its subject.
    errors: Arc<Mutex<BTreeMap<&'static str, String>>>,
}

impl Command {
    pub(super) fn new(words: &[String]) -> Option<Self> {
        let (program, arguments) = words.split_first()?;
        Some(Self {
            program: program.clone(),
            arguments: arguments.to_vec(),
            errors: Arc::default(),
        })
    }

    /// Returns the reason why a last call has failed.
    pub(crate) fn error(&self) -> Option<String> {
        locked(&self.errors).values().next().cloned()
    }

    /// Calls the command, without a shell.
    pub(crate) async fn call(
        &self,
        subject: &'static str,
        values: &[String],
    ) -> Result<(), String> {
        let ran = timeout(TIMEOUT, self.run(subject, values)).await;
        let ran = ran.unwrap_or_else(|_| {
            Err(io::Error::other(format!(
                "it did not finish within {TIMEOUT:?}"
            )))
        });
        let result = ran.map_err(|error| format!("dns.command failed for `{subject}`: {error}"));
        match &result {
            Ok(()) => {
                info!(subject, ?values, "dns.command called");
                locked(&self.errors).remove(subject);
            }
            Err(error) => {
                warn!(subject, ?values, error, "dns.command failed");
                locked(&self.errors).insert(subject, error.clone());
            }
        }
        result
    }

    async fn run(&self, subject: &str, values: &[String]) -> io::Result<()> {
        let mut command = tokio::process::Command::new(&self.program);
        command
            .args(&self.arguments)
            .arg(subject)
            .args(values)
            .kill_on_drop(true);
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()?;
        let mut message = Vec::new();
        let mut errors = child.stderr.take().expect("it is piped");
        (&mut errors)
            .take(MESSAGE_BYTES_MAX)
            .read_to_end(&mut message)
            .await?;
        io::copy(&mut errors, &mut io::sink()).await?;
        let status = child.wait().await?;
        let message = String::from_utf8_lossy(&message).replace(char::is_control, " ");
        if status.success() {
            Ok(())
        } else {
            Err(io::Error::other(format!("{} ({status})", message.trim())))
        }
    }

    /// Probes the edges, and calls the command whenever their healthy addresses change, until the future is dropped.
    pub(crate) async fn follow_addresses(
        self,
        me: NodeId,
        membership: Arc<Membership>,
        trust: watch::Receiver<Arc<Trust>>,
        net: Arc<dyn Net>,
    ) {
        let (healthy, mut latest) = watch::channel(Vec::new());
        let mut monitor = Monitor::new(me, net, Vec::new());
        let probing = async {
            loop {
                let untrusted = trust.borrow().untrusted().cloned().collect();
                let addresses = offered(monitor.update(&membership, &untrusted));
                publish(
                    &healthy,
                    addresses.iter().map(ToString::to_string).collect(),
                );
                sleep(UPDATE_INTERVAL).await;
            }
        };
        let calling = async {
            sleep(FIRST_CALL_DELAY).await;
            while latest.changed().await.is_ok() {
                let addresses: Vec<String> = latest.borrow_and_update().clone();
                if !addresses.is_empty() && self.call("addresses", &addresses).await.is_err() {
                    sleep(RETRY_DELAY).await;
                    latest.mark_changed();
                }
            }
        };
        tokio::join!(probing, calling);
    }
}
