//! Chooses the connection for a request: an idle one, a new one, or a slot on a [shared](super::shared) one.

use std::{sync::Arc, time::Duration};

use http::{HeaderMap, Method, Request, header};
use http_body::Body as _;
use tokio::{
    sync::OwnedSemaphorePermit,
    task::yield_now,
    time::{error::Elapsed, timeout},
};

use super::{
    Pool, RequestTimeouts, Reuse, SendError,
    connect::Destination,
    http2::tenant::Tenant,
    idle::Lease,
    login::{self, Login},
    opener::Link,
    shared::Stream,
    upload::Upload,
};

/// The connection that a request is sent on.
pub(super) enum Checkout {
    /// A dedicated connection.
    Dedicated(Link),
    /// A stream on a shared connection.
    Shared(Stream),
}

impl Checkout {
    /// Checks whether this is a dedicated connection that has had no response yet.
    pub(super) fn is_unused(&self) -> bool {
        matches!(self, Self::Dedicated(link) if !link.has_responded())
    }
}

impl Pool {
    /// Returns an open connection for the request: the login's, a warm link, or an idle one.
    pub(super) async fn existing(
        &self,
        request: &mut Request<Upload>,
        to: &Destination,
        login: Option<&Login>,
        timeouts: RequestTimeouts,
        reuse: Reuse,
    ) -> Option<Checkout> {
        if reuse == Reuse::Allowed
            && self.opener.links.is_some()
            && request.method() == Method::GET
            && let Some(stream) = self.shared.warm_stream(&to.key, 0)
        {
            return Some(Checkout::Shared(stream));
        }
        let link = self.existing_link(to, login, timeouts, reuse).await;
        link.map(Checkout::Dedicated)
    }

    async fn existing_link(
        &self,
        to: &Destination,
        login: Option<&Login>,
        timeouts: RequestTimeouts,
        reuse: Reuse,
    ) -> Option<Link> {
        let Some(login) = login else {
            let take = || self.idle.take(&to.key, reuse == Reuse::Fresh);
            return (reuse != Reuse::Never).then(take).flatten();
        };
        let mut link = login.take(&to.key)?;
        let ready = timeout(timeouts.head, link.ready()).await;
        matches!(ready, Ok(true)).then_some(link)
    }

    /// Keeps a connection for reuse: reserved for the visitor after an NTLM or Negotiate login, or else in the idle
    /// pool.
    pub(super) fn put_back(
        &self,
        to: Arc<Destination>,
        mut link: Link,
        login: Option<&Login>,
        response_headers: &HeaderMap,
    ) -> Option<Box<Lease>> {
        match login {
            Some(login) if login.is_pinned() => {
                link.idled = Some((Duration::ZERO, true));
                link.driver.detach();
                login.keep(to.key.clone(), link);
                None
            }
            // Close the connection: it may be logged in, and its next request might belong to another visitor.
            Some(_) => None,
            None if login::is_offered(response_headers) => None,
            None => self.idle.put_back(to, link, response_headers),
        }
    }

    /// Checks whether a request may share a connection: it must be a GET without a body, to a node that supports TLS.
    /// Older nodes do not support HTTP/2.
    pub(super) fn can_multiplex(
        &self,
        request: &Request<Upload>,
        to: &Destination,
        reuse: Reuse,
    ) -> bool {
        let Some(links) = self.opener.links.as_ref().filter(|_| !to.is_tls) else {
            return false;
        };
        reuse != Reuse::Fresh
            && request.method() == Method::GET
            && request.body().is_end_stream()
            && !request.headers().contains_key(header::UPGRADE)
            && links.requires_tls(&to.address)
    }

    /// Gets a connection when none was idle. A request that `can_multiplex` still gets a dedicated
    /// connection while there are few. With `is_new`, older connections are not used.
    pub(super) async fn check_out(
        &self,
        to: &Destination,
        can_multiplex: bool,
        is_new: bool,
        timeouts: RequestTimeouts,
    ) -> Result<Result<Checkout, SendError>, Elapsed> {
        if !is_new {
            // Let the other tasks run, in case one is about to free its connection.
            yield_now().await;
            if let Some(free) = self.idle.take(&to.key, true) {
                return Ok(Ok(Checkout::Dedicated(free)));
            }
        }
        let slot = can_multiplex
            .then(|| self.dedicated_slot(&to.key, is_new))
            .flatten();
        if can_multiplex && slot.is_none() {
            return self.stream_or_freed(to, is_new, timeouts).await;
        }
        let opened = if is_new {
            self.opener.open_in_time(to, slot, timeouts).await
        } else {
            self.open_or_freed(to, slot, timeouts).await
        };
        Ok(opened?.map(Checkout::Dedicated))
    }

    /// Acquires a slot for one more dedicated connection to a node.
    fn dedicated_slot(&self, to: &str, is_new: bool) -> Option<OwnedSemaphorePermit> {
        self.shared.dedicated_slot(to).or_else(|| {
            // If the request needs a new connection, close an idle one and take its slot.
            let idle = is_new.then(|| self.idle.take(to, false));
            idle.flatten()?.slot
        })
    }

    /// Joins a shared connection, or takes one that becomes free earlier.
    async fn stream_or_freed(
        &self,
        to: &Destination,
        is_new: bool,
        timeouts: RequestTimeouts,
    ) -> Result<Result<Checkout, SendError>, Elapsed> {
        let stream = self.shared.stream(to, Tenant::Anyone, is_new, timeouts);
        let stream = timeout(self.opener.timeout(timeouts), stream);
        if is_new {
            return Ok(stream.await?.map(Checkout::Shared));
        }
        tokio::select! {
            biased;
            freed = self.idle.next(&to.key) => Ok(Ok(Checkout::Dedicated(freed))),
            stream = stream => Ok(stream?.map(Checkout::Shared)),
        }
    }

    /// Opens a connection, or takes one that becomes free earlier; the new connection then
    /// waits for the next request.
    async fn open_or_freed(
        &self,
        to: &Destination,
        slot: Option<OwnedSemaphorePermit>,
        timeouts: RequestTimeouts,
    ) -> Result<Result<Link, SendError>, Elapsed> {
        let pool = self.clone();
        let destination = to.clone();
        let opening = async move { pool.opener.open_in_time(&destination, slot, timeouts).await };
        let mut opening = Box::pin(opening);
        tokio::select! {
            biased;
            freed = self.idle.next(&to.key) => {
                let idle = self.idle.clone();
                let to = to.clone();
                tokio::spawn(async move {
                    // Nobody waits for it, so it must not stay in the backlog of a busy server.
                    if let Ok(Ok(Ok(link))) = timeout(timeouts.connect, opening).await {
                        idle.insert_when_ready(Arc::new(to), link).await;
                    }
                });
                Ok(Ok(freed))
            }
            opened = &mut opening => opened,
        }
    }
}
