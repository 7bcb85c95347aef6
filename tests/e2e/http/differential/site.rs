//! The site configurations that scenarios run behind.

use anyhow::{Result, ensure};
use harness::doubles::origin::ReceivedRequest;

use super::history::Response;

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
}

impl Site {
    pub(super) const ALL: [Self; 8] = [
        Self::Default,
        Self::DefaultTtl,
        Self::RuleTtl,
        Self::TtlOverride,
        Self::QueryRules,
        Self::SmallObjects,
        Self::PartialMisses,
        Self::PathRules,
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
        }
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
