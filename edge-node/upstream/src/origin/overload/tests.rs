//! Tests of two edges that share a queue, in simulated time.

use std::{future::pending, io, pin::pin};

use async_trait::async_trait;
use futures_util::future::join_all;
use tokio::{
    io::{copy_bidirectional, duplex},
    time::{Instant, sleep},
};

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// The network between the edges.
struct Wire {
    owner: Option<Arc<Protection>>,
    /// After a change, the network drops all bytes.
    cut: watch::Receiver<()>,
}

#[async_trait]
impl Owners for Wire {
    fn preferred(&self, _: &SiteOrigins, _: Key) -> Vec<NodeId> {
        self.owner
            .iter()
            .map(|_| "owner".parse().unwrap())
            .collect()
    }

    fn round_trip(&self, _: &NodeId) -> Duration {
        Duration::ZERO
    }

    fn silence_max(&self) -> Duration {
        SILENCE_MAX
    }

    async fn connect(&self, _: &NodeId) -> io::Result<BoxStream> {
        let (edge_end, mut from_edge) = duplex(1 << 16);
        let (owner_end, mut from_owner) = duplex(1 << 16);
        let owner = self.owner.clone().unwrap();
        let mut cut = self.cut.clone();
        runtime::spawn(async move { owner.serve(Box::new(owner_end)).await });
        runtime::spawn(async move {
            tokio::select! {
                _ = copy_bidirectional(&mut from_edge, &mut from_owner) => {}
                _ = cut.changed() => pending().await,
            }
        });
        Ok(Box::new(edge_end))
    }

    async fn until_gone(&self, _: &NodeId) {
        pending().await
    }
}

/// Returns the owner, the other edge, and the switch that separates them.
fn edges() -> (Arc<Protection>, Protection, watch::Sender<()>) {
    let switch = watch::Sender::new(());
    let edge = |owner| {
        Protection::new(Arc::new(Wire {
            owner,
            cut: switch.subscribe(),
        }))
    };
    let owner = Arc::new(edge(None));
    (owner.clone(), edge(Some(owner)), switch)
}

fn applicant(standing: standing::Standing, is_page: bool) -> Applicant {
    let site = Site::new("www", &["www.example.com"], &["http://origin:1"]);
    let claim = Claim {
        standing,
        is_page,
        ..Claim::default()
    };
    Applicant::new(&Arc::new(SiteOrigins::new(site.into())), Some(claim)).unwrap()
}

fn reader() -> Applicant {
    applicant(standing::Standing::Reader, true)
}

async fn turn(edge: &Protection, applicant: Applicant, workers: Option<u32>) -> Option<Turn> {
    let request = TurnRequest {
        applicant: &applicant,
        origin: &applicant.site.origins[0],
        workers,
        round_trip: Duration::ZERO,
        target: if applicant.claim.is_page {
            "/page/1"
        } else {
            "/poll"
        },
        has_body: false,
    };
    edge.turn(request).await
}

#[tokio::test(start_paused = true)]
async fn edges_share_the_declared_workers() {
    let (owner, other, _switch) = edges();
    let began = Instant::now();
    let requests = [&*owner, &other].repeat(6).into_iter().map(async |edge| {
        let turn = turn(edge, reader(), Some(3)).await.unwrap();
        sleep(SECOND).await;
        turn.end(Some(StatusCode::OK));
    });
    join_all(requests).await;
    assert_eq!(began.elapsed().as_secs(), 4);
}

#[tokio::test(start_paused = true)]
async fn both_edges_go_on_if_their_link_hangs() {
    let (owner, other, switch) = edges();
    let _busy = turn(&other, reader(), Some(1)).await.unwrap();
    let mut waiting = pin!(join_all([&*owner, &other].map(|edge| turn(
        edge,
        reader(),
        Some(1)
    ))));
    assert!(timeout(2 * SILENCE_MAX, &mut waiting).await.is_err());
    switch.send_replace(());
    let turns = timeout(SILENCE_MAX + SECOND, waiting).await.unwrap();
    assert!(turns.iter().all(Option::is_some));
}

#[tokio::test(start_paused = true)]
async fn without_a_limit_no_request_waits_for_the_owner() {
    let (_owner, other, switch) = edges();
    switch.send_replace(());
    let began = Instant::now();
    assert!(turn(&other, reader(), None).await.is_some());
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_nobody_wants_leaves_the_queue() {
    let (owner, other, _switch) = edges();
    let busy = turn(&owner, reader(), Some(1)).await.unwrap();
    let (client, wanted) = watch::channel(());
    let mut waiting = pin!(turn(
        &other,
        Applicant {
            wanted: Some(wanted),
            ..reader()
        },
        Some(1)
    ));
    assert!(timeout(SECOND, &mut waiting).await.is_err());
    drop(client);
    assert!(waiting.await.is_none());
    busy.end(Some(StatusCode::OK));
    assert!(
        timeout(SECOND / 10, turn(&owner, reader(), Some(1)))
            .await
            .is_ok()
    );
}

#[tokio::test(start_paused = true)]
async fn long_polls_keep_no_worker() {
    let (owner, other, _switch) = edges();
    let poll = |_| {
        turn(
            &other,
            applicant(standing::Standing::Newcomer, false),
            Some(2),
        )
    };
    let polls = timeout(3 * SECOND, join_all((0..100).map(poll)))
        .await
        .unwrap();
    assert!(polls.iter().all(Option::is_some));
    assert!(
        timeout(SECOND / 10, turn(&owner, reader(), Some(2)))
            .await
            .is_ok()
    );
}

#[tokio::test(start_paused = true)]
async fn an_overload_is_reported_until_the_workers_are_declared() {
    let (owner, other, _switch) = edges();
    let mut turns = Vec::new();
    for visitor in 0..100 {
        let mut browser = applicant(standing::Standing::Newcomer, true);
        browser.claim.visitor.0 = visitor;
        turns.push(turn(&other, browser, None).await);
        sleep(SECOND / 10).await;
    }
    assert!(turns[0].is_some() && turns[99].is_none());
    assert!(turn(&other, reader(), None).await.is_some());
    let report = owner.overloads().current.remove(0);
    assert_eq!([&*report.site, &report.shapes[0].shape], ["www", "/page/*"]);

    drop(turns);
    sleep(10 * SECOND).await;
    let overloads = owner.overloads();
    assert_eq!([overloads.current.len(), overloads.past.len()], [0, 1]);
    turn(&other, reader(), Some(4)).await.unwrap();
    assert_eq!(owner.overloads().past, []);
}

#[tokio::test(start_paused = true)]
async fn pages_that_call_their_own_site_do_not_block_it() {
    let (_owner, other, _switch) = edges();
    let render = async |_| {
        let page = turn(&other, reader(), Some(4)).await.unwrap();
        sleep(SECOND / 10).await;
        let call = turn(
            &other,
            applicant(standing::Standing::Newcomer, false),
            Some(4),
        );
        call.await.unwrap().end(Some(StatusCode::OK));
        page.end(Some(StatusCode::OK));
    };
    render(0).await;
    assert!(
        timeout(5 * SECOND, join_all((0..12).map(render)))
            .await
            .is_ok()
    );
}

#[tokio::test(start_paused = true)]
async fn late_pages_are_reported_only_if_several_visitors_have_them() {
    use standing::Standing::{Newcomer, Reader};
    for (standing, workers, visitors, reports) in [
        (Reader, None, 2, 1),
        (Reader, None, 1, 0),
        (Reader, Some(20), 1, 0),
        (Newcomer, None, 1, 0),
    ] {
        let (owner, other, _switch) = edges();
        let mut turns = Vec::new();
        for n in 0..15 {
            let mut browser = applicant(standing, true);
            browser.claim.visitor.0 = n % visitors;
            let turn = turn(&other, browser, workers).await;
            assert!(turn.is_some() || standing == Newcomer);
            turns.push(turn);
            sleep(SECOND).await;
        }
        assert_eq!(
            owner.overloads().current.len(),
            reports,
            "{standing:?} {visitors}"
        );
        drop(turns);
        sleep(10 * SECOND).await;
        assert_eq!(
            owner.overloads().past.len(),
            reports,
            "{standing:?} {visitors}"
        );
    }
}
