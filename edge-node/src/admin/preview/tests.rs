//! Harmful and harmless changes, replayed on the traffic of a small site.

use metrics::RequestOutcome;
use rule_engine::public_endpoints::{PublicEndpoints, PublicEndpointsParts};
use site::{SiteMap, SiteSet, privacy::ClientAddress};
use wire::{Preview, Severity};

use super::*;
use crate::telemetry::records::recent::{Sample, Weighted};

const CHROME: &str = "Mozilla/5.0 (X11) AppleWebKit/537.36 Chrome/130.0 Safari/537.36";
const HTML: (&str, &str) = ("content-type", "text/html");
const PRIVATE: (&str, &str) = ("cache-control", "private");

/// Returns a request for each second: of a guest and a member with Chrome, git, a feed reader, and a scraper that sends
/// nine in ten.
fn traffic() -> Vec<Sample> {
    let chrome = ("user-agent", CHROME);
    let member = [chrome, ("cookie", "session=1"), ("x-api-key", "1")];
    let git = [("user-agent", "git/2.39"), ("authorization", "Basic eA==")];
    let css = [
        ("content-type", "text/css"),
        ("cache-control", "max-age=60"),
    ];
    let api = [
        ("content-type", "application/json"),
        ("access-control-allow-origin", "*"),
    ];
    let mut samples = vec![
        Sample::example("GET", "/", &[chrome], &[HTML]),
        Sample::example(
            "GET",
            "/?p=1&utm_source=a",
            &[chrome],
            &[HTML, ("cache-control", "max-age=60")],
        ),
        Sample {
            outcome: RequestOutcome::Hit,
            ..Sample::example("GET", "/assets/a.css?v=1", &[chrome], &css)
        },
        Sample::example("GET", "/", &member, &[HTML, PRIVATE]),
        Sample::example("GET", "/account", &member, &[HTML]),
        Sample {
            status: 302,
            ..Sample::example(
                "POST",
                "/login",
                &member,
                &[("set-cookie", "a=1"), ("location", "/")],
            )
        },
        Sample::example(
            "GET",
            "/api/a",
            &[chrome, ("origin", "http://b.test")],
            &api,
        ),
        Sample::example("POST", "/repo/git-upload-pack", &git, &[]),
        Sample::example("GET", "/feed", &[("user-agent", "Miniflux/2.2")], &[]),
    ];
    samples.extend((0..81).map(|n| Sample {
        address: Some([198, 51, 100, 7].into()),
        ..Sample::example(
            "GET",
            &format!("/posts/{n}"),
            &[("user-agent", "python-requests/2")],
            &[HTML],
        )
    }));
    for (sample, second) in samples.iter_mut().zip(1..) {
        sample.at_ms = second * 1_000;
    }
    samples
}

fn site(keys: &str) -> Site {
    let mut table: toml::Table = "name = 'www'\nhosts = ['a.test']\norigins = ['http://192.0.2.9']"
        .parse()
        .unwrap();
    table.extend(keys.parse::<toml::Table>().unwrap());
    table.try_into::<Site>().unwrap().validated().unwrap()
}

fn compare(before: &str, after: &str, samples: Vec<Sample>) -> Comparison {
    let set = SiteSet {
        version: 1,
        sites: vec![site(before)],
    };
    let current = Sites::default().updated(SiteMap::new(&set).unwrap(), true, None);
    let mut draft = SiteDraft {
        sites: vec![site(after)],
        ..SiteDraft::default()
    };
    let current = after_maintenance(&mut draft, Arc::new(current), true).unwrap();
    let versions = Versions {
        draft: Arc::new(apply(&draft, &current, true).unwrap()),
        current,
        endpoints: PublicEndpoints::new(PublicEndpointsParts::default()),
        certificates: Vec::new(),
    };
    let weighted = samples.into_iter().map(|sample| Weighted {
        sample: Arc::new(sample),
        weight: 1,
    });
    Comparison::of(&versions, weighted.collect(), || true)
}

fn preview(before: &str, after: &str, samples: Vec<Sample>) -> Preview {
    let mut previews = compare(before, after, samples).report.into_previews();
    previews.remove("www").unwrap()
}

#[test]
fn harmful_changes_are_named_with_their_result() {
    let overrides = "rule = [{ path = '/', ttl_override = '1h' }]";
    let bypassing = format!("{overrides}\nbypass = {{ cookies = ['session'] }}");
    #[rustfmt::skip]
    let changes = [
        ("", "access = [{ action = 'deny', agents = ['Safari'] }]", "7 of 90 recent requests would get 403 from access rule 1, such as GET http://a.test/ from Chrome"),
        ("", "access = [{ action = 'deny', agents = ['git'] }]", "from git"),
        ("", "access = [{ action = 'deny', query = { v = true } }]", "1 of 90"),
        ("", "access = [{ action = 'deny', methods = ['POST'] }]", "2 of 90"),
        ("", "access = [{ action = 'deny', paths = ['/posts/'] }]", "from python-requests"),
        ("", "access = [{ action = 'deny', addresses = ['192.0.0.0/8'] }]", "9 of 90"),
        ("", "access = [{ action = 'deny', countries = ['??'] }]", "from Miniflux"),
        ("", "access = [{ action = 'allow', headers = { x-api-key = 'a' } }, { action = 'deny' }]", "87 of 90"),
        ("", "access = [{ action = 'challenge' }]", "2 of 90 recent requests would get 403 and a challenge"),
        ("", "access = [{ action = 'challenge', paths = ['/assets/'] }]", "a challenge that they cannot solve"),
        ("", "access = [{ action = 'limit', rate = '5/m' }]", "4 of 90 recent requests would get 429"),
        ("", "access = [{ action = 'signed', paths = ['/assets/'], keys = ['0123456789abcdef0123456789abcdef'] }]", "signed link"),
        ("access = [{ action = 'signed', paths = ['/assets/'], keys = ['0123456789abcdef0123456789abcdef'] }]", "", "no longer need"),
        ("", "hosts = ['b.test']", "90 of 90 recent requests would get 421"),
        ("", "http = 'refuse'", "plain HTTP is refused"),
        ("", "http = 'redirect'", "does not serve for their host"),
        ("", "maintenance = { except = [] }", "503"),
        ("", "takedown = [{ prefix = '/assets/', reason = 'a', by = 'b' }]", "451"),
        ("", "redirects = '/login /sign-in 301'", "lose their method and body"),
        ("", "first_byte_timeout = '10ms'", "504"),
        ("", overrides, "be cached for everybody"),
        ("", overrides, "a guest's cached page"),
        (&bypassing, overrides, "a guest's cached page"),
        ("", "query = { ignore = ['*'] }", "their parameter p says"),
        ("", "rule = [{ path = '/', strip_cookies = true }]", "without their cookie header"),
        ("", "privacy = { cookies = false }", "without their cookie header"),
        ("", "request_headers = { Authorization = false }", "without their authorization header"),
        ("", "headers = { Set-Cookie = false }", "without its set-cookie header"),
        ("", "headers = { Content-Type = 'text/html' }", "text/css labelled as text/html"),
        ("", "headers = { Cache-Control = 'public, max-age=600' }", "stay in browsers"),
        ("", "cors = ['http://c.test']", "CORS"),
        ("", "headers = { X-Robots-Tag = 'noindex' }", "search engines"),
        ("maintenance = { except = [] }", "maintenance = { except = [] }\nhosts = ['a.test']\nhttp = 'refuse'", "plain HTTP is refused"),
    ];
    for (before, after, expected) in changes {
        let preview = preview(before, after, traffic());
        let mut warnings = preview.warnings();
        assert!(
            warnings.any(|text| text.contains(expected)),
            "{after}: {preview:#?}"
        );
    }
}

#[test]
fn harmless_changes_get_no_warning() {
    #[rustfmt::skip]
    let changes = [
        ("access = [{ action = 'deny', agents = ['python-requests'] }]", 81),
        ("access = [{ action = 'deny', addresses = ['198.51.100.0/24'] }]", 81),
        ("access = [{ action = 'limit', rate = '10/10m' }]", 70),
        ("access = [{ action = 'deny', agents = ['@ai'] }, { action = 'deny', paths = ['/.env'] }]", 0),
        ("access = [{ action = 'challenge', paths = ['/account'] }]", 1),
        ("redirects = '/feed /feed.xml 301'", 1),
        ("hosts = ['a.test', 'b.test']", 0),
        ("default_ttl = '1m'", 0),
        ("preset = 'wordpress'", 0),
        ("first_byte_timeout = '10s'", 0),
        ("bypass = { paths = ['/assets/'] }", 1),
        ("rule = [{ path = '/assets/', ttl_override = '1d', strip_cookies = true }]", 0),
        ("rule = [{ path = '/', ttl_override = '1h' }]\nbypass = { cookies = ['session'] }", 0),
        ("query = { ignore = ['utm_*'] }", 0),
        ("headers = { X-Frame-Options = 'DENY', Server = false }\nrequest_headers = { X-Country = '{country}' }", 0),
        ("cors = ['http://b.test']", 0),
    ];
    for (after, differing) in changes {
        let preview = preview("", after, traffic());
        assert_eq!(preview.warnings().next(), None, "{after}");
        let count: u64 = preview.effects.iter().map(|effect| effect.count).sum();
        assert_eq!(count, differing, "{after}: {preview:#?}");
    }
}

#[test]
fn a_scraper_that_poses_as_a_browser_is_only_meant_by_its_address() {
    let posing = || {
        let mut samples = traffic();
        for sample in &mut samples[9..] {
            sample.headers = format!("user-agent:{CHROME}\n").into();
        }
        samples
    };
    for (condition, severity) in [
        ("addresses = ['198.51.100.7']", Severity::Intended),
        ("agents = ['Chrome']", Severity::Harmful),
    ] {
        let after = format!("access = [{{ action = 'deny', {condition} }}]");
        let effects = preview("", &after, posing()).effects;
        assert_eq!(
            Vec::from_iter(effects.iter().map(|one| one.severity)),
            [severity]
        );
    }
}

#[test]
fn a_busy_client_that_may_be_a_visitor_is_not_taken_for_a_scraper() {
    let mut app = traffic().split_off(9);
    for (sample, n) in app.iter_mut().zip(0..) {
        sample.address = Some([198, 51, 100, n].into());
    }
    let mut owner = traffic().split_off(9);
    for sample in &mut owner {
        sample.headers = format!("user-agent:{CHROME}\ncookie:session=\n").into();
    }
    for (samples, rule) in [
        (app, "action = 'challenge'"),
        (owner, "action = 'limit', rate = '10/10m'"),
    ] {
        let preview = preview("", &format!("access = [{{ {rule} }}]"), samples);
        assert_eq!(preview.warnings().count(), 1, "{rule}: {preview:#?}");
    }
}

#[test]
fn a_block_on_a_path_that_only_a_scanner_requests_gets_no_warning() {
    for (status, warnings) in [(404, 0), (200, 1)] {
        let scan = |target| Sample::example("GET", target, &[("user-agent", "zgrab/0.x")], &[]);
        let mut samples = vec![scan("/xmlrpc.php")];
        samples.extend(["/.env", "/.git/config", "/a.sql"].map(|target| Sample {
            status,
            ..scan(target)
        }));
        let after = "access = [{ action = 'deny', paths = ['/xmlrpc.php'] }]";
        assert_eq!(preview("", after, samples).warnings().count(), warnings);
    }
}

#[test]
fn a_request_that_was_allowed_by_a_value_is_replayed_with_that_value() {
    let samples = vec![Sample::example(
        "GET",
        "/?key=SECRET",
        &[("user-agent", CHROME), ("x-key", "SECRET")],
        &[HTML],
    )];
    for (table, name) in [("headers", "X-Key"), ("query", "key")] {
        let rules = |first: &str, values: &[&str]| {
            let allow =
                |value| format!("{{ action = 'allow', {table} = {{ {name} = '{value}' }} }}, ");
            let allowed = String::from_iter(values.iter().map(allow));
            format!("access = [{first}{allowed}{{ action = 'deny' }}]")
        };
        let safari = "{ action = 'deny', agents = ['Safari'] }, ";
        for (before, after, warnings, not_checked) in [
            (rules("", &["SECRET"]), rules("", &[]), 1, 0),
            (rules("", &["SECRET"]), rules("", &["new"]), 1, 0),
            (rules("", &["SECRET"]), rules(safari, &["SECRET"]), 1, 0),
            (rules("", &["SECRET"]), rules("", &["new", "SECRET"]), 0, 0),
            (rules("", &["new", "SECRET"]), rules("", &["new"]), 0, 1),
            (rules("", &["new", "SECRET"]), rules("", &[]), 1, 0),
        ] {
            let preview = preview(&before, &after, samples.clone());
            let found = (preview.warnings().count(), preview.not_checked.len());
            assert_eq!(found, (warnings, not_checked), "{after}: {preview:#?}");
            assert!(!format!("{preview:?}").contains("SECRET"));
        }
    }
}

#[test]
fn a_request_that_was_allowed_for_an_unknown_reason_is_not_checked() {
    let mut sample = Sample::example("GET", "/", &[], &[HTML]);
    sample.privacy.client_address = ClientAddress::Truncated;
    sample.address = Some([192, 0, 2, 0].into());
    let before = "access = [{ action = 'allow', addresses = ['192.0.2.1'] }, { action = 'deny' }]";
    let preview = preview(before, "access = [{ action = 'deny' }]", vec![sample]);
    let expected = "access rule 1: the sample has no whole addresses";
    assert_eq!(preview.not_checked, [expected]);
}

#[test]
fn a_rule_that_needs_missing_data_is_not_checked() {
    let truncated = || {
        let mut samples = traffic();
        for sample in &mut samples {
            sample.privacy.client_address = ClientAddress::Truncated;
            sample.address = ClientAddress::Truncated.disclosed(sample.address.unwrap());
        }
        samples
    };
    for (rule, missing) in [
        (
            "action = 'deny', headers = { x-api-key = 'a' }",
            Some("header values"),
        ),
        ("action = 'deny', headers = { x-other = 'a' }", None),
        ("action = 'deny', query = { p = '1' }", Some("query values")),
        ("action = 'deny', query = { action = 'edit' }", None),
        (
            "action = 'deny', addresses = ['192.0.2.1']",
            Some("whole addresses"),
        ),
        ("action = 'deny', addresses = ['203.0.113.1']", None),
        ("action = 'limit', rate = '1/h'", Some("whole addresses")),
    ] {
        let preview = preview("", &format!("access = [{{ {rule} }}]"), truncated());
        let expected = missing.map(|data| format!("access rule 1: the sample has no {data}"));
        assert_eq!(preview.not_checked, Vec::from_iter(expected), "{rule}");
        assert_eq!(preview.effects, [], "{rule}");
    }
}

#[test]
fn only_cache_hits_without_a_query_are_tried() {
    let mut samples = [traffic(), traffic()].concat();
    for (target, outcome) in [
        ("/hit", RequestOutcome::Hit),
        ("/api/stale", RequestOutcome::Stale),
        ("/miss", RequestOutcome::Miss),
        ("/revalidated", RequestOutcome::Revalidated),
    ] {
        samples.push(Sample {
            outcome,
            ..Sample::example("GET", target, &[], &[HTML])
        });
    }
    let tried = |after| {
        let urls = compare("", after, samples.clone()).trials.urls(20);
        let mut targets = Vec::from_iter(urls.iter().map(|sample| sample.target.to_string()));
        targets.sort();
        targets
    };
    let all = ["/api/stale", "/hit"];
    assert_eq!(tried("origins = ['http://192.0.2.10']"), all);
    assert_eq!(
        tried("rule = [{ path = '/api/', rewrite = '/v2/' }]"),
        ["/api/stale"]
    );
    assert_eq!(tried("default_ttl = '1m'"), [""; 0]);
}

#[test]
fn a_request_whose_origin_depends_on_an_unknown_header_value_is_not_tried() {
    let rule = "rule = [{ path = '/s/', when.headers.x-v = 'b', origins = ['http://192.0.2.11'] }]";
    let after = format!("origins = ['http://192.0.2.10']\n{rule}");
    for (target, headers, is_tried) in [
        ("/s/1", &[("x-v", "b")][..], false),
        ("/s/1", &[], true),
        ("/other", &[("x-v", "b")], true),
    ] {
        let sample = Sample {
            outcome: RequestOutcome::Hit,
            ..Sample::example("GET", target, headers, &[HTML])
        };
        let Comparison { report, trials } = compare(rule, &after, vec![sample]);
        let preview = report.into_previews().remove("www").unwrap();
        assert_eq!(trials.urls(1).len(), usize::from(is_tried), "{target}");
        assert_eq!(preview.effects.len(), usize::from(is_tried), "{target}");
        assert_eq!(preview.not_checked.is_empty(), is_tried, "{target}");
    }
}
