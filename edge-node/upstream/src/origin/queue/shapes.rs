//! The shapes of a site's URLs, such as `/*/*/commit/*`, and the usual response time of each. Pure.
//!
//! A shape consists of path segments, and the names and values of query parameters. A part becomes `*` if it is not a
//! plain word, or if many different words occur in its position.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::meter::{Meter, Seconds};

/// Maximum number of shapes of a site.
pub(in crate::origin) const SHAPES_MAX: usize = 256;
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
/// The number of responses after which a usual time is established.
const SAMPLES_MIN: u8 = 4;
/// The number of responses from which on it changes only slowly.
const SAMPLES_MAX: u8 = 24;
/// The time in which an established usual time follows a change. It is long, so that a growing backlog does not become
/// the usual time.
const ADAPTATION: Seconds = 200.0;

/// A shape's name.
pub(super) type Shape = Arc<str>;

/// The shapes of one site.
#[derive(Debug, Default)]
pub(super) struct Shapes {
    all: BTreeMap<Shape, Statistics>,
    /// The beginnings of shapes whose next word is always `*`. Each ends with a separator.
    variable: BTreeSet<Box<str>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Statistics {
    usual: UsualTime,
    /// The origin time that recent requests have asked for.
    demand: Meter<10>,
}

/// The time to the response headers while the origin is not saturated.
#[derive(Clone, Copy, Debug)]
pub(super) struct Usual {
    pub seconds: Seconds,
    /// Whether it rests on enough responses in calm. Otherwise it is the shortest time under load, or a mean of few.
    pub is_established: bool,
    /// Whether it rests on any.
    pub is_measured: bool,
}

/// The measurements behind a [`Usual`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct UsualTime {
    seconds: Option<Seconds>,
    /// The number of responses that were measured in calm, up to [`SAMPLES_MIN`].
    samples: u8,
    learned_at: Seconds,
}

impl Usual {
    /// Returns the time after which a response is late. A guess gets more tolerance.
    pub(super) fn late_after(self) -> Seconds {
        let factor = if self.is_established { 1.5 } else { 3.0 };
        factor * self.seconds + 0.3
    }
}

impl Shapes {
    /// Returns the shape of a request's path and query. The table keeps at most `shapes_max`. A request that `has_body`
    /// has a shape of its own, so that slow uploads do not change the usual time of a page.
    pub(super) fn classify(&mut self, target: &str, has_body: bool, shapes_max: usize) -> Shape {
        let parts = || parts(target).chain(has_body.then_some((' ', "POST")));
        let mut name = self.name(parts());
        if let Some((shape, _)) = self.all.get_key_value(&*name) {
            return shape.clone();
        }
        if let Some(prefix) = self.crowded_prefix(&name, self.all.len() >= shapes_max) {
            self.generalize(prefix, shapes_max);
            name = self.name(parts());
        }
        while self.all.len() >= shapes_max && self.forget_one() {}
        let shape = Shape::from(name);
        self.all.entry(shape.clone()).or_default();
        shape
    }

    /// Returns the usual time of `shape`, if it is known.
    pub(super) fn usual(&self, shape: &str) -> Option<Usual> {
        self.all.get(shape)?.usual.current()
    }

    /// Applies `change` to the usual time of `shape`, unless the shape has been forgotten.
    pub(super) fn learn(&mut self, shape: &str, change: impl FnOnce(&mut UsualTime)) {
        if let Some(statistics) = self.all.get_mut(shape) {
            change(&mut statistics.usual);
        }
    }

    /// Multiplies all usual times by `factor`, because the origin's speed has changed.
    pub(super) fn scale(&mut self, factor: f64) {
        for statistics in self.all.values_mut() {
            statistics.usual.seconds = statistics.usual.seconds.map(|seconds| seconds * factor);
        }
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

    fn name<'a>(&self, parts: impl Iterator<Item = (char, &'a str)>) -> String {
        let mut name = String::new();
        for (separator, word) in parts {
            name.push(separator);
            let is_kept = is_word(word)
                && name.len() + word.len() <= SHAPE_BYTES_MAX
                && !self.variable.contains(&*name);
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
            let separators = name.matches(SEPARATORS).flat_map(str::chars);
            let merged = self.name(separators.zip(name.split(SEPARATORS).skip(1)));
            let kept = self.all.entry(merged.into()).or_insert(statistics);
            if statistics.usual.samples > kept.usual.samples || kept.usual.seconds.is_none() {
                *kept = statistics;
            }
        }
    }

    /// Forgets the shape that is least in demand. Returns `false` if there is none.
    fn forget_one(&mut self) -> bool {
        let times = self.all.values().map(|own| own.usual.learned_at);
        let latest = times.fold(0.0, f64::max);
        let least = self.by_demand(latest).pop();
        let least = least.map(|(shape, _)| Shape::from(shape));
        least.is_some_and(|shape| self.all.remove(&shape).is_some())
    }
}

impl UsualTime {
    fn current(self) -> Option<Usual> {
        Some(Usual {
            seconds: self.seconds?,
            is_established: self.samples >= SAMPLES_MIN,
            is_measured: self.samples > 0,
        })
    }

    /// Learns from a response of an origin that is not under pressure.
    pub(super) fn record_calm(&mut self, taken: Seconds, now: Seconds) {
        let established = self.current().filter(|usual| usual.is_established);
        let is_late = established.is_some_and(|usual| taken > usual.late_after());
        let usual = self.seconds.get_or_insert(taken);
        if self.samples < SAMPLES_MAX && !is_late {
            self.samples += 1;
            *usual += (taken - *usual) / f64::from(self.samples);
        } else {
            let weight = ((now - self.learned_at) / ADAPTATION).min(1.0 / f64::from(SAMPLES_MIN));
            *usual += (taken.min(3.0 * *usual) - *usual) * weight;
        }
        self.learned_at = now;
    }

    /// Learns from a response that may have waited at the origin, and so is only an upper bound.
    pub(super) fn record_loaded(&mut self, taken: Seconds) {
        let usual = self.seconds.get_or_insert(taken);
        if self.samples == 0 && taken < *usual || taken < *usual / 4.0 {
            *usual += (taken - *usual) / 3.0;
        }
    }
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
            let shape = Shapes::default().classify(target, false, SHAPES_MAX);
            assert_eq!(&*shape, expected);
        }
    }

    #[test]
    fn a_position_with_many_words_becomes_a_star_and_keeps_its_usual_time() {
        let mut shapes = Shapes::default();
        for number in 0..100 {
            for kind in ["commit", "issues"] {
                let target = format!("/{}/{}/{kind}/17", word(number), word(number + 1));
                let shape = shapes.classify(&target, false, SHAPES_MAX);
                if number == 0 && kind == "commit" {
                    shapes.learn(&shape, |usual| usual.record_calm(0.4, 0.0));
                }
            }
        }
        let names = Vec::from_iter(shapes.all.keys().map(|name| &**name));
        assert_eq!(names, ["/*/*/commit/*", "/*/*/issues/*"]);
        let usual = shapes.usual("/*/*/commit/*");
        assert_eq!(usual.map(|usual| usual.seconds), Some(0.4));
    }

    #[test]
    fn the_table_stays_within_its_limits_for_any_urls() {
        for shapes_max in [4, SHAPES_MAX] {
            let mut shapes = Shapes::default();
            for number in 0..3_000 {
                let part = |place: u32| word(number / 3_usize.pow(place) % 3).repeat(20);
                let path = (0..5).map(part).collect::<Vec<_>>().join("/");
                let target = format!("/{path}?{}={}", part(5), part(6));
                let shape = shapes.classify(&target, false, shapes_max);
                assert!(shape.len() <= SHAPE_BYTES_MAX + 2 * (SEGMENTS_MAX + 2 * PARAMETERS_MAX));
                assert!(shapes.all.len() <= shapes_max && shapes.variable.len() <= shapes_max / 4);
            }
        }
    }
}
