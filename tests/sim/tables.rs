//! Purge tables on several nodes, fed as in a real cluster: pushes that are lost, duplicated or reordered, pages from
//! the log and from peers, crashes that lose unsynced data, and a control plane that loses its log. No table is more
//! lenient than the purges it must know, and in the end all nodes agree.
//!
//! `SIM_SEED` replays one run, and `SIM_RUNS` sets the number of runs.

use std::{collections::BTreeSet, mem};

use purge::{
    CanonicalTarget, Canonicalizer, Content, LogRange, Object, Position, Purge, PurgeEffect,
    PurgeTable, Record, Scope, Step,
};
use purge_state::{
    journal::Frame,
    pull::{Batch, Pull},
    recent::RecentRecords,
};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use wire::PurgePage;

/// The number of runs if `SIM_RUNS` is not set.
const RUNS: u64 = 300;
const NODES: usize = 3;
/// The number of events in a run.
const EVENTS: usize = 120;
/// Maximum number of pages needed to catch up: each has a record or is the last.
const PAGES_MAX: usize = 1_000;

struct AsSent;

impl Canonicalizer for AsSent {
    fn canonicalize(&self, _: &str, sent: &str) -> CanonicalTarget {
        CanonicalTarget::AsSent(sent.as_bytes().to_vec())
    }
}

fn step(record: &Record) -> Step {
    Step::of(record, &AsSent)
}

/// The side of the control plane: its present log, and the logs that it has lost.
#[derive(Default)]
struct Log {
    log: u64,
    records: Vec<Record>,
    lost: Vec<Record>,
    /// Whether pages omit records that later ones supersede.
    is_terse: bool,
}

impl Log {
    fn append(&mut self, random: &mut StdRng, purge: Purge) {
        let prev = self.head();
        let seq = prev + random.random_range(1..=3);
        self.records.push(Record {
            at: Position { log: self.log, seq },
            prev,
            purge,
            taken_at: 0,
            by: String::new(),
        });
    }

    fn head(&self) -> u64 {
        self.records.last().map_or(0, |record| record.at.seq)
    }

    fn position(&self) -> Position {
        Position {
            log: self.log,
            seq: self.head(),
        }
    }

    fn start_new_log(&mut self) {
        self.log += 1_000;
        self.lost.append(&mut self.records);
    }

    fn all(&self) -> impl Iterator<Item = &Record> {
        self.lost.iter().chain(&self.records)
    }

    /// Whether later records cover all scopes of this one, with at least the same hardness.
    fn is_superseded(&self, record: &Record) -> bool {
        record.purge.scopes.iter().all(|scope| {
            self.records.iter().any(|later| {
                later.at > record.at
                    && later.purge.soft <= record.purge.soft
                    && later.purge.site == record.purge.site
                    && later.purge.scopes.contains(scope)
            })
        })
    }

    /// Returns the page that begins after `after`. It may omit a record that a later page repeats.
    fn page(&self, after: Position, limit: usize) -> PurgePage {
        let from = if after.log == self.log { after.seq } else { 0 };
        let records = (self.records.iter()).filter(|record| {
            record.at.seq > from && !(self.is_terse && self.is_superseded(record))
        });
        let mut records: Vec<_> = records.take(limit).cloned().collect();
        // As in a control plane, each record refers to the previous one that is not omitted.
        let mut prev = from;
        for record in &mut records {
            record.prev = mem::replace(&mut prev, record.at.seq).min(record.prev);
        }
        PurgePage {
            log: self.log,
            head: self.head(),
            through: records
                .last()
                .map_or_else(|| self.head(), |record| record.at.seq),
            records,
            ..PurgePage::default()
        }
    }
}

/// A node: its table, what it remembers for peers, and its disk.
struct Node {
    table: PurgeTable,
    recent: RecentRecords,
    unfinished_pull: Option<Pull>,
    snapshot: Vec<u8>,
    frames: Vec<Frame>,
    /// The number of frames that survive a crash.
    synced: usize,
    scopes_max: usize,
    /// Purges that the node has acknowledged individually, beyond `applied`.
    acknowledged: BTreeSet<Position>,
}

impl Node {
    fn new(scopes_max: usize) -> Self {
        let table = PurgeTable::new(scopes_max);
        Self {
            snapshot: table.to_bytes(),
            table,
            recent: RecentRecords::default(),
            unfinished_pull: None,
            frames: Vec::new(),
            synced: 0,
            scopes_max,
            acknowledged: BTreeSet::new(),
        }
    }

    fn take(&mut self, records: Vec<Record>, range: Option<LogRange>, is_synced: bool) {
        for record in &records {
            let step = step(record);
            self.table.apply(&step);
            self.frames.push(Frame::Step(step));
        }
        if let Some(range) = range {
            self.table.mark_complete(range);
            self.frames.push(Frame::Complete(range));
        }
        if is_synced {
            self.synced = self.frames.len();
            self.acknowledged
                .extend(records.iter().map(|record| record.at));
        }
        self.recent.add(records, range);
    }

    fn pull(&self) -> Pull {
        Pull::begin(self.table.applied(), self.unfinished_pull)
    }

    /// Applies a page that begins after the position of [`Self::pull`].
    fn take_page(&mut self, page: PurgePage, is_synced: bool) {
        let mut pull = self.pull();
        match pull.advance(page) {
            Batch::Nothing => {}
            Batch::Whole(records, range) => self.take(records, Some(range), is_synced),
            Batch::Part(records, range) => {
                self.take(records, None, is_synced);
                self.take(Vec::new(), range, is_synced);
            }
        }
        self.unfinished_pull = (!pull.is_complete()).then_some(pull);
    }

    fn compact(&mut self) {
        self.snapshot = self.table.to_bytes();
        self.frames.clear();
        self.synced = 0;
        // Every purge that the node has applied is now on disk and survives a crash.
    }

    fn crash(&mut self, random: &mut StdRng) {
        let kept = random.random_range(self.synced..=self.frames.len());
        self.frames.truncate(kept);
        self.synced = kept;
        self.table =
            PurgeTable::from_bytes(&self.snapshot, self.scopes_max).expect("a valid snapshot");
        for frame in &self.frames {
            match frame {
                Frame::Step(step) => {
                    self.table.apply(step);
                }
                Frame::Complete(range) => self.table.mark_complete(*range),
            }
        }
        self.recent = RecentRecords::default();
        self.unfinished_pull = None;
    }

    /// Whether it must respect `record`: it must for its log up to `applied`, and for all that it has acknowledged.
    fn owes(&self, record: &Record) -> bool {
        let applied = self.table.applied();
        (record.at.log == applied.log && record.at <= applied)
            || self.acknowledged.contains(&record.at)
    }
}

const SITES: [&str; 2] = ["one", "two"];
const HOSTS: [&str; 2] = ["a.test", "b.test"];
const TARGETS: [&str; 5] = ["/", "/a", "/a?x", "/ab", "/b"];
const TAGS: [&str; 3] = ["r", "s", "t"];

fn purge(random: &mut StdRng) -> Purge {
    let count = random.random_range(1..=2);
    let scopes = (0..count).map(|_| {
        let pick =
            |random: &mut StdRng, from: &[&'static str]| *from.choose(random).expect("not empty");
        let host = match random.random_range(0..3) {
            0 => format!("//{}", pick(random, &HOSTS)),
            _ => String::new(),
        };
        match random.random_range(0..8) {
            0..3 => Scope::Url(host + pick(random, &TARGETS)),
            3..5 => Scope::Prefix(host + pick(random, &TARGETS)),
            5..7 => Scope::Tag(pick(random, &TAGS).to_owned()),
            _ => Scope::All,
        }
    });
    Purge {
        scopes: scopes.collect(),
        site: (*SITES.choose(random).expect("not empty")).to_owned(),
        soft: random.random_bool(0.4),
    }
}

/// A reference implementation of scope matching.
fn covers(scope: &Scope, host: &str, target: &str, tag: &str) -> bool {
    let named = |text: &str| match text.strip_prefix("//") {
        None => Some(text.to_owned()),
        Some(rest) => rest.strip_prefix(host).map(str::to_owned),
    };
    match scope {
        Scope::Url(url) => named(url).is_some_and(|url| url == target),
        Scope::Prefix(begins) => named(begins).is_some_and(|begins| target.starts_with(&begins)),
        Scope::Tag(own) => own == tag,
        Scope::All => true,
    }
}

/// Orders verdicts by severity.
fn rank(verdict: PurgeEffect) -> u8 {
    match verdict {
        PurgeEffect::Valid => 0,
        PurgeEffect::Stale => 1,
        PurgeEffect::Purged => 2,
    }
}

/// Checks that no node's verdict is more lenient than the records that it must respect. With `exact` (the table has
/// room for all scopes), it must also not be stricter than all records together.
fn check(nodes: &[Node], log: &Log, as_of: Position, exact: bool) {
    for (number, node) in nodes.iter().enumerate() {
        for site in SITES {
            for host in HOSTS {
                for target in TARGETS {
                    for tag in TAGS {
                        let tags = [tag.as_bytes()];
                        let object = Object {
                            site,
                            host,
                            target: target.as_bytes(),
                            tags: &tags,
                            as_of,
                        };
                        let hit = |counts: &dyn Fn(&Record) -> bool| {
                            let hits = log.all().filter(|record| {
                                record.at > as_of
                                    && record.purge.site == site
                                    && counts(record)
                                    && record
                                        .purge
                                        .scopes
                                        .iter()
                                        .any(|s| covers(s, host, target, tag))
                            });
                            hits.map(|r| if r.purge.soft { 1 } else { 2 })
                                .max()
                                .unwrap_or(0)
                        };
                        let judged = rank(node.table.judge(&object));
                        let least = hit(&|record| node.owes(record));
                        assert!(
                            judged >= least,
                            "node {number} returns {judged}, not {least}, for {object:?}"
                        );
                        let most = hit(&|_| true);
                        assert!(
                            !exact || judged <= most,
                            "node {number} returns {judged}, not {most}, for {object:?}"
                        );
                    }
                }
            }
        }
    }
}

fn run(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let is_small = random.random_bool(0.25);
    let scopes_max = if is_small {
        random.random_range(8..24)
    } else {
        1_000
    };
    let mut nodes: Vec<_> = (0..NODES).map(|_| Node::new(scopes_max)).collect();
    let mut log = Log {
        log: 1_000,
        is_terse: random.random_bool(0.5),
        ..Log::default()
    };
    let loses = random.random_bool(0.4);
    for _ in 0..EVENTS {
        let n = random.random_range(0..NODES);
        let is_synced = random.random_bool(0.8);
        match random.random_range(0..100) {
            0..25 => {
                let purge = purge(&mut random);
                log.append(&mut random, purge);
            }
            // Any record may arrive at any time, even one from a lost log.
            25..60 => {
                let all: Vec<_> = log.all().cloned().collect();
                let from = all.len().saturating_sub(6);
                if let Some(record) = all[from..].choose(&mut random) {
                    nodes[n].take(vec![record.clone()], None, is_synced);
                }
            }
            60..70 => {
                let page = log.page(nodes[n].pull().after(), random.random_range(1..4));
                nodes[n].take_page(page, is_synced);
            }
            70..80 => {
                let peer = &nodes[random.random_range(0..NODES)];
                let applied = peer.table.applied();
                let after = nodes[n].pull().after();
                let page = peer.recent.page(applied, after.log, after.seq, 3, 1 << 20);
                nodes[n].take_page(page, is_synced);
            }
            80..86 => nodes[n].crash(&mut random),
            86..90 => nodes[n].compact(),
            90..92 if loses => log.start_new_log(),
            _ => {
                let position = log.all().map(|record| record.at).collect::<Vec<_>>();
                let as_of = position.choose(&mut random).copied().unwrap_or_default();
                check(&nodes, &log, as_of, !is_small);
            }
        }
    }
    if !log.lost.is_empty() {
        // No node knows the purges that were lost on their way, so a control plane with a new log purges all.
        for site in SITES {
            let all = Purge {
                site: site.to_owned(),
                scopes: vec![Scope::All],
                soft: false,
            };
            log.append(&mut random, all);
        }
    }
    let mut first: Option<Content> = None;
    for node in &mut nodes {
        let mut pages = 0;
        while node.table.applied() != log.position() {
            node.take_page(log.page(node.pull().after(), 5), true);
            pages += 1;
            assert!(pages < PAGES_MAX, "stuck at {:?}", node.table.applied());
        }
        assert!(!node.table.has_gap());
        let content = node.table.content();
        // An undersized table evicts in arrival order, so nodes may differ.
        if !is_small {
            assert_eq!(*first.get_or_insert_with(|| content.clone()), content);
        }
    }
    check(
        &nodes,
        &log,
        log.records.first().map(|r| r.at).unwrap_or_default(),
        !is_small,
    );
    check(&nodes, &log, Position::default(), !is_small);
}

#[test]
fn purge_tables_match_the_log_in_any_delivery_order() {
    let setting = |name| std::env::var_os(name)?.to_str()?.parse::<u64>().ok();
    let (from, runs) = match setting("SIM_SEED") {
        Some(seed) => (seed, 1),
        None => (
            rand::random_range(0..1 << 32),
            setting("SIM_RUNS").unwrap_or(RUNS),
        ),
    };
    for seed in from..from + runs {
        let outcome = std::panic::catch_unwind(|| run(seed));
        assert!(outcome.is_ok(), "SIM_SEED={seed}");
    }
}
