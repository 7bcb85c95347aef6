//! Responses that an earlier release may have stored for the wrong visitors, or for too long.
//!
//! This release adds the [`MARK`] to every response of such a kind. As a header, the mark is signed with the object, and
//! earlier releases pass it on.

use http::{HeaderName, StatusCode};

use super::{
    Basis, Freshness, Rules,
    credentials::{is_guess, is_static_file, may_be_personal},
    targeted::GoverningDirectives,
};
use crate::headers::HeaderLines;

/// The header that names the rules under which a response was stored. Visitors do not get it.
pub static MARK: HeaderName = HeaderName::from_static("cdn-checked");
/// The value of the [`MARK`]. Releases up to 0.2.0 set none, later builds of 0.2.0 set 1, and 0.3.0 sets 2.
pub const MARK_VALUE: &str = "3";

/// The possible fault of a response that lacks the current mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// The response may have been made for another visitor.
    Content,
    /// The response is a static file that the origin may not give to every guest. A revalidation settles that.
    Permission,
}

/// Returns what may be wrong with a stored response; `None` if it has the mark, or needs none.
pub fn doubt(
    freshness: &Freshness,
    status: StatusCode,
    headers: &impl HeaderLines,
    rules: &Rules,
) -> Option<Doubt> {
    let lacks_lifetime = is_guess(freshness, rules) || !freshness.is_shareable();
    let may_be_private = match headers.lines(&MARK).next() {
        None => lacks_lifetime || is_wrong_in_0_2(freshness, headers, rules),
        Some(b"1") => is_wrong_in_0_2(freshness, headers, rules),
        Some(b"2") => false,
        Some(_) => return None,
    };
    if may_be_private && rules.forwards_credentials {
        Some(Doubt::Content)
    } else if !lacks_lifetime {
        None
    } else if is_static_file(status, headers, rules) || !rules.forwards_credentials {
        Some(Doubt::Permission)
    } else {
        Some(Doubt::Content)
    }
}

/// Checks whether the builds that set the mark 1 may have stored a response for the wrong visitors.
fn is_wrong_in_0_2(freshness: &Freshness, headers: &impl HeaderLines, rules: &Rules) -> bool {
    let directives = || GoverningDirectives::of(headers, &rules.targets).directives;
    let has_window =
        !freshness.stale_while_revalidate.is_zero() || !freshness.explicit_window().is_zero();
    let is_overridden_login = freshness.basis == Basis::Rule
        && (rules.has_sign_on
            || freshness.must_revalidate
            || has_window && directives().s_maxage.is_some());
    let passed_for_public = || {
        let own = directives();
        own.s_maxage
            .or(own.stale_while_revalidate)
            .or(own.stale_if_error)
            .is_some()
    };
    rules.has_loopback_twin
        || is_overridden_login
        || may_be_personal(freshness, headers, rules) && passed_for_public()
}
