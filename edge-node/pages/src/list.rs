//! The files of one page or host, and how many clients or pages have needed each. Pure.
//!
//! Browsers do not request what they have cached, so votes are compared with those of the most needed file, and not
//! with the number of page views.

use std::net::IpAddr;

use purge::Position;
use upstream::shield::page_files::{FILES_MAX, FileKind, PageFile};

use super::links::PublicLinks;

/// When a file has this many votes, all votes are halved. Files that are no longer needed drop out this way.
const VOTES_MAX: u8 = 16;
/// One of several fonts needs this many votes for a hint. A page's language decides which of them are loaded, so the
/// first few visitors may all need one that the next do not.
const FONT_VOTES_MIN: u8 = 7;
/// Browsers request every hinted file, needed or not. So a list is learned again after this many hints and this time.
const HINTS_MAX: u32 = 32;
const HINTING_MS_MIN: u64 = 300_000;
/// How long requests are then ignored, because they may follow from earlier hints.
const HINT_ECHO_MS: u64 = 2_000;

/// A file that a page probably needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NeededFile {
    /// The file.
    pub file: PageFile,
    /// Whether it is needed so surely that a browser may be told to load it.
    pub may_hint: bool,
}

/// The kind of list, which decides what counts as a vote.
#[derive(Clone, Copy)]
pub(super) enum Scope {
    /// A vote is a request from another client than the last.
    Page,
    /// A vote is a further page that needs the file.
    Host { is_new_for_page: bool },
}

/// A list of files, oldest first.
#[derive(Debug, Default)]
pub(super) struct FileList {
    files: Vec<ListedFile>,
    /// The position in the purge log at which the list was started.
    pub as_of: Position,
    /// When learning starts, in Unix milliseconds.
    since_ms: u64,
    hints: u32,
    /// The links that guests get, and when the page was last read for other visitors and for guests.
    pub links: PublicLinks,
    pub read_ms: [u64; 2],
    pub unlinked: UnlinkedFiles,
}

/// The targets of files that a page was expected to link to, and did not. The oldest come first.
#[derive(Debug, Default)]
pub(super) struct UnlinkedFiles(Vec<String>);

impl UnlinkedFiles {
    pub(super) fn add(&mut self, files: &[NeededFile]) {
        for target in files.iter().map(|needed| &needed.file.target) {
            if !self.0.contains(target) {
                self.0.push(target.clone());
            }
        }
        self.0.drain(..self.0.len().saturating_sub(2 * FILES_MAX));
    }

    pub(super) fn forget(&mut self, linked: &[PageFile]) {
        (self.0).retain(|target| linked.iter().all(|file| file.target != *target));
    }

    pub(super) fn remove_from(&self, files: &mut Vec<NeededFile>) {
        files.retain(|needed| !self.0.contains(&needed.file.target));
    }

    fn memory_bytes(&self) -> usize {
        let texts = self.0.iter().map(String::capacity);
        self.0.capacity() * size_of::<String>() + texts.sum::<usize>()
    }
}

#[derive(Debug)]
struct ListedFile {
    file: PageFile,
    votes: u8,
    /// Whether at least two clients have requested it, so that its URL is not personal.
    has_two_clients: bool,
    last_client: Option<IpAddr>,
}

impl FileList {
    pub(super) fn new(as_of: Position, now_ms: u64) -> Self {
        Self {
            as_of,
            since_ms: now_ms,
            ..Self::default()
        }
    }

    /// Records that `file` is needed, by `client` if one is known. Returns whether it is new in this list.
    pub(super) fn record(
        &mut self,
        scope: Scope,
        file: &PageFile,
        client: Option<IpAddr>,
        now_ms: u64,
    ) -> bool {
        if self.files.is_empty() && now_ms < self.since_ms {
            return false;
        }
        let mut files = self.files.iter_mut();
        let Some(listed) = files.find(|listed| listed.file.target == file.target) else {
            self.add(scope, file, client);
            return true;
        };
        let is_other = client.is_some() && client != listed.last_client;
        listed.has_two_clients |= is_other && listed.last_client.is_some();
        listed.file.clone_from(file);
        listed.last_client = client.or(listed.last_client);
        listed.votes += u8::from(match scope {
            Scope::Page => is_other,
            Scope::Host { is_new_for_page } => is_new_for_page,
        });
        if listed.votes == VOTES_MAX {
            self.files.iter_mut().for_each(|listed| listed.votes /= 2);
            if let Scope::Page = scope {
                self.files.retain(|listed| listed.votes > 0);
            }
        }
        false
    }

    /// Adds a file, in place of the oldest with the fewest votes if the list is full.
    fn add(&mut self, scope: Scope, file: &PageFile, client: Option<IpAddr>) {
        let length_max = match scope {
            Scope::Page => FILES_MAX,
            Scope::Host { .. } => 2 * FILES_MAX,
        };
        if self.files.len() >= length_max
            && let Some(weakest) = (0..length_max).min_by_key(|at| self.files[*at].votes)
        {
            self.files.remove(weakest);
        }
        self.files.push(ListedFile {
            file: file.clone(),
            votes: 1,
            has_two_clients: false,
            last_client: client,
        });
    }

    /// Records that a client got hints from this list.
    pub(super) fn record_hints(&mut self, now_ms: u64) {
        self.hints = self.hints.saturating_add(1);
        if self.hints >= HINTS_MAX && now_ms >= self.since_ms + HINTING_MS_MIN {
            *self = Self {
                links: std::mem::take(&mut self.links),
                unlinked: std::mem::take(&mut self.unlinked),
                ..Self::new(self.as_of, now_ms + HINT_ECHO_MS)
            };
        }
    }

    /// Returns the files of a page's list that at least half of its visitors need.
    pub(super) fn for_page(&self) -> Vec<NeededFile> {
        self.with_votes(self.votes_max().div_ceil(2))
    }

    /// Returns the files of a host's list that nearly all its pages need.
    pub(super) fn for_any_page(&self) -> Vec<NeededFile> {
        self.with_votes((self.votes_max() * 3).div_ceil(4).max(2))
    }

    pub(super) fn all(&self) -> Vec<NeededFile> {
        self.with_votes(0)
    }

    fn votes_max(&self) -> u8 {
        self.files
            .iter()
            .map(|listed| listed.votes)
            .max()
            .unwrap_or(0)
    }

    fn with_votes(&self, votes_min: u8) -> Vec<NeededFile> {
        let nearly_all = (self.votes_max() * 7).div_ceil(8);
        let kinds = self.files.iter().map(|listed| listed.file.kind);
        let fonts = kinds.filter(|kind| *kind == FileKind::Font).count();
        let needed = |listed: &ListedFile| NeededFile {
            file: listed.file.clone(),
            may_hint: listed.has_two_clients
                && match listed.file.kind {
                    FileKind::Style | FileKind::Script => true,
                    // Other images and fonts are lazy or have alternatives, and would waste the traffic of many visitors.
                    FileKind::Font if fonts > 1 => listed.votes >= nearly_all.max(FONT_VOTES_MIN),
                    FileKind::Image | FileKind::Font => listed.votes >= nearly_all,
                    _ => false,
                },
        };
        let files = self.files.iter().filter(|listed| listed.votes >= votes_min);
        files.map(needed).collect()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let text = |file: &PageFile| {
            file.target.capacity() + file.accept.as_ref().map_or(0, String::capacity)
        };
        let texts: usize = self.files.iter().map(|listed| text(&listed.file)).sum();
        2 * size_of::<Self>()
            + self.files.capacity() * size_of::<ListedFile>()
            + texts
            + self.links.memory_bytes()
            + self.unlinked.memory_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_000_000;

    fn record_at(list: &mut FileList, scope: Scope, targets: &str, client: u8, now_ms: u64) {
        for target in targets.split(' ') {
            let file = PageFile {
                target: target.to_owned(),
                kind: match target.split_once('.') {
                    Some((_, "png")) => FileKind::Image,
                    Some((_, "woff2")) => FileKind::Font,
                    Some((_, "json")) => FileKind::Data,
                    _ => FileKind::Style,
                },
                is_cors: false,
                accept: None,
            };
            let client = (client > 0).then(|| IpAddr::from([192, 0, 2, client]));
            list.record(scope, &file, client, now_ms);
        }
    }

    /// Returns a page's list after these views: the client, 0 for none, and the files that it requested.
    fn page(views: impl IntoIterator<Item = (u8, &'static str)>) -> FileList {
        let mut list = FileList::new(Position::default(), NOW_MS);
        for (client, targets) in views {
            record_at(&mut list, Scope::Page, targets, client, NOW_MS);
        }
        list
    }

    /// Returns the targets, each with a `!` if it may be hinted.
    fn text(files: Vec<NeededFile>) -> String {
        let text = |needed: NeededFile| needed.file.target + if needed.may_hint { "!" } else { "" };
        Vec::from_iter(files.into_iter().map(text)).join(" ")
    }

    #[test]
    fn one_of_several_fonts_is_hinted_only_after_seven_clients() {
        for (clients, expected) in [(6, "a.woff2 b.woff2"), (7, "a.woff2! b.woff2!")] {
            let list = page((1..=clients).map(|client| (client, "a.woff2 b.woff2")));
            assert_eq!(text(list.for_page()), expected);
        }
    }

    #[test]
    fn a_page_needs_what_half_of_its_clients_request() {
        for (views, expected) in [
            (&[(1, "a b")][..], "a b"),
            (&[(1, "a"), (1, "a"), (1, "a b")], "a b"),
            (&[(0, "a"), (1, "a"), (0, "a")], "a"),
            (&[(1, "a mine"), (2, "a yours")], "a! mine yours"),
            (&[(1, "a ad-1"), (2, "a b"), (3, "a b ad-2")], "a! b!"),
        ] {
            assert_eq!(text(page(views.iter().copied()).for_page()), expected);
        }
    }

    #[test]
    fn an_image_is_hinted_only_if_nearly_all_clients_need_it() {
        let all = "a logo.png lazy.png a.json";
        let list = page([(1, all), (2, all), (3, "logo.png a.json")]);
        assert_eq!(text(list.for_page()), "a! logo.png! lazy.png a.json");
    }

    #[test]
    fn the_files_of_an_earlier_deployment_drop_out() {
        let views = (1..60).map(|client| (client, if client < 30 { "old" } else { "new" }));
        assert_eq!(text(page(views).for_page()), "new!");
    }

    #[test]
    fn a_flood_of_files_keeps_the_list_small_and_the_common_files_in_it() {
        let mut list = page([(1, "a"), (2, "a")]);
        for number in 0..1_000 {
            record_at(&mut list, Scope::Page, &format!("junk-{number}"), 3, NOW_MS);
        }
        assert_eq!(list.all().len(), FILES_MAX);
        assert!(text(list.for_page()).starts_with("a! junk-937"));
    }

    #[test]
    fn a_host_lists_what_nearly_all_pages_need() {
        let mut list = page([]);
        let mut view = |targets, is_new_for_page| {
            record_at(
                &mut list,
                Scope::Host { is_new_for_page },
                targets,
                1,
                NOW_MS,
            );
            text(list.for_any_page())
        };
        assert_eq!(
            [view("site home", true), view("site home", false)],
            ["", ""]
        );
        view("site blog", true);
        view("site blog", true);
        assert_eq!(view("site shop", true), "site", "one client is not two");
    }

    #[test]
    fn hints_do_not_keep_their_own_files_in_the_list() {
        let mut list = page([(1, "old"), (2, "old")]);
        let later = NOW_MS + HINTING_MS_MIN;
        (0..HINTS_MAX).for_each(|_| list.record_hints(later - 1));
        assert_eq!(text(list.all()), "old!");
        list.record_hints(later);
        record_at(&mut list, Scope::Page, "old", 3, later + 100);
        record_at(&mut list, Scope::Page, "new", 4, later + HINT_ECHO_MS);
        assert_eq!(text(list.all()), "new");
    }
}
