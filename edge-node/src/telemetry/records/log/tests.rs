//! Tests of the whole path from a record to the log.

use std::{fs, path::Path};

use cache::Source;
use http::HeaderMap;
use metrics::{Metrics, RequestOutcome};
use runtime::clock::Clock;
use serve::{
    connection::protocol::{Protocol, ProtocolVersions},
    visitor::Scheme,
};
use site::{Site, SiteMap, SiteSet, privacy::ClientAddress};

use super::*;
use crate::telemetry::records::{Completion, Head, Records};

fn compiled(sites: &[Site]) -> Sites {
    let set = SiteSet {
        version: 1,
        sites: sites.to_vec(),
    };
    Sites::default().updated(SiteMap::new(&set).unwrap(), true, None)
}

fn records(sites: &[Site]) -> Records {
    Records::new(RecordsParts {
        me: "edge-1".parse().unwrap(),
        sites: Arc::new(ArcSwap::from_pointee(compiled(sites))),
        metrics: Metrics::new(),
        clock: Clock::system(),
    })
}

async fn log_to(records: &Records, path: &Path, format: &str) {
    let config = AccessLogConfig {
        to: Destination::parse(path.to_str().unwrap(), None).unwrap(),
        format: Format::parse(format).unwrap(),
        sample: Share::ALL,
    };
    let log = records.open(Some(&config)).await.unwrap();
    records.log_to(log);
}

/// Records a request for `target` and its response.
fn record_request(records: &Records, draft: &mut Draft, site: &str, target: &str) {
    let mut fields = HeaderMap::new();
    for (name, value) in [
        ("referer", "r"),
        ("x-a", "1"),
        ("x-b", "2"),
        ("x-c", "3"),
        ("x-c", "4"),
        ("cookie", "a=1"),
        ("cookie", "b=2"),
    ] {
        fields.append(name, value.parse().unwrap());
    }
    let head = Head {
        versions: ProtocolVersions {
            protocol: Protocol::Http11,
            tls: None,
        },
        source: ([192, 0, 2, 7].into(), Scheme::Http),
        host: "a.test",
        port: None,
        method: "GET",
        target,
        headers: &fields,
        is_proxied: false,
        identity: None,
    };
    draft.fill(records, &head);
    let ending = Completion {
        ended_ms: records.now_ms(),
        duration: Default::default(),
        first_byte_time: Default::default(),
        site,
        status: 200,
        bytes: 5,
        is_truncated: false,
        is_broken: false,
        outcome: RequestOutcome::Hit,
        source: Source::Memory,
        detail: "",
        country: None,
    };
    records.write(draft, &ending);
}

/// Values are joined as in nginx. This request has no `Host` header, as over HTTP/2.
#[tokio::test]
async fn all_values_of_a_header_are_logged() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("access.log");
    let records = records(&[]);
    let mut draft = Draft::default();
    log_to(&records, &path, "$http_cookie|$http_x_c|$http_host").await;
    record_request(&records, &mut draft, "", "/");
    records.flush().await;
    let read = fs::read_to_string(&path).unwrap();
    assert_eq!(read, "a=1; b=2|3, 4|a.test\n");
}

#[tokio::test]
async fn every_record_becomes_a_line() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("access.log");
    let records = records(&[]);
    let mut draft = Draft::default();
    assert!(!records.wants());
    log_to(
        &records,
        &path,
        "$request $http_x_b$http_x_a $http_referer $host",
    )
    .await;
    assert!(records.wants());
    for n in 0..2_000 {
        record_request(&records, &mut draft, "", &format!("/{n}"));
    }
    records.flush().await;
    let read = fs::read_to_string(&path).unwrap();
    let expected = (0..2_000).map(|n| format!("GET /{n} HTTP/1.1 21 r a.test\n"));
    assert_eq!(read, expected.collect::<String>());

    // A new format applies to the following lines.
    log_to(&records, &path, "$request_uri $request_id $traceparent").await;
    record_request(&records, &mut draft, "", "/next");
    records.flush().await;
    let read = fs::read_to_string(&path).unwrap();
    let last: Vec<_> = read.lines().last().unwrap().split(' ').collect();
    assert_eq!((last[0], last[1].len()), ("/next", 32));
    assert_eq!(&last[2][3..35], last[1]);

    records.log_to(None);
    assert!(!records.wants());
}

#[tokio::test]
async fn a_site_logs_to_its_own_file_unless_its_log_is_off() {
    let dir = tempfile::tempdir().unwrap();
    let mut sites = ["one", "two", "quiet"].map(|name| {
        let host = format!("{name}.test");
        Site::new(name, &[&*host], &["http://o"])
    });
    sites[2].access_log = Some("off".parse().unwrap());
    let records = records(&sites);
    let mut draft = Draft::default();
    log_to(&records, &dir.path().join("$site.log"), "$site $uri").await;
    for n in 0..3 {
        for site in ["one", "two", "quiet", ""] {
            record_request(&records, &mut draft, site, &format!("/{n}"));
        }
    }
    records.flush().await;
    let read = |name: &str| fs::read_to_string(dir.path().join(name)).ok();
    assert_eq!(read("one.log").unwrap(), "one /0\none /1\none /2\n");
    assert_eq!(read("two.log").unwrap(), "two /0\ntwo /1\ntwo /2\n");
    assert_eq!(read("NONE.log").unwrap(), "- /0\n- /1\n- /2\n");
    assert_eq!(read("quiet.log"), None);
}

#[tokio::test]
async fn requests_are_sampled_as_configured() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("access.log");
    let mut sites = ["one", "two"].map(|name| {
        let host = format!("{name}.test");
        Site::new(name, &[&*host], &["http://o"])
    });
    sites[1].access_log = Some("10%".parse().unwrap());
    let records = records(&sites);
    let mut draft = Draft::default();
    let config = AccessLogConfig {
        to: Destination::parse(path.to_str().unwrap(), None).unwrap(),
        format: Format::parse("$site").unwrap(),
        sample: "50%".parse().unwrap(),
    };
    records.log_to(records.open(Some(&config)).await.unwrap());
    for _ in 0..2_000 {
        for site in ["one", "two"] {
            record_request(&records, &mut draft, site, "/");
        }
    }
    records.flush().await;
    let read = fs::read_to_string(&path).unwrap();
    let lines = |site: &str| read.lines().filter(|line| *line == site).count();
    assert!((800..1_200).contains(&lines("one")), "{}", lines("one"));
    assert!((100..300).contains(&lines("two")), "{}", lines("two"));
}

#[test]
fn a_rejected_request_follows_the_log_settings_of_its_host_or_of_all_sites() {
    let mut quiet = Site::new("quiet", &["quiet.test"], &["http://o"]);
    quiet.access_log = Some("off".parse().unwrap());
    quiet.privacy.client_address = ClientAddress::Truncated;
    let sites = compiled(&[quiet, Site::new("one", &["one.test"], &["http://o"])]);
    for (site, host, is_quiet) in [
        ("quiet", "quiet.test", true),
        ("", "quiet.test:80", true),
        ("", "one.test", false),
        ("", "", false),
    ] {
        let site_sample = sites.log_share(site, host);
        assert_eq!(
            site_sample.is_some_and(|share| !share.sample()),
            is_quiet,
            "{host}"
        );
    }
    let visitor = [192, 0, 2, 7].into();
    assert_eq!(sites.visible_address(visitor, "one.test"), visitor);
    assert_eq!(
        sites.address_visible_to_all(visitor).to_string(),
        "192.0.2.0"
    );
}

#[tokio::test]
async fn open_errors_are_returned_and_dropped_lines_are_counted() {
    let records = records(&[]);
    let config = |path: &str| AccessLogConfig {
        to: Destination::parse(path, None).unwrap(),
        format: Format::parse("combined").unwrap(),
        sample: Share::ALL,
    };
    let opened = records.open(Some(&config("/dev/null/access.log"))).await;
    let error = opened.err().unwrap();
    assert!(error.contains("/dev/null/access.log: "), "{error}");
    assert!(error.contains("choose another file"), "{error}");
    assert!(records.open(None).await.unwrap().is_none());

    // A full disk.
    let log = records.open(Some(&config("/dev/full"))).await.unwrap();
    records.log_to(log);
    let mut draft = Draft::default();
    (0..10).for_each(|_| record_request(&records, &mut draft, "", "/"));
    records.flush().await;
    let metrics = &records.0.parts.metrics.log;
    assert_eq!((metrics.written.get(), metrics.dropped.get()), (0, 0));
    records.log_to(None);
    while metrics.dropped.get() < 10 {
        tokio::task::yield_now().await;
    }
    assert_eq!(metrics.written.get(), 0);
}
