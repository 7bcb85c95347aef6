//! The tables of requests. A row has a request, its headers, and the texts that the response must have, or must not have
//! after a `!`. `=` marks the status, `<` a response header and `>` a header that the origin received. A `cached`
//! response must become a hit, with the same texts.

pub(super) struct Case {
    /// The heading above the example in the manual, or a description.
    pub name: &'static str,
    /// The rules, unless they are in the manual.
    pub rules: &'static str,
    pub rows: &'static str,
}

const fn example(name: &'static str, rows: &'static str) -> Case {
    Case {
        name,
        rules: "",
        rows,
    }
}

/// The files that the examples name. The password is `secret`.
pub(super) const FILES: [(&str, &str); 6] = [
    ("missing.html", "<p>Our page is missing"),
    ("down.html", "<p>Our site is down"),
    ("blocked.txt", "# scrapers\n192.0.2.0/24\n2001:db8::/32\n"),
    ("htpasswd", "ann:$apr1$abcdefgh$h9FWgUz3n9YxylKLlR5SQ/\n"),
    ("new.key", "a new key\n"),
    ("old.key", "example-key\n"),
];

pub(super) const CASES: &[Case] = &[
    example(
        "Presets",
        r"
        GET /silent?utm_source=a | cookie: consent=1           | =200  cached  !>cookie
        GET /silent              |                             | ; hit
        GET /silent              | cookie: wordpress_logged_in_1=a; b=2 | fwd=bypass  >cookie: wordpress_logged_in_1=a; b=2;
        POST /silent             | cookie: consent=1           | >cookie: consent=1;
        GET /wp-admin/a          |                             | fwd=bypass",
    ),
    example(
        "Paths",
        r"
        GET /a/theme.css         | | cached  !ttl=0
        GET /account/theme.css   | | =200  !; hit
        GET /account/theme.css   | | =200  !; hit",
    ),
    example(
        "Headers",
        r"
        GET /a        | x-country: FR & x-forwarded-for: 8.8.8.8 | cached  <x-frame-options: DENY;  !<server  >x-country: US;  >x-real-ip: 8.8.8.8;
        GET /b        | x-real-ip: 1.2.3.4 | >x-country: ??;  >x-real-ip: 127.0.0.1;
        POST /a       | | >x-country: ??;  <x-frame-options: DENY;
        GET /embed/a  | | cached  !<x-frame-options  !<server  <cache-control: max-age=86400;  !ttl=86
        GET /embed/gone | | =404  !<server  !<cache-control: max-age=86400;
        GET /embed/..%2Fa | | <x-frame-options: DENY;",
    ),
    example(
        "CORS",
        r"
        GET /api/a | origin: https://app.example.com | cached  <access-control-allow-origin: https://app.example.com;  <vary: Origin;  <access-control-allow-credentials: true;
        GET /api/a | origin: https://a.preview.example.com | cached  <access-control-allow-origin: https://a.preview.example.com;  !origin.test
        GET /api/a | origin: https://evil.test | cached  !<access-control-allow-origin  <vary: Origin;
        GET /api/a | | cached  !<access-control-allow-origin  <vary: Origin;
        OPTIONS /api/a | origin: https://app.example.com & access-control-request-method: PUT & access-control-request-headers: x-a | =204  <access-control-allow-origin: https://app.example.com;  <access-control-allow-methods: PUT;  <access-control-allow-headers: x-a;
        OPTIONS /api/a | origin: https://evil.test & access-control-request-method: PUT | =204  !<access-control-allow-origin
        OPTIONS /api/a | | main got OPTIONS
        GET /f.woff2 | origin: https://a.test | cached  <access-control-allow-origin: *;  !<vary: Origin
        GET /other | | cached  <access-control-allow-origin: https://origin.test;",
    ),
    example(
        "Origins by path and rewrites",
        r"
        GET /api/a%20b/c?d=1   | | cached  api got GET /v2/a%20b/c?d=1;
        POST /api/a            | | api got POST /v2/a;
        GET /v2/a              | | cached  main got GET /v2/a;
        GET /api/../admin      | | =400  ambiguous-path
        GET /api/..%2Fapi/a    | | =400
        GET /x/../api/a        | | =400
        GET /api/a//b          | | api got GET /v2/a//b;",
    ),
    example(
        "Index files and single-page applications",
        r"
        GET /?a=1        | | cached  main got GET /index.html?a=1;
        GET /app/gone/1  | | =200  cached  main got GET /app/index.html;
        HEAD /app/gone/2 | | =200
        GET /app/a.js    | | cached  main got GET /app/a.js;
        POST /app/gone/1 | | =404
        GET /gone        | | =404",
    ),
    example(
        "Redirects",
        r"
        GET www./a?b=1       | | =301  <location: https://example.com/a?b=1;  <cache-control: max-age=3600;
        GET /old/?q=%0D%0A   | | =301  <location: /new?q=%0D%0A;
        POST /blog/2026/a/b  | | =308  <location: /posts/2026/a/b;
        GET /docs/a          | | cached  main got GET /manual/a;
        GET /docs/../a       | | =400
        GET /shop/gone       | range: bytes=0-1 | =404  main got GET /missing.html;
        GET /shop/a          | | =200  cached  main got GET /shop/a;
        GET /gone            | | =200  cached  main got GET /index.html;",
    ),
    example(
        "Error pages",
        r"
        GET /gone   | accept: text/html,*/* | =404  cached  Our page is missing  !main got  <content-type: text/html  <vary: Accept;
        GET /gone   | accept: */* | =404  cached  main got
        GET /broken | accept: text/html | =500  Our site is down
        HEAD /broken | accept: text/html | =500  <content-length: 19;  !Our site
        GET /a      | accept: text/html | =200  cached  main got",
    ),
    example(
        "Maintenance and development mode",
        r"
        GET /a | x-forwarded-for: 10.1.2.3 | =200  cached
        GET /a | | =503  <retry-after: 300;  !<html
        GET /a?<script> | accept: text/html | =503  <h1>Down for maintenance  !<script",
    ),
    example(
        "Allow and deny",
        r"
        GET /admin/a    | x-forwarded-for: 10.1.2.3 | =200  cached
        GET /admin/a    | x-deploy-key: 3f9c2a | =200  cached
        GET /admin/a    | x-deploy-key: 3f9c2 | =403
        GET /admin/a    | accept: text/html | =403  <h1>Forbidden
        GET /a/db.sql   | | =403
        GET /a/db.sql;x | | =403
        PUT www./a      | | =403
        PUT /a          | | =200",
    ),
    example(
        "Crawlers",
        r"
        GET /a | user-agent: Mozilla/5.0 (compatible; Googlebot/2.1) | =200  cached
        GET /a | user-agent: facebookexternalhit/1.1 | =200
        GET /a | user-agent: Mozilla/5.0 (compatible; gptbot/1.2) | =403
        GET /a | user-agent: MJ12bot | =403
        GET /robots.txt | user-agent: ClaudeBot | =200  cached",
    ),
    example(
        "Address lists",
        r"
        GET /a | | =200  cached
        GET /a | x-forwarded-for: 192.0.2.9 | =403
        GET /a | x-forwarded-for: 2001:db8::1 | =403",
    ),
    example(
        "Rate limits",
        r"
        POST /login | x-forwarded-for: 2001:db8::1 | =200
        POST /login | x-forwarded-for: 2001:db8::2 | =200
        POST /login | x-forwarded-for: 2001:db8::3 | =200
        POST /login | x-forwarded-for: 2001:db8::4 | =200
        POST /login | x-forwarded-for: 2001:db8::5 | =200
        POST /login | x-forwarded-for: 2001:db8::6 | =429  <retry-after  !<ratelimit
        POST /login | x-forwarded-for: 2001:db8:0:1::1 | =200
        GET /login  | x-forwarded-for: 2001:db8::1 | =200
        GET /api/a  | | =200
        GET /api/a  | x-api-key: a | =200
        GET /api/a  | x-api-key: a | =200
        GET /api/a  | x-api-key: a | =200
        GET /api/a  | x-api-key: a | =429
        GET /api/a  | x-api-key: b | =200
        GET /search?1 | x-forwarded-for: 192.0.2.1 | =200  cached
        GET /search?2 | x-forwarded-for: 192.0.2.2 | =200  cached
        GET /search?3 | x-forwarded-for: 192.0.2.3 | =429
        GET /search?1 | | =200  cached",
    ),
    example(
        "Browser challenge",
        r"
        GET /a | accept: text/html | =403  data-ticket  <cache-control: no-store;  !main got
        GET /a | cookie: cdn_challenge=2000000000.0.0 | =403  !data-ticket
        GET /robots.txt | cookie: a=1; cdn_challenge=1 | =200  cached  >cookie: a=1;  !cdn_challenge
        GET /feed/ | | =200  cached",
    ),
    example(
        "Passwords",
        r"
        GET /staging/a | authorization: Basic YW5uOnNlY3JldA== | =200  cached  !>authorization  <cache-control: private, max-age=600;
        GET /staging/a | | =401  <www-authenticate: Basic realm=
        GET /staging/a | authorization: Basic YW5uOndyb25n | =401
        GET /staging/a | authorization: Basic Ym9iOnNlY3JldA== | =401
        GET /x/../staging/a | | =401
        GET /a | authorization: Bearer a | >authorization: Bearer a;",
    ),
    example(
        "Signed links",
        r"
        GET /v/a.mp4?token=HS256-htH-4lAxXI9pD5pMODdJ927Jr8oTBIk8_VKluL2UUq0&expires=2000000000 | | =200  cached  got GET /v/a.mp4;  <cache-control: private, max-age=600;
        GET /v/a.mp4?token=HS256-1-WREQtBODe3HEXw2DyqUtwUf05t1CSB1bnf3gkK4GZ6A&expires=2000000000 | x-forwarded-for: 203.0.113.7 | ; hit
        GET /v/a.mp4?token=HS256-1-WREQtBODe3HEXw2DyqUtwUf05t1CSB1bnf3gkK4GZ6A&expires=2000000000 | | =403
        GET /v/a.mp4?token=a-WYwg7xAOOrKQNOYxFt-S28jjwAzUiDSd3qUHjMqp0&expires=2000000000 | | =403
        GET /v/a.mp4 | | =403  bad-link
        GET /bcdn_token=HS256-f__lMEZVWV8JzLksMk1rsLO5_aONc7Gflk5APfGXC0s&token_path=%2Fv%2F&w=a%20b&expires=2000000000/v/1.ts | | =200  cached  got GET /v/1.ts?w=a%20b;
        GET /bcdn_token=HS256-f__lMEZVWV8JzLksMk1rsLO5_aONc7Gflk5APfGXC0s&token_path=%2Fv%2F&w=a%20b&expires=2000000000/v/../v2/1.ts | | =403
        GET /a?token=mine | | got GET /a?token=mine;",
    ),
    Case {
        name: "request headers select the cached variant",
        rules: "request_headers = { X-Country = '{country}', Referer = false }\nkey.headers = ['X-Country']\n\
                headers = { X-Country = '{country}' }\n[[site.rule]]\npath = '/id'\nheaders.X-Id = 'id {request_id}'",
        rows: r"
            GET /a | x-forwarded-for: 8.8.8.8 & referer: /b | cached  >x-country: US;  <x-country: US;  !>referer
            GET /a | x-country: US | cached  >x-country: ??;  <x-country: ??;
            GET /id | x-request-id: abc | cached  <x-id: id abc;",
    },
    Case {
        name: "the site's keys override its preset",
        rules: "preset = 'static'\n[[site.rule]]\npath = '/raw/'\nindex = ''",
        rows: r"
            GET /silent/?fbclid=1 | | cached  got GET /silent/index.html?fbclid=1;
            GET /raw/             | | cached  got GET /raw/;",
    },
    Case {
        name: "a rule turns off the fallback and the cookie bypass",
        rules: "fallback = '/index.html'\nbypass.headers = ['Cookie']\n\
                rule = [{ path = '/assets/', fallback = '', strip_cookies = true }]",
        rows: r"
            GET /gone        | cookie: a=1 | =200  fwd=bypass  got GET /index.html;
            GET /assets/gone | cookie: a=1 | =404  cached",
    },
    Case {
        name: "a rewrite cannot be left",
        rules: "[[site.rule]]\npath = '/img'\nrewrite = '/files/:splat'",
        rows: r"
            GET /img/a        | | =200
            GET /img../secret | | =400",
    },
];
