//! Who may read the paths of visitors' URLs: administrators and nodes.
//!
//! A path can be a credential, as in a password reset link, and neither its form nor its response shows that. Paths are
//! therefore hidden from everybody else, as a response leaves the API. That covers stored data and older edges too.

use std::sync::Arc;

use axum::{
    Json,
    extract::FromRequestParts,
    http::{Uri, request::Parts},
    response::{IntoResponse as _, Response},
};
use purge::Scope;
use serde::Serialize;
use site::hidden::HIDDEN;
use wire::{
    PurgePage, PurgeStatus, QuarantinedNode, TopResponse, Trust, WarmStatus, top_k::TopNames,
};

use super::{
    ApiError, App,
    authentication::{is_node_with_wrong_clock, sees_secrets},
};
use crate::{
    access::rights::{Caller, Permission},
    doctor::{Problem, Report},
    journal::Entry,
    store::json,
};

/// Whether the caller of a request may read paths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Paths {
    Shown,
    Hidden,
}

impl FromRequestParts<Arc<App>> for Paths {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, ApiError> {
        let caller = Caller::from_request_parts(parts, app).await?;
        let is_admin =
            caller.check(Permission::Admin, false).is_ok() && sees_secrets(&caller, &parts.headers);
        if is_admin || caller.is_node() || is_node_with_wrong_clock(app, parts) {
            Ok(Self::Shown)
        } else {
            Ok(Self::Hidden)
        }
    }
}

impl Paths {
    /// Returns `value` as the caller may read it.
    pub(super) fn apply<T: HidePaths>(self, mut value: T) -> T {
        if self == Self::Hidden {
            value.hide_paths();
        }
        value
    }

    /// Responds with a document that nodes read too. One with placeholders has no MAC, so that no node accepts it.
    pub(super) fn document(
        self,
        app: &App,
        uri: &Uri,
        document: impl HidePaths + Serialize,
    ) -> Response {
        let complete = json(&document);
        let shown = self.apply(document);
        if self == Self::Shown || json(&shown) == complete {
            app.signed_response(uri, complete)
        } else {
            Json(shown).into_response()
        }
    }
}

/// A part of a response that can contain a visitor's URL.
pub(super) trait HidePaths {
    /// Replaces the paths with a placeholder.
    fn hide_paths(&mut self);
}

/// A text is cut where its first path begins, because the end of a path cannot be recognised.
impl HidePaths for String {
    fn hide_paths(&mut self) {
        let starts_path = |at: &usize| {
            let (before, rest) = self.split_at(*at);
            let is_in_scheme =
                before.ends_with(":/") || before.ends_with(':') && rest.starts_with("//");
            !is_in_scheme && !before.ends_with(" HTTP")
        };
        let start = self.match_indices('/').map(|(at, _)| at).find(starts_path);
        if let Some(start) = start {
            self.replace_range(start + 1.., HIDDEN);
        }
    }
}

impl<T: HidePaths> HidePaths for Vec<T> {
    fn hide_paths(&mut self) {
        self.iter_mut().for_each(T::hide_paths);
    }
}

impl HidePaths for TopResponse {
    fn hide_paths(&mut self) {
        for list in [&mut self.urls, &mut self.errors] {
            let mut by_host = TopNames::new(list.len().max(1));
            for share in &mut *list {
                share.name.hide_paths();
                by_host.add(&share.name, share.requests, share.bytes);
            }
            *list = by_host.largest(list.len());
        }
    }
}

impl HidePaths for Scope {
    fn hide_paths(&mut self) {
        match self {
            Self::Url(text) | Self::Prefix(text) | Self::Tag(text) => text.hide_paths(),
            Self::All => {}
        }
    }
}

impl HidePaths for PurgeStatus {
    fn hide_paths(&mut self) {
        self.scopes.hide_paths();
        // An edge names the request that has caused its purge.
        self.by.hide_paths();
    }
}

impl HidePaths for PurgePage {
    fn hide_paths(&mut self) {
        for record in &mut self.records {
            record.purge.scopes.hide_paths();
            record.by.hide_paths();
        }
    }
}

impl HidePaths for WarmStatus {
    fn hide_paths(&mut self) {
        for failure in self.nodes.iter_mut().flat_map(|node| &mut node.failures) {
            failure.url.hide_paths();
            failure.reason.hide_paths();
        }
    }
}

impl HidePaths for Entry {
    fn hide_paths(&mut self) {
        if matches!(&*self.kind, "purge" | "node") {
            let texts = [&mut self.by, &mut self.subject].into_iter();
            texts.chain(&mut self.note).for_each(String::hide_paths);
        }
    }
}

impl HidePaths for QuarantinedNode {
    fn hide_paths(&mut self) {
        self.reason.hide_paths();
    }
}

impl HidePaths for Trust {
    fn hide_paths(&mut self) {
        self.quarantined.hide_paths();
    }
}

/// Only these findings quote requests. The paths in others are files and settings.
impl HidePaths for Problem {
    fn hide_paths(&mut self) {
        match self.id.split('-').next() {
            Some("overload" | "quarantine") => self.what.hide_paths(),
            Some("origin") => self.then.hide_paths(),
            _ => {}
        }
    }
}

impl HidePaths for Report {
    fn hide_paths(&mut self) {
        self.problems.hide_paths();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::Severity;

    #[test]
    fn a_text_is_cut_at_its_first_path() {
        for (text, shown) in [
            ("https://a.test:8443/s/1?b=", "https://a.test:8443/{hidden}"),
            ("404 http://a.test//s", "404 http://a.test/{hidden}"),
            ("a.test/http://s", "a.test/{hidden}"),
            ("edge-1 after POST /a b", "edge-1 after POST /{hidden}"),
            ("use https:// or HTTP/2", "use https:// or HTTP/2"),
        ] {
            assert_eq!(Paths::Hidden.apply(text.to_owned()), shown);
            assert_eq!(Paths::Shown.apply(text.to_owned()), text);
        }
    }

    #[test]
    fn findings_that_quote_requests_lose_their_paths() {
        for (id, what, then) in [
            ("overload-www", "overloaded by /s/SECRET (9%)", ""),
            ("quarantine-a", "sent it for http://a.test/SECRET", ""),
            ("origin-www/o", "", "Denied: arn:aws:s3:::bucket/SECRET."),
        ] {
            let shown = Paths::Hidden.apply(Problem {
                id: id.to_owned(),
                kind: Severity::Warn,
                place: None,
                since: 0,
                what: what.to_owned(),
                then: then.to_owned(),
                href: String::new(),
            });
            assert!(!format!("{shown:?}").contains("SECRET"), "{shown:?}");
        }
    }
}
