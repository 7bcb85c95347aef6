//! Usage reports: queries over past traffic.

use std::{collections::BTreeMap, io, sync::Arc};

use membership::node::NodeId;
use runtime::{sync::locked, task::spawn_blocking};
use wire::{Figures, MissingEdge, NamedFigures, Part, Period, TopResponse, Traffic, UsageResponse};

use super::{
    Pulse, State, Usage,
    calendar::{DAY, HOUR, Month, day_of_month, minute_of, ms_of},
    files::{HOURS_KEPT, MINUTES_KEPT, Segment},
    frame::{Pairs, Rows, Subject, Sums, TopLists},
    top_lists,
};

/// Time without a report after which an edge is listed as missing.
const SILENT_MS: u64 = 60_000;
/// Maximum number of sites, and of edges, listed with their live traffic in a response.
const BUSIEST_MAX: usize = 100;

/// The granularity of a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Granularity {
    Day,
    Hour,
    Minute,
}

impl Granularity {
    /// Returns the length of one period, in minutes.
    fn length(self) -> u32 {
        match self {
            Self::Day => DAY,
            Self::Hour => HOUR,
            Self::Minute => 1,
        }
    }

    /// Returns how long data at this granularity is kept, in minutes; `None` for daily data, which is kept as long as
    /// any records are.
    pub(crate) fn retention(self) -> Option<u32> {
        match self {
            Self::Day => None,
            Self::Hour => Some(HOURS_KEPT),
            Self::Minute => Some(MINUTES_KEPT),
        }
    }
}

/// A usage query. Times are minutes since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UsageQuery {
    /// The site to report on. At most one of `site` and `node` is set; with neither, the report covers everything.
    pub site: Option<String>,
    pub node: Option<NodeId>,
    /// The month, if `from` and `to` were derived from one.
    pub month: Option<Month>,
    pub from: u32,
    pub to: u32,
    pub by: Granularity,
}

impl UsageQuery {
    /// Extends the time range to whole periods.
    pub(super) fn rounded(self) -> Self {
        let length = self.by.length();
        Self {
            from: self.from / length * length,
            to: self.to.div_ceil(length).saturating_mul(length),
            ..self
        }
    }

    /// Checks whether the report uses the monthly totals per site and edge.
    fn has_pairs(&self) -> bool {
        (self.site.is_some() || self.node.is_some()) && self.has_whole_months()
    }

    /// Checks whether the range consists of whole months. Site-edge totals exist only for those.
    pub(crate) fn has_whole_months(&self) -> bool {
        let begins = |minute| Month::of(minute).start() == minute;
        begins(self.from) && begins(self.to)
    }
}

/// The running totals of a report.
#[derive(Debug, Default)]
struct Tally {
    total: Traffic,
    periods: BTreeMap<u32, Traffic>,
    sites: BTreeMap<Arc<str>, Sums>,
    nodes: BTreeMap<Arc<str>, Sums>,
}

impl Tally {
    fn add(&mut self, query: &UsageQuery, (at, of): (u32, Subject), traffic: &Traffic) {
        if !(query.from..query.to).contains(&at) {
            return;
        }
        let is_wanted = match (&query.site, &query.node, of) {
            (Some(site), _, Subject::Site(name)) => **site == *name,
            (None, Some(node), Subject::Node(name)) => node.as_str() == &*name,
            (None, None, Subject::Node(name)) => {
                self.nodes.entry(name).or_default().add(traffic.into());
                true
            }
            (None, None, Subject::Site(name)) => {
                self.sites.entry(name).or_default().add(traffic.into());
                false
            }
            _ => false,
        };
        if is_wanted {
            self.total.add(traffic);
            let length = query.by.length();
            let period = self.periods.entry(at / length * length);
            period.or_default().add(traffic);
        }
    }

    /// Adds the per-edge totals of the queried site, or the per-site totals of the queried edge.
    fn add_pairs(&mut self, query: &UsageQuery, pairs: &Pairs) {
        for ((month, site, node), sums) in pairs {
            if !(query.from..query.to).contains(month) {
                continue;
            }
            if query.site.as_deref() == Some(&**site) {
                self.nodes.entry(node.clone()).or_default().add(*sums);
            } else if query.node.as_ref().map(NodeId::as_str) == Some(&**node) {
                self.sites.entry(site.clone()).or_default().add(*sums);
            }
        }
    }

    fn into_report(self, query: UsageQuery, now: u32) -> UsageResponse {
        let periods = self.periods.into_iter().map(|(at, traffic)| Period {
            at: ms_of(at),
            day: day_of_month(at),
            figures: Figures::from(&traffic),
        });
        let mut periods = Some(periods.collect::<Vec<_>>());
        let mut only = |this| {
            if query.by == this {
                periods.take().unwrap_or_default()
            } else {
                Vec::new()
            }
        };
        let is_now = query.month.is_some_and(|month| Month::of(now) == month);
        UsageResponse {
            site: query.site,
            node: query.node,
            month: query.month.map(|month| month.to_string()),
            from: ms_of(query.from),
            to: ms_of(query.to),
            today: is_now.then(|| day_of_month(now)),
            since: None,
            missing: Vec::new(),
            total: Figures::from(&self.total),
            days: only(Granularity::Day),
            hours: only(Granularity::Hour),
            minutes: only(Granularity::Minute),
            sites: parts(self.sites),
            nodes: parts(self.nodes),
        }
    }
}

/// Returns a site's name as tables show it. Requests for hosts without a site have the empty name.
pub(crate) fn site_name(name: &str) -> String {
    match name {
        "" => "(no site)".to_owned(),
        name => name.to_owned(),
    }
}

/// Returns the figures that a row of a table shows, without a name.
pub(crate) fn part_of(figures: &Figures) -> Part {
    Part {
        name: String::new(),
        requests: figures.requests,
        hits: figures.hits,
        bytes: figures.bytes,
        origin_bytes: figures.origin_bytes,
    }
}

fn parts(named: BTreeMap<Arc<str>, Sums>) -> Vec<Part> {
    let part = |(name, sums): (Arc<str>, Sums)| Part {
        name: name.to_string(),
        requests: sums.requests,
        hits: sums.hits,
        bytes: sums.bytes,
        origin_bytes: sums.origin_bytes,
    };
    named.into_iter().map(part).collect()
}

/// A consistent view of the files and of the data not yet written to them.
struct Snapshot {
    segments: Vec<Segment>,
    unwritten: Arc<Rows>,
    pending: Rows,
    closed_pairs: Arc<Pairs>,
    pairs: Pairs,
    missing: Vec<MissingEdge>,
}

impl Usage {
    /// Returns a report of past traffic.
    pub(crate) async fn report(&self, query: UsageQuery) -> io::Result<UsageResponse> {
        self.read(move |usage| usage.build_report(query.rounded()))
            .await
    }

    /// Returns the top lists for the last `minutes`, and the live traffic.
    pub(crate) async fn top(
        &self,
        site: Option<String>,
        node: Option<NodeId>,
        minutes: u32,
    ) -> io::Result<TopResponse> {
        self.read(move |usage| usage.build_top(site, node.as_ref(), minutes))
            .await
    }

    /// Runs `read` on a blocking thread, limiting concurrency to protect the disk.
    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let permit = self.0.readers.clone().acquire_owned().await;
        let permit = permit.map_err(io::Error::other)?;
        let usage = self.clone();
        let reading = spawn_blocking(move || {
            let result = read(&usage);
            // Release the reader permit when the read ends, not in the caller, which is cancelled if its client
            // disconnects.
            drop(permit);
            result
        });
        reading.await.map_err(io::Error::other)?
    }

    pub(super) fn build_report(&self, query: UsageQuery) -> io::Result<UsageResponse> {
        let now_ms = self.0.clock.unix_ms();
        let now = locked(&self.0.state).snapshot(&query, now_ms);
        let mut tally = Tally::default();
        for ((at, of), traffic) in now.unwritten.iter().chain(&now.pending) {
            tally.add(&query, (*at, of.clone()), traffic);
        }
        if query.has_pairs() {
            tally.add_pairs(&query, &now.closed_pairs);
            tally.add_pairs(&query, &now.pairs);
            // Skip the current usage file: its totals per site and edge are in memory.
            let complete = now.segments.iter().rev().skip(1);
            for segment in complete.filter(|one| one.reaches(query.from)) {
                tally.add_pairs(&query, &segment.pairs()?);
            }
        }
        let segments = now.segments.iter();
        for segment in segments.filter(|one| one.reaches(query.from)) {
            segment.rows(query.from, query.by.length(), |key, traffic| {
                tally.add(&query, key, &traffic);
            })?;
        }
        let since = Some(self.0.since_ms).filter(|since_ms| *since_ms > ms_of(query.from));
        Ok(UsageResponse {
            since,
            missing: now.missing,
            ..tally.into_report(query, minute_of(now_ms))
        })
    }

    pub(super) fn build_top(
        &self,
        site: Option<String>,
        node: Option<&NodeId>,
        minutes: u32,
    ) -> io::Result<TopResponse> {
        let now_ms = self.0.clock.unix_ms();
        let now = minute_of(now_ms);
        let since = now.saturating_sub(minutes);
        let pulse = self.pulse();
        let found = self.top_lists_since(since, minutes)?;
        let [urls, referrers, countries, errors] = merge_top_lists(found, site.as_deref(), node);
        let by = match () {
            () if minutes <= MINUTES_KEPT => Granularity::Minute,
            () if minutes <= HOURS_KEPT => Granularity::Hour,
            () => Granularity::Day,
        };
        let query = UsageQuery {
            site: site.clone(),
            node: node.cloned(),
            month: None,
            from: since,
            to: now + 1,
            by,
        };
        let past = self.build_report(query.rounded())?;
        let (sites, nodes) = busiest_now(&pulse, site.as_deref(), node);
        let now = match (&site, node) {
            (Some(site), _) => pulse.sites.get(&**site).map(Figures::from),
            (None, Some(node)) => pulse.nodes.get(node).map(Figures::from),
            (None, None) => Some(Figures::from(&pulse.all)),
        };
        Ok(TopResponse {
            site,
            at: now_ms,
            minutes: minutes.into(),
            statuses: past.total.statuses,
            urls,
            referrers,
            countries,
            errors,
            seconds: pulse.seconds,
            now: now.unwrap_or_default(),
            sites,
            nodes,
        })
    }

    /// Returns all top lists from the minute `since`, which was `minutes` ago.
    fn top_lists_since(
        &self,
        since: u32,
        minutes: u32,
    ) -> io::Result<Vec<((u32, Subject), TopLists)>> {
        let state = locked(&self.0.state);
        // Top lists older than an hour are in the files.
        let in_memory = if minutes > HOUR {
            state.tops.written()
        } else {
            since
        };
        let mut found = state.tops.since(in_memory);
        let segments = state.segments.clone();
        drop(state);
        if minutes > HOUR {
            for segment in segments.iter().filter(|one| one.reaches(since)) {
                segment.tops(|key, lists| {
                    if (since..in_memory).contains(&key.0) {
                        found.push((key, lists));
                    }
                })?;
            }
        }
        Ok(found)
    }
}

/// Returns the busiest sites and edges. Live traffic has no per-edge breakdown of a site, or vice versa.
fn busiest_now(
    pulse: &Pulse,
    site: Option<&str>,
    node: Option<&NodeId>,
) -> (Vec<NamedFigures>, Vec<NamedFigures>) {
    let sites = pulse.sites.iter().map(|(name, traffic)| (&**name, traffic));
    let nodes = pulse
        .nodes
        .iter()
        .map(|(id, traffic)| (id.as_str(), traffic));
    match (site, node) {
        (Some(site), _) => (busiest(sites.filter(|(name, _)| *name == site)), Vec::new()),
        (None, Some(node)) => {
            let nodes = nodes.filter(|(name, _)| *name == node.as_str());
            (Vec::new(), busiest(nodes))
        }
        (None, None) => (busiest(sites), busiest(nodes)),
    }
}

/// Merges the top lists of a site, of an edge, or of all edges.
fn merge_top_lists(
    all: Vec<((u32, Subject), TopLists)>,
    site: Option<&str>,
    node: Option<&NodeId>,
) -> TopLists {
    let mut sums = top_lists::TopListSums::default();
    for ((_, of), lists) in all {
        let is_wanted = match (site, node, &of) {
            (Some(site), _, Subject::Site(name)) => site == &**name,
            (None, Some(node), Subject::Node(name)) => node.as_str() == &**name,
            (None, None, Subject::Node(_)) => true,
            _ => false,
        };
        if is_wanted {
            sums.add((0, Subject::Site("".into())), lists);
        }
    }
    let sums = sums.largest().pop();
    sums.map_or_else(TopLists::default, |(_, lists)| lists)
}

/// Returns the entries with the most requests.
fn busiest<'a>(all: impl Iterator<Item = (&'a str, &'a Traffic)>) -> Vec<NamedFigures> {
    let mut all: Vec<_> = all.filter(|(_, traffic)| !traffic.is_empty()).collect();
    all.sort_by_key(|(name, traffic)| (std::cmp::Reverse(traffic.requests), *name));
    let busiest = all.into_iter().take(BUSIEST_MAX);
    let named = busiest.map(|(name, traffic)| NamedFigures {
        name: name.to_owned(),
        figures: traffic.into(),
    });
    named.collect()
}

impl State {
    fn snapshot(&self, query: &UsageQuery, now_ms: u64) -> Snapshot {
        let mut pairs = Pairs::new();
        if query.has_pairs() {
            let of_site = |site: &str| query.site.as_deref() == Some(site);
            let of_node = |node: &str| query.node.as_ref().map(NodeId::as_str) == Some(node);
            let all = self.pairs.iter();
            let wanted = all.filter(|((_, site, node), _)| of_site(site) || of_node(node));
            pairs.extend(wanted.map(|(key, sums)| (key.clone(), *sums)));
        }
        let until_ms = ms_of(query.to).min(now_ms.saturating_sub(SILENT_MS));
        Snapshot {
            segments: self.segments.clone(),
            unwritten: self.unwritten.clone(),
            pending: self.pending.clone(),
            closed_pairs: self.closed_pairs.clone(),
            pairs,
            missing: self.missing(ms_of(query.from), until_ms),
        }
    }

    /// Returns the edges whose reports stop within this range although they did not shut down cleanly.
    fn missing(&self, from_ms: u64, until_ms: u64) -> Vec<MissingEdge> {
        // Only an edge's newest process matters: one that has crashed will never report again.
        let runs = self.marks.iter().map(|((node, _), mark)| (node, mark));
        let newest: BTreeMap<_, _> = runs.collect();
        let missing = newest
            .into_iter()
            .filter(|(_, mark)| !mark.has_ended && (from_ms..until_ms).contains(&mark.until_ms));
        let missing = missing.map(|(node, mark)| MissingEdge {
            node: node.clone(),
            since: mark.until_ms,
        });
        missing.collect()
    }
}
