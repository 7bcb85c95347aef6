//! Classifies clients by their `User-Agent`. Pure.

/// Words in the `User-Agent` of robots, in lower case.
const ROBOTS: [&str; 4] = ["bot", "crawl", "spider", "scrap"];
/// Words in the `User-Agent` of programs that an owner rarely means to refuse: search engines, monitors, feed readers.
const WELCOME: [&str; 11] = [
    "googlebot",
    "bingbot",
    "duckduckbot",
    "applebot",
    "yandexbot",
    "baiduspider",
    "uptime",
    "monitor",
    "feed",
    "rss",
    "git/",
];
/// The products by which browsers differ, each with the browser's name. A browser also lists those that follow its own.
const BROWSERS: [(&str, &str); 5] = [
    ("Edg/", "Edge"),
    ("OPR/", "Opera"),
    ("Firefox/", "Firefox"),
    ("Chrome/", "Chrome"),
    ("Safari/", "Safari"),
];
/// Maximum length of a client's name.
const NAME_CHARS_MAX: usize = 40;

/// Checks whether a client calls itself a robot.
pub(crate) fn is_robot(agent: &[u8]) -> bool {
    has_any(agent, &ROBOTS)
}

/// Checks whether a client is a search engine, a monitor, a feed reader or git.
pub(crate) fn is_welcome(agent: &str) -> bool {
    has_any(agent.as_bytes(), &WELCOME)
}

/// Checks whether a client claims to be a browser.
pub(crate) fn is_browser(agent: &str) -> bool {
    browser(agent).is_some() && !is_robot(agent.as_bytes()) && !agent.contains("compatible;")
}

/// Returns the name of the program: `Chrome`, `Googlebot`, `git`.
pub(crate) fn client_name(agent: &str) -> &str {
    if let Some(browser) = browser(agent).filter(|_| is_browser(agent)) {
        return browser;
    }
    // Programs that pose as browsers name themselves in a comment or at the end.
    let own = agent
        .split_once("compatible;")
        .map_or(agent, |(_, own)| own);
    let products = own.split([' ', ';', '(', ')', ',']);
    let mut names = products.filter_map(|product| product.split('/').next());
    let robot = names.clone().find(|name| is_robot(name.as_bytes()));
    let name = robot.or_else(|| names.find(|name| !matches!(*name, "" | "Mozilla")));
    name.map_or("an unnamed client", |name| {
        &name[..name.floor_char_boundary(NAME_CHARS_MAX)]
    })
}

fn browser(agent: &str) -> Option<&'static str> {
    let mut browsers = BROWSERS.into_iter();
    let (_, name) = browsers.find(|(product, _)| agent.contains(product))?;
    agent.starts_with("Mozilla/").then_some(name)
}

fn has_any(agent: &[u8], words: &[&str]) -> bool {
    let agent = String::from_utf8_lossy(agent).to_ascii_lowercase();
    // Cubot makes phones.
    let agent = agent.replace("cubot", "");
    words.iter().any(|word| agent.contains(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_named_after_their_program() {
        let chrome =
            "Mozilla/5.0 (X11) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/130.0 Safari/537.36";
        for (agent, name, is_a_browser) in [
            (chrome, "Chrome", true),
            (&format!("{chrome} Edg/130.0"), "Edge", true),
            (&format!("{chrome} GPTBot/1.2"), "GPTBot", false),
            (
                "Mozilla/5.0 (compatible; Miniflux/2.2; +https://miniflux.app)",
                "Miniflux",
                false,
            ),
            (
                "Mozilla/5.0 (compatible; Googlebot/2.1)",
                "Googlebot",
                false,
            ),
            (&chrome.replace("X11", "CUBOT X30"), "Chrome", true),
            ("Mozilla/5.0 zgrab/0.x", "zgrab", false),
            ("git/2.39.5", "git", false),
            ("", "an unnamed client", false),
        ] {
            assert_eq!(
                (client_name(agent), is_browser(agent)),
                (name, is_a_browser)
            );
        }
    }
}
