use super::*;

fn is_own(host: &str) -> bool {
    ["example.com", "www.example.com"].contains(&host)
}

fn parse(text: &str) -> Result<Redirects, String> {
    let redirects = Redirects::parse(text, true, is_own)?;
    redirects.check_loops(&["example.com".to_owned()], is_own)?;
    Ok(redirects)
}

/// Returns the status and the target for a URL, or "-".
fn find(redirects: &Redirects, url: &str) -> String {
    let (url, query) = url
        .split_once('?')
        .map_or((url, None), |(url, query)| (url, Some(query)));
    let (absolute, path) = url::split_url(url);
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
        ("/a b", "\"b\" must start with /"),
        ("/a /b 304", "not one of the statuses"),
        ("/a /b 302 Country=de", "conditions such as \"Country=de\""),
        ("/a id=:id /b/:id", "conditions such as"),
        ("/a https://api.test/ 200", "would be proxied"),
        ("/a //evil.test", "two slashes"),
        ("/a/* https://b.test:splat", "placeholders belong"),
        ("/a/* /b/:year", "does not define :year"),
        ("/a /b/:splat", "does not define :splat"),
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
fn a_line_that_can_never_match_is_skipped_with_a_warning() {
    for (line, expected) in [
        ("a /b", "\"a\" must start with /"),
        ("/a?id=1 /b", "has a query"),
        ("/a,/a", "no other path"),
        ("//a //a/ 301", "no other path"),
        ("/a#top /a", "has a query or fragment"),
        (
            "https://other.test/* https://api.test/ 200!",
            "not a host of the site",
        ),
        ("other.test/a,/b,301,,,,", "not a host of the site"),
    ] {
        let redirects = parse(&format!("/x /y 301!\n{line}")).unwrap();
        let warnings = redirects.warnings(false).concat();
        assert!(
            warnings.contains("line 2: ") && warnings.contains(expected),
            "{warnings}"
        );
        assert_eq!((redirects.len(), &*find(&redirects, "/x")), (1, "301 /y"));
    }
    assert!(parse("https://other.test/* /:splat").unwrap().is_empty());
    for text in ["./public/_redirects", "Redirect 301 /a /b"] {
        assert!(
            parse(text).unwrap_err().contains("has no redirect"),
            "{text}"
        );
    }
}

#[test]
fn a_header_decides_the_meaning_of_each_column() {
    for (text, expected) in [
        ("to,from,notes\n/new,/old,", "301 /new"),
        ("from,to,notes\n/old,/new,moved in May", "301 /new"),
        ("Target;Source;Type\n/new;/old;302", "302 /new"),
        ("toUrl,fromUrl\n/new,/old", "301 /new"),
        ("to,url\n/new,/old", "301 /new"),
        ("URL to redirect,Where\n/old,/new", "301 /new"),
        ("Redirect from,Redirect to,HTTP\n/old,/new,307", "307 /new"),
        ("source,destination,permanent\n/old,/new,false", "302 /new"),
        (
            "source,target,regex,code,type,hits,status\n/old,/new,0,308,url,302,active",
            "308 /new",
        ),
        (
            "source,target,regex,code,status\n/old,/new,0,301,disabled\n/a,/b,0,301,",
            "-",
        ),
        (
            "Origin,Target,Type,Format\n/old,/new,301,regex\n/a,/b,301,plain",
            "-",
        ),
        (
            "Origin,Target,Type,Format\n/old,,410,plain",
            "410 /404.html",
        ),
        ("/old,/new,302,,,,", "302 /new"),
        ("Redirect to URL,Redirect from URL\n/new,/old", "301 /new"),
        (
            "Original title,Old URL,New URL,Status\nHi,/old,/new,302",
            "302 /new",
        ),
        (
            "from,to,status,type,format,language-notes\n/old,/new,,page,html,de",
            "301 /new",
        ),
        ("from,to,status\n/old,/new,publish", "301 /new"),
        ("from,to,type\n/old,/new,temporary", "302 /new"),
        ("source,target,regex,code\n/old,,0,404", "404 /404.html"),
        ("New redirects,,\n/old,/new", "301 /new"),
        ("From here, to there\n/old /new", "301 /new"),
    ] {
        assert_eq!(find(&parse(text).unwrap(), "/old"), expected, "{text}");
    }
    for (text, expected) in [
        ("to,from,country\n/new,/old,de", "conditions such as"),
        ("from,to,status\n/old,/new,n/a", "not one of the statuses"),
    ] {
        assert!(parse(text).unwrap_err().contains(expected), "{text}");
    }
}

#[test]
fn cloudflares_bulk_redirects_keep_their_options() {
    let redirects = parse(
        "example.com/docs/,https://docs.test/v1/,302,false,false,true,true\n\
         example.com/docs/old,https://docs.test/gone,301,TRUE,,TRUE,FALSE\n\
         example.com/a,https://example.com/b\n\
         http://example.com/all,https://example.com/,,,true,,\n",
    )
    .unwrap();
    for (url, expected) in [
        ("/docs/x/y?q", "302 https://docs.test/v1/x/y"),
        ("/docs/old/x?q", "301 https://docs.test/gone?q"),
        ("/docs/older", "302 https://docs.test/v1/older"),
        ("http://example.com/a?q", "301 https://example.com/b"),
        ("https://www.example.com/a", "-"),
        ("http://www.example.com/all", "301 https://example.com/"),
        ("http://badexample.com/all", "-"),
    ] {
        assert_eq!(find(&redirects, url), expected, "{url}");
    }
}

#[test]
fn a_redirect_without_an_exclamation_mark_can_yield_to_a_page() {
    let text = "/a /b 301!\n/docs/* /docs/en/:splat\n/gone 410\n/* index.html 200";
    let redirects = Redirects::parse(text, false, is_own).unwrap();
    redirects.check_loops(&[], is_own).unwrap();
    for (path, expected) in [
        ("/a", RedirectKind::Redirect),
        ("/docs/en/a", RedirectKind::RedirectIfMissing),
        ("/gone", RedirectKind::Fallback),
    ] {
        let url = RequestUrl {
            is_https: true,
            host: "example.com",
            path,
        };
        assert_eq!(redirects.find(url).unwrap().kind, expected, "{path}");
    }
    assert_eq!(find(&redirects, "/c"), "200 /index.html");
    assert!(
        redirects
            .warnings(false)
            .concat()
            .contains("such as line 2")
    );
    assert!(redirects.warnings(true).is_empty());
    assert!(
        parse(text)
            .unwrap_err()
            .contains("redirect_existing = false")
    );
}

#[test]
fn a_decomposed_accent_gets_a_warning() {
    let warnings = |text| parse(text).unwrap().warnings(true).concat();
    assert!(warnings("/cafe\u{301} /a").contains("line 1 has an accent"));
    assert_eq!(warnings("/caf\u{E9} /a"), "");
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
