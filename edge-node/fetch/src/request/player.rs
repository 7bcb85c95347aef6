//! Recognises the requests of video players, and builds their next ones.

use std::ops::Range;

use cache::{
    deliver::range::{self, Ranges},
    key::{self, RELOAD_PREFIX},
    policy::{self, media::MediaFile, validator::single_value},
};
use http::{HeaderValue, header};
use object::key::Key;
use rule_engine::forward;

use super::SiteRequest;
use crate::services::Services;

/// The starts of the request headers that a player sends for one file only.
const OWN_HEADERS: [&str; 3] = ["cache-control", "cmcd-", "pragma"];
/// Maximum size of a segment that is fetched ahead.
const AHEAD_BYTES_MAX: u64 = 64 << 20;

/// Checks whether `target` names a version of a playlist, for which the origin may wait.
pub(crate) fn is_blocking_reload(target: &str) -> bool {
    let query = target.split_once('?').map_or("", |(_, query)| query);
    query
        .split('&')
        .any(|parameter| parameter.starts_with("_HLS_msn="))
}

impl SiteRequest {
    /// Returns the key that all versions of the requested playlist have in common.
    pub(crate) fn playlist_key(&self) -> Key {
        let Some((path, query)) = self.target().split_once('?') else {
            return self.object.key;
        };
        let parameters = query.split('&');
        let kept =
            Vec::from_iter(parameters.filter(|parameter| !parameter.starts_with(RELOAD_PREFIX)));
        let separator = if kept.is_empty() { "" } else { "?" };
        let target = [path, separator, &kept.join("&")].concat();
        let site = &self.site().name;
        key::key(
            site,
            self.host_in_key(),
            &target,
            &self.head.headers,
            &self.site.key,
        )
    }

    /// Returns the key of the folder that holds `target` on the request's host.
    pub(crate) fn folder_key(&self, target: &str) -> Key {
        let path = target.split_once('?').map_or(target, |(path, _)| path);
        let folder = path.rsplit_once('/').map_or(path, |(folder, _)| folder);
        Key::of(&[self.object.host.as_bytes(), folder.as_bytes()])
    }

    /// Returns the maximum size of a body that this request stores.
    pub(crate) fn stored_bytes_max(&self) -> u64 {
        if self.is_prefetch() && MediaFile::of(self.target()).is_some() {
            AHEAD_BYTES_MAX
        } else {
            u64::MAX
        }
    }

    /// Returns the requested range, if there is exactly one. An open range ends at `u64::MAX`.
    pub(crate) fn single_range(&self) -> Option<Range<u64>> {
        let value = single_value(&self.head.headers, &header::RANGE)?;
        match range::parse(value.as_bytes(), u64::MAX) {
            Ranges::One(range) => Some(range),
            _ => None,
        }
    }

    /// Returns the request for `target` that the same player would send; `None` unless it is anonymous. With `is_range`,
    /// it is for the file's own bytes, without compression.
    pub(crate) fn as_player(
        &self,
        services: &Services,
        target: &str,
        is_range: bool,
    ) -> Option<Self> {
        if !self.is_anonymous() {
            return None;
        }
        let mut headers = self.head.headers.clone();
        forward::make_whole(&mut headers);
        policy::headers::remove(&mut headers, |name| {
            OWN_HEADERS.iter().any(|own| name.as_str().starts_with(own))
        });
        if is_range {
            headers.insert(
                header::ACCEPT_ENCODING,
                HeaderValue::from_static("identity"),
            );
        }
        self.on_same_host(self.client.visitor.address, services, target, headers)
    }
}
