//! The page data of Next.js. Its Pages Router also serves the page `/a` at `/_next/data/BUILD/a.json`. No I/O.

/// Returns the paths of the page whose data is at `path`, with and without a locale and a trailing slash.
pub(super) fn pages_of_data(path: &str) -> Vec<String> {
    let path = path.strip_suffix(".json").unwrap_or_default();
    let Some((base, data)) = path.split_once("/_next/data/") else {
        return Vec::new();
    };
    // The first segment is the build ID.
    let names: Vec<_> = data.split('/').skip(1).collect();
    let has_locale = names.first().is_some_and(|name| is_locale(name.as_bytes()));
    let pages = (0..=usize::from(has_locale)).flat_map(|start| {
        // The page `/` is named `/index`, and `/index/a` is named `/index/index/a`.
        let names = &names[start..];
        let names = names.strip_prefix(&["index"]).unwrap_or(names);
        let page = [&[base], names].concat().join("/");
        [page.clone(), page + "/"]
    });
    pages.filter(|page| !page.is_empty()).collect()
}

/// Checks whether a path segment may be a locale, such as `de` or `pt-BR`.
fn is_locale(segment: &[u8]) -> bool {
    matches!(segment, [_, _] | [_, _, b'-' | b'_', ..] | b"default")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_url_maps_to_its_page_paths() {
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
            assert_eq!(pages_of_data(path).join(" "), expected, "{path}");
        }
    }
}
