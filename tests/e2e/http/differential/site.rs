//! The site configurations that scenarios run behind.

use anyhow::{Result, ensure};
use harness::doubles::origin::ReceivedRequest;

use super::history::{Request, Response};

const PATH_RULES: &str = "
    redirects = '/old /new'
    access = [{ action = 'deny', agents = ['@ai'] }, { action = 'limit', rate = '100000/s' }]
    headers.X-Rule = 'site'
    [[rule]]
    path = '/:run/*'
    rewrite = '/rewritten/:run/:splat'
    request_headers.X-Rule = '{scheme}'
    headers.X-Rule = 'path'
    ttl_max = '365d'";

/// `object_max` of [`Site::SmallObjects`].
pub(super) const OBJECT_BYTES_MAX: usize = 32 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Site {
    Default,
    DefaultTtl,
    /// `ttl`, with the cookie `currency` in the cache key.
    RuleTtl,
    /// `ttl_override`, with a bypass for the cookie `session`.
    TtlOverride,
    /// `query.ignore` and `query.sort`.
    QueryRules,
    SmallObjects,
    PartialMisses,
    /// A rewrite, headers, redirects and a rate limit, none of which changes what is cached.
    PathRules,
    /// `ttl` and `strip_cookies`.
    StripCookies,
    /// Like [`Self::RuleTtl`], with `withhold_cookies` and a bypass for the cookie `session`.
    WithholdCookies,
    /// The origin redirects to a storage server instead of sending a body.
    Redirects,
    /// The same with `ttl_override`, which does not cover the redirect's status.
    RedirectsWithOverride,
    Static,
    Wordpress,
    Nextjs,
    Apt,
    /// The preset's `ttl_max` makes every lifetime zero.
    App,
}

impl Site {
    pub(super) const ALL: [Self; 17] = [
        Self::Default,
        Self::DefaultTtl,
        Self::RuleTtl,
        Self::TtlOverride,
        Self::QueryRules,
        Self::SmallObjects,
        Self::PartialMisses,
        Self::PathRules,
        Self::StripCookies,
        Self::WithholdCookies,
        Self::Redirects,
        Self::RedirectsWithOverride,
        Self::Static,
        Self::Wordpress,
        Self::Nextjs,
        Self::Apt,
        Self::App,
    ];

    /// Returns the site's cache rules as TOML.
    pub(super) fn rules(self) -> String {
        match self {
            Self::Default => String::new(),
            Self::DefaultTtl => "default_ttl = '1h'".into(),
            Self::RuleTtl => "rule = [{ ttl = '1h' }]\nkey.cookies = ['currency']".into(),
            Self::TtlOverride => {
                "rule = [{ ttl_override = '1h' }]\nbypass.cookies = ['session']".into()
            }
            Self::QueryRules => "query = { ignore = ['fbclid'], sort = true }".into(),
            Self::SmallObjects => format!("object_max = '{OBJECT_BYTES_MAX}B'"),
            Self::PartialMisses => "range_miss = 'part'".into(),
            Self::PathRules => PATH_RULES.into(),
            Self::StripCookies => "rule = [{ ttl = '1h', strip_cookies = true }]".into(),
            Self::WithholdCookies => "rule = [{ ttl = '1h', withhold_cookies = true }]
                key.cookies = ['currency']
                bypass.cookies = ['session']"
                .into(),
            Self::Redirects => "follow_redirects = ['127.0.0.1']".into(),
            Self::RedirectsWithOverride => {
                Self::Redirects.rules() + "\nrule = [{ ttl_override = '1h' }]"
            }
            Self::Static | Self::Wordpress | Self::Nextjs | Self::Apt | Self::App => {
                format!("preset = '{self:?}'").to_lowercase()
            }
        }
    }

    /// Checks whether a `ttl` covers the site's 2xx responses.
    pub(super) const fn has_ttl(self) -> bool {
        use Site::{RuleTtl, Static, StripCookies, WithholdCookies, Wordpress};
        matches!(
            self,
            RuleTtl | StripCookies | WithholdCookies | Static | Wordpress
        )
    }

    /// Checks whether a `ttl_override` covers the site's 2xx responses.
    pub(super) const fn has_override(self) -> bool {
        matches!(
            self,
            Self::TtlOverride | Self::RedirectsWithOverride | Self::Apt
        )
    }

    pub(super) const fn follows_redirects(self) -> bool {
        matches!(self, Self::Redirects | Self::RedirectsWithOverride)
    }

    pub(super) const fn has_currency_in_key(self) -> bool {
        matches!(self, Self::RuleTtl | Self::WithholdCookies)
    }

    pub(super) fn bypasses(self, request: &Request) -> bool {
        matches!(self, Self::TtlOverride | Self::WithholdCookies)
            && request.headers.cookie("session").is_some()
    }

    /// Returns a visitor's request without the cookies that the origin must not get.
    pub(super) fn without_removed_cookies(self, mut request: Request) -> Request {
        let withholds =
            self == Self::WithholdCookies && request.method != "POST" && !self.bypasses(&request);
        if self == Self::StripCookies || withholds {
            let currency = request.headers.cookie("currency");
            let kept = currency.filter(|_| self.has_currency_in_key());
            let kept = kept.map(|value| format!("currency={value}"));
            request.headers = request.headers.without(&["cookie"]);
            if let Some(kept) = kept {
                request.headers.set("cookie", kept);
            }
        }
        request
    }
}

/// Returns a request that the origin received, without the changes of [`Site::PathRules`]. Panics if one is missing.
pub(super) fn without_request_rules(seen: &ReceivedRequest) -> ReceivedRequest {
    let mut seen = seen.clone();
    if seen
        .header("x-forwarded-host")
        .is_some_and(|host| host.starts_with("pathrules."))
    {
        assert_eq!(seen.header("x-rule"), Some("http"), "{seen:?}");
        seen.headers.retain(|(name, _)| name != "x-rule");
        let target = seen.target.strip_prefix("/rewritten");
        seen.target = target.expect("the path is rewritten").to_owned();
    }
    seen
}

/// Returns an edge's response without the header that [`Site::PathRules`] adds.
pub(super) fn without_response_rules(mut response: Response) -> Result<Response> {
    let values: Vec<_> = response.headers.list("x-rule").collect();
    ensure!(values == ["path"], "X-Rule is {values:?}");
    response.headers = response.headers.without(&["x-rule"]);
    Ok(response)
}
