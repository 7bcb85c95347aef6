//! The purge table: for each scope, the log position of its last purge. No I/O.
//!
//! Scopes are stored in segments, oldest first. When the table is full, the site with the most scopes loses its oldest
//! segment. From then on, all of that site's objects that are older than the segment's newest scope count as purged
//! (the site's *floor*). This causes extra fetches, but never serves a purged object.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    hash::{BuildHasherDefault, Hasher},
};

use serde::{Deserialize, Serialize};
use settings::path::decode_punctuation;

use super::{
    Position, Purge, Record, Scope,
    scope::{self, Kind, Mark, Step},
};

/// The site of a purge that covers all sites. No site has this name.
pub const ALL_SITES: &str = "";
/// Maximum number of purge scopes per segment of the purge table: the capacity of a hash table with 65,536 slots.
const SEGMENT_SCOPES_MAX: usize = 57_344;
/// Minimum number of segments in a full purge table, so that evicting one drops few entries.
const SEGMENTS_MIN: usize = 8;
/// Maximum number of records tracked beyond a gap in the log. Further ones still take effect, but the node fetches them
/// again.
const AHEAD_MAX: usize = 4_096;
/// Memory that a site's entry in the purge table uses without its scopes, in bytes.
const SITE_BYTES: usize = 256;

/// The log positions of the last hard and soft purge of one URL, prefix or tag.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Marks {
    /// The last hard purge. Older objects are invalid.
    hard: Position,
    /// The last soft purge. Older objects are stale.
    soft: Position,
}

impl Marks {
    fn of(at: Position, soft: bool) -> Self {
        let none = Position::default();
        let (hard, soft) = if soft { (none, at) } else { (at, none) };
        Self { hard, soft }
    }

    fn join(&mut self, other: Self) {
        self.hard = self.hard.max(other.hard);
        self.soft = self.soft.max(other.soft);
    }

    fn newest(self) -> Position {
        self.hard.max(self.soft)
    }

    /// Returns these purge positions, without those that the site-wide purges in `floor` make redundant.
    fn above(self, floor: Self) -> Self {
        let over =
            |at: Position, floor: Position| if at > floor { at } else { Position::default() };
        let hard = over(self.hard, floor.hard);
        let soft = over(self.soft, floor.newest().max(hard));
        Self { hard, soft }
    }
}

/// The effect of purges on an object. Variants are ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PurgeEffect {
    /// The object is newer than every purge that matches it.
    Valid,
    /// A soft purge has made the object stale.
    Stale,
    /// The object must not be used any more.
    Purged,
}

/// The facts about an object that decide whether a purge covers it.
#[derive(Clone, Copy, Debug)]
pub struct Object<'a> {
    /// The site's name.
    pub site: &'a str,
    /// The host, in the form of cache keys.
    pub host: &'a str,
    /// Path and query, in the form of cache keys.
    pub target: &'a [u8],
    /// The object's tags.
    pub tags: &'a [&'a [u8]],
    /// A log position from before the object was fetched.
    pub as_of: Position,
}

/// A purge that matched an object, for diagnostics.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Hit {
    /// The scope.
    pub scope: String,
    /// The purge's position in the log.
    pub at: Position,
    /// Whether the purge was soft.
    pub soft: bool,
}

/// A range of the log without gaps. A node that has all records up to `from` and applies this range has all records up
/// to `to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRange {
    /// The start of a page of the log.
    pub from: Position,
    /// The end of the page.
    pub to: Position,
}

/// A node's purge table.
#[derive(Clone, Debug)]
pub struct PurgeTable {
    sites: HashMap<String, SiteScopes>,
    /// The log positions before which the objects of all sites count as purged.
    floor: Marks,
    applied: Position,
    /// The last position in the log before that of `applied`. It is not saved.
    previous: Position,
    /// The positions of purge records received after a gap in the log, each with the sequence number of its
    /// predecessor.
    ahead: BTreeMap<Position, u64>,
    scopes: usize,
    scopes_max: usize,
}

#[derive(Clone, Debug, Default)]
struct SiteScopes {
    floor: Marks,
    /// The position of the site's latest purge.
    newest: Position,
    segments: VecDeque<Segment>,
    /// The lengths of all prefixes purged so far.
    lengths: BTreeSet<u16>,
}

#[derive(Clone, Debug, Default)]
struct Segment {
    scopes: HashMap<u128, Marks, BuildHasherDefault<IdentityHasher>>,
    newest: Position,
}

/// A hasher that passes keys through, because they are already hashes.
#[derive(Default)]
struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = self.0.rotate_left(8) ^ u64::from(*byte);
        }
    }

    fn write_u128(&mut self, hash: u128) {
        self.0 = hash as u64;
    }
}

/// The serialized form of a table.
#[derive(Serialize, Deserialize)]
struct Snapshot {
    floor: Marks,
    applied: Position,
    ahead: Vec<(Position, u64)>,
    sites: Vec<SiteSnapshot>,
}

#[derive(Serialize, Deserialize)]
struct SiteSnapshot {
    name: String,
    floor: Marks,
    lengths: BTreeSet<u16>,
    /// The scopes, oldest first.
    scopes: Vec<(u128, Marks)>,
}

/// The content of a table in a fixed order, so that equal tables compare as equal. For tests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Content {
    applied: Position,
    floor: Marks,
    sites: BTreeMap<String, (Marks, BTreeMap<u128, Marks>)>,
}

impl PurgeTable {
    /// Creates an empty table for up to `scopes_max` scopes.
    pub fn new(scopes_max: usize) -> Self {
        Self {
            sites: HashMap::new(),
            floor: Marks::default(),
            applied: Position::default(),
            previous: Position::default(),
            ahead: BTreeMap::new(),
            scopes: 0,
            scopes_max: scopes_max.max(1),
        }
    }

    /// Returns the position up to which no record is missing.
    pub fn applied(&self) -> Position {
        self.applied
    }

    /// Checks whether the purge log has a gap: later records have arrived, but an earlier one is missing.
    pub fn has_gap(&self) -> bool {
        !self.ahead.is_empty()
    }

    /// Returns the size of the purge table: the number of scopes plus the number of sites.
    pub fn scopes(&self) -> usize {
        self.scopes + self.sites.len()
    }

    /// Returns the approximate memory use in bytes.
    pub fn bytes(&self) -> usize {
        let segments = self.sites.values().flat_map(|site| &site.segments);
        let slots = segments.map(|segment| segment.scopes.capacity() * 8 / 7);
        let each = size_of::<(u128, Marks)>() + 1;
        slots.sum::<usize>() * each + self.sites.len() * SITE_BYTES
    }

    /// Applies a purge. It takes effect immediately, even if earlier records are missing. Records may be applied
    /// repeatedly and in any order. Returns whether the purge was new.
    pub fn apply(&mut self, step: &Step) -> bool {
        let marks = Marks::of(step.at, step.soft);
        let mut is_new = false;
        for mark in &step.marks {
            is_new |= self.mark(&step.site, *mark, marks);
        }
        if step.at > self.applied {
            is_new |= self.ahead.insert(step.at, step.prev).is_none();
            if self.ahead.len() > AHEAD_MAX {
                self.ahead.pop_last();
            }
            self.advance();
        }
        is_new
    }

    /// Records that this node has applied a range of the purge log without gaps.
    pub fn mark_complete(&mut self, LogRange { from, to }: LogRange) {
        let in_turn = from.log == to.log && (from <= self.applied || from.seq == 0);
        if in_turn && to > self.applied {
            self.move_to(to);
        }
        self.advance();
    }

    /// Returns a purge of everything if this node has missed purges of a lost log, which reached `end`. Nobody can tell
    /// any more what they covered.
    pub fn replacement_for(&self, end: Position) -> Option<Record> {
        let reached = if self.applied.log > end.log {
            self.previous
        } else {
            self.applied
        };
        let has_missed = reached.log != 0 && reached < end && end.seq != 0 && self.floor.hard < end;
        has_missed.then(|| Record {
            at: end,
            prev: end.seq,
            purge: Purge {
                site: ALL_SITES.to_owned(),
                scopes: vec![Scope::All],
                soft: false,
            },
            taken_at: 0,
            by: String::new(),
        })
    }

    /// Checks whether the site has had no purge since `as_of`.
    pub fn is_untouched(&self, site: &str, as_of: Position) -> bool {
        let site = self.sites.get(site);
        let newest = site.map(|site| site.newest).unwrap_or_default();
        as_of >= newest.max(self.floor.newest())
    }

    /// Returns whether an object is valid, stale or purged.
    pub fn judge(&self, object: &Object<'_>) -> PurgeEffect {
        if self.is_untouched(object.site, object.as_of) {
            return PurgeEffect::Valid;
        }
        let site = self.sites.get(object.site);
        let mut marks = self.floor;
        if let Some(site) = site {
            marks.join(site.floor);
            site.each(object, |_, hit| {
                marks.join(hit);
                marks.hard > object.as_of
            });
        }
        if marks.hard > object.as_of {
            PurgeEffect::Purged
        } else if marks.soft > object.as_of {
            PurgeEffect::Stale
        } else {
            PurgeEffect::Valid
        }
    }

    /// Returns all purges that match an object, newest first.
    pub fn hits(&self, object: &Object<'_>) -> Vec<Hit> {
        let mut hits = Vec::new();
        let mut add = |scope: &str, marks: Marks| {
            for (at, soft) in [(marks.hard, false), (marks.soft, true)] {
                let scope = scope.to_owned();
                let hit = Hit { scope, at, soft };
                // One purge may match several forms of the URL.
                if at > object.as_of && !hits.contains(&hit) {
                    hits.push(hit);
                }
            }
        };
        add("older than all remembered purges", self.floor);
        if let Some(site) = self.sites.get(object.site) {
            add(
                "the whole site, or older than its remembered purges",
                site.floor,
            );
            site.each(object, |scope, marks| {
                add(&scope.to_string(), marks);
                false
            });
        }
        hits.sort_by_key(|hit| (std::cmp::Reverse(hit.at), hit.soft));
        hits
    }

    /// Serializes the table.
    pub fn to_bytes(&self) -> Vec<u8> {
        let site = |(name, site): (&String, &SiteScopes)| SiteSnapshot {
            name: name.clone(),
            floor: site.floor,
            lengths: site.lengths.clone(),
            scopes: (site.segments.iter())
                .flat_map(|segment| segment.scopes.iter().map(|(hash, marks)| (*hash, *marks)))
                .collect(),
        };
        let snapshot = Snapshot {
            floor: self.floor,
            applied: self.applied,
            ahead: self.ahead.iter().map(|(at, prev)| (*at, *prev)).collect(),
            sites: self.sites.iter().map(site).collect(),
        };
        postcard::to_stdvec(&snapshot).expect("plain data always serializes")
    }

    /// Deserializes a table. Returns `None` if `bytes` is invalid.
    pub fn from_bytes(bytes: &[u8], scopes_max: usize) -> Option<Self> {
        let snapshot: Snapshot = postcard::from_bytes(bytes).ok()?;
        let mut table = Self {
            floor: snapshot.floor,
            applied: snapshot.applied,
            ahead: snapshot.ahead.into_iter().collect(),
            ..Self::new(scopes_max)
        };
        for site in snapshot.sites {
            let own = table.sites.entry(site.name.clone()).or_default();
            own.floor = site.floor;
            own.newest = site.floor.newest();
            own.lengths = site.lengths;
            for (hash, marks) in site.scopes {
                table.put(&site.name, hash, marks);
            }
        }
        Some(table)
    }

    /// Returns the table's content, for comparisons.
    pub fn content(&self) -> Content {
        let sites = self.sites.iter().map(|(name, site)| {
            let mut floor = site.floor;
            floor.join(self.floor);
            let scopes = site.segments.iter().flat_map(|segment| &segment.scopes);
            let scopes = scopes
                .map(|(hash, marks)| (*hash, marks.above(floor)))
                .filter(|(_, marks)| *marks != Marks::default());
            let own = site.floor.above(Marks::default());
            (name.clone(), (own, scopes.collect()))
        });
        Content {
            applied: self.applied,
            floor: self.floor.above(Marks::default()),
            sites: sites.collect(),
        }
    }

    /// Advances `applied` to the last position before a gap. Switches to a later log once its first record is present,
    /// because the missing records of an earlier log no longer exist.
    fn advance(&mut self) {
        loop {
            self.ahead = self.ahead.split_off(&Position {
                seq: self.applied.seq.saturating_add(1),
                ..self.applied
            });
            let applied = self.applied;
            let later = Position {
                log: applied.log.saturating_add(1),
                seq: 0,
            };
            let first = self.ahead.iter().next();
            let next = first
                .filter(|(at, prev)| at.log == applied.log && **prev <= applied.seq)
                .or_else(|| {
                    let mut later = self.ahead.range(later..);
                    later.next().filter(|(_, prev)| **prev == 0)
                });
            match next {
                Some((&at, _)) => self.move_to(at),
                None => return,
            }
        }
    }

    fn move_to(&mut self, position: Position) {
        if position.log != self.applied.log {
            self.previous = self.applied;
        }
        self.applied = position;
    }

    fn mark(&mut self, site: &str, mark: Mark, marks: Marks) -> bool {
        if site == ALL_SITES {
            let before = self.floor;
            self.floor.join(marks);
            return self.floor != before;
        }
        if !self.sites.contains_key(site) {
            self.sites.insert(site.to_owned(), SiteScopes::default());
        }
        let Some(own) = self.sites.get_mut(site) else {
            return false;
        };
        match mark {
            Mark::All => {
                let before = own.floor;
                own.floor.join(marks);
                own.newest = own.newest.max(marks.newest());
                let hard = own.floor.hard;
                let scopes = &mut self.scopes;
                own.segments.retain(|segment| {
                    let stays = segment.newest > hard;
                    *scopes -= if stays { 0 } else { segment.scopes.len() };
                    stays
                });
                let is_new = own.floor != before;
                self.make_room();
                is_new
            }
            Mark::Exact(hash) => self.put(site, hash, marks),
            Mark::Prefix { hash, length } => {
                own.lengths.insert(length);
                self.put(site, hash, marks)
            }
        }
    }

    /// Stores one purge scope in the table. Returns whether that changed anything.
    fn put(&mut self, site: &str, hash: u128, marks: Marks) -> bool {
        let segment_max = (self.scopes_max / SEGMENTS_MIN).clamp(1, SEGMENT_SCOPES_MAX);
        let Some(site) = self.sites.get_mut(site) else {
            return false;
        };
        if marks.above(site.floor) == Marks::default() {
            return false;
        }
        let mut joined = marks;
        let mut known = Marks::default();
        // If the scope was purged before, move its entry to the newest segment so that it is evicted last.
        let found = site.segments.iter_mut().rev();
        if let Some(before) = found.filter_map(|s| s.scopes.remove(&hash)).next() {
            joined.join(before);
            known = before;
            self.scopes -= 1;
        }
        let has_room = |segment: &Segment| segment.scopes.len() < segment_max;
        if !site.segments.back().is_some_and(has_room) {
            site.segments.push_back(Segment::default());
        }
        if let Some(segment) = site.segments.back_mut() {
            segment.scopes.insert(hash, joined);
            segment.newest = segment.newest.max(joined.newest());
            self.scopes += 1;
        }
        site.newest = site.newest.max(marks.newest());
        self.make_room();
        joined != known
    }

    fn make_room(&mut self) {
        while self.scopes() > self.scopes_max {
            let count = |site: &SiteScopes| -> usize {
                site.segments
                    .iter()
                    .map(|segment| segment.scopes.len())
                    .sum()
            };
            let most = self.sites.values_mut().max_by_key(|site| count(site));
            match most.and_then(|site| Some((site.segments.pop_front()?, site))) {
                Some((segment, site)) => {
                    self.scopes -= segment.scopes.len();
                    site.floor.hard = site.floor.hard.max(segment.newest);
                    site.newest = site.newest.max(segment.newest);
                }
                // The table is full of sites that have no scopes left to evict. No real cluster has that many sites.
                None => {
                    let newest = self.sites.values().map(|site| site.newest).max();
                    self.floor.hard = self.floor.hard.max(newest.unwrap_or_default());
                    self.sites.clear();
                    return;
                }
            }
        }
    }
}

/// A purged URL, prefix or tag that matches an object.
enum MatchedScope<'a> {
    Url(&'a str, &'a [u8]),
    Prefix(&'a str, &'a [u8]),
    Tag(&'a [u8]),
}

impl std::fmt::Display for MatchedScope<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let text = |text: &[u8]| String::from_utf8_lossy(text).into_owned();
        let at = |host: &str| match host {
            "" => String::new(),
            host => format!("//{host}"),
        };
        match self {
            Self::Url(host, target) => {
                write!(f, "url {}{}", at(host), text(&decode_punctuation(target)))
            }
            Self::Prefix(host, begins) => write!(f, "prefix {}{}", at(host), text(begins)),
            Self::Tag(tag) => write!(f, "tag {}", text(tag)),
        }
    }
}

impl SiteScopes {
    /// Calls `visit` with each scope that covers the object, until it returns `true`.
    fn each(&self, object: &Object<'_>, mut visit: impl FnMut(MatchedScope<'_>, Marks) -> bool) {
        if self.segments.is_empty() {
            return;
        }
        for tag in object.tags {
            let marks = self.find(scope::hash(Kind::Tag, "", tag));
            if marks.is_some_and(|m| visit(MatchedScope::Tag(tag), m)) {
                return;
            }
        }
        for target in scope::forms(object.target) {
            if self.names(object.host, &target, &mut visit) {
                return;
            }
        }
    }

    /// Calls `visit` with each URL and prefix scope that covers `target`. Returns whether a call returned `true`.
    fn names(
        &self,
        host: &str,
        target: &[u8],
        visit: &mut impl FnMut(MatchedScope<'_>, Marks) -> bool,
    ) -> bool {
        for host in [host, ""] {
            let marks = self.find(scope::hash(Kind::Url, host, target));
            if marks.is_some_and(|m| visit(MatchedScope::Url(host, target), m)) {
                return true;
            }
        }
        if self.lengths.is_empty() {
            return false;
        }
        for host in [host, ""] {
            let mut hasher = scope::hasher(Kind::Prefix, host);
            let mut hashed = 0;
            for length in &self.lengths {
                let length = usize::from(*length);
                let Some(more) = target.get(hashed..length) else {
                    break;
                };
                hasher.update(more);
                hashed = length;
                let marks = self.find(scope::half(&hasher));
                if marks.is_some_and(|m| visit(MatchedScope::Prefix(host, &target[..length]), m)) {
                    return true;
                }
            }
        }
        false
    }

    fn find(&self, hash: u128) -> Option<Marks> {
        let mut segments = self.segments.iter().rev();
        segments.find_map(|segment| segment.scopes.get(&hash).copied())
    }
}
