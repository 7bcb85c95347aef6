//! The model of a run: what has happened, and which versions each edge may therefore serve. It uses no clock and no
//! await.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use purge::{Position, Scope};

/// One object of the site.
pub(super) struct Object {
    /// Path and query.
    pub(super) target: &'static str,
    /// The cache tags that the origin sends with the object.
    pub(super) tags: &'static str,
    /// Whether the origin sends an ETag, so that the object can be revalidated.
    pub(super) has_etag: bool,
    /// Whether the object may be served stale while it is revalidated.
    pub(super) while_revalidating: bool,
    /// The length of its body.
    pub(super) bytes: u64,
}

const fn object(
    target: &'static str,
    tags: &'static str,
    has_etag: bool,
    while_revalidating: bool,
    bytes: u64,
) -> Object {
    Object {
        target,
        tags,
        has_etag,
        while_revalidating,
        bytes,
    }
}

/// All objects of the simulated site.
pub(super) const OBJECTS: [Object; 6] = [
    object("/a/1", "one odd", true, false, 300),
    object("/a/2", "two even", false, false, 300),
    object("/a/3?x=1", "three odd", true, true, 70_000),
    object("/b/1", "four even", true, false, 70_000),
    object("/b/2?y", "five odd", false, false, 300),
    object("/c", "six even", true, false, 300),
];

/// Once a link has been up this long, an edge must know all purges: a check stuck on an old connection takes 3 s, the
/// next starts within 1 s, and its result is valid for 2 s.
const RECONNECT_MAX: Duration = Duration::from_secs(7);
/// Within this time after its start, an edge has joined. Until then a request may share a fill from before a purge.
const JOIN_MAX: Duration = Duration::from_secs(2);
/// The longest time from sending a request to the end of the edge's purge check for it: two messages for the
/// connection, one for the request, and the check's 340 ms timeout.
const CHECK_MAX: Duration = Duration::from_millis(500);
/// The site's `purge_limit`: how long edges may serve without contact with a control plane. It is longer than a fill
/// takes.
pub(super) const LIMIT: Duration = Duration::from_secs(6);
/// Once a control plane has accepted a purge, it tells no edge that there is none. Earlier messages arrive within this
/// time.
const IN_FLIGHT_MAX: Duration = Duration::from_millis(100);
/// The reason reported when an edge must know a purge because it is older than [`LIMIT`].
pub(super) const LONG_AGO: &str = "taken longer ago than the limit";
/// How long before a request the fill that it joins may have started: a shield timeout (3 s) on each level, plus the
/// origin's response time.
const FILL_AGE_MAX: Duration = Duration::from_secs(8);
/// After this long without a message from any node, an edge checks for purges before it responds.
pub(super) const ALONE: Duration = Duration::from_millis(2_200);
/// Within this time after a control plane starts with an empty store, the edges have learnt their number. One that is
/// cut off earlier may take itself for a majority, and serves without a check until [`LIMIT`] (seed 3011).
const COUNT_MAX: Duration = Duration::from_secs(2);

/// The state of a host, and since when.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HostState {
    /// Whether the host is running.
    pub(super) is_up: bool,
    /// When the host was last started or killed.
    pub(super) since: Duration,
    /// How often the host has been started or killed.
    pub(super) count: u64,
}

/// A purge that the control plane has accepted into the log.
struct AcceptedPurge {
    name: u64,
    /// When the control plane's response arrived.
    at: Duration,
    /// For each object that it matches, the origin's version after the edit.
    covers: [Option<u64>; OBJECTS.len()],
    soft: bool,
    /// The edges that have acknowledged the purge.
    by: BTreeSet<&'static str>,
    /// The log has lost it: edges that do not know it yet cannot learn of it any more.
    is_lost: bool,
    /// Whether the control plane has reported the purge as complete.
    is_complete: bool,
}

/// The oldest version that an edge may serve, and why.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Bound {
    /// The oldest version that may be served.
    pub(super) version: u64,
    /// The reason for this bound, for failure messages.
    pub(super) why: String,
}

/// The requirements for the response to a request that starts now.
#[derive(Clone, Debug, Default)]
pub(super) struct Requirement {
    /// The oldest version that may be served, given the hard purges.
    pub(super) hard: Bound,
    /// The oldest version that may be served as fresh, given the soft purges.
    pub(super) soft: Bound,
    /// The origin's version.
    pub(super) version: u64,
    /// A truncated body is only allowed if the origin's version has changed since this time.
    pub(super) since: Duration,
    /// The edge's state.
    pub(super) life: HostState,
}

/// The purges that an edge learns of between a request and its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PurgeKnowledge {
    /// The edge learns of no purges.
    Nothing,
    /// The purges that it must learn after a start, before it uses its store.
    Started,
    /// The purges that the edge learns at startup, plus those that its purge check for this request returns.
    All,
}

/// Event counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts {
    /// Cache hits.
    pub(super) hits: u64,
    /// Responses fetched from other edges, shields included.
    pub(super) peers: u64,
    /// Responses fetched from the origin.
    pub(super) origin: u64,
    /// Responses served stale during revalidation.
    pub(super) stale: u64,
    /// Responses that were subject to a purge.
    pub(super) bound: u64,
    /// Responses subject to a purge that the edge must have learnt of without acknowledging it.
    pub(super) learnt: u64,
    /// Responses subject to a purge that is older than the purge limit.
    pub(super) limited: u64,
    /// Purges in the log.
    pub(super) purges: u64,
    /// Purge requests without a response.
    pub(super) unanswered: u64,
    /// Purge acknowledgements from edges.
    pub(super) receipts: u64,
    /// Purges reported as complete.
    pub(super) complete: u64,
    /// Edges that did not acknowledge in time.
    pub(super) late: u64,
    /// Links cut.
    pub(super) cuts: u64,
    /// Hosts killed.
    pub(super) kills: u64,
    /// Purge logs lost.
    pub(super) logs_lost: u64,
}

impl std::ops::AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.hits += other.hits;
        self.peers += other.peers;
        self.origin += other.origin;
        self.stale += other.stale;
        self.bound += other.bound;
        self.learnt += other.learnt;
        self.limited += other.limited;
        self.purges += other.purges;
        self.unanswered += other.unanswered;
        self.receipts += other.receipts;
        self.complete += other.complete;
        self.late += other.late;
        self.cuts += other.cuts;
        self.kills += other.kills;
        self.logs_lost += other.logs_lost;
    }
}

/// The state of the model.
#[derive(Default)]
pub(super) struct Facts {
    /// The origin's version of each object.
    pub(super) versions: [u64; OBJECTS.len()],
    /// When each object was last changed at the origin.
    pub(super) changed: [Duration; OBJECTS.len()],
    /// Hosts by name.
    pub(super) lives: BTreeMap<&'static str, HostState>,
    /// For each link that was ever cut: whether it is cut now, and since when.
    links: BTreeMap<(&'static str, &'static str), (bool, Duration)>,
    /// When links were lost, by a cut or because one end was killed.
    lost: Vec<(&'static str, &'static str, Duration)>,
    /// When an edge was cut off from all others for the last time: from when, and until when.
    alone: BTreeMap<&'static str, (Duration, Duration)>,
    accepted: Vec<AcceptedPurge>,
    /// The end of the log after recovery.
    pub(super) head: Position,
    unanswered: Vec<[Option<u64>; OBJECTS.len()]>,
    is_all_due: bool,
    /// When the control plane last started with an empty store.
    store_since: Duration,
    /// The event trace.
    pub(super) trace: Vec<String>,
    /// Event counters.
    pub(super) counts: Counts,
}

impl Facts {
    /// Adds an event to the trace.
    pub(super) fn note(&mut self, now: Duration, what: impl fmt::Display) {
        self.trace.push(format!("{:8.3} {what}", now.as_secs_f64()));
    }

    /// Records that a host started or was killed.
    pub(super) fn lives(&mut self, host: &'static str, is_up: bool, now: Duration) {
        let life = self.lives.entry(host).or_default();
        life.is_up = is_up;
        life.since = now;
        life.count += 1;
        if !is_up {
            self.lost.push((host, "", now));
        }
        self.counts.kills += u64::from(!is_up);
        self.note(
            now,
            format_args!("{host} {}", if is_up { "starts" } else { "is killed" }),
        );
    }

    /// Whether a host runs.
    pub(super) fn is_up(&self, host: &str) -> bool {
        self.lives.get(host).is_some_and(|life| life.is_up)
    }

    /// Records that a link was cut or repaired.
    pub(super) fn set_link(
        &mut self,
        one: &'static str,
        other: &'static str,
        is_cut: bool,
        now: Duration,
    ) {
        self.links.insert(ends(one, other), (is_cut, now));
        if is_cut {
            let (one, other) = ends(one, other);
            self.lost.push((one, other, now));
        }
        self.counts.cuts += u64::from(is_cut);
        let word = if is_cut { "cut" } else { "free" };
        self.note(now, format_args!("{one} - {other} is {word}"));
    }

    /// Returns the links that are cut.
    pub(super) fn cut(&self) -> Vec<(&'static str, &'static str)> {
        let cut = self.links.iter().filter(|(_, (is_cut, _))| *is_cut);
        cut.map(|(link, _)| *link).collect()
    }

    /// Records that an edge was cut off from all other nodes during this interval.
    pub(super) fn was_alone(&mut self, edge: &'static str, from: Duration, until: Duration) {
        self.alone.insert(edge, (from, until));
    }

    /// Creates new versions of the objects that these scopes match, and returns them by object.
    pub(super) fn edit(&mut self, scopes: &[Scope], now: Duration) -> [Option<u64>; OBJECTS.len()] {
        let mut covers = [None; OBJECTS.len()];
        for (n, object) in OBJECTS.iter().enumerate() {
            if scopes.iter().any(|scope| hits(scope, object)) {
                self.versions[n] += 1;
                self.changed[n] = now;
                covers[n] = Some(self.versions[n]);
            }
        }
        covers
    }

    /// Records an accepted purge, which was sent when `logs_lost` logs had been lost. Returns its index for
    /// [`Facts::acknowledged`].
    pub(super) fn record_purge(
        &mut self,
        name: u64,
        covers: [Option<u64>; OBJECTS.len()],
        soft: bool,
        logs_lost: u64,
        now: Duration,
    ) -> usize {
        self.counts.purges += 1;
        self.accepted.push(AcceptedPurge {
            name,
            at: now,
            covers,
            soft,
            by: BTreeSet::new(),
            // The log may have been lost while the response was in flight (seed 1006).
            is_lost: logs_lost < self.counts.logs_lost,
            is_complete: false,
        });
        self.accepted.len() - 1
    }

    /// An edge has acknowledged a purge.
    pub(super) fn acknowledged(&mut self, purge: usize, edge: &'static str) {
        self.counts.receipts += u64::from(self.accepted[purge].by.insert(edge));
    }

    /// The control plane has called a purge complete.
    pub(super) fn completed(&mut self, purge: usize) {
        self.counts.complete += u64::from(!self.accepted[purge].is_complete);
        self.accepted[purge].is_complete = true;
    }

    /// Whether the control plane counted an edge for a purge that was logged at `at`. An edge joins once it has applied
    /// the log. One that starts while the control plane is down joins shortly after both are up.
    fn is_counted(&self, edge: &'static str, at: Duration) -> bool {
        let (is_cut, link_since) = self
            .links
            .get(&ends(edge, "control"))
            .copied()
            .unwrap_or_default();
        let life = |host: &str| self.lives.get(host).copied().unwrap_or_default();
        let edge = life(edge);
        let control = life("control");
        let was_there = control.since <= edge.since || edge.since + RECONNECT_MAX <= control.since;
        let is_in_reach = control.is_up && !is_cut && link_since <= edge.since;
        is_in_reach && was_there && edge.since + JOIN_MAX <= at
    }

    /// The control plane has lost its log.
    pub(super) fn log_lost(&mut self, now: Duration) {
        self.counts.logs_lost += 1;
        self.store_since = now;
        self.note(now, "the purge log is lost");
        self.accepted
            .iter_mut()
            .for_each(|accepted| accepted.is_lost = true);
    }

    /// Records a purge request without a response, which may or may not be in the log.
    pub(super) fn unanswered(&mut self, covers: [Option<u64>; OBJECTS.len()]) {
        self.counts.unanswered += 1;
        self.unanswered.push(covers);
    }

    /// Returns the objects with a lost or unanswered purge, which some of `edges` may not know.
    pub(super) fn unknown(&self, edges: &[&'static str]) -> BTreeSet<usize> {
        let is_unknown = |accepted: &&AcceptedPurge| {
            accepted.is_lost && !edges.iter().all(|edge| accepted.by.contains(edge))
        };
        let accepted = self
            .accepted
            .iter()
            .filter(is_unknown)
            .map(|accepted| &accepted.covers);
        let covers = accepted.chain(&self.unanswered);
        covers
            .flat_map(|covers| (0..OBJECTS.len()).filter(move |n| covers[*n].is_some()))
            .collect()
    }

    /// From now on, every edge knows all purges, and has revalidated its stale objects.
    pub(super) fn all_is_due(&mut self) {
        self.is_all_due = true;
    }

    /// Whether `edge` lost its link to the control plane before it could finish the check for a request that was sent
    /// at `then` and completed by `now`. To such an edge it looks as if it were still cut off, so it may serve until
    /// [`LIMIT`].
    pub(super) fn is_lost_behind(&self, edge: &'static str, then: Duration, now: Duration) -> bool {
        let link = ends(edge, "control");
        let lost = self.lost.iter();
        lost.filter(|(_, _, when)| (then..=now.min(then + CHECK_MAX)).contains(when))
            .any(|(one, other, _)| (*one, *other) == link || *one == "control")
    }

    /// Returns the requirements for a request to `edge` for object `n` that starts now, based on the edge's receipts,
    /// the purges that it must already know, and those that it `learns` during the request.
    pub(super) fn due(
        &self,
        edge: &'static str,
        n: usize,
        now: Duration,
        learns: PurgeKnowledge,
    ) -> Requirement {
        let mut due = Requirement {
            version: self.versions[n],
            since: now.saturating_sub(FILL_AGE_MAX),
            life: self.lives.get(edge).copied().unwrap_or_default(),
            ..Requirement::default()
        };
        if self.is_all_due {
            due.hard = Bound {
                version: due.version,
                why: "all faults have ended".to_owned(),
            };
        }
        for accepted in &self.accepted {
            let Some(version) = accepted.covers[n] else {
                continue;
            };
            let bound = if accepted.soft {
                &mut due.soft
            } else {
                &mut due.hard
            };
            if version <= bound.version {
                continue;
            }
            let why = if accepted.by.contains(edge) {
                Some("acknowledged")
            } else if accepted.is_lost {
                None
            } else if accepted.is_complete && self.is_counted(edge, accepted.at) {
                Some("complete")
            } else {
                self.must_know(edge, accepted.at, now, learns)
            };
            if let Some(why) = why {
                *bound = Bound {
                    version,
                    why: format!("purge {} {why}", accepted.name),
                };
            }
        }
        due
    }

    /// Returns the reason, if any, why `edge` must respect a purge logged at `at` in a request that starts `now`, given
    /// what it `learns` before it responds.
    fn must_know(
        &self,
        edge: &'static str,
        at: Duration,
        now: Duration,
        learns: PurgeKnowledge,
    ) -> Option<&'static str> {
        if at + IN_FLIGHT_MAX + LIMIT < now {
            // This holds even if links are cut: an edge that does not know the purge by now has had no contact with a
            // control plane for longer than the limit.
            return Some(LONG_AGO);
        }
        let (is_cut, link_since) = self
            .links
            .get(&ends(edge, "control"))
            .copied()
            .unwrap_or_default();
        let control = self.lives.get("control").copied().unwrap_or_default();
        let life = self.lives.get(edge).copied().unwrap_or_default();
        if is_cut || !control.is_up || !life.is_up {
            return None;
        }
        let free = link_since.max(control.since);
        if free.max(life.since).max(at) + RECONNECT_MAX <= now {
            return Some("connected for long enough");
        }
        if learns < PurgeKnowledge::Started {
            return None;
        }
        if at <= life.since && free <= life.since {
            return Some("accepted before the edge started");
        }
        if learns < PurgeKnowledge::All {
            return None;
        }
        let (from, until) = self.alone.get(edge).copied().unwrap_or_default();
        // The edge has neither restarted nor lost the control plane again since it was cut off from all nodes.
        let was_isolated = from + ALONE <= until && self.store_since + COUNT_MAX <= from;
        if was_isolated && at <= until && free <= until && life.since <= from {
            return Some("accepted while the edge was isolated");
        }
        None
    }
}

/// Returns both ends of a link in canonical order.
pub(super) fn ends(one: &'static str, other: &'static str) -> (&'static str, &'static str) {
    if one < other {
        (one, other)
    } else {
        (other, one)
    }
}

/// A reference implementation of scope matching.
fn hits(scope: &Scope, object: &Object) -> bool {
    let local = |text: &str| text.strip_prefix("//site.test").unwrap_or(text).to_owned();
    match scope {
        Scope::Url(url) => local(url) == object.target,
        Scope::Prefix(prefix) => object.target.starts_with(&local(prefix)),
        Scope::Tag(tag) => object.tags.split(' ').any(|own| own == tag),
        Scope::All => true,
    }
}
