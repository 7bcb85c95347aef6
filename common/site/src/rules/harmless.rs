//! The request headers and cookies that a site declares not to be credentials. No I/O.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    access::Access,
    field_error::{FieldError, bounded},
    keys::SHOWN,
    names::Pattern,
};

/// The headers that carry logins by definition.
const LOGIN_HEADERS: [&str; 3] = ["authorization", "proxy-authorization", "cookie"];

/// `[site.harmless]`: request headers and cookies on which no response depends. A request that has only these counts as
/// a guest's. The origin still gets them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[schemars(inline)]
pub struct Harmless {
    /// Headers that are not [credentials](../sites.md#credentials); never `Authorization`, `Cookie`, or the identity of
    /// a `check` rule.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("key" = SHOWN))]
    pub headers: Vec<Pattern>,
    /// Cookies that are not [credentials](../sites.md#credentials); never the session of a `check` rule.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("key" = SHOWN))]
    pub cookies: Vec<Pattern>,
}

impl Harmless {
    /// Checks whether a request header is listed.
    pub fn has_header(&self, name: &str) -> bool {
        (self.headers.iter()).any(|own| own.matches_ignore_case(name.as_bytes()))
    }

    /// Checks whether a cookie is listed.
    pub fn has_cookie(&self, name: &[u8]) -> bool {
        self.cookies.iter().any(|own| own.matches(name))
    }

    /// Refuses the names that are known to carry a login, in HTTP or under these access `rules`.
    pub(crate) fn check(&self, rules: &[Access]) -> Result<(), FieldError> {
        bounded("harmless.headers", &self.headers)?;
        bounded("harmless.cookies", &self.cookies)?;
        let copied = rules.iter().flat_map(|rule| &rule.copy);
        let mut logins = copied.map(String::as_str).chain(LOGIN_HEADERS);
        if let Some(name) = logins.find(|name| self.has_header(name)) {
            let reason = format!(
                "includes {name:?}, which carries a login; list only headers on which no response depends, and \
                 cookies in harmless.cookies"
            );
            return Err(("harmless.headers", reason));
        }
        let remembered = rules.iter().flat_map(|rule| &rule.remember);
        let mut sessions = remembered.flat_map(|remember| &remember.cookies);
        let overlaps = |session: &&Pattern| {
            let mut listed = self.cookies.iter();
            self.has_cookie(session.to_string().as_bytes())
                || listed.any(|own| session.matches(own.to_string().as_bytes()))
        };
        sessions.find(overlaps).map_or(Ok(()), |session| {
            let reason = format!(
                "includes \"{session}\", which is a session in access.remember.cookies; list only cookies on which no \
                 response depends"
            );
            Err(("harmless.cookies", reason))
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::Site;

    #[test]
    fn a_login_cannot_be_declared_harmless() {
        let known = "name = 'a'\nhosts = ['a.test']\norigins = ['http://o']\n\
                     access = [{ action = 'check', service = 'http://s/auth', copy = ['Remote-User'], \
                     remember = { for = '1m', cookies = ['sso_*'] } }]\n";
        for (keys, refused) in [
            ("headers = ['X-Trace-*', 'Build-Id:']", None),
            ("cookies = ['consent=', 'lb_*']", None),
            ("headers = ['Authorization']", Some("\"authorization\"")),
            ("headers = ['cookie']", Some("harmless.cookies")),
            ("headers = ['remote-*']", Some("\"Remote-User\"")),
            ("headers = ['*']", Some("carries a login")),
            ("cookies = ['sso_1']", Some("\"sso_*\"")),
            ("cookies = ['s*']", Some("\"sso_*\"")),
        ] {
            let site: Site = toml::from_str(&format!("{known}[harmless]\n{keys}")).unwrap();
            let error = site.validated().err().map(|error| error.to_string());
            match (error, refused) {
                (Some(error), Some(text)) => assert!(error.contains(text), "{keys}: {error}"),
                (error, _) => assert!(error.is_none() && refused.is_none(), "{keys}: {error:?}"),
            }
        }
    }
}
