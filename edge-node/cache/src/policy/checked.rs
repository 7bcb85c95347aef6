//! Responses that an earlier release may have stored for the wrong visitors, or for too long.
//!
//! This release adds the [`MARK`] to every response that it stores. As a header, the mark is signed with the object, and
//! earlier releases pass it on.

use std::sync::LazyLock;

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};

use super::{
    Basis, Freshness, Rules,
    credentials::{has_explicit_lifetime, has_file_type, is_credential, is_listed, is_static_file},
    headers::FALLBACK,
    targeted::GoverningDirectives,
    validator::has_validator,
};
use crate::{
    headers::{HeaderLines, NameList, members},
    key::KeyRules,
};

/// The header that names the rules under which a response was stored. Visitors do not get it.
pub static MARK: HeaderName = HeaderName::from_static("cdn-checked");
/// The value of the [`MARK`]. Releases up to 0.2.0 set none, later builds of 0.2.0 set 1, 0.3.0 sets 2, and 0.4.0 sets 3,
/// all only if the response has no explicit lifetime.
pub(crate) const MARK_VALUE: &str = "4";

/// Response headers that say nothing about a visitor.
static IMPERSONAL: LazyLock<NameList> =
    LazyLock::new(|| NameList::parse(include_str!("../../data/impersonal-headers.txt")));

/// The possible fault of a response that lacks the current mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// The response may have been made for another visitor.
    Content,
    /// The response is a static file that the origin may not give to every guest. A revalidation settles that.
    Permission,
}

/// Adds the current mark to a response that is about to be stored.
pub fn mark(headers: &mut HeaderMap) {
    headers.insert(&MARK, HeaderValue::from_static(MARK_VALUE));
}

/// Checks whether this release or a later one has stored a response.
pub fn is_marked(headers: &impl HeaderLines) -> bool {
    earlier_mark(headers).is_none()
}

/// Returns the mark of the earlier release that stored a response, which is 0 if it set none.
fn earlier_mark(headers: &impl HeaderLines) -> Option<u8> {
    match headers.lines(&MARK).next() {
        None => Some(0),
        Some([digit @ b'1'..=b'3']) => Some(digit - b'0'),
        Some(_) => None,
    }
}

/// Returns what may be wrong with a stored response; `None` if it has the mark, or needs none.
pub fn doubt(
    freshness: &Freshness,
    status: StatusCode,
    headers: &impl HeaderLines,
    rules: &Rules,
) -> Option<Doubt> {
    let mark = earlier_mark(headers)?;
    let lacks_lifetime = !has_explicit_lifetime(freshness, rules);
    let may_be_private = is_wrong_in_0_4(freshness, headers, rules)
        || !lacks_lifetime && may_be_substitute(status, headers, rules)
        || mark < 2 && is_wrong_in_0_2(freshness, headers, rules)
        || mark < 1 && lacks_lifetime;
    if may_be_private && rules.forwards_credentials {
        Some(Doubt::Content)
    } else if !lacks_lifetime || mark == 3 {
        None
    } else if is_static_file(status, headers, rules) || !rules.forwards_credentials {
        Some(Doubt::Permission)
    } else {
        Some(Doubt::Content)
    }
}

/// Checks whether a response may be wrong under the rules of 0.4.0, which all earlier releases share.
fn is_wrong_in_0_4(freshness: &Freshness, headers: &impl HeaderLines, rules: &Rules) -> bool {
    if !freshness.is_shareable()
        || freshness.lifetime > rules.ttl_max
        || rules.may_ignore_signatures
        || rules.has_sign_on && freshness.basis == Basis::Rule
        || GoverningDirectives::of(headers, &rules.targets)
            .directives
            .private
    {
        return true;
    }
    if !has_validator(headers) && !headers.has(&header::CONTENT_LENGTH) {
        // Any response to a HEAD may have renewed it.
        return true;
    }
    if has_explicit_lifetime(freshness, rules) {
        // The 304 for a request with credentials may have added headers.
        let is_impersonal = |name: &[u8]| is_listed(name, IMPERSONAL.candidates(name));
        has_validator(headers) && !headers.line_names().all(is_impersonal)
    } else {
        let name = header::VARY;
        let varied = headers.lines(&name).flat_map(members);
        let mut varied = varied.filter_map(|name| str::from_utf8(name).ok());
        varied.any(|name| is_credential(name, &KeyRules::default()))
    }
}

/// Checks whether a response may replace a 404 that only some visitors get.
fn may_be_substitute(status: StatusCode, headers: &impl HeaderLines, rules: &Rules) -> bool {
    headers.has(&FALLBACK)
        || rules.replaces_not_found && (status.is_redirection() || !has_file_type(headers))
}

/// Checks whether the builds that set the mark 1 may have stored a response for the wrong visitors.
fn is_wrong_in_0_2(freshness: &Freshness, headers: &impl HeaderLines, rules: &Rules) -> bool {
    let directives = || GoverningDirectives::of(headers, &rules.targets).directives;
    let has_window =
        !freshness.stale_while_revalidate.is_zero() || !freshness.explicit_window().is_zero();
    let is_overridden_login = freshness.basis == Basis::Rule
        && (freshness.must_revalidate || has_window && directives().s_maxage.is_some());
    rules.has_loopback_twin || is_overridden_login
}
