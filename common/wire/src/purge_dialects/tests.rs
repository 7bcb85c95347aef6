//! Requests from the documentation or the source of other products, and their translations.

use http::HeaderName;
use proptest::prelude::*;
use purge::SCOPES_MAX;
use site::{Site, SiteMap, SiteSet};

use super::{headers::TAG_HEADERS, *};

/// Translates a request given as text: a line with method and target, the headers, an empty line and the body.
fn translated(text: &str) -> Result<TranslatedPurge, TranslateError> {
    let (head, body) = text.split_once("\n\n").unwrap_or((text, ""));
    let mut lines = head.lines().map(str::trim);
    let (method, target) = lines.next().unwrap().split_once(' ').unwrap();
    let mut headers = HeaderMap::new();
    for line in lines {
        let (name, value) = line.split_once(':').unwrap();
        let name: HeaderName = name.parse().unwrap();
        headers.append(name, value.trim().parse().unwrap());
    }
    let target: Uri = target.parse().unwrap();
    assert!(is_purge(method, target.path()), "{text}");
    translate(method, &target, &headers, body.as_bytes())
}

/// Summarises a purge as a string.
fn scopes(request: &PurgeRequest) -> String {
    let mut parts = Vec::new();
    parts.extend(request.urls.iter().map(|url| format!("url {url}")));
    let prefixes = request.prefixes.iter();
    parts.extend(prefixes.map(|prefix| format!("prefix {prefix}")));
    parts.extend(request.tags.iter().map(|tag| format!("tag {tag}")));
    parts.extend(request.all.then(|| "all".to_owned()));
    parts.extend(request.soft.then(|| "soft".to_owned()));
    parts.join(", ")
}

/// Summarises a translation as a string.
fn summary(translated: &TranslatedPurge) -> String {
    let selector = match &translated.selector {
        SiteSelector::SentTo(host) => format!("at {host}"),
        SiteSelector::Hosts(hosts) => format!("on {}", hosts.join(" ")),
        SiteSelector::Site(site) => format!("site {site}"),
        SiteSelector::Service(id) => format!("service {id}"),
    };
    format!("{selector}, {}", scopes(&translated.request))
}

#[test]
fn documented_purge_requests_are_translated() {
    for (sent, expected) in [
        // Examples from developer.fastly.com/reference/api/purging. Fastly: purge one surrogate key.
        ("POST /service/www/purge/key_1", "site www, tag key_1"),
        (
            "POST /service/www/purge/a%2Fb%20c\nFastly-Soft-Purge: 1",
            "site www, tag a/b c, soft",
        ),
        // Fastly: purge several surrogate keys, in a header or in the body.
        (
            "POST /service/www/purge\nSurrogate-Key: key_1 key_2 key_3",
            "site www, tag key_1, tag key_2, tag key_3",
        ),
        (
            "POST /service/www/purge\nContent-Type: application/json\n\n{\"surrogate_keys\": [\"key_1\", \"key_2\"]}",
            "site www, tag key_1, tag key_2",
        ),
        // Fastly: purge everything.
        ("POST /service/www/purge_all", "site www, all"),
        // Fastly: purge one URL.
        (
            "POST /purge/www.test/path?q=1",
            "on www.test, url //www.test/path?q=1",
        ),
        (
            "POST /service/SU1Z0isxPaozGVKXdv0eY/purge/key_1",
            "service SU1Z0isxPaozGVKXdv0eY, tag key_1",
        ),
        (
            "PURGE http://www.test/path\nFastly-Soft-Purge: 1",
            "at www.test, url //www.test/path, soft",
        ),
        // Varnish, users-guide/purging: PURGE of one URL, and BAN of a prefix.
        (
            "PURGE /foo?a=b\nHost: www.test",
            "at www.test, url //www.test/foo?a=b",
        ),
        (
            "BAN /foo\nHost: www.test",
            "at www.test, prefix //www.test/foo",
        ),
        (
            "BAN /foo?a=(b)\nHost: www.test\nUser-Agent: curl/8\nAccept: */*",
            "at www.test, prefix //www.test/foo?a=(b)",
        ),
        (
            "BAN /foo$\nHost: www.test",
            "at www.test, url //www.test/foo",
        ),
        // Shopware 6 and Craft (Upper) clear the cache.
        ("BAN /\nHost: www.test", "at www.test, all"),
        // Proxy Cache Purge for WordPress (varnish-http-purge): one page, and with ?vhp-regex all below it.
        (
            "PURGE /2026/a-post/\nHost: www.test\nX-Purge-Method: default",
            "at www.test, url //www.test/2026/a-post/",
        ),
        (
            "PURGE /.*\nHost: www.test\nX-Purge-Method: regex",
            "at www.test, prefix //www.test/",
        ),
        (
            "PURGE /category/news/.*\nHost: www.test\nX-Purge-Method: regex",
            "at www.test, prefix //www.test/category/news/",
        ),
        // W3 Total Cache: everything, without a header.
        (
            "PURGE /.*\nHost: www.test",
            "at www.test, prefix //www.test/",
        ),
        // A purge request from the WP Rocket plugin.
        (
            "PURGE /a/.*\nHost: www.test:8080\nX-Purge-Method: exact",
            "at www.test:8080, url //www.test:8080/a/.%2A",
        ),
        // Breeze, and Super Page Cache: one page, and everything.
        (
            "URLPURGE /a-post/?page=2\nHost: www.test",
            "at www.test, url //www.test/a-post/?page=2",
        ),
        ("PURGE /*\nHost: www.test", "at www.test, url //www.test/*"),
        ("PURGE *\nHost: www.test", "at www.test, url //www.test/*"),
        ("BAN *\nHost: www.test", "at www.test, all"),
        // A purge request from the VCaching plugin for WordPress.
        (
            "PURGE /.*\nHost: www.test\nX-VC-Purge-Method: regex\nX-VC-Purge-Host: www.test\nX-VC-Purge-Key: s",
            "at www.test, prefix //www.test/",
        ),
        // A purge request for Varnish's xkey module.
        (
            "PURGE /\nHost: www.test\nxkey-purge: a b",
            "at www.test, tag a, tag b",
        ),
        // FOSHttpCache 2, Varnish client with tag_mode purgekeys.
        (
            "PURGEKEYS /\nHost: www.test\nxkey-softpurge: post-1 post-2",
            "at www.test, tag post-1, tag post-2, soft",
        ),
        // FOSHttpCache 2 with tag_mode ban: names are quoted by preg_quote, and the other headers match everything.
        (
            "BAN /\nHost: www.test\nX-Host: .*\nX-Url: .*\nX-Content-Type: .*\n\
             X-Cache-Tags: (^|,)(post\\-1|v1\\.2)(,|$)",
            "at www.test, tag post-1, tag v1.2",
        ),
        // A purge request from FOSHttpCache 1.
        (
            "BAN /\nHost: www.test\nX-Cache-Tags: (post-1|post-2)(,.+)?$",
            "at www.test, tag post-1, tag post-2",
        ),
        // A purge request from FOSHttpCache's Symfony client.
        (
            "PURGETAGS /\nHost: www.test\nX-Cache-Tags: post-1,post-2",
            "at www.test, tag post-1, tag post-2",
        ),
        // FOSHttpCache, ban and banPath.
        (
            "BAN /\nHost: www.test\nX-Host: .*\nX-Url: .*\nX-Content-Type: .*",
            "at www.test, all",
        ),
        (
            "BAN /\nHost: www.test\nX-Host: .*\nX-Url: ^/articles/.*\nX-Content-Type: .*",
            "at www.test, prefix /articles/",
        ),
        (
            "BAN /\nHost: www.test\nX-Host: ^(www.test|img\\.www\\.test)$\nX-Url: /a/b$",
            "on www.test img.www.test, url //www.test/a/b, url //img.www.test/a/b",
        ),
        (
            "BAN /a\nHost: www.test\nX-Host: www.test",
            "on www.test, prefix //www.test/a",
        ),
        (
            "BAN /\nHost: www.test\nX-Host: www.test\nX-Url: .*",
            "on www.test, prefix //www.test/",
        ),
        // FOSHttpCache, Symfony client: everything.
        (
            "PURGE /\nHost: www.test\nClear-Cache: true",
            "at www.test, all",
        ),
        // FOSHttpCache 1, on login: the responses for one session.
        (
            "BAN /\nHost: a\nX-Host: .*\nX-Url: .*\nX-Content-Type: .*\nAccept: application/vnd.fos.user-context-hash\n\
             Cookie: .*8f2b.*",
            "at a, tag vary:cookie",
        ),
        (
            "BAN /\nHost: a\nX-Url: .*\nAuthorization: .*8f2b.*",
            "at a, tag vary:authorization",
        ),
        // Magento 2, Magento\CacheInvalidate\Model\PurgeCache: tags, and everything.
        (
            "PURGE /\nHost: www.test\nX-Magento-Tags-Pattern: ((^|,)cat_p_1(,|$))|((^|,)cat_p(,|$))",
            "at www.test, tag cat_p_1, tag cat_p",
        ),
        (
            "PURGE /\nHost: www.test\nX-Magento-Tags-Pattern: .*",
            "at www.test, all",
        ),
        (
            "PURGE /\nHost: varnish\nX-Pool: green",
            "at varnish, tag green",
        ),
        // Purge requests from Shopware 6.
        (
            "PURGE /\nHost: varnish\nxkey: product-1 category-2",
            "at varnish, tag product-1, tag category-2",
        ),
        (
            "PURGE /\nHost: varnish\nxkey: möbel",
            "at varnish, tag möbel",
        ),
        // TYPO3 (opsone): everything, one page, and tags.
        (
            "BAN /\nHost: www.test\nVarnish-Ban-TYPO3-Sitename: 1f\nVarnish-Ban-All: 1",
            "at www.test, all",
        ),
        (
            "BAN /\nHost: www.test\nVarnish-Ban-TYPO3-Sitename: 1f\nVarnish-Ban-TYPO3-Pid: 42",
            "at www.test, tag 42, tag pageId_42",
        ),
        (
            "BAN /\nHost: www.test\nVarnish-Ban-TYPO3-Sitename: 1f\nxkey-purge: pageId_42",
            "at www.test, tag pageId_42",
        ),
        // Purge requests from API Platform 3 and 2.
        (
            "BAN /\nHost: varnish\nApiPlatform-Ban-Regex: (/books/1|/books\\-new)($|\\,)",
            "at varnish, tag /books/1, tag /books-new",
        ),
        (
            "BAN /\nHost: varnish\nApiPlatform-Ban-Regex: ((^|\\,)/a($|\\,))|((^|\\,)/b($|\\,))",
            "at varnish, tag /a, tag /b",
        ),
        // Neos: MOC.Varnish, and Flowpack.Varnish.
        (
            "BAN /\nHost: www.test\nVarnish-Ban-All: 1",
            "at www.test, all",
        ),
        (
            "BAN /\nHost: 127.0.0.1\nX-Host: ^(www.test|img.test)$\nX-Url: .*\nX-Content-Type: .*\nX-Site: aB3\n\
             X-Cache-Tags: (^|,)(Node_1|Node_2)(,|$)",
            "on www.test img.test, tag Node_1, tag Node_2",
        ),
        // Drupal: purge_purger_http, and varnish_purger with [invalidations:separated_pipe].
        (
            "BAN /\nHost: www.test\nPurge-Cache-Tags: node:1 node_list",
            "at www.test, tag node:1, tag node_list",
        ),
        (
            "BAN /\nHost: www.test\nCache-Tags: node:1|node:2",
            "at www.test, tag node:1, tag node:2",
        ),
        (
            "PURGE /\nHost: www.test\nSurrogate-Key: a b",
            "at www.test, tag a, tag b",
        ),
        (
            "BAN /\nHost: www.test\nCache-Tag: a, b",
            "at www.test, tag a, tag b",
        ),
        // Drupal: varnish_purger without settings.
        (
            "BAN /tags\nHost: 10.0.0.1\nCache-Tags: node:1 node_list\nAccept-Encoding: gzip",
            "at 10.0.0.1, tag node:1, tag node_list",
        ),
        ("BAN /site\nHost: 10.0.0.1:8080", "at 10.0.0.1:8080, all"),
        ("PURGE /site\nHost: 10.0.0.1", "at 10.0.0.1, all"),
        ("PURGE /site\nHost: varnish:6081", "at varnish:6081, all"),
        (
            "PURGE /site\nHost: www.test",
            "at www.test, url //www.test/site",
        ),
        ("BAN /.*\nHost: www.test", "at www.test, all"),
        (
            "BAN /news/*\nHost: www.test",
            "at www.test, prefix //www.test/news/",
        ),
    ] {
        match translated(sent) {
            Ok(found) => assert_eq!(summary(&found), expected, "{sent}"),
            Err(error) => panic!("{sent}: {error}"),
        }
    }
}

#[test]
fn unsupported_requests_are_rejected_and_name_the_header() {
    let bans = [
        ("X-Url: \\.png$", "x-url"),
        ("X-Url: ^/[a-z]+", "x-url"),
        ("X-Url: .*\\.png", "x-url"),
        ("X-Host: .*\\.test$\nX-Url: /", "x-host"),
        ("X-Url:", "x-url"),
        ("X-Host:\nX-Url: /", "x-host"),
        ("X-Url: .*\nX-Content-Type: text/html", "x-content-type"),
        ("X-Url: ^/a\nCache-Tags: b", "x-url"),
        ("Cache-Tags: (^|,)a.*", "cache-tags"),
        ("Cache-Tags: a\\d", "cache-tags"),
        ("Cache-Tags: (a", "cache-tags"),
        ("Cache-Tags: ^a)b", "cache-tags"),
        // Drupal at Acquia, Neos before version 3, Shopware 5, eZ Publish, and custom configurations.
        ("X-Acquia-Purge-Tags: a", "x-acquia-purge-tags"),
        (
            "X-Varnish-Ban-Neos-NodeIdentifier: 1f",
            "x-varnish-ban-neos-nodeidentifier",
        ),
        ("x-shopware-invalidates: a1", "x-shopware-invalidates"),
        ("X-Location-Id: (1|2)", "x-location-id"),
        (
            "Varnish-Ban-TYPO3-CacheTag: a",
            "varnish-ban-typo3-cachetag",
        ),
        ("X-Category: shoes", "x-category"),
        ("Surrogate-Keys: a", "surrogate-keys"),
        ("Entity: 5", "entity"),
        // `X-Host` and `X-Url` match everything, so only the unknown header restricts the purge.
        ("X-Host: .*\nX-Url: .*\nX-Location-Id: 5", "x-location-id"),
    ];
    let bans = bans.map(|(fields, field)| (format!("BAN /\nHost: a\n{fields}"), 501, field));
    let others = [
        ("PURGE /a", 400, "host"),
        ("purge /a\nHost: a", 501, "method"),
        ("PURGEALL /\nHost: a", 501, "method"),
        ("EE_PURGE /\nHost: a", 501, "method"),
        ("BANURL /a\nHost: a", 501, "method"),
        ("PURGEKEYS /\nHost: a", 501, "xkey-purge"),
        ("PURGEKEYS /\nHost: a\nX-Keys: a", 501, "x-keys"),
        ("PURGE /\nHost: a\nxkey-purge:", 501, "xkey-purge"),
        ("PURGE /\nHost: a\nCache-Tags: ,", 501, "cache-tags"),
        ("PURGE /\nHost: a\nFastly-Soft-Purge: maybe", 400, SOFT),
        (
            "PURGE /a\nHost: a\nX-Purge-Method: fuzzy",
            501,
            "x-purge-method",
        ),
        (
            "PURGE /a(b|c).*\nHost: a\nX-Purge-Method: regex",
            501,
            "path",
        ),
        ("PURGE /\nHost: a\nX-Purge-Regex: x", 501, "x-purge-regex"),
        ("PURGE /a\nHost: a\nX-Purge-Regex: x", 501, "x-purge-regex"),
        ("PURGE /\nHost: a\nKey: ez-all", 501, "key"),
        ("PURGE /gen/*/a\nHost: a", 501, "path"),
        ("PURGE /img/.*\\.css\nHost: a", 501, "path"),
        ("PURGE /\nHost: a\nX-Host: b", 501, "x-host"),
        ("PURGE /\nHost: a\nX-Url: ^/c", 501, "x-url"),
        ("PURGE /\nHost: a\nClear-Cache: all", 501, "clear-cache"),
        (
            "BAN /\nHost: a\nVarnish-Ban-TYPO3-Pid: all",
            501,
            "varnish-ban-typo3-pid",
        ),
        ("BAN /a/*/b\nHost: a", 501, "path"),
        ("BAN /a|b\nHost: a", 501, "path"),
        (
            "PURGE /\nHost: a\nxkey-purge: a\nxkey-softpurge: b",
            501,
            "xkey-softpurge",
        ),
        ("POST /service/www/purge", 400, "surrogate_keys"),
        (
            "POST /service/www/purge\n\n{\"keys\": []}",
            400,
            "surrogate_keys",
        ),
        (
            "POST /service/www/purge\n\n{\"surrogate_keys\": []}",
            400,
            "surrogate-key",
        ),
        ("POST /service/www/details", 404, "path"),
        ("POST /service/www/purge/", 404, "path"),
        ("POST /service/www/purge/%zz", 400, "key"),
        ("POST /purge/", 400, "path"),
    ];
    let others = others.map(|(sent, status, field)| (sent.to_owned(), status, field));
    for (sent, status, field) in bans.into_iter().chain(others) {
        match translated(&sent) {
            Ok(found) => panic!("{sent}: {}", summary(&found)),
            Err(error) => assert_eq!(
                (error.status.as_u16(), &*error.field),
                (status, field),
                "{sent}: {error}"
            ),
        }
    }
    let many = "a ".repeat(SCOPES_MAX + 1);
    let error = translated(&format!("PURGE /\nHost: a\nxkey-purge: {many}")).unwrap_err();
    assert_eq!(error.status, StatusCode::PAYLOAD_TOO_LARGE);
}

/// Clients and intermediaries add these headers, which have no bearing on the purge.
#[test]
fn headers_of_ordinary_clients_and_proxies_are_ignored() {
    for client in [
        "User-Agent: curl/8.14.1\nAccept: */*",
        // Headers that HTTP clients add: WordPress, Guzzle, Symfony, Laminas; Java, Go, Python, .NET.
        "User-Agent: WordPress/6.7; https://www.test\nAccept: */*\nAccept-Encoding: gzip\nReferer: http://a/b\n\
         Connection: close\nContent-Length: 0\nContent-Type: application/x-www-form-urlencoded",
        "User-Agent: Java-http-client/21\nConnection: Upgrade, HTTP2-Settings\nUpgrade: h2c\nHTTP2-Settings: AAEAAEAA",
        "User-Agent: Go-http-client/1.1\nTraceparent: 00-1-2-01\nTracestate: a=b\nBaggage: a=b\nRequest-Id: |1.2.",
        "Authorization: Bearer cdn_x\nCookie: wordpress_logged_in=a; b=c\nCache-Control: no-cache\nPragma: no-cache",
        // Headers that proxies and CDNs add.
        "X-Forwarded-For: 10.0.0.1\nX-Forwarded-Proto: https\nX-Forwarded-Host: a\nX-Forwarded-Port: 443\n\
         X-Real-IP: 10.0.0.1\nX-Request-ID: 1\nX-Scheme: https\nX-Original-URI: /\nVia: 1.1 a\nForwarded: for=a",
        "CF-Ray: 1-FRA\nCF-Connecting-IP: 10.0.0.1\nCF-Visitor: {}\nCDN-Loop: cloudflare\nTrue-Client-IP: 10.0.0.1",
        "X-Amzn-Trace-Id: Root=1\nX-Amz-Cf-Id: 1\nX-Cloud-Trace-Context: 1/2\nX-Azure-Ref: 1\nX-ARR-SSL: 2048\n\
         X-Envoy-Attempt-Count: 1\nX-B3-TraceId: 1\nX-Datadog-Tags: _dd.p.dm=-0\nX-NewRelic-ID: 1\nX-Varnish: 1",
        "Fastly-Client-IP: 10.0.0.1\nFastly-Purge-Requires-Auth: 1\nSurrogate-Capability: a=\"ESI/1.0\"",
        "X-Unique-ID: 1\nX-Accel-Mapping: a=b\nX-Consumer-Username: a\nX-Pingback: http://a/xmlrpc.php\nX-Instana-T: 1",
        "X-Requested-With: XMLHttpRequest\nX-CSRFToken: a\nX-Debug-Token: 1\nSec-Fetch-Mode: cors\nDNT: 1\nPriority: u=1",
        // Passwords for custom configurations.
        "X-Purge-Token: s\nX-Purge-Key: s\nX-Auth-Key: s\nX-Api-Key: s",
    ] {
        for (line, expected) in [("PURGE /a", "url //a/a"), ("BAN /", "all")] {
            let found = translated(&format!("{line}\nHost: a\n{client}"));
            let found = found.unwrap_or_else(|error| panic!("{client}: {error}"));
            assert_eq!(summary(&found), format!("at a, {expected}"), "{client}");
        }
    }
}

/// If a path or a tag selects what to purge, an unrelated custom header is ignored.
#[test]
fn an_unknown_header_is_rejected_only_without_another_scope() {
    for (line, expected) in [
        ("PURGE /a", "url //a/a"),
        ("PURGE /.*", "prefix //a/"),
        ("PURGE /\nX-Purge-Method: default", "url //a/"),
        ("PURGE /\nxkey: a", "tag a"),
        ("BAN /\nVarnish-Ban-All: 1", "all"),
    ] {
        let found = translated(&format!("{line}\nHost: a\nX-Shop-Edition: b2b"));
        assert_eq!(
            summary(&found.unwrap()),
            format!("at a, {expected}"),
            "{line}"
        );
    }
    for line in ["PURGE /", "BAN /"] {
        let error = translated(&format!("{line}\nHost: a\nX-Shop-Edition: b2b")).unwrap_err();
        assert_eq!(error.field, "x-shop-edition", "{line}");
    }
}

/// For every request header that purges a tag, objects are tagged by the response header that the same plugin sends.
#[test]
fn every_purge_header_has_a_tag_header() {
    for (field, answers, _) in TAG_HEADERS {
        let mut known = purge::TAG_HEADERS.iter().chain(&LABEL_HEADERS);
        assert!(known.any(|known| *known == answers), "{field}");
    }
}

#[test]
fn sites_are_selected_by_host_or_by_the_senders_permissions() {
    let sites = vec![
        Site::new("www", &["www.test", "*.www.test"], &["http://o:80"]),
        Site::new("shop", &["shop.test"], &["http://o:80"]),
        Site::new("rest", &["*"], &["http://o:80"]),
    ];
    let sites = SiteMap::new(&SiteSet { version: 1, sites }).unwrap();
    let [none, www, shop, two, rest] = [&[][..], &["www"], &["shop"], &["www", "shop"], &["rest"]]
        .map(|own: &[&str]| {
            let own = own.iter().map(|name| (*name).to_owned());
            own.collect::<Vec<_>>()
        });
    for (sent, own, expected) in [
        // The host belongs to a site, whether or not the sender may purge it.
        (
            "PURGE /a\nHost: www.test:8080",
            &none,
            Ok("www: url //www.test/a"),
        ),
        ("PURGE /\nHost: shop.test\nxkey: a", &www, Ok("shop: tag a")),
        ("POST /service/shop/purge/a", &www, Ok("shop: tag a")),
        // The host is the cache's: the purge applies to the sender's only site, on all its hosts.
        ("PURGE /\nHost: varnish\nxkey: a", &www, Ok("www: tag a")),
        ("PURGE /a?b\nHost: varnish:80", &www, Ok("www: url /a?b")),
        ("PURGE /a/.*\nHost: 10.0.0.1", &www, Ok("www: prefix /a/")),
        ("PURGE /a\nHost:", &www, Ok("www: url /a")),
        ("PURGE /a\nHost:", &rest, Ok("rest: url /a")),
        ("BAN /\nHost:", &two, Ok("www: all; shop: all")),
        // The target begins with a path, never with a host (RFC 9112 §3.2.1).
        ("PURGE //a\nHost: varnish", &www, Ok("www: url /.//a")),
        ("PURGE ///\nHost: varnish", &www, Ok("www: url /.///")),
        ("BAN //a\nHost: varnish", &www, Ok("www: prefix /.//a")),
        (
            "PURGE //a?b\nHost: www.test",
            &www,
            Ok("www: url //www.test//a?b"),
        ),
        (
            "BAN /\nHost: varnish\nX-Url: ^//a",
            &www,
            Ok("www: prefix /.//a"),
        ),
        ("BAN /\nHost: varnish", &www, Ok("www: all")),
        // Shopware clears its cache.
        ("PURGE /\nHost: varnish", &www, Ok("www: all")),
        ("PURGE /\nHost: www.test", &www, Ok("www: url //www.test/")),
        (
            "POST /service/SU1Z0isxPaozGVKXdv0eY/purge_all",
            &www,
            Ok("www: all"),
        ),
        // A catch-all site matches the cache's host, and its owner may intend that.
        ("PURGE /a\nHost: varnish", &rest, Ok("rest: url /a")),
        (
            "PURGE /a\nHost: blog.test",
            &rest,
            Ok("rest: url //blog.test/a"),
        ),
        // A cache's name may be a subdomain of a site.
        (
            "PURGE /\nHost: cdn.www.test\nxkey: a",
            &two,
            Ok("www: tag a; shop: tag a"),
        ),
        (
            "PURGE /\nHost: cdn.www.test\nxkey: a",
            &shop,
            Ok("shop: tag a"),
        ),
        ("BAN /\nHost: blog.www.test", &two, Ok("www: all")),
        (
            "PURGE /a\nHost: blog.www.test",
            &shop,
            Ok("www: url //blog.www.test/a"),
        ),
        // Purges of tags, and of the whole cache, apply to several sites.
        (
            "PURGE /\nHost: varnish\nxkey: a",
            &two,
            Ok("www: tag a; shop: tag a"),
        ),
        (
            "PURGE /\nHost: varnish\nX-Magento-Tags-Pattern: .*",
            &two,
            Ok("www: all; shop: all"),
        ),
        (
            "PURGE /a\nHost: varnish",
            &two,
            Err("may purge several sites"),
        ),
        ("BAN /\nHost: varnish", &two, Ok("www: all; shop: all")),
        (
            "BAN /\nHost: 10.0.0.1:6081\nVarnish-Ban-All: 1",
            &two,
            Ok("www: all; shop: all"),
        ),
        (
            "PURGE /site\nHost: varnish",
            &two,
            Ok("www: all; shop: all"),
        ),
        // With two possible sites, reject an unknown host: it may be misspelt, or the purge may be for a home page.
        (
            "BAN /\nHost: www.tset",
            &two,
            Err("send the site's Host, or limit the sender to one site"),
        ),
        ("PURGE /\nHost: varnish", &two, Err("several")),
        (
            "POST /service/SU1Z0isxPaozGVKXdv0eY/purge_all",
            &two,
            Err("several"),
        ),
        (
            "PURGE /\nHost: varnish\nxkey: a",
            &none,
            Err("no site has the host \"varnish\""),
        ),
        // The request names other hosts than the one it is sent to.
        (
            "BAN /\nHost: varnish\nX-Host: ^(a.www.test|shop.test|www.test)$\nX-Url: ^/b",
            &none,
            Ok("www: prefix //a.www.test/b, prefix //www.test/b; shop: prefix //shop.test/b"),
        ),
        (
            "BAN /\nHost: varnish\nX-Host: shop.test\nX-Cache-Tags: a",
            &two,
            Ok("shop: tag a"),
        ),
        (
            "BAN /\nHost: www.test\nX-Host: other.test\nX-Url: /",
            &two,
            Err("\"other.test\""),
        ),
        (
            "BAN /\nHost: varnish\nX-Url: .*\nCookie: .*1f.*",
            &two,
            Ok("www: tag vary:cookie; shop: tag vary:cookie"),
        ),
    ] {
        let purges = translated(sent).unwrap().purges(&sites, own);
        match (purges, expected) {
            (Ok(purges), Ok(expected)) => {
                let text = purges.iter().map(|p| format!("{}: {}", p.site, scopes(p)));
                assert_eq!(text.collect::<Vec<_>>().join("; "), expected, "{sent}");
            }
            (Err(error), Err(words)) => {
                assert!(error.reason.contains(words), "{sent}: {error}");
                assert_eq!(error.status, StatusCode::NOT_FOUND, "{sent}");
            }
            (found, _) => panic!("{sent}: {found:?}"),
        }
    }
}

#[test]
fn a_host_is_required_unless_the_sender_has_one_site() {
    let site = |name, host| Site::new(name, &[host], &["http://o:80"]);
    let sites = vec![site("www", "www.test"), site("shop", "shop.test")];
    let sites = SiteMap::new(&SiteSet { version: 1, sites }).unwrap();
    let two = ["www", "shop"].map(str::to_owned);
    let several = "missing, and the sender may purge several sites: send the site's Host";
    for (own, reason) in [(&two[..], several), (&[], "missing")] {
        let purges = translated("PURGE /a\nHost:").unwrap().purges(&sites, own);
        let error = purges.unwrap_err();
        assert_eq!(error.status, StatusCode::BAD_REQUEST);
        assert_eq!(error.field, "host");
        assert!(error.reason.starts_with(reason), "{error}");
    }
}

#[test]
fn the_response_lists_each_edge_and_explains_an_incomplete_purge() {
    let receipt = |node: &str, state, reason: Option<&str>| PurgeReceipt {
        node: node.parse().unwrap(),
        state,
        ms: reason.is_none().then_some(5),
        reason: reason.map(str::to_owned),
    };
    let mut status = PurgeStatus {
        seq: 7,
        elapsed_ms: 5,
        nodes: vec![
            receipt("edge-1", PurgeState::Acknowledged, None),
            receipt(
                "edge-2",
                PurgeState::Unreachable,
                Some("stopped responding"),
            ),
        ],
        ..PurgeStatus::default()
    };
    let text = format_results(std::slice::from_ref(&status));
    let acknowledged = "Purged: 7 is acknowledged by 1 of 2 edges, the last after 5 ms\n";
    let nodes = "edge-2: stopped responding\nedge-1: acknowledged after 5 ms\n";
    assert_eq!(text, format!("{acknowledged}{nodes}"));
    status.nodes.clear();
    status.reason = Some("no edge is known".into());
    let text = format_results(&[status]);
    assert!(
        text.ends_with("\nIt is not complete: no edge is known\n"),
        "{text}"
    );
}

#[test]
fn fastly_clients_get_a_fastly_response() {
    let statuses = [7, 8].map(|seq| PurgeStatus {
        log: 3,
        seq,
        ..PurgeStatus::default()
    });
    for (sent, kind, text) in [
        (
            "POST /service/www/purge_all",
            "application/json",
            r#"{"id":"3-7,3-8","status":"ok"}"#,
        ),
        (
            "POST /service/www/purge\nSurrogate-Key: b a",
            "application/json",
            r#"{"a":"3-7,3-8","b":"3-7,3-8"}"#,
        ),
        (
            "PURGE /\nHost: www.test",
            "text/plain; charset=utf-8",
            "Purged in site : 7 is",
        ),
    ] {
        let (found, response) = translated(sent).unwrap().response(&statuses);
        assert_eq!(found, kind, "{sent}");
        assert!(response.starts_with(text), "{sent}: {response}");
    }
}

/// A site may have paths with the same prefixes as Fastly's API.
#[test]
fn fastly_paths_on_an_edge_need_the_fastly_key() {
    let none = HeaderMap::new();
    let mut key = HeaderMap::new();
    key.insert(FASTLY_KEY, "x".parse().unwrap());
    for (method, path, expected) in [
        ("POST", "/service/5/purge_all", [false, true]),
        ("POST", "/purge/www.test/a", [false, true]),
        ("GET", "/service/5/purge_all", [false, false]),
        ("POST", "/services", [false, false]),
        ("PURGE", "/a", [true, true]),
    ] {
        let found = [&none, &key].map(|fields| is_purge_at_edge(method, path, fields));
        assert_eq!(found, expected, "{method} {path}");
    }
}

#[test]
fn other_requests_are_not_purges() {
    for (method, path) in [
        ("GET", "/service/www/purge_all"),
        ("POST", "/a"),
        ("GET", "/purge/a"),
        ("BASELINE-CONTROL", "/"),
    ] {
        assert!(!is_purge(method, path), "{method} {path}");
    }
}

proptest! {
    /// Names round-trip through the quoting and list syntax of Magento and FOSHttpCache.
    #[test]
    fn name_lists_round_trip_through_magento_and_fos_patterns(names in proptest::collection::vec("[a-z0-9_:./-]{1,12}", 1..6)) {
        let quoted = |name: &String| {
            let quote = |c: char| if c.is_ascii_alphanumeric() || "_/".contains(c) {
                c.to_string()
            } else {
                format!("\\{c}")
            };
            name.chars().map(quote).collect::<String>()
        };
        let all: Vec<_> = names.iter().map(quoted).collect();
        let fos = format!("(^|,)({})(,|$)", all.join("|"));
        let each = all.iter().map(|name| format!("((^|,){name}(,|$))"));
        let magento = each.collect::<Vec<_>>().join("|");
        for pattern in [fos, magento, all.join("|") + "$"] {
            prop_assert_eq!(pattern::names(&pattern), Ok(names.clone()), "{}", pattern);
        }
    }

    #[test]
    fn arbitrary_patterns_never_panic(value in "[ -~]{0,40}") {
        let _ = (pattern::tags(&value), pattern::paths(&value), pattern::names(&value));
    }
}
