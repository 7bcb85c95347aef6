//! The page data of Next.js. Its Pages Router also serves the page `/a` at `/_next/data/BUILD/a.json`. No I/O.

const DATA: &[u8] = b"/_next/data/";

/// Returns the paths of the page whose data is at `path`, with and without a locale and a trailing slash.
pub(super) fn pages_of_data(path: &[u8]) -> Vec<Vec<u8>> {
    let Some((base, page)) = split(path) else {
        return Vec::new();
    };
    let (first, rest) = split_segment(page);
    let without_locale = is_locale(first).then_some(rest);
    let mut pages = Vec::new();
    for page in [page].into_iter().chain(without_locale) {
        // The page `/` is named `/index`, and `/index/a` is named `/index/index/a`.
        let page = match split_segment(page) {
            (b"index", rest) => rest,
            _ => page,
        };
        pages.extend([[base, page].concat(), [base, page, b"/"].concat()]);
    }
    pages.retain(|page| !page.is_empty());
    pages
}

/// Returns the application's base path, and the path after the build ID without `.json`.
fn split(path: &[u8]) -> Option<(&[u8], &[u8])> {
    let path = path.strip_suffix(b".json")?;
    let at = path.windows(DATA.len()).position(|part| part == DATA)?;
    let (_build, page) = split_segment(&path[at + DATA.len() - 1..]);
    Some((&path[..at], page))
}

/// Splits `/a/b` into `a` and `/b`.
fn split_segment(path: &[u8]) -> (&[u8], &[u8]) {
    let path = path.get(1..).unwrap_or_default();
    let end = path.iter().position(|byte| *byte == b'/');
    path.split_at(end.unwrap_or(path.len()))
}

/// Checks whether a path segment may be a locale, such as `de` or `pt-BR`.
fn is_locale(segment: &[u8]) -> bool {
    matches!(segment, [_, _] | [_, _, b'-' | b'_', ..] | b"default")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_belongs_to_its_page() {
        for (path, expected) in [
            ("/members", ""),
            ("/members.json", ""),
            ("/_next/static/a.json", ""),
            ("/_next/data/b1/members.json", "/members /members/"),
            ("/_next/data/b1/blog/a.json", "/blog/a /blog/a/"),
            ("/_next/data/b1/index.json", "/"),
            ("/_next/data/b1/index/index.json", "/index /index/"),
            ("/app/_next/data/b1/index.json", "/app /app/"),
            ("/app/_next/data/b1/a.json", "/app/a /app/a/"),
            ("/_next/data/b1/de.json", "/de /de/ /"),
            ("/_next/data/b1/pt-BR/a.json", "/pt-BR/a /pt-BR/a/ /a /a/"),
            ("/_next/data/.json", "/"),
        ] {
            let pages = pages_of_data(path.as_bytes()).join(&b' ');
            assert_eq!(str::from_utf8(&pages).unwrap(), expected, "{path}");
        }
    }
}
