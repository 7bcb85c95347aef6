//! The shapes of an origin's URLs, such as `/*/*/commit/*`, and the usual response time of each. Pure.
//!
//! A shape consists of the site's name, path segments, and the names and values of query parameters. A part becomes `*`
//! if it is not a plain word, or if many different words occur in its position.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::meter::{Meter, Seconds};

/// Maximum number of shapes of an origin.
pub(super) const SHAPES_MAX: usize = 256;
/// Maximum number of different words in one position. The pages of a repository on a forge have about twenty.
const WORDS_MAX: usize = 32;
/// Maximum numbers of path segments and query parameters in a shape.
const SEGMENTS_MAX: usize = 5;
const PARAMETERS_MAX: usize = 4;
/// Maximum number of query parameters that are read.
const PARAMETERS_READ_MAX: usize = 16;
/// Maximum lengths of a word and of a shape.
const WORD_BYTES_MAX: usize = 24;
const SHAPE_BYTES_MAX: usize = 96;
/// The characters that start a part of a shape. No word contains them.
const SEPARATORS: [char; 5] = ['/', '?', '&', '=', ' '];
/// The number of responses whose mean is the first usual time.
const SAMPLES_MIN: u8 = 8;
/// The time in which a usual time then follows a change. It is long, so that a growing backlog does not become usual.
const ADAPTATION: Seconds = 60.0;

/// A shape's name.
pub(super) type Shape = Arc<str>;

/// How far a response time can be trusted not to overstate the usual one.
#[derive(Clone, Copy, Debug)]
pub(super) enum Timing {
    Exact,
    Ordinary,
    /// The request may well have waited in a backlog.
    Doubtful,
    /// The request has probably waited. Its time can only correct first samples that were too long.
    Delayed,
}

/// The shapes of one origin.
#[derive(Debug)]
pub(super) struct Shapes {
    /// The number of shapes to keep.
    pub capacity: usize,
    all: BTreeMap<Shape, Statistics>,
    /// The beginnings of shapes whose next word is always `*`. Each ends with a separator.
    variable: BTreeSet<Box<str>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Statistics {
    /// The time to the response headers without a backlog, and the number of responses behind it, up to [`SAMPLES_MIN`].
    usual: Seconds,
    samples: u8,
    learned_at: Seconds,
    /// The load of the origin below which its pages are expected to be prompt.
    window: usize,
    /// The origin time that recent requests have asked for.
    demand: Meter<10>,
}

impl Default for Shapes {
    fn default() -> Self {
        Self {
            capacity: SHAPES_MAX,
            all: BTreeMap::new(),
            variable: BTreeSet::new(),
        }
    }
}

impl Shapes {
    /// Returns the shape of a request to `site` with this [`outline`].
    pub(super) fn classify(&mut self, site: &str, outline: &str) -> Shape {
        let shapes_max = self.capacity;
        let mut name = self.name(site, outline);
        if let Some((shape, _)) = self.all.get_key_value(&*name) {
            return shape.clone();
        }
        if let Some(prefix) = self.crowded_prefix(&name, self.all.len() >= shapes_max) {
            self.generalize(prefix, shapes_max);
            name = self.name(site, outline);
        }
        while self.all.len() >= shapes_max && self.forget_one() {}
        let shape = Shape::from(name);
        self.all.entry(shape.clone()).or_default();
        shape
    }

    /// Returns the usual time of `shape`, if it is known.
    pub(super) fn usual(&self, shape: &str) -> Option<Seconds> {
        let own = self.all.get(shape)?;
        (own.samples > 0).then_some(own.usual)
    }

    /// Moves the usual time of `shape` towards the time that a response has `taken`.
    pub(super) fn record_time(
        &mut self,
        shape: &str,
        taken: Seconds,
        timing: Timing,
        now: Seconds,
    ) {
        let Some(own) = self.all.get_mut(shape) else {
            return;
        };
        let is_settled = match timing {
            Timing::Exact => false,
            Timing::Ordinary => own.samples == SAMPLES_MIN,
            Timing::Doubtful => own.samples > 1,
            Timing::Delayed if own.samples == SAMPLES_MIN => return,
            Timing::Delayed if own.samples > 0 && taken > own.usual => return,
            Timing::Delayed => false,
        };
        own.samples = SAMPLES_MIN.min(own.samples + 1);
        let mut weight = 1.0 / f64::from(own.samples);
        if is_settled {
            weight = weight.min((now - own.learned_at) / ADAPTATION);
        }
        own.usual += weight * (taken - own.usual);
        own.learned_at = now;
    }

    /// Widens the window of `shape` after a prompt response to a request that was sent at this `load`, or else narrows it.
    /// While it is in full use, it doubles with each response time.
    pub(super) fn update_window(&mut self, shape: &str, load: usize, is_prompt: bool) {
        let Some(own) = self.all.get_mut(shape) else {
            return;
        };
        if !is_prompt {
            own.window = own.window.saturating_sub(1);
        } else if own.window < 2 * (load + 1) {
            own.window += 1;
        }
    }

    pub(super) fn window(&self, shape: &str) -> usize {
        self.all.get(shape).map_or(0, |own| own.window)
    }

    pub(super) fn record_demand(&mut self, shape: &str, cost: Seconds, now: Seconds) {
        if let Some(statistics) = self.all.get_mut(shape) {
            statistics.demand.add(cost, now);
        }
    }

    /// Returns each shape with the origin time that its recent requests have asked for, the greatest first.
    pub(super) fn by_demand(&self, now: Seconds) -> Vec<(&str, Seconds)> {
        let all = self.all.iter();
        let mut all = Vec::from_iter(all.map(|(shape, own)| (&**shape, own.demand.sum(now))));
        all.sort_by(|a, b| b.1.total_cmp(&a.1));
        all
    }

    fn name(&self, site: &str, outline: &str) -> String {
        let mut name = String::with_capacity(site.len() + outline.len());
        name.push_str(site);
        for (separator, word) in outline
            .matches(SEPARATORS)
            .zip(outline.split(SEPARATORS).skip(1))
        {
            name.push_str(separator);
            let is_kept = !self.variable.contains(&*name);
            name.push_str(if is_kept { word } else { "*" });
        }
        name
    }

    /// Returns the beginning of `name` after which too many different words occur. If the table `is_full`, a few are
    /// too many.
    fn crowded_prefix(&self, name: &str, is_full: bool) -> Option<Box<str>> {
        let prefixes = name.match_indices(SEPARATORS).map(|(at, _)| &name[..=at]);
        let counts = prefixes.map(|prefix| (self.count_words_after(prefix), prefix));
        let (count, prefix) = counts.max()?;
        let words_max = if is_full { WORDS_MAX / 4 } else { WORDS_MAX };
        (count >= words_max).then(|| prefix.into())
    }

    fn count_words_after(&self, prefix: &str) -> usize {
        let rests = self.all.keys().filter_map(|name| name.strip_prefix(prefix));
        let words = rests.filter_map(|rest| rest.split(SEPARATORS).next());
        words.collect::<BTreeSet<_>>().len()
    }

    /// Replaces the word after `prefix` by `*` from now on, and merges the shapes that become the same.
    fn generalize(&mut self, prefix: Box<str>, prefixes_max: usize) {
        if self.variable.len() >= prefixes_max / 4 {
            self.variable.pop_last();
        }
        self.variable.insert(prefix);
        for (name, statistics) in std::mem::take(&mut self.all) {
            let (site, outline) = split_site(&name);
            let merged = self.name(site, outline);
            let kept = self.all.entry(merged.into()).or_insert(statistics);
            if statistics.samples > kept.samples {
                *kept = statistics;
            }
        }
    }

    /// Forgets the shape that is least in demand. Returns `false` if there is none.
    fn forget_one(&mut self) -> bool {
        let times = self.all.values().map(|own| own.learned_at);
        let latest = times.fold(0.0, f64::max);
        let least = self.by_demand(latest).pop();
        let least = least.map(|(shape, _)| Shape::from(shape));
        least.is_some_and(|shape| self.all.remove(&shape).is_some())
    }
}

/// Returns a path and query without numbers and tokens. A request that `has_body` has an outline of its own, so that slow
/// uploads do not change the usual time of a page.
pub(super) fn outline(target: &str, has_body: bool) -> String {
    let mut outline = String::with_capacity(SHAPE_BYTES_MAX);
    for (separator, word) in parts(target).chain(has_body.then_some((' ', "POST"))) {
        outline.push(separator);
        let is_kept = is_word(word) && outline.len() + word.len() <= SHAPE_BYTES_MAX;
        outline.push_str(if is_kept { word } else { "*" });
    }
    outline
}

/// Splits a shape into the name of its site and the rest.
pub(super) fn split_site(shape: &str) -> (&str, &str) {
    shape.split_at(shape.find(SEPARATORS).unwrap_or(shape.len()))
}

/// Splits a path and query into the parts of its shape, each with the separator before it.
fn parts(target: &str) -> impl Iterator<Item = (char, &str)> {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let segments = path.split('/').skip(1).take(SEGMENTS_MAX);
    let parameters = query.split('&').filter(|parameter| !parameter.is_empty());
    let mut parameters = Vec::from_iter(parameters.take(PARAMETERS_READ_MAX));
    parameters.sort_unstable();
    let parameters = parameters.into_iter().take(PARAMETERS_MAX).enumerate();
    let parameters = parameters.flat_map(|(index, parameter)| {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        [(if index == 0 { '?' } else { '&' }, name), ('=', value)]
    });
    segments.map(|word| ('/', word)).chain(parameters)
}

/// Checks whether `text` may stay in a shape. Numbers, hashes and tokens have digits, or are long.
fn is_word(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphabetic() || b"-_.:".contains(&byte);
    text.len() <= WORD_BYTES_MAX && text.bytes().all(is_plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a word of letters that is different for each number.
    fn word(number: usize) -> String {
        let digits = number.to_string().into_bytes();
        digits.iter().map(|digit| char::from(digit + 49)).collect()
    }

    #[test]
    fn numbers_tokens_and_odd_characters_become_stars() {
        for (target, expected) in [
            ("/", "/"),
            ("/ann/tool/commit/3f9c2a", "/ann/tool/commit/*"),
            ("/a/b/src/branch/main/lib/x.rs", "/a/b/src/branch/main"),
            ("/reset/abcdefghijklmnopqrstuvwxyz", "/reset/*"),
            ("/%3Cb%3E/<b>/ä", "/*/*/*"),
            (
                "/index.php?title=Special:Log&action=history",
                "/index.php?action=history&title=Special:Log",
            ),
            ("/?oldid=7&&diff", "/?diff=&oldid=*"),
            ("/?e=1&d=1&c=1&b=1&a=1", "/?a=*&b=*&c=*&d=*"),
        ] {
            assert_eq!(outline(target, false), expected);
        }
    }

    #[test]
    fn a_position_with_many_words_becomes_a_star_and_keeps_its_usual_time() {
        let mut shapes = Shapes::default();
        for number in 0..100 {
            for kind in ["commit", "issues"] {
                let target = format!("/{}/{}/{kind}/17", word(number), word(number + 1));
                let shape = shapes.classify("www", &outline(&target, false));
                if number == 0 && kind == "commit" {
                    shapes.record_time(&shape, 0.4, Timing::Ordinary, 0.0);
                }
            }
        }
        let names = Vec::from_iter(shapes.all.keys().map(|name| &**name));
        assert_eq!(names, ["www/*/*/commit/*", "www/*/*/issues/*"]);
        let usual = shapes.usual("www/*/*/commit/*");
        assert_eq!(usual, Some(0.4));
    }

    #[test]
    fn the_table_stays_within_its_limits_for_any_urls() {
        for shapes_max in [4, SHAPES_MAX] {
            let mut shapes = Shapes {
                capacity: shapes_max,
                ..Shapes::default()
            };
            for number in 0..3_000 {
                let part = |place: u32| word(number / 3_usize.pow(place) % 3).repeat(20);
                let path = (0..5).map(part).collect::<Vec<_>>().join("/");
                let target = format!("/{path}?{}={}", part(5), part(6));
                let shape = shapes.classify("", &outline(&target, false));
                assert!(shape.len() <= SHAPE_BYTES_MAX + 2 * (SEGMENTS_MAX + 2 * PARAMETERS_MAX));
                assert!(shapes.all.len() <= shapes_max && shapes.variable.len() <= shapes_max / 4);
            }
        }
    }
}
