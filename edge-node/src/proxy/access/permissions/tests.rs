use std::{cell::Cell, collections::HashSet, time::Duration};

use futures_util::future::join_all;
use http::{Method, Version};
use serve::visitor::{Scheme, Visitor};
use site::Site;
use tokio::time::{sleep, timeout};

use super::*;

const CHECK_TIME: Duration = Duration::from_secs(1);

fn remember(keys: &str) -> Remember {
    toml::from_str(&format!("for = '30s'\n{keys}")).unwrap()
}

fn rule() -> Access {
    toml::from_str("action = 'check'\nremember.for = '30s'").unwrap()
}

fn site() -> Arc<CompiledSite> {
    let site = Site::new("a", &["a.example"], &["http://o"]);
    Arc::new(CompiledSite::new(Arc::new(site), Default::default()))
}

/// Returns the key for `request`: an address, a method, a host and a target, then one header per line.
fn key_of(remember: &Remember, request: &str) -> Option<Key> {
    let mut lines = request.lines();
    let words = Vec::from_iter(lines.next().unwrap().split(' '));
    let headers = lines.map(|line| line.split_once(": ").unwrap());
    let headers = headers.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
    let subject = Subject {
        visitor: &Visitor::new(words[0].parse().unwrap(), Scheme::Https, words[2]),
        host: words[2],
        method: &words[1].parse::<Method>().unwrap(),
        target: words[3],
        version: Version::HTTP_11,
        headers: &headers.collect(),
    };
    key(1, remember, &KeyRules::default(), &subject)
}

#[test]
fn requests_share_a_key_only_if_nothing_that_decides_differs() {
    let named = remember("cookies = ['sid*']");
    let different = [
        "::1 GET a /a\ncookie: sid=1",
        "::2 GET a /a\ncookie: sid=1",
        "::1 PUT a /a\ncookie: sid=1",
        "::1 GET b /a\ncookie: sid=1",
        "::1 GET a /a?b\ncookie: sid=1",
        "::1 GET a /a\ncookie: sid=2",
        "::1 GET a /a\ncookie: sid=1; sid=2",
        "::1 GET a /a\ncookie: sid=2; sid=1",
        "::1 GET a /a\ncookie: sid=1; sid_1=2",
        "::1 GET a /a\ncookie: sid=1\nauthorization: x",
        "::1 GET a /a\nauthorization: x",
        "::1 GET a /a\nproxy-authorization: x",
        "::1 GET a /a\nauthorization: x\nproxy-authorization: y",
        "::1 GET a /a\nauthorization: x\nx-api-key: y",
        "::1 GET a /a\nauthorization: x\nauthorization: y",
        "::1 GET a /a\nauthorization: x\ncookie: unnamed_session=1",
    ];
    let keys = different.map(|request| key_of(&named, request).unwrap());
    assert_eq!(HashSet::from(keys).len(), different.len());
    assert_eq!(
        key_of(&named, "::1 GET a /a\ncookie: _ga=1; sid=1"),
        Some(keys[0])
    );

    let whole = remember("cookies = ['sid*']\nscope = 'rule'");
    assert_eq!(key_of(&whole, different[0]), key_of(&whole, different[4]));
    for request in [
        "",
        "\ncookie: other=1",
        "\ncookie: sid=",
        "\nauthorization: ",
    ] {
        assert_eq!(
            key_of(&named, &format!("::1 GET a /a{request}")),
            None,
            "{request}"
        );
    }
}

/// Makes `count` concurrent requests with one key. Returns how many checks they cause, and how long they take.
async fn checks(
    table: &Permissions,
    site: &Arc<CompiledSite>,
    count: usize,
    result: fn() -> Result<Decision, ServiceError>,
) -> (usize, Duration) {
    let checks = Cell::new(0);
    let rule = rule();
    let started = Instant::now();
    let check = async || {
        checks.set(checks.get() + 1);
        sleep(CHECK_TIME).await;
        result()
    };
    let requests = (0..count).map(|_| table.remembered_or([0; 32], site, &rule, check()));
    for found in join_all(requests).await {
        assert_eq!(format!("{found:?}"), format!("{:?}", result()));
    }
    (checks.get(), started.elapsed())
}

#[tokio::test(start_paused = true)]
async fn only_permissions_are_remembered_until_they_expire_or_the_site_changes() {
    let table = Permissions::new();
    let changed = site();
    let site = site();
    let allow = || Ok(Decision::Allow(HeaderMap::new()));
    assert_eq!(
        checks(&table, &site, 9, || Ok(Decision::Ban)).await,
        (9, 2 * CHECK_TIME)
    );
    assert_eq!(
        checks(&table, &site, 9, || Err(ServiceError::Failed)).await,
        (1, CHECK_TIME)
    );
    assert!(table.0.is_empty());

    assert_eq!(checks(&table, &site, 9, allow).await, (1, CHECK_TIME));
    sleep(Duration::from_secs(28)).await;
    assert_eq!(checks(&table, &site, 9, allow).await.0, 0);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(checks(&table, &site, 9, allow).await.0, 1);
    assert_eq!(checks(&table, &changed, 9, allow).await.0, 1);
}

#[tokio::test(start_paused = true)]
async fn a_waiting_request_checks_if_the_first_visitor_leaves() {
    let table = Permissions::new();
    let site = site();
    let request = || checks(&table, &site, 1, || Ok(Decision::Allow(HeaderMap::new())));
    let (first, second) = tokio::join!(biased; timeout(CHECK_TIME / 2, request()), request());
    assert!(first.is_err());
    assert_eq!(second.0, 1);
}

#[tokio::test]
async fn the_table_is_bounded() {
    let table = Permissions::new();
    let site = site();
    let rule = rule();
    let identity =
        HeaderMap::from_iter([(header::AUTHORIZATION, "x".repeat(8 << 10).parse().unwrap())]);
    for n in 0..5_000_u32 {
        let key = blake3::hash(&n.to_le_bytes());
        let check = async { Ok(Decision::Allow(identity.clone())) };
        table
            .remembered_or(key.into(), &site, &rule, check)
            .await
            .unwrap();
    }
    assert!((1_000..2_048).contains(&table.0.len()), "{}", table.0.len());
}
