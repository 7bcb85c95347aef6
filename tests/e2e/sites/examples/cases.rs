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
        GET /silent?utm_source=a | cookie: _ga=1               | =200  cached
        GET /silent              |                             | ; hit
        GET /silent              | cookie: cart=1              | !; hit  >cookie: cart=1;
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
        "Origins by method or header",
        r"
        GET /a  | accept: text/html | cached  main got GET /a;  <vary: Accept;
        GET /a  | accept: text/plain, application/activity+json;q=0.9 | cached  api got GET /a;  <vary: Accept;
        GET /a  | | cached  main got GET /a;
        HEAD /a | accept: application/activity+json | =200  ; hit
        PUT /b  | | api got PUT /b;
        DELETE /b | | main got DELETE /b;",
    ),
    example(
        "Fixed responses",
        r"
        GET /.well-known/matrix/server  | | =200  <content-type: application/json;  m.server  !main got
        HEAD /.well-known/matrix/server | | =200  <content-length: 38;  !m.server
        POST /.well-known/matrix/server | | =200  m.server
        GET /.well-known//matrix/server | | =400
        GET /.well-known/matrix/client  | | main got",
    ),
    example(
        "Upload limits and timeouts",
        r"
        GET /upload/a  | | cached  main got GET /upload/a;
        POST /upload/a | | main got POST /upload/a;",
    ),
    example(
        "Slow visitors",
        r"
        GET /a  | | cached  main got GET /a;
        POST /a | | main got POST /a;",
    ),
    example(
        "Index files and single-page applications",
        r"
        GET /?a=1        | | cached  main got GET /index.html?a=1;
        GET /app/gone/1  | | =200  cached  main got GET /app/index.html;
        HEAD /app/gone/2 | | =200
        GET /app/a.js    | | cached  main got GET /app/a.js;
        GET /app/gone.js | accept: text/html | =200  cached  main got GET /app/index.html;
        GET /app/gone.js | accept: */* | =404  cached
        GET /app/gone/1  | accept: */* & sec-fetch-dest: empty | =404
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
        GET /sale            | | =410  main got GET /missing.html;
        GET /help/a          | | =200  cached  main got GET /help/a;
        GET /help/gone?q     | | =301  cached  <location: /support/gone?q;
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
        GET /a | x-forwarded-for: 10.1.2.3 | =200  cached  <cache-control: private, max-age=600;
        GET /a | | =503  <retry-after: 300;  !<html
        GET /a?<script> | accept: text/html | =503  <h1>Down for maintenance  !<script",
    ),
    example(
        "Allow and deny",
        r"
        GET /admin/a    | x-forwarded-for: 10.1.2.3 | =200  cached  <cache-control: private, max-age=600;
        GET /admin/a    | x-deploy-key: 3f9c2a | =200  cached  <cache-control: private, max-age=600;
        GET /a          | | =200  cached  <cache-control: public, max-age=600;
        GET /admin/a    | x-deploy-key: 3f9c2 | =403
        GET /admin/a    | accept: text/html | =403  <h1>Forbidden
        GET /a/db.sql   | | =403
        GET /a/db.sql;x | | =403
        PUT www./a      | | =403
        PUT /a          | | =200",
    ),
    example(
        "Exceptions",
        r"
        GET /a    | x-forwarded-for: 203.0.113.7 | =200  cached
        GET /feed | x-forwarded-for: 203.0.113.8 | =200  cached
        GET /a    | x-forwarded-for: 203.0.113.8 | =403",
    ),
    example(
        "Crawlers",
        r"
        GET /a | user-agent: Mozilla/5.0 (compatible; Googlebot/2.1) | =200  cached  <cache-control: public
        GET /a | user-agent: facebookexternalhit/1.1 | =200
        GET /a | user-agent: Mozilla/5.0 (compatible; gptbot/1.2) | =403
        GET /a | user-agent: MJ12bot | =403
        GET /robots.txt | user-agent: ClaudeBot | =200  cached",
    ),
    example(
        "Query parameters",
        r"
        GET /index.php?title=Home&action=history | | =403
        GET /index.php?action=history&feed=atom  | | =200  cached
        GET /index.php?title=Home                | | =200  cached",
    ),
    example(
        "Address lists",
        r"
        GET /a | | =200  cached  <cache-control: private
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
        GET /a?token=HS256-other&expires=2000000000&b | | got GET /a?b;  <referrer-policy: strict-origin;
        GET /b | referer: http://a.test/v/a?token=HS256-other&expires=2000000000&c | >referer: http://a.test/v/a?c;  !<referrer-policy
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
        name: "a path cannot escape the rewrite target",
        rules: "[[site.rule]]\npath = '/img'\nrewrite = '/files/:splat'",
        rows: r"
            GET /img/a        | | =200
            GET /img../secret | | =400",
    },
    Case {
        name: "an allow rule with an empty condition matches nobody",
        rules: "access = [
            { action = 'allow', addresses = [] }, { action = 'allow', countries = [] }, { action = 'allow', paths = [] },
            { action = 'allow', methods = [] }, { action = 'allow', hosts = [''] }, { action = 'allow', agents = [] },
            { action = 'allow', headers = {} }, { action = 'allow', headers = { X-Key = '' } },
            { action = 'allow', paths = ['/open'], methods = ['*'] }, { action = 'deny', paths = [] }]",
        rows: r"
            GET /a    | | =403
            GET /open | | =200",
    },
    Case {
        // The links are signed with the three keys, in this order.
        name: "a file name or a placeholder is not a key",
        rules: "access = [{ action = 'signed', keys = ['video.key', 'hidden', 'export KEY=\"example-key\"'] }]",
        rows: r"
            GET /v/a.mp4?token=HS256-y7GY90RFKRmgU9_KrLxuYGCt7cTT1rSx7veS8AQc3GQ&expires=2000000000 | | =403
            GET /v/a.mp4?token=HS256-ramEuaQttKftTOa3236DC_gN2zjhrfxABMlzMLRya6k&expires=2000000000 | | =403
            GET /v/a.mp4?token=HS256-htH-4lAxXI9pD5pMODdJ927Jr8oTBIk8_VKluL2UUq0&expires=2000000000 | | =200",
    },
    Case {
        name: "a rule for GET covers HEAD",
        rules: "access = [
            { action = 'allow', paths = ['/open'], methods = ['GET'] },
            { action = 'login', paths = ['/staging'], methods = ['GET'], users = { file = \"htpasswd\" } },
            { action = 'deny', paths = ['/open', '/closed'], methods = ['GET'] },
            { action = 'deny', paths = ['/open'] }]",
        rows: r"
            HEAD /open    | | =200
            HEAD /staging | | =401
            HEAD /closed  | | =403
            POST /closed  | | =200",
    },
    Case {
        name: "a limit can count by Authorization although a login strips it",
        rules: "access = [
            { action = 'login', users = { file = \"htpasswd\" } },
            { action = 'limit', rate = '2/h', per = 'header:Authorization' }]",
        rows: r"
            GET /a | authorization: Basic YW5uOnNlY3JldA== & x-forwarded-for: 192.0.2.1 | =200  !>authorization
            GET /a | authorization: Basic YW5uOnNlY3JldA== & x-forwarded-for: 192.0.2.2 | =200
            GET /a | authorization: BASIC YW5uOnNlY3JldA== & x-forwarded-for: 192.0.2.3 | =429",
    },
    Case {
        name: "index files and rewrites keep the protection of their files",
        rules: "index = 'index.html'
            redirects = \"/docs/* /manual/:splat 200!\\n/lost /manual/a 404!\\n/team/old/ /new\"
            rule = [{ path = '/any/', rewrite = '/:splat' }]
            access = [
                { action = 'login', paths = ['/manual/', '/team/*.html'], users = { file = \"htpasswd\" } },
                { action = 'signed', paths = ['/film/'], keys = ['example-key'] },
                { action = 'allow', paths = ['/admin/'], addresses = ['10.0.0.0/8'] },
                { action = 'deny', paths = ['/admin/', '/.git', '/draft/index.html'] }]",
        rows: r"
            GET /team/       | authorization: Basic YW5uOnNlY3JldA== | =200  cached  <cache-control: private  !>authorization
            GET /team/       | | =401
            GET /team/old/   | | =301
            GET /draft/      | | =403
            GET /docs/a      | authorization: Basic YW5uOnNlY3JldA== | =200  cached  got GET /manual/a;
            GET /docs/a      | | =401
            GET /lost        | | =401
            GET /any/admin/a | x-forwarded-for: 10.1.2.3 | =200  cached  <cache-control: private
            GET /any/admin/a | | =403
            GET /any/%2Egit  | | =403
            GET /any/film/a  | | =403  bad-link
            GET /any/film/a?token=HS256-_o2LUSEnj-9hG8m7RkUG8Bwu8WbTVSbS7xmE3YL5cXs&expires=2000000000 | | =200  got GET /film/a;
            GET /any/a       | | =200  cached  <cache-control: public",
    },
    Case {
        name: "a fallback keeps the protection of its file",
        rules: "fallback = '/app/index.html'
            redirects = '/shop/* /admin/missing.html 404'
            access = [
                { action = 'login', paths = ['/app/'], users = { file = \"htpasswd\" } },
                { action = 'allow', addresses = ['10.0.0.0/8'] }, { action = 'deny', paths = ['/admin/'] }]",
        rows: r"
            GET /a         | | =200  cached  <cache-control: public
            GET /gone      | | =401  <www-authenticate  !got GET
            GET /gone      | authorization: Basic YW5uOnNlY3JldA== | =200  got GET /app/index.html;  <cache-control: private  !cdn-fallback
            GET /gone      | | =401  !got GET
            GET /gone      | range: bytes=0-3 | =401
            GET /gone      | if-none-match: * | =401
            HEAD /gone     | | =401
            GET /shop/gone | x-forwarded-for: 10.1.2.3 | =404  cached  got GET /admin/missing.html;
            GET /shop/gone | | =403  !got GET",
    },
    Case {
        name: "a rewrite may lead to an internal path, or to another origin",
        rules: "rule = [
                { path = '/pub/', rewrite = '/internal/:splat' },
                { path = '/api/', rewrite = '/v2/:splat', origins = ['http://10.0.0.7:8080'] }]
            access = [
                { action = 'deny', paths = ['/internal/', '/internal/secret/'] },
                { action = 'login', paths = ['/v2/'], users = { file = \"htpasswd\" } }]",
        rows: r"
            GET /internal/a   | | =403
            GET /pub/a        | | =200  cached  got GET /internal/a;  <cache-control: public
            GET /pub/secret/a | | =403
            GET /api/a        | | =200  api got GET /v2/a;",
    },
    Case {
        name: "a rewrite of the whole site keeps its public paths",
        rules: "rewrite = '/site/:splat'
            access = [{ action = 'allow', paths = ['/public/'] }, { action = 'login', users = { file = \"htpasswd\" } }]",
        rows: r"
            GET /public/a | | =200  cached  got GET /site/public/a;  <cache-control: public
            GET /a        | | =401",
    },
    Case {
        name: "shared caches must not store restricted responses",
        rules: "[site.headers]
            Cache-Control = 'public, s-maxage=9, max-age=5'
            CDN-Cache-Control = 'max-age=9'
            Surrogate-Control = 'max-age=9'
            Cloudflare-CDN-Cache-Control = 'max-age=9, {scheme}'
            [[site.access]]
            action = 'allow'
            addresses = ['10.0.0.0/8']
            [[site.access]]
            action = 'deny'
            paths = ['/film']
            countries = ['US']
            [[site.access]]
            action = 'login'
            paths = ['/staging']
            users = { file = \"htpasswd\" }",
        rows: r"
            GET /film    | | =200  cached  <cache-control: private, max-age=5;  !=9
            GET /film    | if-none-match: * | =304  cached  <cache-control: private, max-age=5;  !=9
            GET /film    | range: bytes=0-3 | =206  cached  <cache-control: private, max-age=5;  !=9
            HEAD /film   | | =200  <cache-control: private, max-age=5;  !=9
            GET /film    | x-forwarded-for: 8.8.8.8 | =403  <cache-control: no-store;  !=9
            GET /staging | x-forwarded-for: 10.1.2.3 | =200  cached  <cache-control: private, max-age=5;  !=9
            GET /a       | | =200  cached  <cache-control: public, s-maxage=9  <cdn-cache-control: max-age=9;",
    },
    Case {
        name: "a token is not leaked to other sites",
        rules: "headers.Referrer-Policy = 'unsafe-url'
            redirects = \"/v/a.mp4 https://other.test/a\\n/v/old /v/new\"
            access = [{ action = 'signed', keys = ['example-key'] }]",
        rows: r"
            GET /v/a.mp4?token=HS256-htH-4lAxXI9pD5pMODdJ927Jr8oTBIk8_VKluL2UUq0&expires=2000000000 | | <location: https://other.test/a;  <referrer-policy: strict-origin;
            GET /v/old?token=HS256-aCr_3tWvPZFhyvsb8U6Hr1-Qs2C8xIShGUjkP72EQIU&expires=2000000000 | | <location: /v/new?token=HS256-",
    },
    Case {
        name: "a site without rules gets no token in Referer",
        rules: "server_timing = false",
        rows: r"
            GET /a | referer: http://a.test/bcdn_token=HS256-other&expires=2000000000/v/a | >referer: http://a.test/v/a;",
    },
];
