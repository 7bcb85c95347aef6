//! The origin gives the permission, and the cluster gives the bytes.

use futures_util::future::join_all;

use super::*;
use crate::SECOND;

fn sharing_bodies(plan: Plan) -> Plan {
    plan.site(|site| site.rule = vec![toml::from_str("share_bodies = true").unwrap()])
}

fn private(response: MockResponse) -> MockResponse {
    response
        .header("cache-control", "private, no-store")
        .header("vary", "Authorization")
}

fn revalidated(response: MockResponse) -> MockResponse {
    response
        .header("cache-control", "public, no-cache")
        .header("last-modified", "Mon, 01 Jan 2024 00:00:00 GMT")
}

/// Requests the file as user `number`, and checks that the origin got that user's token and named them in the response.
async fn pull(fixture: &Fixture, number: u64, range: Option<Range<u64>>) -> u64 {
    let token = format!("user-{number}");
    let response = fixture
        .request(number, range.as_ref(), Some(&token))
        .await
        .unwrap();
    assert_eq!(response.header("x-user"), Some(&*format!("Bearer {token}")));
    fixture.verify(&response, range.as_ref())
}

/// Checks that no edge serves the file, or a range of it, unless the origin admits the visitor just then.
async fn assert_only_the_origin_admits(fixture: &Fixture) {
    for (token, is_revoked, is_down, status) in [
        ("bad", false, false, 401),
        ("user-0", true, false, 401),
        ("user-0", false, true, 503),
    ] {
        fixture.file.are_tokens_revoked.store(is_revoked, SeqCst);
        fixture.file.is_down.store(is_down, SeqCst);
        for edge in 0..3 {
            for range in [None, Some(&(0..100))] {
                assert_eq!(
                    fixture
                        .request(edge, range, Some(token))
                        .await
                        .unwrap()
                        .status,
                    status
                );
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn share_bodies_lets_token_holders_share_a_download_in_progress() {
    let fixture = Fixture::new(
        4 * MIB,
        |response| revalidated(response).slowly(128 << 10, SECOND / 20),
        sharing_bodies,
    )
    .await;
    join_all((0..12).map(|number| pull(&fixture, number, None))).await;
    assert_eq!(fixture.sent_mib(), 4);
    // One request for each visitor's permission, and one for the body.
    assert_eq!(fixture.origin.received(PATH).len(), 13);
    // A guest's 401 does not evict the file.
    fixture.file.are_tokens_revoked.store(true, SeqCst);
    assert_eq!(fixture.request(0, None, None).await.unwrap().status, 401);
    fixture.file.are_tokens_revoked.store(false, SeqCst);
    pull(&fixture, 0, None).await;
    assert_eq!(fixture.sent_mib(), 4);
    assert_only_the_origin_admits(&fixture).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ranges_of_a_file_without_a_lifetime_share_their_pieces() {
    let fixture = Fixture::new(100 * MIB, revalidated, |plan| plan).await;
    for number in 0..6 {
        fixture.read(number, 0..100).await;
        fixture.read(number, 50 * MIB..52 * MIB).await;
    }
    assert_eq!(fixture.sent_mib(), 3);
    // A token may be for one use, or for some ranges only.
    pull(&fixture, 0, Some(0..100)).await;
    let last = fixture.origin.received(PATH).pop().unwrap();
    assert_eq!(last.header("range"), Some("bytes=0-99"));
    fixture.file.are_tokens_revoked.store(true, SeqCst);
    assert_eq!(
        fixture
            .request(0, Some(&(0..100)), None)
            .await
            .unwrap()
            .status,
        401
    );
    assert_only_the_origin_admits(&fixture).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn share_bodies_fetches_a_private_file_once_for_each_version() {
    let fixture = Fixture::new(4 * MIB, private, sharing_bodies).await;
    for version in 0..2 {
        fixture.file.version.store(version, SeqCst);
        assert_eq!(
            join_all((0..6).map(|number| pull(&fixture, number, None))).await,
            [version; 6]
        );
        assert_eq!(pull(&fixture, 7, Some(5..2 * MIB)).await, version);
        assert_eq!(fixture.sent_mib(), 4 * (version + 1));
    }
    let response = fixture.request(0, None, None).await.unwrap();
    assert_eq!(response.header("cache-control"), Some("private, no-store"));
    assert_only_the_origin_admits(&fixture).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn share_bodies_checks_each_request_despite_a_lifetime() {
    let fresh = |response: MockResponse| {
        response.header("cache-control", "public, max-age=600, stale-if-error=600")
    };
    let fixture = Fixture::new(1000, fresh, sharing_bodies).await;
    join_all((0..3).map(|number| pull(&fixture, number, None))).await;
    assert_only_the_origin_admits(&fixture).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_rule_token_holders_share_no_body_without_a_lifetime() {
    for headers in [private, revalidated] {
        let fixture = Fixture::new(2 * MIB, headers, |plan| plan).await;
        for number in 0..6 {
            pull(&fixture, number, None).await;
            pull(&fixture, number, Some(0..MIB)).await;
        }
        assert_eq!(fixture.sent_mib(), 6 * 3);
        assert_eq!(fixture.origin.received(PATH).len(), 12);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_range_needs_its_token_only_at_the_start() {
    let fixture = Fixture::new(12 * MIB, private, sharing_bodies).await;
    pull(&fixture, 0, Some(MIB..12 * MIB)).await;
    let last = fixture.origin.received(PATH).pop().unwrap();
    assert_eq!(
        last.header("range"),
        Some(&*format!("bytes={MIB}-{}", 12 * MIB - 1))
    );
    let sent_mib = fixture.sent_mib();
    pull(&fixture, 3, Some(MIB..12 * MIB)).await;
    assert_eq!(fixture.sent_mib(), sent_mib);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_poll_does_not_hold_up_other_users() {
    let fixture = Fixture::new(1, private, |plan| plan).await;
    let (release, held) = tokio::sync::watch::channel(false);
    let (arrived, mut has_arrived) = tokio::sync::watch::channel(false);
    fixture.origin.route_by(PATH, move |_| {
        let response = private(MockResponse::bytes("news"));
        if arrived.send_replace(true) {
            response.into()
        } else {
            response.held(held.clone()).into()
        }
    });
    let others = async {
        has_arrived.changed().await.unwrap();
        for response in
            join_all((0..3).map(|edge| fixture.request(edge, None, Some("other")))).await
        {
            assert_eq!(response.unwrap().status, 200);
        }
        release.send_replace(true);
    };
    assert_eq!(
        tokio::join!(fixture.request(0, None, Some("first")), others)
            .0
            .unwrap()
            .status,
        200
    );
}
