use std::time::UNIX_EPOCH;

use membership::{node::Phase, view::DuplicateId};
use purge::{Purge, Scope};
use tokio::time::{advance, sleep};

use super::*;

const NOW: u64 = 1_000_000;
/// The `purge_limit` of the site.
const LIMIT: Duration = Duration::from_secs(30);

fn id(name: &str) -> NodeId {
    name.parse().unwrap()
}

fn at(seq: u64) -> Position {
    Position { log: 9, seq }
}

fn record(seq: u64) -> Record {
    Record {
        at: at(seq),
        prev: 0,
        purge: Purge {
            site: "www".into(),
            scopes: vec![Scope::All],
            soft: false,
        },
        taken_at: NOW,
        by: "me".into(),
    }
}

fn clock() -> Clock {
    Clock::tokio(UNIX_EPOCH + Duration::from_millis(NOW))
}

/// Reports these live and silent edges through gossip. A `?` after a name marks a starting edge.
fn set_gossip(receipts: &Receipts, live: &[&str], silent: &[&str]) {
    let live = live.iter().map(|name| {
        let (name, phase) = match name.strip_suffix('?') {
            Some(name) => (name, Phase::Starting),
            None => (*name, Phase::Ready),
        };
        let shown = GossipEdge {
            generation: 1,
            phase,
            peer: format!("{name}:7947"),
        };
        (id(name), shown)
    });
    receipts.update_from_gossip(Gossip {
        live: live.collect(),
        silent: silent.iter().map(|name| id(name)).collect(),
        ..Gossip::default()
    });
}

fn receipts(edges: &[&str]) -> Receipts {
    let clock = clock();
    let discovery = Discovery::settled(clock.moment());
    let receipts = Receipts::with_discovery(clock, discovery);
    set_gossip(&receipts, edges, &[]);
    receipts
}

fn track(receipts: &Receipts, seq: u64, superseded: &[u64]) -> Option<u64> {
    let complete = receipts.track(record(seq), superseded, Some(LIMIT));
    complete.map(|complete| complete.seq)
}

fn summary(receipts: &Receipts, seq: u64) -> (bool, String) {
    let status = receipts.status(seq).unwrap();
    let nodes = status.nodes.iter().map(|node| {
        let ms = node.ms.map_or_else(String::new, |ms| format!(" {ms}"));
        format!("{} {:?}{ms}", node.node, node.state)
    });
    (status.complete, nodes.collect::<Vec<_>>().join(", "))
}

#[tokio::test(start_paused = true)]
async fn receipts_list_all_edges() {
    let receipts = receipts(&["a", "b", "c"]);
    set_gossip(&receipts, &["a", "b", "c", "new?"], &[]);
    track(&receipts, 5, &[]);
    advance(Duration::from_millis(30)).await;
    assert_eq!(receipts.acknowledged(&id("a"), &[5], at(5)), []);
    receipts.failed(&id("b"), "refused".into());
    let now = summary(&receipts, 5);
    assert_eq!(
        now,
        (false, "a Acknowledged 30, b Unreachable, c Pending".into())
    );
    advance(WAIT_MAX).await;
    // The purge did not wait for `new`, but its acknowledgement counts.
    receipts.acknowledged(&id("new"), &[5], at(5));
    let later = summary(&receipts, 5).1;
    assert_eq!(
        later,
        "a Acknowledged 30, b Unreachable, c Late, new Acknowledged 10030"
    );
    // `b` has shut down cleanly.
    set_gossip(&receipts, &["a", "c"], &[]);
    let done = receipts.acknowledged(&id("c"), &[], at(7));
    assert_eq!(
        done,
        [CompletedPurge {
            seq: 5,
            elapsed_ms: 10_030
        }]
    );
    let (complete, text) = summary(&receipts, 5);
    assert!(complete && text.contains("b Unreachable"), "{text}");
    // The missing edge reappears in gossip.
    set_gossip(&receipts, &["a", "b", "c"], &[]);
    assert!(!summary(&receipts, 5).0);
    assert_eq!(
        receipts.acknowledged(&id("b"), &[5], at(5)),
        [],
        "completion is reported once"
    );
    assert!(summary(&receipts, 5).0);
}

#[tokio::test(start_paused = true)]
async fn a_purge_does_not_wait_for_an_unresponsive_edge_but_is_incomplete_until_the_limit() {
    let receipts = receipts(&["a", "b", "c", "d"]);
    // One edge stops responding before the purge and one after it. A third shuts down cleanly.
    set_gossip(&receipts, &["a", "c", "d"], &["b"]);
    let begun = Instant::now();
    track(&receipts, 5, &[]);
    set_gossip(&receipts, &["a"], &["b", "c"]);
    assert_eq!(receipts.acknowledged(&id("a"), &[5], at(5)), []);
    receipts.wait_for(5, PurgeWait::All, begun + WAIT_MAX).await;
    assert_eq!(begun.elapsed(), Duration::ZERO);
    let away = "a Acknowledged 0, b Unreachable, c Unreachable, d Unreachable";
    assert_eq!(summary(&receipts, 5), (false, away.into()));
    let reason = receipts.status(5).unwrap().nodes[1].reason.clone();
    assert!(reason.unwrap().contains("may serve old objects for 31 s"));
    // One unresponsive edge returns: the purge waits for it while it starts and once it serves, until it acknowledges.
    let back = "a Acknowledged 0, b Pending, c Unreachable, d Unreachable";
    for name in ["b?", "b"] {
        set_gossip(&receipts, &["a", name], &["c"]);
        assert_eq!(summary(&receipts, 5), (false, back.into()), "{name}");
    }
    receipts.acknowledged(&id("b"), &[5], at(5));
    assert!(!summary(&receipts, 5).0, "the other edge may still serve");
    // The other unresponsive edge never returns, so the purge completes once the site's `purge_limit` has passed.
    advance(LIMIT + Duration::from_secs(2)).await;
    let done: Vec<_> = receipts.heartbeat().iter().map(|done| done.seq).collect();
    assert_eq!(done, [5]);
    let dead = "a Acknowledged 0, b Acknowledged 0, c Unreachable, d Unreachable";
    assert_eq!(summary(&receipts, 5), (true, dead.into()));
    // Later purges list the dead edge as unreachable, but complete without it.
    track(&receipts, 6, &[]);
    receipts.acknowledged(&id("b"), &[6], at(6));
    receipts.acknowledged(&id("a"), &[6], at(6));
    let (complete, text) = summary(&receipts, 6);
    assert!(complete && text.contains("c Unreachable"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn without_any_edge_no_purge_is_complete() {
    let receipts = receipts(&[]);
    let begun = Instant::now();
    track(&receipts, 5, &[]);
    receipts.wait_for(5, PurgeWait::All, begun + WAIT_MAX).await;
    assert_eq!(begun.elapsed(), Duration::ZERO);
    assert_eq!(summary(&receipts, 5), (false, String::new()));
    let reason = receipts.status(5).unwrap().reason.unwrap();
    assert!(reason.contains("knows of no edge"), "{reason}");
    assert!(!receipts.untracked_status(&record(4)).complete);
    // An edge appears in gossip, as after a network partition, and its acknowledgement completes the purge.
    set_gossip(&receipts, &["a"], &[]);
    receipts.acknowledged(&id("a"), &[5], at(5));
    assert_eq!(summary(&receipts, 5), (true, "a Acknowledged 0".into()));
}

async fn send_heartbeats(receipts: &Receipts) {
    loop {
        sleep(receipts.heartbeat_interval()).await;
        receipts.heartbeat();
    }
}

/// Waits for all required acknowledgements of a purge, while sending heartbeats.
async fn settled(receipts: &Receipts, seq: u64) {
    let deadline = Instant::now() + WAIT_MAX;
    tokio::select! {
        () = receipts.wait_for(seq, PurgeWait::All, deadline) => {}
        () = send_heartbeats(receipts) => {}
    }
}

#[tokio::test(start_paused = true)]
async fn a_purge_waits_until_all_edges_are_known() {
    let receipts = Receipts::new(clock(), Duration::from_millis(300));
    let begun = Instant::now();
    track(&receipts, 5, &[]);
    let appearing = async {
        sleep(Duration::from_secs(1)).await;
        set_gossip(&receipts, &["a"], &[]);
        receipts.acknowledged(&id("a"), &[5], at(5));
        let status = receipts.status(5).unwrap();
        assert!(!status.complete, "more edges may be discovered");
        assert!(status.reason.unwrap().contains("still discovering"));
        sleep(Duration::from_secs(1)).await;
        set_gossip(&receipts, &["a", "b"], &[]);
        sleep(Duration::from_millis(1_500)).await;
        assert_eq!(summary(&receipts, 5).1, "a Acknowledged 1000, b Pending");
        receipts.acknowledged(&id("b"), &[5], at(5));
    };
    tokio::join!(settled(&receipts, 5), appearing);
    assert_eq!(begun.elapsed(), Duration::from_millis(3_500));
    assert!(summary(&receipts, 5).0);
    // This process stalls, and gossip considers all other nodes dead.
    advance(Duration::from_secs(15)).await;
    set_gossip(&receipts, &[], &["a", "b"]);
    track(&receipts, 6, &[]);
    assert!(!summary(&receipts, 6).0);
    set_gossip(&receipts, &["a", "b"], &[]);
    for name in ["a", "b"] {
        receipts.acknowledged(&id(name), &[6], at(6));
    }
    let begun = Instant::now();
    receipts
        .wait_for(6, PurgeWait::None, begun + WAIT_MAX)
        .await;
    assert_eq!(begun.elapsed(), Duration::ZERO);
    receipts.heartbeat();
    settled(&receipts, 6).await;
    assert_eq!(begun.elapsed(), Duration::from_secs(3));
}

fn join(generation: u64, peer: &str) -> Join {
    Join {
        generation,
        peer: peer.to_owned(),
        applied: at(4),
    }
}

#[tokio::test(start_paused = true)]
async fn purges_wait_for_an_edge_as_soon_as_it_joins() {
    let receipts = receipts(&["a"]);
    receipts.join(&id("b"), join(2, "b:7947"));
    track(&receipts, 5, &[]);
    receipts.acknowledged(&id("a"), &[5], at(5));
    let awaited = "a Acknowledged 0, b Pending";
    assert_eq!(summary(&receipts, 5), (false, awaited.into()));
    // The purge keeps waiting for `b`, whatever gossip shows about its old or new process.
    set_gossip(&receipts, &["a", "b"], &[]);
    assert_eq!(summary(&receipts, 5), (false, awaited.into()));
    set_gossip(&receipts, &["a"], &["b"]);
    assert_eq!(summary(&receipts, 5), (false, awaited.into()));
    receipts.acknowledged(&id("b"), &[5], at(5));
    assert!(summary(&receipts, 5).0);
    // The edge never appears in gossip, and makes no other contact.
    advance(Duration::from_secs(31)).await;
    set_gossip(&receipts, &["a"], &[]);
    track(&receipts, 6, &[]);
    receipts.acknowledged(&id("a"), &[6], at(6));
    let (_, text) = summary(&receipts, 6);
    assert_eq!(text, "a Acknowledged 31000, b Unreachable");
}

/// Reports two edges through gossip, with the second edge's ID used by two nodes.
fn set_duplicate_id(receipts: &Receipts, is_certain: bool) {
    let shown = |name: &str| GossipEdge {
        generation: 1,
        phase: Phase::Ready,
        peer: format!("{name}:7947"),
    };
    let same = DuplicateId {
        id: id("b"),
        addresses: vec!["b:7946".into(), "copy:7946".into()],
        has_edge: true,
        is_certain,
    };
    receipts.update_from_gossip(Gossip {
        live: ["a", "b"].map(|name| (id(name), shown(name))).into(),
        duplicate_ids: BTreeMap::from([(id("b"), same)]),
        ..Gossip::default()
    });
}

#[tokio::test(start_paused = true)]
async fn one_acknowledgement_does_not_count_for_two_nodes_with_one_id() {
    let receipts = receipts(&["a", "b"]);
    track(&receipts, 4, &[]);
    for name in ["a", "b"] {
        receipts.acknowledged(&id(name), &[4], at(4));
    }
    // A copy of `b` joins on another machine, before gossip shows it.
    receipts.join(&id("b"), join(2, "copy:7947"));
    set_gossip(&receipts, &["a", "b"], &[]);
    assert!(
        summary(&receipts, 4).0,
        "the duplicate has the earlier purges"
    );
    track(&receipts, 5, &[]);
    for name in ["a", "b"] {
        receipts.acknowledged(&id(name), &[5], at(5));
    }
    let named = "a Acknowledged 0, b Pending";
    assert_eq!(summary(&receipts, 5), (false, named.into()));
    // The request waits until it is certain that there are two nodes, and that `b` has not just moved.
    let begun = Instant::now();
    let clear = async {
        sleep(Duration::from_secs(1)).await;
        set_duplicate_id(&receipts, true);
    };
    tokio::join!(
        receipts.wait_for(5, PurgeWait::All, begun + WAIT_MAX),
        clear
    );
    assert_eq!(begun.elapsed(), Duration::from_secs(1));
    let named = "a Acknowledged 0, b Unreachable";
    assert_eq!(summary(&receipts, 5), (false, named.into()));
    let reason = receipts.status(5).unwrap().nodes[1].reason.clone();
    assert!(reason.unwrap().contains("node.id"));
    // After `purge_limit`, each of the two nodes that share an ID has either applied the purge or goes to the origin.
    advance(LIMIT + Duration::from_secs(2)).await;
    assert!(summary(&receipts, 5).0);
}

#[tokio::test(start_paused = true)]
async fn an_edge_with_a_new_address_is_not_counted_twice() {
    let receipts = receipts(&["a"]);
    set_duplicate_id(&receipts, false);
    track(&receipts, 5, &[]);
    for name in ["a", "b"] {
        receipts.acknowledged(&id(name), &[5], at(5));
    }
    let begun = Instant::now();
    let clear = async {
        sleep(Duration::from_secs(3)).await;
        set_gossip(&receipts, &["a", "b"], &[]);
    };
    tokio::join!(
        receipts.wait_for(5, PurgeWait::All, begun + WAIT_MAX),
        clear
    );
    assert_eq!(begun.elapsed(), Duration::from_secs(3));
    assert!(summary(&receipts, 5).0);
}

/// Two edges are cut off from gossip. One of them still polls the purge log.
#[tokio::test(start_paused = true)]
async fn an_edge_that_polls_the_log_counts_as_serving_regardless_of_gossip() {
    let receipts = receipts(&["a", "b", "c"]);
    assert!(receipts.record_contact(&id("b")));
    set_gossip(&receipts, &["a"], &["b", "c"]);
    for _ in 0..60 {
        advance(Duration::from_secs(1)).await;
        assert!(
            !receipts.record_contact(&id("b")),
            "the edge must join again"
        );
    }
    track(&receipts, 5, &[]);
    receipts.acknowledged(&id("a"), &[5], at(5));
    assert!(!summary(&receipts, 5).0);
    receipts.join(&id("b"), join(1, "b:7947"));
    assert!(receipts.record_contact(&id("b")));
    let awaited = "a Acknowledged 60000, b Late, c Unreachable";
    assert_eq!(summary(&receipts, 5), (false, awaited.into()));
    receipts.acknowledged(&id("b"), &[5], at(5));
    assert!(summary(&receipts, 5).0);
}

/// An edge starts while this control plane is stalled, and gets no response from it.
#[tokio::test(start_paused = true)]
async fn a_purge_counts_edges_that_started_while_this_process_was_stalled() {
    let receipts = Receipts::new(clock(), Duration::from_millis(300));
    set_gossip(&receipts, &["a"], &[]);
    tokio::select! {
        () = send_heartbeats(&receipts) => {}
        () = sleep(Duration::from_secs(5)) => {}
    }
    track(&receipts, 5, &[]);
    let begun = Instant::now();
    advance(Duration::from_secs(2)).await;
    receipts.acknowledged(&id("a"), &[5], at(5));
    assert!(!summary(&receipts, 5).0);
    let joining = async {
        sleep(Duration::from_secs(1)).await;
        receipts.join(&id("b"), join(2, "b:7947"));
        // Gossip also reports an edge that was already unreachable when the purge was accepted.
        set_gossip(&receipts, &["a"], &["c"]);
        sleep(Duration::from_secs(1)).await;
        receipts.acknowledged(&id("b"), &[5], at(5));
    };
    tokio::join!(settled(&receipts, 5), joining);
    assert_eq!(begun.elapsed(), Duration::from_secs(5));
    let all = "a Acknowledged 7000, b Acknowledged 9000, c Unreachable";
    assert_eq!(summary(&receipts, 5), (false, all.into()));
}

#[tokio::test(start_paused = true)]
async fn a_superseded_purge_needs_its_successor() {
    let receipts = receipts(&["a"]);
    track(&receipts, 5, &[]);
    track(&receipts, 6, &[]);
    assert_eq!(track(&receipts, 8, &[5]), None);
    receipts.acknowledged(&id("a"), &[], at(7));
    assert_eq!(summary(&receipts, 5).1, "a Pending");
    assert_eq!(summary(&receipts, 6).1, "a Acknowledged 0");
    let done = receipts.acknowledged(&id("a"), &[8], at(8));
    assert_eq!(done.iter().map(|d| d.seq).collect::<Vec<_>>(), [5, 8]);
    // An edge may acknowledge a purge before this control plane starts tracking its receipts.
    let done = receipts.acknowledged(&id("a"), &[12], at(12));
    assert_eq!(done, []);
    assert_eq!(track(&receipts, 12, &[]), Some(12));
    assert_eq!(summary(&receipts, 12).1, "a Acknowledged 0");
    // An edge's position under an earlier log ID does not acknowledge a purge.
    track(&receipts, 13, &[]);
    receipts.set_log(10);
    receipts.acknowledged(&id("a"), &[], at(20));
    assert_eq!(summary(&receipts, 13).1, "a Pending");
    receipts.acknowledged(&id("a"), &[], Position { log: 10, seq: 13 });
    assert_eq!(summary(&receipts, 13).1, "a Acknowledged 0");
}

#[tokio::test(start_paused = true)]
async fn a_request_waits_for_the_requested_edges_but_not_for_absent_ones() {
    let receipts = receipts(&["a", "b", "c"]);
    let begun = Instant::now();
    let deadline = begun + WAIT_MAX;
    track(&receipts, 5, &[]);
    receipts.wait_for(5, PurgeWait::None, deadline).await;
    assert_eq!(begun.elapsed(), Duration::ZERO);
    let quorum = receipts.wait_for(5, PurgeWait::Quorum, deadline);
    let acknowledge = async {
        for name in ["a", "b"] {
            sleep(Duration::from_millis(20)).await;
            receipts.acknowledged(&id(name), &[5], at(5));
        }
    };
    tokio::join!(quorum, acknowledge);
    assert_eq!(begun.elapsed(), Duration::from_millis(40));
    receipts.failed(&id("c"), "refused".into());
    receipts.wait_for(5, PurgeWait::All, deadline).await;
    let elapsed = begun.elapsed();
    assert!(
        elapsed >= UNREACHABLE_AFTER && elapsed < UNREACHABLE_AFTER * 2,
        "{elapsed:?}"
    );
    // The request waits until the deadline for an edge that does not respond, or a record that has not arrived.
    for seq in [6, 7] {
        let begun = Instant::now();
        if seq == 6 {
            receipts.acknowledged(&id("c"), &[], at(5));
            track(&receipts, 6, &[]);
        }
        receipts
            .wait_for(seq, PurgeWait::All, begun + WAIT_MAX)
            .await;
        assert_eq!(begun.elapsed(), WAIT_MAX);
    }
    set_gossip(&receipts, &["a"], &[]);
    receipts.acknowledged(&id("a"), &[6], at(6));
    let begun = Instant::now();
    receipts.wait_for(6, PurgeWait::All, begun + WAIT_MAX).await;
    assert_eq!(begun.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn old_purges_get_their_status_from_edge_positions() {
    let receipts = receipts(&["a", "b"]);
    for seq in 1..=TRACKED_MAX as u64 + 1 {
        track(&receipts, seq, &[]);
    }
    assert_eq!(receipts.status(1), None);
    receipts.acknowledged(&id("a"), &[], at(3));
    let old = receipts.untracked_status(&record(1));
    assert!(!old.complete);
    assert_eq!(old.nodes[0].state, PurgeState::Acknowledged);
    assert_eq!(old.nodes[1].state, PurgeState::Late);
    let states = receipts.states();
    assert_eq!(states[0], ("acknowledged", 2), "{states:?}");
}

#[tokio::test(start_paused = true)]
async fn an_unresponsive_majority_keeps_a_purge_incomplete_unless_the_site_is_strict() {
    let receipts = receipts(&["a", "b", "c"]);
    set_gossip(&receipts, &["a"], &["b", "c"]);
    receipts.track(record(5), &[], None);
    receipts.track(record(6), &[], Some(LIMIT));
    receipts.acknowledged(&id("a"), &[5, 6], at(6));
    advance(LIMIT * 10).await;
    assert_eq!(receipts.edge_count(), 3);
    assert!(!summary(&receipts, 5).0 && summary(&receipts, 6).0);
    // One returns. The other needs the default limit to notice that it is alone.
    set_gossip(&receipts, &["a", "b"], &["c"]);
    receipts.acknowledged(&id("b"), &[5, 6], at(6));
    assert!(!summary(&receipts, 5).0);
    advance(PURGE_LIMIT_DEFAULT.0).await;
    assert!(summary(&receipts, 5).0);
}

#[tokio::test(start_paused = true)]
async fn a_known_edge_is_listed_until_it_is_forgotten() {
    let receipts = receipts(&[]);
    let update = |known: &[&str]| {
        let shown = GossipEdge {
            generation: 1,
            phase: Phase::Ready,
            peer: "a:7947".into(),
        };
        receipts.update_from_gossip(Gossip {
            live: [(id("a"), shown)].into(),
            known: known.iter().map(|name| id(name)).collect(),
            ..Gossip::default()
        });
    };
    let purge = |seq| {
        track(&receipts, seq, &[]);
        receipts.acknowledged(&id("a"), &[seq], at(seq));
        let status = receipts.status(seq).unwrap();
        (status.complete, status.nodes.len())
    };
    update(&["a", "b"]);
    assert_eq!(purge(1), (false, 2));
    advance(Duration::from_secs(7 * 24 * 60 * 60)).await;
    update(&["a", "b"]);
    assert_eq!(purge(2), (true, 2));
    update(&["a"]);
    assert_eq!(purge(3), (true, 1));
}
