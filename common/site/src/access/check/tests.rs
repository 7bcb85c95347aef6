use crate::{
    Site,
    keys::{CHECKS_SINCE, newest_generation},
};

const SERVICE: &str = "service = 'http://10.0.0.9:4180/oauth2/auth'";
const CROWDSEC: &str = "service = 'http://10.0.0.9:7422'\nprotocol = 'crowdsec'";
const KEY: &str = "keys = ['Zm9vYmFyYmF6cXV4MDEyMzQ1Njc4OQ']";

fn site(keys: &str) -> Site {
    let site = "name = 'a'\nhosts = ['a.example']\norigins = ['http://10.0.0.1']";
    toml::from_str(&format!("{site}\n[[access]]\naction = 'check'\n{keys}")).unwrap()
}

#[test]
fn keys_that_cannot_work_or_are_not_safe_are_refused() {
    #[rustfmt::skip]
    let cases = [
        ("", "", "access.service", "required"),
        ("service = 'ftp://a/b'", "", "access.service", "http://"),
        ("service = 'http://user:password@a/b'", "", "access.service", "credentials"),
        ("service = 'http://a:99999/b'", "", "access.service", "port"),
        ("service = 'http://a/b c'", "", "access.service", "not a URL"),
        ("service = '4180'", "", "access.service", "only a port"),
        ("service = { url = 'http://a/b', backup = true }", "", "access.service", "takes only"),
        (SERVICE, "copy = ['Cookie']", "access.copy", "identity"),
        (SERVICE, "copy = ['Content-Length']", "access.copy", "identity"),
        (SERVICE, "copy = ['X-Forwarded-For']", "access.copy", "identity"),
        (SERVICE, "copy = ['Remote-*']", "access.copy", "exact names"),
        (SERVICE, "copy = ['Remote-User']\non_error = 'allow'", "access.on_error", "identity"),
        (SERVICE, "copy = ['Remote-User']\ncount = 'misses'", "access.copy", "remove `count`"),
        (SERVICE, "sign_in = '/in'\ncount = 'misses'", "access.sign_in", "remove `count`"),
        (SERVICE, "remember = { for = '1s' }\ncount = 'misses'", "access.remember", "remove `count`"),
        (SERVICE, "remember = { for = '0s' }", "access.remember.for", "over 0s"),
        (SERVICE, "remember = { for = '2d' }", "access.remember.for", "at most 1d"),
        (SERVICE, "copy = ['Groups']\n[[access]]\naction = 'deny'\nheaders.groups = 'x'", "access.headers", "never sees"),
        (SERVICE, "timeout = '0s'", "access.timeout", "over 0s"),
        (SERVICE, "sign_in = 'oauth2/start'", "access.sign_in", "a path"),
        (SERVICE, "sign_in = '/start?rd=$request_uri'", "access.sign_in", "{url}"),
        (SERVICE, KEY, "access.keys", "crowdsec"),
        (SERVICE, "body_max = '1KiB'", "access.body_max", "crowdsec"),
        (SERVICE, "rate = '1/s'", "access.rate", "limit"),
        (CROWDSEC, "", "access.keys", "cscli"),
        (CROWDSEC, &format!("{KEY}\ncopy = ['Remote-User']"), "access.copy", "forward"),
        (CROWDSEC, &format!("{KEY}\nbody_max = '2MiB'"), "access.body_max", "1MiB"),
    ];
    for (service, keys, field, reason) in cases {
        let error = site(&format!("{service}\n{keys}")).validated().unwrap_err();
        assert_eq!(error.field, field, "{service} {keys}: {error}");
        assert!(error.reason.contains(reason), "{service} {keys}: {error}");
    }
}

#[test]
fn services_and_names_are_normalized() {
    let keys =
        "service = '\"Auth.Example:9091/API/verify?rd=A\"'\ncopy = ['Remote-User, Remote-Groups']";
    let rule = site(keys).validated().unwrap().access.remove(0);
    let service = rule.service.unwrap();
    assert_eq!(service.url, "http://Auth.Example:9091/API/verify?rd=A");
    assert_eq!(service.name(), "http://Auth.Example:9091/API/verify");
    assert_eq!(rule.copy, ["Remote-User", "Remote-Groups"]);
}

#[test]
fn the_sign_in_page_gets_the_way_back() {
    for (page, expected) in [
        ("/start", "/start?rd=%2Fa%3Fb%3D1%26c"),
        ("/start?x=1", "/start?x=1&rd=%2Fa%3Fb%3D1%26c"),
        ("/start?rd=/", "/start?rd=/"),
        ("/start?redir={url}", "/start?redir=%2Fa%3Fb%3D1%26c"),
        (
            "https://auth.example/",
            "https://auth.example/?rd=https%3A%2F%2Fa.example%2Fa%3Fb%3D1%26c",
        ),
    ] {
        let site = site(&format!("{SERVICE}\nsign_in = '{page}'"));
        let rule = &site.validated().unwrap().access[0];
        let url = rule.sign_in_url("https://a.example", "/a?b=1&c");
        assert_eq!(url.unwrap(), expected);
    }
}

#[test]
fn rules_that_protect_less_than_they_seem_to_get_a_warning() {
    #[rustfmt::skip]
    let cases = [
        (format!("{CROWDSEC}\n{KEY}\ncount = 'misses'"), Some("does not check cache hits")),
        (format!("{SERVICE}\non_error = 'allow'"), Some("open to everybody")),
        (format!("{SERVICE}\nsign_in = '/oauth2/start'"), Some("its own sign-in page")),
        (format!("{SERVICE}\nsign_in = 'https://a.example/in?x'"), Some("its own sign-in page")),
        (format!("{SERVICE}\nsign_in = '/oauth2/start'\npaths = ['/private/']"), None),
        (format!("{SERVICE}\nsign_in = 'https://auth.example/'"), None),
        (format!("{CROWDSEC}\n{KEY}\non_error = 'allow'"), None),
    ];
    for (keys, expected) in cases {
        match (&site(&keys).validated().unwrap().warnings()[..], expected) {
            ([warning], Some(expected)) => assert!(warning.contains(expected), "{warning}"),
            (warnings, expected) => assert!(warnings.is_empty() && expected.is_none(), "{keys}"),
        }
    }
}

#[test]
fn older_nodes_get_a_site_that_denies_everything() {
    let site = site(SERVICE);
    assert_eq!(site.required_key(newest_generation()), None);
    for generation in 1..CHECKS_SINCE {
        let older: Site = serde_json::from_slice(&site.json_for(generation).unwrap()).unwrap();
        assert_eq!(
            older.access[0].describe(),
            "every request is denied with 403"
        );
    }
}

#[test]
fn the_query_of_a_service_needs_a_token_to_read() {
    let site = site("service = 'http://10.0.0.9/auth?token=s3cret'").hidden();
    assert!(!serde_json::to_string(&site).unwrap().contains("s3cret"));
    assert!(site.validated().unwrap_err().reason.contains("hides"));
}
