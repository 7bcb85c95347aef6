//! A site's redirects, and the fallbacks and rewrites in the same list. No I/O.

mod line;
mod rows;
mod url;

use std::{borrow::Cow, collections::HashMap, sync::Arc};

use settings::path::decoded_bytes;

use self::{
    line::{BadLine, Line},
    rows::Row,
};
use super::path_pattern::DecodedPath;

/// Maximum number of lines without a pattern, which are found by one lookup.
const EXACT_MAX: usize = 10_000;
/// Maximum number of lines with a pattern, because every request is compared with them.
const PATTERNS_MAX: usize = 100;
/// Maximum number of redirects in a row. Browsers give up after as many.
const HOPS_MAX: usize = 20;
/// Maximum number of warnings about single lines.
const WARNINGS_MAX: usize = 5;

/// A parsed list of redirects.
#[derive(Debug, Default)]
pub struct Redirects {
    lines: Vec<Line>,
    /// The indexes of the lines without a pattern, by [`lookup_key`].
    exact: HashMap<Vec<u8>, Vec<usize>>,
    patterns: Vec<usize>,
    /// The reasons why lines were left out, each with its line number.
    skipped: Vec<String>,
    /// The number of the first line that Netlify would apply only where no page exists.
    first_unforced: Option<usize>,
    /// The number of the first line whose source has a letter and its accent as two characters.
    first_decomposed: Option<usize>,
}

/// The parts of a URL that select a redirect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestUrl<'a> {
    /// Whether the scheme is `https`.
    pub is_https: bool,
    /// The host in lower case, without a port.
    pub host: &'a str,
    /// The path, as sent.
    pub path: &'a str,
}

/// The line that applies to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Redirect {
    /// The line number.
    pub line: usize,
    /// The response status.
    pub status: u16,
    /// Whether the target is a redirect, a fallback or a rewrite.
    pub kind: RedirectKind,
    drops_query: bool,
    /// The target, with its placeholders filled in.
    target: String,
    /// The target as it is written.
    pub template: Arc<str>,
}

/// The use of a line's target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RedirectKind {
    /// It sends the visitor there.
    Redirect,
    /// It sends the visitor there if the origin responds with 404.
    RedirectIfMissing,
    /// It fetches the target if the origin responds with 404.
    Fallback,
    /// It fetches the target instead of the requested path.
    Rewrite,
}

impl RedirectKind {
    /// Checks whether the visitor is sent to the target.
    pub fn redirects(self) -> bool {
        matches!(self, Self::Redirect | Self::RedirectIfMissing)
    }
}

impl Redirect {
    /// Returns the target, with the request's `query` unless it has one or the line drops it.
    pub fn target(&self, query: Option<&str>) -> String {
        let (url, fragment) =
            (self.target).split_at(self.target.find('#').unwrap_or(self.target.len()));
        match query.filter(|query| !(query.is_empty() || self.drops_query || url.contains('?'))) {
            Some(query) => format!("{url}?{query}{fragment}"),
            None => self.target.clone(),
        }
    }

    /// Returns the URL that a visitor at `from` requests next, if this is a redirect.
    pub fn next<'a>(&'a self, from: RequestUrl<'a>) -> Option<RequestUrl<'a>> {
        let url = self.target.split(['?', '#']).next()?;
        let (absolute, path) = url::split_url(url);
        let (is_https, host) = absolute.unwrap_or((from.is_https, from.host));
        let next = RequestUrl {
            is_https,
            host,
            path,
        };
        self.kind.redirects().then_some(next)
    }
}

impl Redirects {
    /// Parses a list in `_redirects` form or as CSV. `is_own` checks whether a host belongs to the site.
    /// Unless `redirects_existing` is true, a redirect without `!` applies only instead of a 404.
    ///
    /// # Errors
    ///
    /// A line is invalid, or there are too many. The message has the line number and the fix.
    pub fn parse(
        text: &str,
        redirects_existing: bool,
        is_own: impl Fn(&str) -> bool,
    ) -> Result<Self, String> {
        let mut all = Self::default();
        let rows = rows::rows(text);
        if !rows.iter().any(Row::is_plausible) && settings::text::entries(text).next().is_some() {
            let fix = "write lines such as \"/old /new\", or { file = \"_redirects\" }";
            return Err(format!("has no redirect; {fix}"));
        }
        for row in rows {
            let at = |reason| format!("line {}: {reason}", row.number);
            let line = match Line::parse(&row, redirects_existing, &is_own) {
                Ok(line) => line,
                Err(BadLine::Invalid(reason)) => return Err(at(reason)),
                Err(BadLine::Useless(reason)) => {
                    all.skipped.push(at(reason));
                    continue;
                }
            };
            let is_forced = row.is_in_table || row.columns.iter().any(|text| text.ends_with('!'));
            if line.kind.redirects() && !is_forced {
                all.first_unforced.get_or_insert(row.number);
            }
            if row.columns[0].contains(|c| matches!(c, '\u{300}'..='\u{36F}')) {
                all.first_decomposed.get_or_insert(row.number);
            }
            let index = all.lines.len();
            if line.source.is_literal() {
                let key = lookup_key(&line.source.example()).into_owned();
                all.exact.entry(key).or_default().push(index);
            } else {
                all.patterns.push(index)
            }
            all.lines.push(line);
            if all.patterns.len() > PATTERNS_MAX || all.len() - all.patterns.len() > EXACT_MAX {
                let limits =
                    format!("at most {EXACT_MAX} exact lines and {PATTERNS_MAX} with * or :name");
                return Err(at(format!("too many redirects; {limits}")));
            }
        }
        Ok(all)
    }

    /// Returns a valid list in the only form that 0.2.0 reads, with the same line numbers as far as possible.
    pub(super) fn basic_text(text: &str, is_own: impl Fn(&str) -> bool) -> String {
        let mut lines = Vec::new();
        for row in rows::rows(text) {
            lines.resize(lines.len().max(row.number - 1), String::new());
            let line = Line::parse(&row, true, &is_own).ok();
            lines.extend(line.and_then(|line| line.basic_text(&row, &is_own)));
        }
        lines.join("\n")
    }

    /// Returns warnings about the lines that were left out, and about redirects that may hide pages unless the owner
    /// `has_chosen` how they work.
    pub(super) fn warnings(&self, has_chosen: bool) -> Vec<String> {
        let skipped = self.skipped.iter().take(WARNINGS_MAX);
        let mut warnings: Vec<_> = skipped
            .map(|reason| format!("redirects: skipping {reason}"))
            .collect();
        let more = self.skipped.len() - warnings.len();
        warnings.extend((more > 0).then(|| format!("redirects: skipping {more} more lines")));
        warnings.extend(self.first_unforced.filter(|_| !has_chosen).map(|line| {
            format!(
                "redirects without \"!\", such as line {line}, hide pages that exist, but at Netlify they apply only \
                 where none does: set redirect_existing = false for that, or true to keep this behaviour"
            )
        }));
        warnings.extend(self.first_decomposed.map(|line| {
            format!(
                "redirects: line {line} has an accent as a separate character, as macOS writes file names, which makes \
                 it another URL: retype the letter, unless the site's links are written so"
            )
        }));
        warnings
    }

    /// Returns the number of lines.
    pub fn len(&self) -> usize {
        self.lines.len()
    }

    /// Checks whether there are no lines.
    pub fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    /// Checks whether a line applies only if the origin responds with 404.
    pub fn replaces_not_found(&self) -> bool {
        use RedirectKind::{Fallback, RedirectIfMissing};
        let mut kinds = self.lines.iter().map(|line| line.kind);
        kinds.any(|kind| matches!(kind, Fallback | RedirectIfMissing))
    }

    /// Returns the number and the target of each line.
    pub(super) fn targets(&self) -> impl Iterator<Item = (usize, &str)> {
        self.lines.iter().map(|line| (line.number, &*line.target))
    }

    /// Returns the targets of the rewrites and fallbacks, as they are written.
    pub(super) fn served_targets(&self) -> Vec<&str> {
        let is_served = |line: &&Line| !line.kind.redirects();
        let lines = self.lines.iter().filter(is_served);
        lines.map(|line| &*line.target).collect()
    }

    /// Returns the first line that matches `url`. The path with or without a trailing slash is tried last, unless that
    /// leads back to `url`.
    pub fn find(&self, url: RequestUrl<'_>) -> Option<Redirect> {
        let (exact, other) = self.find_both(url);
        other
            .filter(|other| !self.leads_to(url, url, other, HOPS_MAX))
            .or(exact)
    }

    /// Returns the line that applies to `url`, if it sends the visitor elsewhere.
    pub fn find_redirect(&self, url: RequestUrl<'_>) -> Option<Redirect> {
        self.find(url)
            .filter(|line| line.kind == RedirectKind::Redirect)
    }

    /// Returns the first line for `url`, and the line for its other spelling if that takes precedence.
    fn find_both(&self, url: RequestUrl<'_>) -> (Option<Redirect>, Option<Redirect>) {
        if self.lines.is_empty() {
            return (None, None);
        }
        let literal = self.exact.get(&*lookup_key(url.path));
        let literal = literal.map_or(&[][..], Vec::as_slice);
        if literal.is_empty() && self.patterns.is_empty() {
            return (None, None);
        }
        let first = |path: &str| {
            let decoded = DecodedPath::new(path.as_bytes());
            let matches = |index: &&usize| self.lines[**index].matches(url, &decoded);
            let firsts = [literal, &self.patterns].map(|lines| lines.iter().find(matches));
            self.lines[*firsts.into_iter().flatten().min()?].apply(path)
        };
        let exact = first(url.path);
        let other = match (&exact, url.path.strip_suffix('/')) {
            (Some(exact), _) if exact.kind != RedirectKind::Fallback => None,
            (_, Some(shorter)) => first(shorter),
            (_, None) => first(&[url.path, "/"].concat()),
        };
        // A fallback for everything must not hide the other spelling of an earlier line.
        let other =
            other.filter(|other| exact.as_ref().is_none_or(|exact| other.line < exact.line));
        (exact, other)
    }

    /// Checks whether a redirect `from` a URL leads to `goal` in at most `hops` steps.
    fn leads_to(
        &self,
        goal: RequestUrl<'_>,
        from: RequestUrl<'_>,
        redirect: &Redirect,
        hops: usize,
    ) -> bool {
        let Some(next) = redirect
            .next(from)
            .filter(|next| hops > 0 && next.host == goal.host)
        else {
            return false;
        };
        let (exact, other) = self.find_both(next);
        let further = other.or(exact);
        next == goal || further.is_some_and(|further| self.leads_to(goal, next, &further, hops - 1))
    }

    /// Follows the redirects from an example of each line. `hosts` are the site's, for lines without one.
    ///
    /// # Errors
    ///
    /// They never end.
    pub fn check_loops(
        &self,
        hosts: &[String],
        is_own: impl Fn(&str) -> bool,
    ) -> Result<(), String> {
        let usual = hosts.first().map_or("", String::as_str);
        for line in &self.lines {
            let (is_https, host) = line.scheme_and_host().unwrap_or((true, usual));
            let path = &line.source.example();
            let mut visited = Vec::new();
            self.follow(
                RequestUrl {
                    is_https,
                    host,
                    path,
                },
                &is_own,
                &mut visited,
            );
            if visited.len() > HOPS_MAX {
                visited.sort_unstable();
                visited.dedup();
                let lines: Vec<_> = visited.iter().map(usize::to_string).collect();
                return Err(format!(
                    "line {}: {path} is redirected in a loop, by line {}; change a target, remove a line, or set redirect_existing = false \
                     if the page exists and the list is not a table",
                    line.number,
                    lines.join(", ")
                ));
            }
        }
        Ok(())
    }

    /// Adds the numbers of the lines that redirect a visitor from `url` on, up to one more than [`HOPS_MAX`].
    fn follow(&self, url: RequestUrl<'_>, is_own: &impl Fn(&str) -> bool, lines: &mut Vec<usize>) {
        if let Some(redirect) = self.find_redirect(url).filter(|_| lines.len() <= HOPS_MAX)
            && let Some(next) = redirect.next(url)
            && (next.host == url.host || is_own(next.host))
        {
            lines.push(redirect.line);
            self.follow(next, is_own, lines);
        }
    }
}

/// Returns a path percent-decoded and without a trailing slash, so that all its spellings have one key.
fn lookup_key(path: &str) -> Cow<'_, [u8]> {
    decoded_bytes(path.strip_suffix('/').unwrap_or(path).as_bytes())
}

#[cfg(test)]
mod tests;
