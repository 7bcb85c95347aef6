//! The format of usage files: a sequence of checksummed frames.
//!
//! | bytes | content |
//! | --- | --- |
//! | 1 | the [`Kind`] |
//! | 4 | length of the payload |
//! | 8 | checksum of the kind and the payload |
//! | … | the payload: [`StoredFrame`], in postcard format |
//!
//! Readers skip unknown kinds. A format change must use a new kind.

use std::{collections::BTreeMap, fs::File, io, os::unix::fs::FileExt, sync::Arc};

use membership::node::NodeId;
use serde::{Deserialize, Serialize};
use wire::{LatencyHistogram, Share, Traffic};

const HEADER_BYTES: usize = 13;
/// Maximum frame size. The largest frame holds totals for [`site::SITES_MAX`] sites on a few hundred edges.
const FRAME_BYTES_MAX: u32 = 256 << 20;

/// The type of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Per-minute rows, with the reporting progress of the edges whose summaries they include.
    Minutes = 1,
    /// Hourly totals of the minutes since the previous such frame.
    Hours = 2,
    /// Daily totals.
    Days = 3,
    /// Traffic totals for each pair of site and edge, for the whole file.
    Pairs = 4,
    /// The top URLs, referrers, countries and errors.
    Tops = 5,
}

impl Kind {
    fn of(byte: u8) -> Option<Self> {
        let all = [
            Self::Minutes,
            Self::Hours,
            Self::Days,
            Self::Pairs,
            Self::Tops,
        ];
        all.into_iter().find(|kind| *kind as u8 == byte)
    }
}

/// The site or the edge that a row is about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Subject {
    Site(Arc<str>),
    Node(Arc<str>),
}

/// Traffic by time, in minutes since the Unix epoch, and by site or edge.
pub(super) type Rows = BTreeMap<(u32, Subject), Traffic>;

/// Adds the traffic in `from` to `rows`.
pub(super) fn add_all(rows: &mut Rows, from: impl IntoIterator<Item = ((u32, Subject), Traffic)>) {
    for (key, traffic) in from {
        rows.entry(key).or_default().add(&traffic);
    }
}

/// The traffic of a site at an edge within a month.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Sums {
    pub requests: u64,
    pub hits: u64,
    pub bytes: u64,
    pub origin_bytes: u64,
}

impl Sums {
    pub(super) fn add(&mut self, other: Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.hits = self.hits.saturating_add(other.hits);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.origin_bytes = self.origin_bytes.saturating_add(other.origin_bytes);
    }
}

impl From<&Traffic> for Sums {
    fn from(traffic: &Traffic) -> Self {
        Self {
            requests: traffic.requests,
            hits: traffic.hits,
            bytes: traffic.bytes(),
            origin_bytes: traffic.origin_bytes,
        }
    }
}

/// Site-edge totals, keyed by the first minute of the month, the site and the edge.
pub(super) type Pairs = BTreeMap<(u32, Arc<str>, Arc<str>), Sums>;

/// The reporting progress of one edge process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ReportProgress {
    /// The sequence number of the process's last summary.
    pub seq: u64,
    /// The end of the period that the last summary covers, in Unix milliseconds.
    pub until_ms: u64,
    /// When the last summary arrived, in Unix milliseconds.
    pub heard_ms: u64,
    /// Whether the process has sent its final summary.
    pub has_ended: bool,
}

/// Reporting progress, keyed by the edge and the start time of its process.
pub(super) type ProgressMap = BTreeMap<(NodeId, u64), ReportProgress>;

/// Top lists: URLs, referrers, countries and errors.
pub(super) type TopLists = [Vec<Share>; 4];

/// The content of a frame.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Content {
    /// When the frame was written, in minutes since the Unix epoch. No row in it has a later time.
    pub written: u32,
    pub marks: ProgressMap,
    pub rows: Vec<((u32, Subject), Traffic)>,
    /// All site-edge totals since the start of the file; `None` if they are in another frame.
    pub pairs: Option<Pairs>,
    pub tops: Vec<((u32, Subject), TopLists)>,
}

/// The serialized form of a frame's content, with each name stored once.
#[derive(Serialize, Deserialize)]
struct StoredFrame {
    written: u32,
    names: Vec<Arc<str>>,
    marks: Vec<(NodeId, u64, ReportProgress)>,
    rows: Vec<(Key, Vec<u64>)>,
    pairs: Option<Vec<(u32, u32, u32, Sums)>>,
    tops: Vec<(Key, [TopRows; 4])>,
}

/// A top list: the name, requests and bytes of each entry.
type TopRows = Vec<(Arc<str>, u64, u64)>;

/// A row key: the time, whether the row is for an edge, and the index of the name.
type Key = (u32, bool, u32);

/// A frame's name table, which maps each name to its index.
#[derive(Default)]
struct Names(BTreeMap<Arc<str>, u32>);

impl Names {
    fn index_of(&mut self, name: &Arc<str>) -> u32 {
        let next = u32::try_from(self.0.len()).expect("a frame has fewer than 2^32 names");
        *self.0.entry(name.clone()).or_insert(next)
    }

    fn key(&mut self, (at, of): &(u32, Subject)) -> Key {
        match of {
            Subject::Site(name) => (*at, false, self.index_of(name)),
            Subject::Node(name) => (*at, true, self.index_of(name)),
        }
    }

    fn into_list(self) -> Vec<Arc<str>> {
        let mut names: Vec<_> = self.0.into_iter().collect();
        names.sort_by_key(|(_, index)| *index);
        names.into_iter().map(|(name, _)| name).collect()
    }
}

/// Encodes a frame.
pub(super) fn encode(kind: Kind, content: &Content) -> Vec<u8> {
    let mut names = Names::default();
    let rows = content.rows.iter();
    let rows = rows.map(|(key, traffic)| (names.key(key), numbers(traffic)));
    let rows = rows.collect();
    let pairs = content.pairs.as_ref().map(|pairs| {
        let pairs = pairs.iter();
        let pairs = pairs.map(|((month, site, node), sums)| {
            (*month, names.index_of(site), names.index_of(node), *sums)
        });
        pairs.collect()
    });
    let share = |share: &Share| (Arc::<str>::from(&*share.name), share.requests, share.bytes);
    let tops = content.tops.iter().map(|(key, lists)| {
        let lists = lists.each_ref();
        (
            names.key(key),
            lists.map(|list| list.iter().map(share).collect()),
        )
    });
    let tops = tops.collect();
    let marks = content.marks.iter();
    let marks = marks.map(|((node, run), mark)| (node.clone(), *run, *mark));
    let stored = StoredFrame {
        written: content.written,
        marks: marks.collect(),
        rows,
        pairs,
        tops,
        names: names.into_list(),
    };
    let payload = postcard::to_stdvec(&stored).expect("plain data always serializes");
    let length = u32::try_from(payload.len()).expect("a frame is far smaller than 4 GiB");
    let mut frame = Vec::with_capacity(HEADER_BYTES + payload.len());
    frame.push(kind as u8);
    frame.extend(length.to_le_bytes());
    frame.extend(checksum(kind as u8, &payload));
    frame.extend(payload);
    frame
}

fn decode(payload: &[u8]) -> Option<Content> {
    let stored: StoredFrame = postcard::from_bytes(payload).ok()?;
    let name = |index: u32| stored.names.get(index as usize).cloned();
    let key = |(at, is_node, index): Key| {
        let name = name(index)?;
        let of = if is_node {
            Subject::Node
        } else {
            Subject::Site
        };
        Some((at, of(name)))
    };
    let rows = stored.rows.iter();
    let rows = rows.map(|(at, numbers)| Some((key(*at)?, traffic(numbers)?)));
    let pairs = stored.pairs.map(|pairs| {
        let pairs = pairs.into_iter();
        let pairs =
            pairs.map(|(month, site, node, sums)| Some(((month, name(site)?, name(node)?), sums)));
        pairs.collect::<Option<Pairs>>()
    });
    let share = |(name, requests, bytes): (Arc<str>, u64, u64)| Share {
        name: name.to_string(),
        requests,
        bytes,
    };
    let tops = stored.tops.into_iter().map(|(at, lists)| {
        let lists = lists.map(|list| list.into_iter().map(share).collect());
        Some((key(at)?, lists))
    });
    let marks = stored.marks.into_iter();
    Some(Content {
        written: stored.written,
        rows: rows.collect::<Option<_>>()?,
        pairs: match pairs {
            Some(pairs) => Some(pairs?),
            None => None,
        },
        tops: tops.collect::<Option<_>>()?,
        marks: marks.map(|(node, run, mark)| ((node, run), mark)).collect(),
    })
}

fn checksum(kind: u8, payload: &[u8]) -> [u8; 8] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&[kind]).update(payload);
    let hash = hasher.finalize();
    *hash
        .as_bytes()
        .first_chunk()
        .expect("a BLAKE3 hash has 32 bytes")
}

/// Number of values in a row before the buckets of [`LatencyHistogram`]. The last of these values is the index of the
/// first stored bucket.
const NUMBERS: usize = 14;

/// Encodes traffic as a row of numbers. Empty buckets at both ends are omitted.
fn numbers(traffic: &Traffic) -> Vec<u64> {
    let waits = &traffic.waits.0;
    let first = waits.iter().position(|count| *count > 0);
    let last = waits.iter().rposition(|count| *count > 0);
    let first = first.unwrap_or(0);
    let end = last.map_or(0, |last| last + 1);
    let [s1, s2, s3, s4, s5] = traffic.statuses;
    let mut numbers = vec![
        traffic.requests,
        traffic.hits,
        s1,
        s2,
        s3,
        s4,
        s5,
        traffic.memory,
        traffic.disk,
        traffic.peer,
        traffic.home,
        traffic.origin,
        traffic.origin_bytes,
        first as u64,
    ];
    numbers.extend(&waits[first..end]);
    numbers
}

fn traffic(numbers: &[u64]) -> Option<Traffic> {
    let (counts, waited) = numbers.split_first_chunk::<NUMBERS>()?;
    let [
        requests,
        hits,
        s1,
        s2,
        s3,
        s4,
        s5,
        memory,
        disk,
        peer,
        home,
        origin,
        origin_bytes,
        first,
    ] = *counts;
    let mut waits = LatencyHistogram::default();
    let first = usize::try_from(first).ok()?;
    let buckets = waits.0.get_mut(first..first.checked_add(waited.len())?)?;
    buckets.copy_from_slice(waited);
    Some(Traffic {
        requests,
        hits,
        statuses: [s1, s2, s3, s4, s5],
        broken: 0,
        memory,
        disk,
        peer,
        home,
        origin,
        origin_bytes,
        waits,
    })
}

/// Reads the frames of the `wanted` kinds between two file offsets, and passes each to `each` with its end offset.
/// Skips damaged frames. Returns the offset after the last intact frame. Blocks.
pub(super) fn read(
    file: &File,
    (mut at, end): (u64, u64),
    wanted: &[Kind],
    mut each: impl FnMut(u64, Kind, Content),
) -> io::Result<u64> {
    let mut intact_end = at;
    while at + HEADER_BYTES as u64 <= end {
        let mut header = [0; HEADER_BYTES];
        file.read_exact_at(&mut header, at)?;
        let [kind, l1, l2, l3, l4, sum @ ..] = header;
        let length = u32::from_le_bytes([l1, l2, l3, l4]);
        let next = at + (HEADER_BYTES as u64) + u64::from(length);
        if length > FRAME_BYTES_MAX || next > end {
            break;
        }
        let known = Kind::of(kind).filter(|kind| wanted.contains(kind));
        if known.is_some() || next == end {
            let mut payload = vec![0; length as usize];
            file.read_exact_at(&mut payload, at + HEADER_BYTES as u64)?;
            let is_intact = checksum(kind, &payload) == sum;
            if let (Some(kind), true) = (known, is_intact)
                && let Some(content) = decode(&payload)
            {
                each(next, kind, content);
            }
            if is_intact {
                intact_end = next;
            }
        }
        at = next;
    }
    Ok(intact_end)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn content(requests: u64) -> Content {
        let traffic = Traffic {
            requests,
            hits: 1,
            statuses: [0, requests, 0, 0, 0],
            disk: u64::MAX,
            waits: LatencyHistogram::from(vec![0, 0, requests, 0, 1]),
            ..Traffic::default()
        };
        let share = Share {
            name: "/a".into(),
            requests,
            bytes: 5,
        };
        let mark = ReportProgress {
            seq: requests,
            until_ms: 7,
            heard_ms: 8,
            has_ended: false,
        };
        let site: Arc<str> = "shop".into();
        let node: Arc<str> = "edge-1".into();
        Content {
            written: 62,
            marks: [(("edge-1".parse().unwrap(), 3), mark)].into(),
            rows: vec![
                ((60, Subject::Site(site.clone())), traffic.clone()),
                ((60, Subject::Node(node.clone())), Traffic::default()),
                ((61, Subject::Site(site.clone())), traffic.clone()),
            ],
            pairs: Some([((0, site.clone(), node), Sums::from(&traffic))].into()),
            tops: vec![(
                (60, Subject::Site(site)),
                [vec![share], vec![], vec![], vec![]],
            )],
        }
    }

    #[test]
    fn frames_round_trip_and_a_truncated_frame_is_skipped() {
        let written = [
            encode(Kind::Minutes, &content(1)),
            encode(Kind::Tops, &content(2)),
            encode(Kind::Minutes, &content(300)),
        ];
        let whole = written.concat();
        let found = |bytes: &[u8]| {
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(bytes).unwrap();
            let mut all = Vec::new();
            let end = bytes.len() as u64;
            let keep = |_, kind, content| all.push((kind, content));
            let intact_end = read(&file, (0, end), &[Kind::Minutes], keep).unwrap();
            (all, intact_end)
        };
        let minutes = |requests| (Kind::Minutes, content(requests));
        let (all, end) = found(&whole);
        assert_eq!(all, [minutes(1), minutes(300)]);
        assert_eq!(end, whole.len() as u64);
        // Truncate the last frame at every offset, as a crash might.
        let two = written[0].len() + written[1].len();
        for cut in two..whole.len() {
            assert_eq!(found(&whole[..cut]).0, [minutes(1)], "{cut}");
        }
        let mut damaged = whole;
        damaged[HEADER_BYTES + 5] ^= 1;
        assert_eq!(found(&damaged).0, [minutes(300)]);
        damaged[two] = 99;
        assert_eq!(found(&damaged), (vec![], 0));
    }

    #[test]
    fn a_row_takes_few_bytes() {
        let busy = |n: u64| Traffic {
            requests: 3_000 + n,
            hits: 2_900 + n,
            broken: 0,
            statuses: [0, 2_800, 150, 45, 5 + n],
            memory: 120_000_000 + n,
            disk: 30_000_000 + n,
            peer: 9_000_000 + n,
            home: 4_000_000 + n,
            origin: 2_000_000 + n,
            origin_bytes: 6_000_000 + n,
            waits: LatencyHistogram::from((0..22).map(|n| n * 15).collect::<Vec<_>>()),
        };
        let rows = (0..1_200).map(|n| {
            let name = format!("site-of-customer-{n}");
            ((29_959_745, Subject::Site(name.into())), busy(n))
        });
        let content = Content {
            rows: rows.collect(),
            ..Content::default()
        };
        let bytes = encode(Kind::Minutes, &content).len();
        // The disk usage figures in docs/reference/usage.md are based on this frame size.
        assert!(bytes < 1_200 * 110, "{bytes}");
    }
}
