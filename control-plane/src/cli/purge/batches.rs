//! Splits the URLs of a command into purges that the API accepts. No I/O.

use purge::SCOPES_MAX;
use settings::pattern::{host_of, quote_for_error};
use wire::PurgeRequest;

/// Maximum size of the URLs in one purge. Percent-encoding can triple it, and the log stores at most 1 MiB per purge.
const BATCH_BYTES_MAX: usize = 256 << 10;

/// A URL, and its file and line if it comes from a list.
pub(super) type PurgeUrl = (String, Option<String>);

/// One purge request.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) request: PurgeRequest,
    /// The file and line of each URL in the request.
    positions: Vec<Option<String>>,
}

/// Distributes `urls` over copies of `base`. Only the first has its other scopes. Without a site, the control plane
/// finds it by the first URL, so each host gets its own purges.
pub(super) fn batches(base: &PurgeRequest, mut urls: Vec<PurgeUrl>) -> Vec<Batch> {
    let host = |url: &str| {
        host_of(url)
            .filter(|_| base.site.is_empty())
            .map(str::to_owned)
    };
    urls.sort_by_cached_key(|(url, _)| host(url));
    let mut batches = Vec::new();
    let mut batch = Batch {
        request: base.clone(),
        ..Batch::default()
    };
    let mut scopes = base.prefixes.len() + base.tags.len();
    let mut bytes = 0;
    for (url, position) in urls {
        // The control plane also purges the parts of a text that may be a comma-separated list.
        let own_scopes = 1 + 2 * url.matches(',').count();
        let is_full = scopes + own_scopes > SCOPES_MAX || bytes > BATCH_BYTES_MAX;
        let is_other_host = batch
            .request
            .urls
            .last()
            .is_some_and(|last| host(last) != host(&url));
        if scopes > 0 && (is_full || is_other_host) {
            batches.push(std::mem::take(&mut batch));
            let next = &mut batch.request;
            next.site = base.site.clone();
            next.soft = base.soft;
            next.wait = base.wait;
            scopes = 0;
            bytes = 0;
        }
        scopes += own_scopes;
        bytes += url.len();
        batch.request.urls.push(url);
        batch.positions.push(position);
    }
    batches.push(batch);
    batches
}

impl Batch {
    /// Adds the URL that an error refers to, and how many of `all` purges were `sent` before it.
    pub(super) fn explain(
        &self,
        mut error: anyhow::Error,
        sent: usize,
        all: usize,
    ) -> anyhow::Error {
        let message = error.root_cause().to_string();
        let index = message
            .strip_prefix("urls[")
            .and_then(|rest| rest.split(']').next()?.parse().ok());
        // An error about the site refers to the first URL.
        let is_about_site = message.starts_with("site: ") && self.request.site.is_empty();
        let mut urls = self.request.urls.iter().zip(&self.positions);
        if let Some((url, position)) = index
            .or_else(|| is_about_site.then_some(0))
            .and_then(|index| urls.nth(index))
        {
            let position = position.as_ref().map(|position| format!("{position}: "));
            error = error.context(format!(
                "{}{}",
                position.unwrap_or_default(),
                quote_for_error(url)
            ));
        }
        match sent {
            0 => error,
            _ => error.context(format!("only {sent} of {all} purges were sent")),
        }
    }
}
