use super::*;

fn is_own(host: &str) -> bool {
    ["example.com", "www.example.com"].contains(&host)
}

fn parse(text: &str) -> Result<Redirects, String> {
    let redirects = Redirects::parse(text, is_own)?;
    redirects.check_loops(&["example.com".to_owned()], is_own)?;
    Ok(redirects)
}

/// Returns the status and the target for a URL, or "-".
fn find(redirects: &Redirects, url: &str) -> String {
    let (url, query) = url
        .split_once('?')
        .map_or((url, None), |(url, query)| (url, Some(query)));
    let (absolute, path) = line::split_url(url);
    let (is_https, host) = absolute.unwrap_or((true, "example.com"));
    let found = redirects.find(RequestUrl {
        is_https,
        host,
        path,
    });
    found.map_or_else(
        || "-".to_owned(),
        |found| format!("{} {}", found.status, found.target(query)),
    )
}

#[test]
fn first_matching_line_wins() {
    let redirects = parse(
        "# from  to  [status]\n\
         https://www.example.com/*  https://example.com/:splat\n\
         http://example.com/pay  https://example.com/pay\n\
         /old  /new  # moved\n\
         /café  /cafe#menu  302!\n\
         /blog/:year/*  /posts/:year/:splat  308\n\
         /blog/2026/x  /never\n\
         /find  /search?all=1\n\
         /dir  /dir/\n\
         /a  /b/\n\
         /b  /a/\n\
         /go/*  /:splat\n\
         /*  /index.html  200\n",
    )
    .unwrap();
    for (url, expected) in [
        ("/old", "301 /new"),
        ("/old/?a=1", "301 /new?a=1"),
        ("/OLD", "200 /index.html"),
        ("/caf%c3%a9?a", "302 /cafe?a#menu"),
        ("/blog/2026/x", "308 /posts/2026/x"),
        ("/blog/2026", "308 /posts/2026/"),
        ("/find?q=1", "301 /search?all=1"),
        ("/dir", "301 /dir/"),
        ("/dir/", "200 /index.html"),
        ("/b/", "200 /index.html"),
        ("/go//evil.test", "301 /evil.test"),
        (
            "http://www.example.com/old?a",
            "301 https://example.com/old?a",
        ),
        ("http://example.com/pay", "301 https://example.com/pay"),
        ("https://example.com/pay", "200 /index.html"),
    ] {
        assert_eq!(find(&redirects, url), expected, "{url}");
    }
}

#[test]
fn spreadsheet_csv_exports_are_parsed() {
    for text in [
        "from,to,status\r\n/a b,\"/x,y\",302\r\n,,\r\n/c,/d,\r\n",
        "\u{FEFF}sep=;\nSource;Target;Status\n\"/a b\";\"/x,y\";\"302\"\n/c;/d;\n",
        "/a b\t/x,y\t302\r/c\t/d\r",
        "Redirects\nNote,New URL,Status,Old URL\nmoved,\"/x,y\",302.0,/a b\n,/d,,/c\n",
        "/a%20b /x,y 302\n/c, /d",
    ] {
        let redirects = parse(text).unwrap();
        let found = ["/a%20b", "/c", "/e"].map(|url| find(&redirects, url));
        assert_eq!(found, ["302 /x,y", "301 /d", "-"], "{text:?}");
    }
}

#[test]
fn bad_line_is_refused_with_its_number_and_the_fix() {
    for (line, expected) in [
        ("/a", "expected a source, a target"),
        ("a /b", "\"a\" must start with /"),
        ("/a /b 304", "not one of the statuses"),
        ("/a /b 302 Country=de", "conditions such as \"Country=de\""),
        ("/a id=:id /b/:id", "conditions such as"),
        ("/a?id=1 /b", "has a query"),
        ("/a https://api.test/ 200", "would be proxied"),
        ("/a //evil.test", "two slashes"),
        ("/a/* https://b.test:splat", "placeholders belong"),
        ("/a/* /b/:year", "does not define :year"),
        ("/a /b/:splat", "does not define :splat"),
        ("https://other.test/* /b", "not a host of the site"),
        ("/a /a?b", "in a loop, by line 2"),
        (
            "/a /b\n/b https://www.example.com/a",
            "in a loop, by line 2, 3",
        ),
        ("/a/* /a/b/:splat", "in a loop"),
        ("/* https://example.com/:splat", "in a loop"),
    ] {
        let error = parse(&format!("/x https://other.test/\n{line}")).unwrap_err();
        assert!(
            error.starts_with("line 2: ") && error.contains(expected),
            "{line}: {error}"
        );
    }
    assert!(parse("_redirects").unwrap_err().contains("file ="));
}

#[test]
fn size_is_bounded() {
    let list = |count, star| {
        (0..count)
            .map(|n| format!("/a{n}{star} /b\n"))
            .collect::<String>()
    };
    assert_eq!(
        parse(&(list(EXACT_MAX, "") + &list(PATTERNS_MAX, "/*")))
            .unwrap()
            .len(),
        10_100
    );
    for text in [list(EXACT_MAX + 1, ""), list(PATTERNS_MAX + 1, "/*")] {
        assert!(parse(&text).unwrap_err().contains("too many"));
    }
}
