//! The files that pages link to when guests get them. Only these are hinted, so a hint shows nobody anything new. Pure.

use upstream::shield::page_files::{FILES_MAX, FileKind, PageFile};

/// The links of one page, or of all pages of a host, oldest first.
#[derive(Debug, Default)]
pub(super) struct PublicLinks(Vec<Link>);

#[derive(Debug)]
struct Link {
    target: String,
    /// The path that all pages with this link start with, in whole segments and without a final slash. A visitor who
    /// requests something below it needs to know nothing that those pages' URLs keep secret.
    scope: String,
}

impl PublicLinks {
    /// Returns the links of one page.
    pub(super) fn of_page(files: &[PageFile]) -> Self {
        let link = |file: &PageFile| Link {
            target: file.target.clone(),
            scope: String::new(),
        };
        Self(files.iter().take(FILES_MAX).map(link).collect())
    }

    /// Adds the links of the page at `path` to those of its host. Images are content, and belong to their page.
    pub(super) fn add_page(&mut self, path: &str, files: &[PageFile]) {
        let path = path.trim_end_matches('/');
        for file in files.iter().filter(|file| file.kind != FileKind::Image) {
            let known = self.0.iter().position(|link| link.target == file.target);
            let link = match known.map(|at| self.0.remove(at)) {
                Some(mut link) => {
                    link.scope.truncate(common_length(&link.scope, path));
                    link
                }
                None => Link {
                    target: file.target.clone(),
                    scope: path.to_owned(),
                },
            };
            self.0.push(link);
        }
        let surplus = self.0.len().saturating_sub(2 * FILES_MAX);
        self.0.drain(..surplus);
    }

    /// Checks whether a visitor who requests `path` could have found the link to `target`.
    pub(super) fn shows(&self, path: &str, target: &str) -> bool {
        let is_in_scope = |link: &Link| common_length(&link.scope, path) == link.scope.len();
        (self.0.iter()).any(|link| link.target == target && is_in_scope(link))
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let texts = self
            .0
            .iter()
            .map(|link| link.target.capacity() + link.scope.capacity());
        self.0.capacity() * size_of::<Link>() + texts.sum::<usize>()
    }
}

/// Returns the length of the whole segments with which both paths start.
fn common_length(one: &str, other: &str) -> usize {
    let pairs = one.split('/').zip(other.split('/')).skip(1);
    let same = pairs.take_while(|(one, other)| one == other);
    same.map(|(segment, _)| 1 + segment.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(target: &str, kind: FileKind) -> PageFile {
        PageFile {
            target: target.to_owned(),
            kind,
            is_cors: false,
            accept: None,
        }
    }

    #[test]
    fn a_link_is_shown_only_below_the_directory_that_its_pages_share() {
        for (pages, shown, hidden) in [
            ("/", "/ /a /a/b", ""),
            ("/a /b", "/ /c/d", ""),
            ("/post/1 /post/2/", "/post /post/3", "/ /posts/3"),
            ("/s/9f41/a /s/9f41/b", "/s/9f41/c", "/s/ /s/9f4 /s/9f41c"),
            ("/s/9f41 /s/9f41/", "/s/9f41/c", "/s/other"),
        ] {
            let mut links = PublicLinks::default();
            let files = [
                file("/a.css", FileKind::Style),
                file("/a.png", FileKind::Image),
            ];
            pages
                .split(' ')
                .for_each(|path| links.add_page(path, &files));
            for path in shown.split(' ') {
                assert!(links.shows(path, "/a.css"), "{pages}: {path}");
                assert!(!links.shows(path, "/a.png"), "{pages}: {path}");
            }
            for path in hidden.split_whitespace() {
                assert!(!links.shows(path, "/a.css"), "{pages}: {path}");
            }
        }
    }

    #[test]
    fn a_host_keeps_the_links_that_were_seen_last() {
        let mut links = PublicLinks::default();
        for number in 0..1_000 {
            let own = file(&format!("/{number}.js"), FileKind::Script);
            links.add_page("/", &[file("/site.js", FileKind::Script), own]);
        }
        assert_eq!(links.0.len(), 2 * FILES_MAX);
        assert!(links.shows("/", "/site.js") && !links.shows("/", "/1.js"));
    }
}
