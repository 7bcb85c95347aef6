//! Requests that have the same cache key, but do not share every response: those with [`credentials`], and those with
//! another [spelling](cache::key::spelling) of the URL.
//!
//! A response that is not stored for one of these reasons says nothing about other requests. So each group
//! has its own hit-for-pass marker, and all other requests are still coalesced.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use cache::{
    Cache, FillOutcome,
    headers::cookie,
    key::spelling::SpelledUrl,
    policy::{
        UnstorableReason, credentials,
        media::{Mark, MediaFile},
    },
};
use http::{HeaderMap, Response, header};
use object::key::Key;
use upstream::origin::OriginBody;
use wire::CredentialName;

use super::{SiteRequest, miss::Miss, player::is_blocking_reload};

/// Maximum number of a request's credentials that are named to the owner, and the maximum length of a name.
const NAMED_MAX: usize = 8;
const NAME_BYTES_MAX: usize = 64;

/// A group of requests with its own hit-for-pass marker.
#[derive(Clone, Copy)]
enum Group {
    Credentials = 1,
    OtherSpellings = 2,
    /// Like [`Self::Credentials`], for a file: a guest's copy at another edge would serve these requests too.
    CredentialsForFile = 3,
    /// The requests for all versions of a playlist.
    Reloads = 4,
    Authorized = 5,
    /// The requests for ranges of a file whose slices need a [confirmation](crate::Confirmation).
    ConfirmedRanges = 6,
}

impl SiteRequest {
    /// Returns the request URL as the client spelled it.
    pub(crate) fn spelled_url(&self) -> SpelledUrl<'_> {
        SpelledUrl {
            scheme: self.client.visitor.scheme,
            host: &self.client.visitor.host,
            target: self.target(),
            rules: &self.site.key,
        }
    }

    /// Returns the request's first credentials by name, with each cookie by itself. Names are visitors' text, so only
    /// short and plain ones count.
    pub(crate) fn named_credentials(&self) -> Vec<CredentialName> {
        let is_plain = |name: &&str| {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
            (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
        };
        let has_cookies = self.credential_names().any(|name| name == header::COOKIE);
        let cookies = self
            .site
            .key
            .unkeyed_cookies(&self.head.headers)
            .filter(|_| has_cookies);
        let cookies = cookies
            .filter_map(|(name, _)| str::from_utf8(name).ok())
            .filter(is_plain);
        let headers = self
            .credential_names()
            .filter(|name| *name != header::COOKIE)
            .filter(is_plain);
        let cookies = cookies.map(|name| CredentialName::Cookie(name.to_owned()));
        let all = headers
            .map(|name| CredentialName::Header(name.to_owned()))
            .chain(cookies);
        all.take(NAMED_MAX).collect()
    }

    /// Returns a hash that differs between visitors: that of the address and the credentials.
    pub(crate) fn visitor_hash(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.client.visitor.address.hash(&mut hasher);
        let headers = &self.head.headers;
        for name in self
            .credential_names()
            .filter(|name| *name != header::COOKIE)
        {
            headers.get(name).hash(&mut hasher);
        }
        self.site
            .key
            .unkeyed_cookies(headers)
            .for_each(|cookie| cookie.hash(&mut hasher));
        hasher.finish()
    }

    /// Checks whether the origin gets nothing by which it could recognise a member, not even in the cache key.
    pub(crate) fn is_anonymous(&self) -> bool {
        let key = self.site.whole_key.as_ref().unwrap_or(&self.site.key);
        let headers = &self.head.headers;
        !self.is_authorized()
            && self.client.login.is_none()
            && credentials::has_only_page_cookies(headers, key)
            && credentials::for_static_file(headers, key, &self.rules)
                .next()
                .is_none()
    }

    /// Checks whether the origin may admit this request now, and refuse the same one later.
    pub(crate) fn may_expire(&self) -> bool {
        self.is_authorized() || self.has_credentials() || self.spelled_url().has_opaque_query()
    }

    pub(crate) fn has_credentials(&self) -> bool {
        self.credential_names().next().is_some()
    }

    /// Makes `headers`, which derive from this request's, those of a guest.
    pub(crate) fn remove_credentials(&self, headers: &mut HeaderMap) {
        for name in self.credential_names() {
            if name == header::COOKIE {
                cookie::retain(headers, |name| self.site.key.has_cookie(name));
            } else {
                headers.remove(name);
            }
        }
    }

    pub(super) fn credential_names(&self) -> impl Iterator<Item = &str> {
        let find = || self.site.credentials(&self.rules, &self.head.headers);
        self.credential_names
            .get_or_init(find)
            .iter()
            .map(String::as_str)
    }

    /// Starts hit-for-pass for the request's group, if the `reason` for not storing a response concerns only that
    /// group. Returns whether it did.
    pub(crate) fn start_group_pass(
        &self,
        cache: &Cache,
        miss: &Miss,
        reason: UnstorableReason,
        response: &Response<OriginBody>,
    ) -> bool {
        let group = match reason {
            // Keep coalescing requests while the origin returns errors, to limit its load.
            _ if response.status().is_server_error() => return false,
            UnstorableReason::Spelling => Group::OtherSpellings,
            _ if self.is_authorized()
                && response.status().is_success()
                && reason != UnstorableReason::RequestNoStore =>
            {
                Group::Authorized
            }
            UnstorableReason::Credentials => Group::Credentials,
            _ if !reason.is_persistent() => return false,
            _ if miss.may_be_personalized(self) => Group::Credentials,
            // One visitor's invalid credentials must not end the coalescing of the others.
            _ if self.has_credentials() && !response.status().is_client_error() => {
                Group::Credentials
            }
            _ => return false,
        };
        cache.start_hit_for_pass(self.marker(group));
        if reason == UnstorableReason::Credentials && credentials::has_file_type(response.headers())
        {
            cache.start_hit_for_pass(self.marker(Group::CredentialsForFile));
        }
        true
    }

    /// Checks whether the request belongs to a group for which its key is hit-for-pass.
    pub(crate) fn is_in_passing_group(&self, cache: &Cache) -> bool {
        let passes = |group| cache.is_hit_for_pass(self.marker(group));
        passes(Group::Credentials) && self.has_credentials()
            || self.is_authorized() && passes(Group::Authorized)
            || passes(Group::OtherSpellings) && !self.spelled_url().is_normal()
    }

    /// Checks whether a request in a passing group should still look for a guest's copy at other edges.
    pub(crate) fn may_be_public_file(&self, cache: &Cache) -> bool {
        cache.is_hit_for_pass(self.marker(Group::CredentialsForFile))
    }

    /// Checks whether the request's key is hit-for-pass for some group, but not for this request.
    pub(crate) fn is_outside_passing_group(&self, cache: &Cache) -> bool {
        let mut groups = [Group::Credentials, Group::OtherSpellings, Group::Authorized].into_iter();
        groups.any(|group| cache.is_hit_for_pass(self.marker(group)))
            && !self.is_in_passing_group(cache)
    }

    /// Records the `outcome` of a fill, if the request is for a playlist. Each blocking reload has a new URL, so the
    /// hit-for-pass marker of its key would come too late.
    pub(crate) fn record_reload(&self, cache: &Cache, outcome: &FillOutcome) {
        if !self.is_reload() {
            return;
        }
        match outcome {
            FillOutcome::Shared(entry) | FillOutcome::Refreshed(entry)
                if entry.head.freshness.is_shareable() =>
            {
                cache.stop_hit_for_pass(self.reload_marker());
            }
            FillOutcome::Shared(entry) if Mark::of(&entry.head.headers).is_some() => {
                cache.start_hit_for_pass(self.reload_marker())
            }
            FillOutcome::NotShared
                if is_blocking_reload(self.target()) && !self.has_credentials() =>
            {
                cache.start_hit_for_pass(self.reload_marker())
            }
            _ => {}
        }
    }

    /// Checks whether the request is for a live playlist whose last version could not be shared.
    pub(crate) fn is_unshared_reload(&self, cache: &Cache) -> bool {
        self.is_reload() && cache.is_hit_for_pass(self.reload_marker())
    }

    /// Returns the key that is marked as cacheable while ranges of the file need a confirmation.
    pub(crate) fn confirmed_ranges_marker(&self) -> Key {
        self.marker(Group::ConfirmedRanges)
    }

    fn is_reload(&self) -> bool {
        MediaFile::of(self.target()) == Some(MediaFile::Playlist)
            || is_blocking_reload(self.target())
    }

    fn reload_marker(&self) -> Key {
        Key(self.playlist_key().0 ^ Group::Reloads as u128)
    }

    /// Returns the key of a group's hit-for-pass marker. Cache keys are hashes, so it does not collide with a URL's
    /// key.
    fn marker(&self, group: Group) -> Key {
        Key(self.object.key.0 ^ group as u128)
    }
}
