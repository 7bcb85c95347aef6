//! DASH manifests (ISO/IEC 23009-1), with segment templates, segment lists and single files.

use std::{iter, ops::Range, time::Duration};

use http::Uri;
use jiff::{Span, SpanRelativeTo};
use roxmltree::{Document, Node, ParsingOptions};

use super::{Location, Playlist, RENDITIONS_MAX, SEGMENTS_MAX, Segment, Track, duration_of};

/// Maximum number of XML nodes.
const NODES_MAX: u32 = 100_000;
/// Maximum depth of elements. The XML parser is recursive.
const DEPTH_MAX: usize = 32;
/// Maximum numbers of attributes and of namespace declarations in an element and its ancestors, and the maximum size of a
/// tag. The XML parser compares each attribute or namespace with all others.
const ATTRIBUTES_MAX: usize = 256;
const NAMESPACES_MAX: usize = 32;
const TAG_BYTES_MAX: usize = 8 << 10;
/// Maximum length of a template, and the maximum width of a number in it.
const TEMPLATE_BYTES_MAX: usize = 200;
const WIDTH_MAX: usize = 20;
/// dash.js and Shaka start with the best video that this many bits per second allow.
const START_BANDWIDTH: u64 = 1_000_000;
/// The time between reloads of a live manifest that names none.
const UPDATE_PERIOD_DEFAULT: Duration = Duration::from_secs(2);

/// Parses a manifest that [is simple](is_simple).
pub(super) fn parse(text: &str, location: Location<'_>) -> Option<Playlist> {
    let options = ParsingOptions {
        nodes_limit: NODES_MAX,
        ..ParsingOptions::default()
    };
    let document = Document::parse_with_options(text, options).ok()?;
    let root = Some(document.root_element()).filter(|root| root.has_tag_name("MPD"))?;
    let is_live = root.attribute("type") == Some("dynamic");
    let update_period = duration(root, "minimumUpdatePeriod").unwrap_or(UPDATE_PERIOD_DEFAULT);
    let mut playlist = Playlist {
        lifetime: is_live.then_some(update_period / 2),
        ..Playlist::default()
    };
    // Later periods are usually advertisements, or in the past.
    let period = if is_live {
        children(root, "Period").last()
    } else {
        children(root, "Period").next()
    };
    let Some(period) = period else {
        return Some(playlist);
    };
    let length =
        duration(period, "duration").or_else(|| duration(root, "mediaPresentationDuration"));
    let first = ["video", "audio"].map(|kind| first_representation(period, kind));
    let sets = children(period, "AdaptationSet");
    let nodes = Vec::from_iter(
        sets.flat_map(|set| children(set, "Representation"))
            .take(RENDITIONS_MAX),
    );
    for node in &nodes {
        let representation = Representation {
            node: *node,
            length: length.filter(|_| !is_live),
            segments_max: SEGMENTS_MAX / nodes.len(),
        };
        let Some(mut track) = representation.track(location) else {
            continue;
        };
        if is_live {
            track.segments.retain(|segment| segment.range.is_none());
            track.init = track.init.filter(|init| init.range.is_none());
        } else if first.contains(&Some(*node)) {
            track.start = 0..track.segments.len().min(1);
        }
        playlist.tracks.push(track);
    }
    Some(playlist)
}

/// Checks whether XML is within the limits that keep the parser fast. Only a tag outside comments and the like counts.
pub(super) fn is_simple(text: &str) -> bool {
    // The numbers of attributes and namespaces up to each open element.
    let mut ancestors = Vec::new();
    let mut rest = text;
    while let Some((_, tag)) = rest.split_once('<') {
        let enclosing = [("!--", "-->"), ("![CDATA[", "]]>"), ("?", "?>")];
        if let Some((start, end)) = enclosing.iter().find(|(start, _)| tag.starts_with(start)) {
            rest = tag[start.len()..]
                .split_once(end)
                .map_or("", |(_, rest)| rest);
            continue;
        }
        let (mut attributes, mut namespaces) = ancestors.last().copied().unwrap_or((0, 0));
        let mut quote = None;
        let is_end = |c: char| {
            quote = match (quote, c) {
                (None, '"' | '\'') => Some(c),
                (Some(open), _) if open == c => None,
                _ => quote,
            };
            attributes += usize::from(c == '=' && quote.is_none());
            c == '>' && quote.is_none()
        };
        let (name, after) = tag.split_once(is_end).unwrap_or((tag, ""));
        namespaces += name.matches("xmlns").count();
        if name.starts_with('/') {
            ancestors.pop();
        } else if !name.ends_with('/') {
            ancestors.push((attributes, namespaces));
        }
        if ancestors.len() > DEPTH_MAX
            || attributes > ATTRIBUTES_MAX
            || namespaces > NAMESPACES_MAX
            || name.len() > TAG_BYTES_MAX
        {
            return false;
        }
        rest = after;
    }
    true
}

/// Checks by its start tag whether a manifest is finished, without parsing the rest.
pub(super) fn is_static(text: &str) -> bool {
    let start_tag = text
        .split_once("<MPD")
        .and_then(|(_, rest)| rest.split_once('>'));
    start_tag.is_some_and(|(attributes, _)| !attributes.contains("dynamic"))
}

/// Returns the representation of this `kind` with which most players start.
fn first_representation<'a, 'x>(period: Node<'a, 'x>, kind: &str) -> Option<Node<'a, 'x>> {
    let has_kind = |node: Node<'_, '_>| {
        let mut types = ["contentType", "mimeType"]
            .into_iter()
            .filter_map(|name| node.attribute(name));
        types.any(|name| name.starts_with(kind))
    };
    let set = children(period, "AdaptationSet").find(|set| set.descendants().any(has_kind))?;
    let bandwidth = |node: &Node<'_, '_>| number(*node, "bandwidth").unwrap_or(0);
    let affordable =
        children(set, "Representation").filter(|node| bandwidth(node) <= START_BANDWIDTH);
    (affordable.max_by_key(bandwidth))
        .or_else(|| children(set, "Representation").min_by_key(bandwidth))
}

/// One bitrate or language.
struct Representation<'a, 'x> {
    node: Node<'a, 'x>,
    /// The playing time, unless the stream is live.
    length: Option<Duration>,
    segments_max: usize,
}

impl<'a, 'x> Representation<'a, 'x> {
    /// Returns `None` if the segments are on another host.
    fn track(&self, location: Location<'_>) -> Option<Track> {
        let mut base = location.uri.clone();
        let bases = Vec::from_iter(self.inherited("BaseURL").filter_map(|node| node.text()));
        for reference in bases.into_iter().rev() {
            let target = Location {
                uri: &base,
                ..location
            }
            .resolve(reference)?;
            base = target.parse::<Uri>().ok()?;
        }
        let location = Location {
            uri: &base,
            ..location
        };
        let segment = |reference: &str, range, duration| {
            let target = location.resolve(reference)?;
            Some(Segment::new(target, range, duration))
        };
        let mut track = Track::default();
        if let Some(media) = self.attribute("SegmentTemplate", "media") {
            let init = self.attribute("SegmentTemplate", "initialization");
            track.init =
                init.and_then(|init| segment(&self.expand(init, 0, 0)?, None, Duration::ZERO));
            let first = self.number("SegmentTemplate", "startNumber").unwrap_or(1);
            let numbered = self
                .times("SegmentTemplate")
                .into_iter()
                .zip(first..u64::MAX);
            track
                .segments
                .extend(numbered.filter_map(|((time, duration), number)| {
                    segment(&self.expand(media, number, time)?, None, duration)
                }));
            return Some(track);
        }
        let list = self.inherited("SegmentList").next();
        let description = list.or_else(|| self.inherited("SegmentBase").next())?;
        track.init = children(description, "Initialization")
            .next()
            .and_then(|init| {
                let reference = init.attribute("sourceURL").unwrap_or_default();
                segment(reference, range(init, "range"), Duration::ZERO)
            });
        let duration = self
            .times("SegmentList")
            .first()
            .map(|(_, duration)| *duration);
        let urls = children(description, "SegmentURL").take(self.segments_max);
        track.segments.extend(urls.filter_map(|url| {
            let reference = url.attribute("media").unwrap_or_default();
            segment(
                reference,
                range(url, "mediaRange"),
                duration.unwrap_or_default(),
            )
        }));
        // The index of a single file lists the segments, and the first follows it.
        if let Some(index) = range(description, "indexRange").filter(|_| list.is_none()) {
            track
                .segments
                .extend(segment("", Some(index), Duration::ZERO));
        }
        Some(track)
    }

    /// Returns the elements with this name that apply to the representation, the most specific first.
    fn inherited(&self, name: &'static str) -> impl Iterator<Item = Node<'a, 'x>> {
        (self.node.ancestors()).filter_map(move |level| children(level, name).next())
    }

    fn attribute(&self, element: &'static str, name: &str) -> Option<&'a str> {
        self.inherited(element)
            .find_map(|node| node.attribute(name))
    }

    fn number(&self, element: &'static str, name: &str) -> Option<u64> {
        self.attribute(element, name)?.parse().ok()
    }

    /// Returns the start, in the track's units, and the duration of each segment that is known to exist.
    fn times(&self, element: &'static str) -> Vec<(u64, Duration)> {
        let scale = self.number(element, "timescale").unwrap_or(1) as f64;
        let offset = self.number(element, "presentationTimeOffset").unwrap_or(0);
        let end = (self.length)
            .map(|length| offset.saturating_add((length.as_secs_f64() * scale).ceil() as u64));
        let timeline =
            (self.inherited(element)).find_map(|node| children(node, "SegmentTimeline").next());
        // The start, the duration and the repeats of each run of equal segments.
        let runs = match timeline {
            Some(timeline) => Vec::from_iter(children(timeline, "S").map(|run| {
                let repeats = run.attribute("r").unwrap_or("0").parse::<u64>().ok();
                (number(run, "t"), number(run, "d").unwrap_or(0), repeats)
            })),
            None => {
                let units = self.number(element, "duration");
                Vec::from_iter(units.map(|units| (Some(offset), units, None)))
            }
        };
        let mut times = Vec::new();
        let mut time = 0_u64;
        for (index, &(start, units, repeats)) in runs.iter().enumerate() {
            time = start.unwrap_or(time);
            // With `r="-1"` or without a timeline, a run lasts until the next one, or to the end.
            let until = runs.get(index + 1).map_or(end, |next| next.0).unwrap_or(0);
            let count = match repeats {
                Some(repeats) => repeats.saturating_add(1),
                None => until.saturating_sub(time).div_ceil(units.max(1)),
            } as usize;
            for duration in iter::repeat_n(
                duration_of(units as f64 / scale),
                count.min(self.segments_max - times.len()),
            ) {
                times.push((time, duration));
                time = time.saturating_add(units);
            }
        }
        times
    }

    /// Replaces the identifiers in `template`, such as `$Number%05d$`.
    fn expand(&self, template: &str, number: u64, time: u64) -> Option<String> {
        if template.len() > TEMPLATE_BYTES_MAX {
            return None;
        }
        let mut url = String::new();
        for (index, text) in template.split('$').enumerate() {
            if index % 2 == 0 {
                url.push_str(text);
                continue;
            }
            let (name, format) = text.split_once('%').unwrap_or((text, "1d"));
            let width = format
                .strip_suffix('d')?
                .parse::<usize>()
                .ok()?
                .min(WIDTH_MAX);
            match name {
                "" => url.push('$'),
                "Number" => url.push_str(&format!("{number:0width$}")),
                "Time" => url.push_str(&format!("{time:0width$}")),
                "Bandwidth" => url.push_str(&format!(
                    "{:0width$}",
                    self::number(self.node, "bandwidth")?
                )),
                "RepresentationID" => url.push_str(
                    self.node
                        .attribute("id")
                        .filter(|id| id.len() <= TEMPLATE_BYTES_MAX)?,
                ),
                _ => return None,
            }
        }
        Some(url)
    }
}

fn children<'a, 'x>(node: Node<'a, 'x>, name: &'static str) -> impl Iterator<Item = Node<'a, 'x>> {
    node.children()
        .filter(move |child| child.has_tag_name(name))
}

fn number(node: Node<'_, '_>, name: &str) -> Option<u64> {
    let digits = node
        .attribute(name)
        .filter(|digits| digits.len() <= WIDTH_MAX);
    digits?.parse().ok()
}

fn duration(node: Node<'_, '_>, name: &str) -> Option<Duration> {
    let span: Span = node.attribute(name)?.parse().ok()?;
    span.to_duration(SpanRelativeTo::days_are_24_hours())
        .ok()?
        .try_into()
        .ok()
}

/// Parses an attribute of the form `FIRST-LAST`.
fn range(node: Node<'_, '_>, name: &str) -> Option<Range<u64>> {
    let (first, last) = node.attribute(name)?.split_once('-')?;
    Some(first.parse().ok()?..last.parse::<u64>().ok()?.checked_add(1)?)
}
