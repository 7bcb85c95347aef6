use super::*;

fn site(text: &str) -> Site {
    let seen = "name = 'a'\nhosts = ['a.test']\norigins = ['http://o']\n";
    toml::from_str(&format!("{seen}{text}")).unwrap()
}

/// Returns an access rule that denies the requests that match `lists`.
fn denied(lists: &str) -> String {
    format!("[[access]]\naction = 'deny'\n{lists}")
}

fn gone(what: &str) -> String {
    format!("[[takedown]]\n{what}\nreason = 'r'\nby = 'b'")
}

#[test]
fn site_input_is_normalized() {
    for (input, normalized) in [
        (
            "[bypass]\ncookies = ['session=', 'a, b=']\nheaders = ['X-Preview:']".to_owned(),
            "[bypass]\ncookies = ['session', 'a', 'b']\nheaders = ['X-Preview']".to_owned(),
        ),
        (
            "[bypass]\npaths = ['/a/*', 'b/', '^/c/', 'https://a.test/d', '*']".into(),
            "[bypass]\npaths = ['/a/', '/b/', '/c/', '/d', '/']".into(),
        ),
        (
            "[bypass]\npaths = ['/wp\u{2011}admin/\u{200B}']\ncookies = ['session\u{200B}']".into(),
            "[bypass]\npaths = ['/wp-admin/']\ncookies = ['session']".into(),
        ),
        (
            gone("url = '/fi\u{AD}lms/a.mp4'"),
            gone("url = '/films/a.mp4'"),
        ),
        (
            "[bypass]\ncookies = ['wordpress_logged_in', 'wp-', 'phpsessid', '_', 'PHPSESSID']"
                .into(),
            "[bypass]\ncookies = ['wordpress_logged_in', 'wp-', 'phpsessid', '_', 'PHPSESSID', \
             'wordpress_logged_in*', 'wp-*']"
                .into(),
        ),
        (
            "[query]\nignore = ['utm_', 'ref_']".into(),
            "[query]\nignore = ['utm_', 'ref_', 'utm_*']".into(),
        ),
        (
            "[query]\nonly = ['id, page']".into(),
            "[query]\nonly = ['id', 'page']".into(),
        ),
        (
            "[query]\nonly = ['id page', 'id']".into(),
            "[query]\nonly = ['id page', 'id', 'page']".into(),
        ),
        (
            "[query]\nignore = ['utm_*, page%5B%5D']".into(),
            "[query]\nignore = ['utm_*', 'page[]']".into(),
        ),
        (
            "[key]\nheaders = ['X-Device: ']\ncookies = ['currency=']".into(),
            "[key]\nheaders = ['X-Device']\ncookies = ['currency']".into(),
        ),
        (
            "[[rule]]\npath = '/a/*'\nttl = '1s'".into(),
            "[[rule]]\npath = '/a/'\nttl = '1s'".into(),
        ),
        ("tls = 'Auto'".into(), "tls = 'auto'".into()),
        (
            "[origin_header]\nname = 'X-Secret:'\nvalue = 'a'".into(),
            "[origin_header]\nname = 'X-Secret'\nvalue = 'a'".into(),
        ),
        (denied("methods = ['*']"), denied("")),
        (denied("methods = ['GET', 'all']"), denied("")),
        (
            denied("methods = ['post put']"),
            denied("methods = ['POST', 'PUT']"),
        ),
        (
            denied("methods = ['trace, Track', 'PURGE']"),
            denied("methods = ['TRACE', 'TRACK', 'PURGE']"),
        ),
        (
            denied("methods = ['post, put']"),
            denied("methods = ['POST', 'PUT']"),
        ),
        (
            denied("countries = ['uk', 'el, fr']"),
            denied("countries = ['GB', 'GR', 'FR']"),
        ),
        (
            denied("addresses = ['::ffff:127.0.0.1']"),
            denied("addresses = ['127.0.0.1']"),
        ),
        (
            "[[access]]\naction = 'allow'\npaths = ['/*']\naddresses = ['0.0.0.0/0']".into(),
            "[[access]]\naction = 'allow'\npaths = ['/']\naddresses = ['0.0.0.0/0']".into(),
        ),
        (gone("url = '/films/*'"), gone("prefix = '/films/'")),
        (gone("url = 'http://a.test/b*'"), gone("prefix = '/b'")),
        (gone("url = 'a.test/b'"), gone("url = 'http://a.test/b'")),
        (gone("url = '/b?c#d'"), gone("url = '/b?c'")),
        (gone("url = '/b '"), gone("url = '/b'")),
        (
            "origin_host = 'https://b.test:81/'".into(),
            "origin_host = 'b.test:81'".into(),
        ),
        (gone("prefix = '/films/*'"), gone("prefix = '/films/'")),
    ] {
        let input = site(&input);
        let normalized = site(&normalized);
        let understood = input.validated().unwrap();
        assert_eq!(understood, normalized);
        assert_eq!(input.normalized(), normalized);
        assert_eq!(normalized.validated(), Ok(normalized.clone()));
    }
}

#[test]
fn hosts_are_normalized_and_deduplicated() {
    let mut site = site("");
    site.hosts = [
        "https://WWW.a.test/",
        "www.a.test., *.b.test",
        "www.a.test:80",
    ]
    .map(str::to_owned)
    .to_vec();
    let hosts = site.validated().unwrap().hosts;
    assert_eq!(hosts, ["www.a.test", "*.b.test"]);
}

#[test]
fn a_url_may_have_its_host_in_unicode() {
    let mut site = site(&gone("url = 'https://Bücher.test:443/film'"));
    site.hosts.push("bücher.test".to_owned());
    let normalized = site.validated().unwrap();
    let url = normalized.takedown[0].url.as_deref();
    assert_eq!(url, Some("http://xn--bcher-kva.test/film"));
    assert_eq!(normalized.validated(), Ok(normalized.clone()));
}

#[test]
fn unmatchable_entries_are_rejected_with_a_hint() {
    for (text, field, message) in [
        (
            "[bypass]\ncookies = ['session=abc']".to_owned(),
            "bypass.cookies",
            "write \"session\"",
        ),
        (
            "[bypass]\npaths = ['*.{php,asp}']".into(),
            "bypass.paths",
            "one pattern per entry",
        ),
        (
            "[bypass]\npaths = ['/a?b']".into(),
            "bypass.paths",
            "write \"/a\"",
        ),
        (
            "[bypass]\npaths = ['/a/.*\\.css$']".into(),
            "bypass.paths",
            "not a path pattern",
        ),
        (
            "[bypass]\npaths = ['/a/, /b/']".into(),
            "bypass.paths",
            "an entry of its own",
        ),
        (
            "[bypass]\npaths = ['/a/ /b/']".into(),
            "bypass.paths",
            "an entry of its own",
        ),
        (
            "[bypass]\npaths = ['/a,/b']".into(),
            "bypass.paths",
            "an entry of its own",
        ),
        (
            "[bypass]\npaths = ['/a|/b']".into(),
            "bypass.paths",
            "an entry of its own",
        ),
        (
            "[bypass]\npaths = ['/admin/;']".into(),
            "bypass.paths",
            "write \"/admin/\", or",
        ),
        (
            gone("url = 'https://a.test/a, https://a.test/b'"),
            "takedown.url",
            "an entry of its own",
        ),
        (
            "[bypass]\npaths = ['/user/{page}']".into(),
            "bypass.paths",
            "write \"/user/\", or %7B",
        ),
        (
            "origin_host = '$host'".into(),
            "origin_host",
            "without this key",
        ),
        ("[query]\nignore = ['*a']".into(), "query.ignore", "utm_*"),
        (
            "[key]\nheaders = ['X-*']".into(),
            "key.headers",
            "list them",
        ),
        (
            "[[rule]]\npath = '~ \\.php$'\nttl = '1s'".into(),
            "rule.path",
            "regular expression",
        ),
        (
            denied("countries = ['XX']"),
            "access.countries",
            "nor \"??\"",
        ),
        (
            denied("countries = ['Germany']"),
            "access.countries",
            "\"DE\"",
        ),
        (
            "[[rule]]\nobject_max = 50".into(),
            "rule.object_max",
            "write \"50MiB\"",
        ),
        (denied("methods = ['@']"), "access.methods", "\"POST\""),
        (denied("methods = ['!GET']"), "access.methods", "\"POST\""),
        (
            denied("methods = ['not GET']"),
            "access.methods",
            "\"POST\"",
        ),
        (
            denied("methods = ['DELTE']"),
            "access.methods",
            "\"DELETE\"",
        ),
        (
            denied("methods = ['P*']"),
            "access.methods",
            "\"*\" for all",
        ),
        (
            "[[access]]\naction = 'allow'\naddresses = ['10.0.0.0/8']".into(),
            "access.action",
            "add a final rule",
        ),
        (gone("url = '/a/*/b'"), "takedown.url", "write \"/a/*\""),
        (gone("url = '/a?b=*'"), "takedown.url", "write \"/a\""),
        (
            gone("url = '/a, /b'"),
            "takedown.url",
            "an entry of its own",
        ),
    ] {
        let error = site(&text).validated().unwrap_err();
        assert_eq!(error.field, field, "{text}: {error}");
        assert!(error.reason.contains(message), "{text}: {error}");
    }
    let mut several = site("[bypass]\npaths = ['http://a.test/x']");
    several.hosts.push("b.test".to_owned());
    let error = several.validated().unwrap_err();
    assert!(error.reason.contains("write \"/x\""), "{error}");
    for every in ["_", "any"] {
        several.hosts = vec![every.to_owned()];
        let error = several.validated().unwrap_err();
        assert!(error.reason.contains("write \"*\""), "{error}");
    }
}

#[test]
fn empty_condition_of_an_allow_rule_is_rejected_and_survives_serialization() {
    let conditions = "paths = [] | methods = [] | addresses = [] | countries = [] | hosts = [] | hosts = [''] | agents = [] | \
                      headers = {} | headers = [] | headers.X-Key = ' ' | headers.X-Key = 'hidden'";
    for condition in conditions.split(" | ") {
        let text =
            format!("[[access]]\naction = 'allow'\n{condition}\n[[access]]\naction = 'deny'");
        let error = site(&text).validated().unwrap_err();
        assert!(
            error.reason.contains("matches nobody"),
            "{condition}: {error}"
        );
        let json = serde_json::to_string(&site(&text).normalized()).unwrap();
        let stored: Site = serde_json::from_str(&json).unwrap();
        assert_eq!(stored.check(), Ok(()), "{condition}");
        assert_eq!(stored.access[0].blank_condition(), Some(error.field));
    }
    site(&denied("paths = []")).validated().unwrap();
}

#[test]
fn guessable_secrets_are_rejected_in_new_sites_but_not_in_stored_ones() {
    for (text, field) in [
        (
            "access = [{ action = 'signed', keys = ['KEY='] }]",
            "access.keys",
        ),
        (
            "origin_header = { name = 'X-Key', value = 'hidden' }",
            "origin_header.value",
        ),
        (
            "[[rule]]\norigins = [{ url = 'http://s3.test', s3 = { bucket = 'b', key_id = 'i', secret = 's3.key' } }]",
            "origins.s3.secret",
        ),
    ] {
        assert_eq!(site(text).validated().unwrap_err().field, field);
        assert_eq!(site(text).normalized().check(), Ok(()), "{text}");
    }
}

/// The first preview release accepted these sites, so registries may contain them.
#[test]
fn a_stored_site_stays_valid_with_entries_that_match_nothing() {
    for (text, field) in [
        (
            "[bypass]\ncookies = ['session=abc', 'b=']".to_owned(),
            "bypass.cookies",
        ),
        ("[bypass]\npaths = ['/a/{id}']".into(), "bypass.paths"),
        ("[key]\nheaders = ['X-*']".into(), "key.headers"),
        (denied("countries = ['XX']"), "access.countries"),
        (gone("url = '/a*b'"), "takedown.url"),
    ] {
        let site = site(&text);
        assert_eq!(site.check(), Ok(()), "{text}");
        let normal = site.normalized();
        assert_eq!(normal.check(), Ok(()), "{text}");
        assert_eq!(normal.normalized(), normal, "{text}");
        let fields: Vec<_> = (normal.ineffective_entries().iter())
            .map(|problem| problem.field)
            .collect();
        assert_eq!(fields, [field], "{text}");
    }
    // Splitting the entries would give too many cookie names, so the list stays as it is.
    let long = format!("[bypass]\ncookies = [{}]", "'a, b, c', ".repeat(100));
    assert_eq!(site(&long).normalized(), site(&long));
}
