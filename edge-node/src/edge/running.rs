//! A running node: the reasons for it to stop, and the order of shutdown.

use std::{future::Future, sync::Arc};

use membership::node::NodeInfo;
use runtime::process::handover::Step;
use serve::handover::Handover;
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::{JoinHandle, JoinSet},
};
use tracing::{info, warn};

use super::{Exit, Parts, handover, listeners::Listeners};
use crate::{admin::Readiness, proxy::Proxy};

/// The tasks of a node, and the parts that are closed after them.
pub(super) struct RunningEdge {
    pub parts: Parts,
    pub proxy: Proxy,
    /// The listeners for visitors and peers.
    pub listeners: Listeners,
    pub admin: Listeners,
    /// The handover of connections to a successor process.
    pub handover: Handover,
    pub upstream: Vec<(&'static str, JoinHandle<()>)>,
    pub workers: JoinSet<()>,
    pub readiness: watch::Sender<Readiness>,
    /// When the cache and purge files were released to the successor process, in Unix milliseconds.
    pub released_ms: Option<u64>,
}

/// The channel for the state that the successor process needs.
pub(super) type Successor = oneshot::Sender<serde_json::Value>;

/// Why a node stops.
pub(super) enum StopReason {
    /// The process is shutting down.
    Shutdown,
    /// Another node takes over: in a new process or, if that failed, rebuilt in this process.
    Replaced(Option<Successor>),
}

impl RunningEdge {
    /// Serves until the node has to stop. Releases the files when a successor requests them.
    pub(super) async fn until_stop(
        &mut self,
        shutdown: &mut (impl Future<Output = ()> + Unpin),
        steps: &mut mpsc::Receiver<Step>,
    ) -> StopReason {
        loop {
            let step = tokio::select! {
                biased;
                () = &mut *shutdown => return StopReason::Shutdown,
                Some(step) = steps.recv() => step,
            };
            match step {
                Step::Release(done) => {
                    self.released_ms = Some(self.parts.clock.unix_ms());
                    self.record_stop().await;
                    self.parts.dns.save().await;
                    self.parts.purges.release().await;
                    self.parts.cache.store().close().await;
                    // The task that waits for the result may have ended.
                    let _ = done.send(());
                }
                Step::Retire(successor) => return StopReason::Replaced(Some(successor)),
                Step::Resume => return StopReason::Replaced(None),
            }
        }
    }

    /// Records that the end of this process is no crash.
    async fn record_stop(&self) {
        if self.parts.membership.is_some() {
            let data_dir = self.parts.config.load().data_dir.clone();
            crate::workers::crashes::record_stop(data_dir).await;
        }
    }

    /// Finishes running requests, leaves gossip, and closes the files.
    pub(super) async fn drain(mut self) -> Exit {
        info!("draining");
        self.readiness.send_replace(Readiness::NotReady("draining"));
        if let Some(membership) = &self.parts.membership {
            membership.update(NodeInfo::set_leaving);
        }
        self.listeners.stop();
        self.parts.upstream.origins.tunnels().leave();
        self.record_stop().await;
        let _ = self.listeners.join().await;
        self.proxy.close_tunnels().await;
        // A client may receive its last byte before the object is committed.
        self.proxy.drain().await;
        self.parts.records.flush().await;
        self.workers.shutdown().await;
        let limits = &self.parts.config.load_full().limits;
        (self.parts.upstream.origins.tunnels().close(limits.drain.0)).await;
        self.parts.dns.save().await;
        if let Some(reports) = &self.parts.reports {
            reports.end().await;
        }
        for (name, task) in self.upstream {
            task.abort();
            if task.await.is_err_and(|error| error.is_panic()) {
                warn!(task = name, "task panicked");
            }
        }
        self.admin.stop();
        if let Err(error) = self.admin.join().await {
            warn!(%error, "admin listener failed");
        }
        // The workers have stopped, so this is the last membership handle, which is needed to leave gossip.
        if let Some(membership) = self.parts.membership.and_then(Arc::into_inner) {
            membership.leave().await;
        }
        self.parts.cache.store().close().await;
        info!("stopped");
        Exit::Stopped
    }

    /// Hands everything except running transfers over to the successor.
    pub(super) async fn retire(
        mut self,
        successor: Option<Successor>,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) -> Exit {
        self.handover.begin();
        self.listeners.stop();
        self.admin.stop();
        self.parts.upstream.origins.tunnels().leave();
        self.parts.purges.retire();
        self.workers.shutdown().await;
        if let Some(reports) = &self.parts.reports {
            reports.retire().await;
        }
        self.upstream.iter().for_each(|(_, task)| task.abort());
        if let Some(membership) = &self.parts.membership {
            membership.stop_gossip().await;
        }
        let serves_again = successor.is_none();
        if let Some(successor) = successor {
            info!("handing over to a new process; finishing running transfers");
            let _ = successor.send(handover::export_state(&self.parts.cache, self.released_ms));
        }
        self.parts.cache.clear_memory();
        let rest = Box::pin(async move {
            // Running transfers may take hours, so keep reporting traffic.
            let mut reporting = JoinSet::new();
            if let Some(reports) = &self.parts.reports {
                reporting.spawn(reports.clone().run());
            }
            let _ = self.admin.join().await;
            tokio::select! {
                _ = self.listeners.join() => {}
                () = shutdown => self.handover.end(),
            }
            let _ = self.listeners.join().await;
            if !serves_again {
                self.proxy.close_tunnels().await;
            }
            self.proxy.drain().await;
            let limits = &self.parts.config.load_full().limits;
            (self.parts.upstream.origins.tunnels().close(limits.drain.0)).await;
            self.parts.records.flush().await;
            reporting.shutdown().await;
            if let Some(reports) = &self.parts.reports {
                reports.end().await;
            }
            drop(self.parts.membership);
            info!("all transfers finished");
        });
        Exit::Retired { rest, serves_again }
    }
}
