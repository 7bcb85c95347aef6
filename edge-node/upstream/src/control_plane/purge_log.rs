//! Pages of the purge log, from control planes or from peers.

use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use http::{HeaderName, HeaderValue, StatusCode};
use purge::{Position, SCOPES_MAX};
use tokio::time::{Instant, timeout_at};
use wire::{HONOURS_AGE_HEADER, PURGE_PAGE_BYTES_MAX, PURGE_PAGE_MAX, PURGES, PurgePage};

use super::{ControlError, ControlPlanes, ReadLimits, error_message};
use crate::http_client::{self, RequestTimeouts, Reuse};

/// If a control plane's log may be further behind than this, it has lost contact with its store. The other control
/// planes then get a moment to respond too.
const RECENT_MS: u64 = 1_500;

/// Maximum size of a page, including JSON overhead.
pub(crate) const BYTES_MAX: usize = PURGE_PAGE_BYTES_MAX + (64 << 10);

/// Returns the path and query that request the records after a position.
pub(crate) fn path_after(Position { log, seq }: Position) -> String {
    format!("{PURGES}?log={log}&after={seq}&limit={PURGE_PAGE_MAX}")
}

/// Timeouts for fetching purge log pages: a short one for an unresponsive server, and a longer one for a server that
/// sends slowly.
#[derive(Clone, Copy, Debug)]
pub struct PageTimeouts {
    /// Timeout for connecting, and for the response headers of each page.
    pub head: Duration,
    /// Deadline for fetching all pages of the purge log.
    pub by: Instant,
}

impl PageTimeouts {
    pub(crate) fn request_timeouts(self) -> RequestTimeouts {
        let left = self.by.saturating_duration_since(Instant::now());
        let each = self.head.min(left).max(Duration::from_millis(1));
        RequestTimeouts {
            connect: each,
            head: each,
        }
    }
}

/// Validates a purge log page: the number of records, and each record's log ID and number of scopes.
pub(crate) fn validate_page(page: PurgePage) -> Result<PurgePage, String> {
    let is_valid = page.records.len() <= PURGE_PAGE_MAX
        && page.records.iter().all(|record| {
            record.at.log == page.log && (1..=SCOPES_MAX).contains(&record.purge.scopes.len())
        });
    if is_valid {
        Ok(page)
    } else {
        Err("invalid purge log page".to_owned())
    }
}

/// Returns how long ago the control plane last confirmed that its log was complete.
fn age_ms(page: &PurgePage) -> u64 {
    page.age_ms.unwrap_or(0)
}

impl ControlPlanes {
    /// Fetches the purge log records after `after`. Queries all control planes at once and uses the first timely
    /// response. One that has lost contact with its store is used only if no other responds soon.
    ///
    /// # Errors
    ///
    /// The last failure.
    pub async fn purges(
        &self,
        after: Position,
        reuse: Reuse,
        page_timeouts: PageTimeouts,
    ) -> Result<PurgePage, ControlError> {
        let path = path_after(after);
        let bases = self.bases();
        let requests = bases.iter().map(|base| {
            let url = format!("{base}{path}");
            let path = &path;
            Box::pin(async move {
                let page = self
                    .purge_page(&url, path, after, reuse, page_timeouts)
                    .await;
                page.map_err(|reason| ControlError { url, reason })
            })
        });
        let mut requests: FuturesUnordered<_> = requests.collect();
        let mut error = ControlError {
            url: String::new(),
            reason: "no control plane configured".into(),
        };
        let mut best: Option<PurgePage> = None;
        let mut deadline = page_timeouts.by;
        while let Ok(Some(response)) = timeout_at(deadline, requests.next()).await {
            match response {
                Ok(page) if age_ms(&page) <= RECENT_MS => return Ok(page),
                Ok(page) => {
                    deadline = deadline.min(Instant::now() + page_timeouts.head / 2);
                    let is_better = |best: &PurgePage| age_ms(&page) < age_ms(best);
                    if best.as_ref().is_none_or(is_better) {
                        best = Some(page);
                    }
                }
                Err(other) => error = other,
            }
        }
        best.ok_or(error)
    }

    async fn purge_page(
        &self,
        url: &str,
        path: &str,
        after: Position,
        reuse: Reuse,
        page_timeouts: PageTimeouts,
    ) -> Result<PurgePage, String> {
        let request = || {
            let mut headers = self.signature_headers("GET", path);
            let name = HeaderName::from_static(HONOURS_AGE_HEADER);
            headers.insert(name, HeaderValue::from_static("1"));
            http_client::get(url, headers).map_err(|e| e.to_string())
        };
        let document = self
            .send_request(
                url,
                reuse,
                request,
                page_timeouts.request_timeouts(),
                ReadLimits::until(BYTES_MAX, page_timeouts.by),
            )
            .await?;
        match document.head.status {
            StatusCode::OK => {}
            // A control plane of a version without purges has no purge log.
            StatusCode::NOT_FOUND if after.log == 0 => {
                return Ok(PurgePage::default());
            }
            status => return Err(format!("{status} {}", error_message(&document.body))),
        }
        self.verify_mac("page", path, &document)?;
        let page = serde_json::from_slice(&document.body);
        validate_page(page.map_err(|e| format!("invalid document: {e}"))?)
    }
}

#[cfg(test)]
mod tests {
    use http::Response;
    use http_body_util::Full;
    use tokio::time::sleep;

    use super::*;
    use crate::{control_plane::tests::planes, scripted::serving};

    #[tokio::test(start_paused = true)]
    async fn stale_purge_log_is_used_only_if_no_other_responds_soon() {
        let start_server = async |head: u64, age_ms: Option<u64>, wait_ms: u64| {
            serving(move |_| {
                let page = PurgePage {
                    log: 1,
                    head,
                    through: head,
                    age_ms,
                    ..PurgePage::default()
                };
                let body = serde_json::to_vec(&page).unwrap();
                async move {
                    sleep(Duration::from_millis(wait_ms)).await;
                    Response::new(Full::from(body))
                }
            })
            .await
        };
        let cut_off = start_server(1, Some(20_000), 0).await;
        let longer = start_server(2, Some(60_000), 100).await;
        let healthy = start_server(3, Some(400), 200).await;
        let own_store = start_server(4, None, 200).await;
        for (servers, expected) in [
            (&[&cut_off, &healthy][..], 3),
            (&[&cut_off, &own_store], 4),
            (&[&longer, &cut_off], 1),
            (&[&longer], 2),
        ] {
            let page_timeouts = PageTimeouts {
                head: Duration::from_secs(20),
                by: Instant::now() + Duration::from_secs(60),
            };
            let planes = planes(servers, None);
            let page = planes
                .purges(Position::default(), Reuse::Never, page_timeouts)
                .await;
            assert_eq!(page.map(|page| page.head), Ok(expected));
        }
    }
}
