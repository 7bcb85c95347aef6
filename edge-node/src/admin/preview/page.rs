//! Reads the start of an HTML page: its title, and the parts that a `Content-Security-Policy` would block. Pure.
//!
//! It finds the usual tags of generated pages, and is no complete parser.

use settings::host::{authority, matches_any, without_port};

/// Maximum length of a title in a report.
const TITLE_CHARS_MAX: usize = 60;

/// Returns the page's title, without control characters.
pub(super) fn title(html: &str) -> Option<String> {
    let (_, rest) = html.split_once("<title")?;
    let (_, rest) = rest.split_once('>')?;
    let title = rest.split('<').next()?.trim().chars();
    Some(
        title
            .filter(|c| !c.is_control())
            .take(TITLE_CHARS_MAX)
            .collect(),
    )
}

/// Returns the kinds of parts that `policy` blocks in a page of `host`.
pub(super) fn blocked_parts(html: &str, policy: &str, host: &str) -> Vec<&'static str> {
    let policy = policy.to_ascii_lowercase();
    let html = html.to_ascii_lowercase();
    let tags = html.split('<').filter_map(|rest| rest.split('>').next());
    let mut blocked = Vec::from_iter(tags.filter_map(|tag| {
        let (part, directives, url) = part_of(tag)?;
        let sources = directives.iter().find_map(|name| sources(&policy, name))?;
        (!allows(&sources, url, host)).then_some(part)
    }));
    let sandbox = sources(&policy, "sandbox");
    if sandbox.is_some_and(|flags| !flags.contains(&"allow-scripts")) && html.contains("<script") {
        blocked.push("scripts");
    }
    blocked.sort_unstable();
    blocked.dedup();
    blocked
}

/// Returns the kind of part that a tag is, the directives for it in order of precedence, and its URL unless it is
/// inline.
fn part_of(tag: &str) -> Option<(&'static str, &'static [&'static str], Option<&str>)> {
    const SCRIPTS: &[&str] = &["script-src-elem", "script-src", "default-src"];
    const STYLES: &[&str] = &["style-src-elem", "style-src", "default-src"];
    let is_code = |kind: &str| kind == "module" || kind.ends_with("javascript");
    let source = attribute(tag, "src");
    Some(match tag.split_ascii_whitespace().next()? {
        "script" if !attribute(tag, "type").is_none_or(is_code) => return None,
        "script" if source.is_some() => ("scripts", SCRIPTS, source),
        "script" => ("inline scripts", SCRIPTS, None),
        "style" => ("inline styles", STYLES, None),
        "link" if attribute(tag, "rel") == Some("stylesheet") => {
            ("style sheets", STYLES, Some(attribute(tag, "href")?))
        }
        "img" => ("images", &["img-src", "default-src"], Some(source?)),
        "form" => {
            let action = attribute(tag, "action").unwrap_or_default();
            ("forms", &["form-action"], Some(action))
        }
        _ => return None,
    })
}

fn attribute<'t>(tag: &'t str, name: &str) -> Option<&'t str> {
    let mut words = tag.split_ascii_whitespace();
    let value = words.find_map(|word| word.strip_prefix(name)?.strip_prefix('='))?;
    value
        .trim_start_matches(['"', '\''])
        .split(['"', '\''])
        .next()
}

fn sources<'p>(policy: &'p str, directive: &str) -> Option<Vec<&'p str>> {
    policy.split(';').find_map(|part| {
        let mut words = part.split_ascii_whitespace();
        (words.next()? == directive).then(|| words.collect())
    })
}

/// Checks whether a list of sources may allow a URL, or without one inline code. Hashes and nonces count as a yes.
fn allows(sources: &[&str], url: Option<&str>, own_host: &str) -> bool {
    let has = |word: &str| sources.contains(&word);
    if (sources.iter()).any(|source| source.starts_with("'sha") || source.starts_with("'nonce-")) {
        return true;
    }
    let Some(url) = url else {
        return has("'unsafe-inline'");
    };
    if url.starts_with("data:") {
        return has("data:");
    }
    let own_host = without_port(own_host);
    let host = match url.split_once("//") {
        Some(("" | "http:" | "https:", rest)) => without_port(authority(rest)),
        _ => own_host,
    };
    let hosts = sources.iter().map(|source| without_port(authority(source)));
    has("*")
        || has("http:")
        || has("https:")
        || has("'self'") && host == own_host
        || matches_any(host, &Vec::from_iter(hosts.map(str::to_owned)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_blocks_the_parts_whose_sources_it_lacks() {
        let html = "<TITLE> A\u{1b} </TITLE><script>a()</script><script type='application/ld+json'>{}</script>\
                    <script src=\"//cdn.b.test/a.js\"></script><link rel='stylesheet' href='http://a.test:81/a.css'>\
                    <img src=/a.png><form method=post>";
        for (policy, blocked) in [
            ("", &[][..]),
            ("frame-ancestors 'self'; upgrade-insecure-requests", &[]),
            ("default-src 'self' 'unsafe-inline' https://*.b.test", &[]),
            ("default-src 'self'", &["inline scripts", "scripts"]),
            ("default-src * 'unsafe-inline'; img-src 'none'", &["images"]),
            (
                "style-src b.test; form-action 'none'",
                &["forms", "style sheets"],
            ),
            ("sandbox", &["scripts"]),
        ] {
            assert_eq!(
                blocked_parts(html, policy, "a.test:81"),
                blocked,
                "{policy}"
            );
        }
        assert_eq!(title("<title lang=en> A\u{1b}b </title>").unwrap(), "Ab");
    }
}
