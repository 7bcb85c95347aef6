//! Generates a site, with each key switched on at random.
//!
//! Each struct is written out here once without `..`, so a new key does not compile until it is varied, or excused with a reason.
//! Timeouts are long, so that a busy machine causes no outage.

use std::net::SocketAddr;

use harness::nodes::tunnels::TUNNEL;
use site::{
    Site,
    compression::Compression,
    credentials::OriginHeader,
    harmless::Harmless,
    health::HealthRule,
    https::Hsts,
    origin::{Bucket, Origin},
    privacy::Privacy,
    rules::{BypassRule, KeyRule, PathRule, QueryRule},
    switches::Maintenance,
    takedown::Takedown,
};

use super::{
    access,
    environment::{Environment, OFFICE},
};
use crate::http::differential::random::Random;

/// The domain of all sites, and the name of its wildcard certificate.
pub(super) const DOMAIN: &str = "secrets.test";
/// The directory in which the origin has the application, if the whole site is rewritten.
pub(super) const MOUNT: &str = "/v2";
/// The path of the sign-on service's own pages.
pub(super) const SIGN_ON_PAGES: &str = "/oauth2/";
/// The number of invalid sites after which a seed fails.
const DRAWS_MAX: usize = 200;

const RULE_PATHS: [&str; 9] = [
    "/private/",
    "/static/",
    "*.css",
    "/account",
    "/api/",
    "/docs/*",
    "/shop.cart/",
    "/shop.cart/",
    "/media/",
];
const HEADERS: [&str; 4] = [
    "{ X-Frame-Options = 'DENY', Server = false }",
    "{ Cache-Control = 'public, max-age=600' }",
    "{ Cache-Control = false, Vary = 'Accept-Language' }",
    "{ X-Visitor = '{address} {request_id}' }",
];
const REQUEST_HEADERS: [&str; 4] = [
    "{ X-Real-IP = '{address}' }",
    "{ X-Country = '{country}' }",
    "{ X-Api-Key = false }",
    "{ X-Theme = 'dark' }",
];
const CONDITIONS: [&str; 5] = [
    "{ methods = ['POST', 'PUT'] }",
    "{ methods = ['GET'], headers = { Accept = 'text/html*' } }",
    "{ headers = { X-Team = 'blue' } }",
    "{ headers = { Cookie = true } }",
    "{ headers = { Authorization = false } }",
];
const CORS: [&str; 2] = ["['*']", "['https://other.test']"];
const ERRORS: [&str; 2] = [
    "{ 404 = '<p>missing</p>' }",
    "{ 403 = '<p>no</p>', 5xx = '<p>down</p>' }",
];
const FALLBACKS: [&str; 3] = ["'/public/page'", "'/account'", "'/private/report'"];
const REDIRECTS: [&str; 4] = [
    "'/docs/* /private/:splat 301!'",
    "'/docs/* /private/:splat 200!'",
    "'/missing /account 302'",
    "'/* /account 404'",
];

/// Returns a valid site. Its first host is the one that a sign-on service always protects.
pub(super) fn generate(random: &mut Random, seed: u64, environment: &Environment) -> Site {
    let mut refusal = None;
    for _ in 0..DRAWS_MAX {
        let mut site = site(random, seed, environment);
        add_access_rules(random, &mut site, environment);
        add_handlers(&mut Random::new(!seed), &mut site, environment);
        match site.validated() {
            Ok(_) => return site,
            Err(error) => refusal = Some(error),
        }
    }
    panic!("seed {seed} gives no valid site: {refusal:?}");
}

#[expect(clippy::too_many_lines, reason = "one line per key")]
fn site(random: &mut Random, seed: u64, environment: &Environment) -> Site {
    // In a cluster, only the control plane sets maintenance and development mode.
    let switch_percent = if environment.is_standalone { 10 } else { 0 };
    Site {
        // Excused: these two tell the scenarios of a cluster apart. Visitors use both hosts, in several spellings.
        name: format!("site-{seed}"),
        hosts: ["app", "www"]
            .map(|name| format!("{name}-{seed}.{DOMAIN}"))
            .into(),
        origins: origins(random, environment),
        preset: random.maybe(
            40,
            &["'static'", "'wordpress'", "'nextjs'", "'apt'", "'app'"],
        ),
        follow_redirects: random.maybe(20, &["['127.0.0.1']"]),
        origin_host: random.maybe(15, &["'origin.test'"]),
        // Excused: these two change only the TLS handshake with an origin.
        ca_file: None,
        client_certificate: None,
        origin_header: random
            .chance(15)
            .then(|| origin_header(random, environment)),
        private_origins: random.maybe(15, &["true", "['127.0.0.0/8']"]),
        failover: random.maybe(20, &["['502-504']", "[403, 404]"]),
        tls: random.chance(15).then(|| DOMAIN.to_owned()),
        http: random.maybe(
            80,
            &[
                "'allow'",
                "'allow'",
                "'allow'",
                "'allow'",
                "'redirect'",
                "'refuse'",
            ],
        ),
        hsts: random.chance(10).then(|| hsts(random)),
        default_ttl: random.maybe(25, &["'1h'"]),
        heuristic: random.switch(20),
        connect_timeout: random.one_of(&["'10s'", "'30s'"]),
        first_byte_timeout: random.one_of(&["'30s'", "'60s'"]),
        between_bytes_timeout: random.one_of(&["'30s'", "'60s'"]),
        origin_concurrency: random.maybe(10, &["2", "64"]),
        origin_queue: random.maybe(10, &["1", "64"]),
        origin_queue_timeout: random.maybe(10, &["'1s'"]),
        overload_protection: random.maybe(10, &["false"]),
        // It only delays requests, like `origin_concurrency`.
        origin_workers: None,
        // See `add_handlers`.
        body_max: None,
        buffer: None,
        respond: None,
        object_max: random.maybe(10, &["'512B'", "'1MiB'"]),
        stale_while_revalidate: random.maybe(25, &["'0s'", "'1h'", "'1h'"]),
        stale_if_error: random.maybe(25, &["'0s'", "'1h'", "'1h'"]),
        honour_client_reload: random.switch(25),
        range_miss: random.maybe(25, &["'whole'", "'part'"]),
        shield: random.maybe(75, &["'auto'", "'region'", "'cluster'", "'none'"]),
        purge_limit: random.maybe(10, &["'1h'"]),
        purge_from: random.maybe(15, &["['127.0.0.0/8']"]),
        targets: random.maybe(15, &["[]", "['Surrogate-Control']"]),
        forward_targets: random.switch(15),
        forward_tags: random.switch(15),
        blocked_by: random.maybe(10, &["'https://authority.test/'"]),
        query: QueryRule {
            ignore: random.maybe(15, &["['utm_*']", "['q', 'page']"]),
            only: random.maybe(10, &["[]", "['page']"]),
            sort: random.chance(15),
        },
        key: KeyRule {
            headers: random.maybe(20, &["['X-Theme']", "['X-Api-Key']", "['Remote-User']"]),
            cookies: random.maybe(20, &["['consent']", "['session']", "['sso']"]),
        },
        bypass: BypassRule {
            paths: random.maybe(15, &["['/account']", "['/api/', '*.pdf']"]),
            headers: random.maybe(15, &["['X-Api-Key']", "['X-Theme']", "['Remote-User']"]),
            cookies: random.maybe(15, &["['session*']", "['consent']"]),
        },
        harmless: Harmless {
            headers: random.maybe(20, &["['X-Theme']"]),
            cookies: random.maybe(20, &["['consent']"]),
        },
        ttl_max: random.maybe(15, &["'0s'", "'1h'"]),
        rewrite: random.chance(8).then(|| format!("{MOUNT}/:splat")),
        index: random.maybe(15, &["'index.html'"]),
        fallback: random.maybe(15, &FALLBACKS),
        request_headers: random.maybe(20, &REQUEST_HEADERS),
        headers: random.maybe(20, &HEADERS),
        cors: random.maybe(15, &CORS),
        errors: random.maybe(15, &ERRORS),
        redirects: random.maybe(20, &REDIRECTS),
        redirect_existing: random.switch(15),
        maintenance: random.chance(switch_percent).then(|| Maintenance {
            except: random.maybe(80, &[&format!("['{}']", OFFICE)]),
        }),
        develop_until_ms: random.maybe(switch_percent, &["1", "9000000000000"]),
        rule: rules(random, environment),
        // See `add_access_rules`.
        access: Vec::new(),
        health: random.chance(10).then(|| health(random)),
        privacy: Privacy {
            client_address: random.maybe(20, &["'truncated'", "'none'"]),
            user_agent: random.chance(90),
            referer: random.chance(90),
            cookies: random.chance(93),
        },
        access_log: random.maybe(15, &["false", "'50%'", "true"]),
        server_timing: random.chance(20),
        early_hints: random.maybe(50, &["true", "true", "true", "false"]),
        prefetch: random.maybe(20, &["false"]),
        compression: Compression {
            codings: random.maybe(20, &["[]", "['gzip']"]),
            types: random.maybe(15, &["['text/*', 'image/png']"]),
            min_size: random.maybe(15, &["'16B'", "'1MiB'"]),
        },
        takedown: Vec::from_iter(random.chance(10).then(|| takedown(random))),
    }
}

/// Adds access rules, and usually the pages of their sign-on service, as in the recipe.
fn add_access_rules(random: &mut Random, site: &mut Site, environment: &Environment) {
    let http2 = random.chance(20);
    let address = if http2 {
        environment.http2_sign_on
    } else {
        environment.sign_on
    };
    let sign_on = Origin {
        weight: 1,
        ..origin(random, address, http2)
    };
    site.access = access::generate(random, &site.hosts, &sign_on, environment);
    let has_sign_on =
        (site.access.iter()).any(|rule| rule.service.is_some() && !rule.is_crowdsec());
    if has_sign_on && random.chance(75) {
        let mut pages = rule(random, SIGN_ON_PAGES, environment);
        pages.origins = vec![sign_on];
        site.rule.push(pages);
        let allow = format!("{{ action = 'allow', paths = ['{SIGN_ON_PAGES}'] }}");
        site.access.insert(0, random.one_of(&[&allow]));
    }
}

/// Adds origins by method and header, fixed responses, upload limits and timeouts. Some sites lose their own origins.
fn add_handlers(random: &mut Random, site: &mut Site, environment: &Environment) {
    let sizes = ["'1KiB'", "'2GiB'"];
    site.body_max = random.maybe(20, &sizes);
    site.buffer = random.switch(30);
    for rule in &mut site.rule {
        rule.body_max = random.maybe(15, &sizes);
        rule.buffer = random.switch(15);
        rule.connect_timeout = random.maybe(15, &["'20s'"]);
        rule.first_byte_timeout = random.maybe(15, &["'45s'", "'10m'"]);
        rule.between_bytes_timeout = random.maybe(15, &["'45s'", "'10m'"]);
    }
    if random.chance(35) {
        site.rule.push(PathRule {
            path: random.pick(&["/", "/", "/private/", "/docs/*"]).to_owned(),
            when: random.one_of(&CONDITIONS),
            origins: vec![origin(random, environment.spare_origin, false)],
            ..PathRule::default()
        });
    }
    if random.chance(30) {
        site.rule.push(PathRule {
            path: "*/missing".to_owned(),
            when: random.maybe(30, &CONDITIONS),
            respond: random.one_of(&["{ body = 'fixed' }", "{ status = 204 }"]),
            ..PathRule::default()
        });
    }
    if site.health.is_none() && random.chance(10) {
        site.respond = random.maybe(50, &["{ status = 404 }"]);
        site.rule.push(PathRule {
            path: "/".to_owned(),
            origins: std::mem::take(&mut site.origins),
            ..PathRule::default()
        });
    }
}

/// Returns rules for a few paths, and often one for the whole site, because that meets every other feature.
fn rules(random: &mut Random, environment: &Environment) -> Vec<PathRule> {
    let mut paths = Vec::from_iter((0..random.below(3)).map(|_| random.pick(&RULE_PATHS)));
    paths.extend(random.chance(55).then_some("/"));
    paths
        .into_iter()
        .map(|path| rule(random, path, environment))
        .collect()
}

fn rule(random: &mut Random, path: &str, environment: &Environment) -> PathRule {
    let origins = match path {
        "/api/" => vec![origin(random, environment.spare_origin, false)],
        "/shop.cart/" => vec![origin(random, environment.http2_origin, true)],
        "/media/" => vec![Origin {
            s3: Some(bucket(random)),
            ..origin(random, environment.storage, false)
        }],
        _ => Vec::new(),
    };
    // Access rules do not follow a request to a target at another origin.
    let fallback_percent = if origins.is_empty() && path != SIGN_ON_PAGES {
        10
    } else {
        0
    };
    PathRule {
        path: path.to_owned(),
        status: random.maybe(15, &["[404]", "['200-499']"]),
        ttl: random.maybe(25, &["'1h'"]),
        ttl_override: random.maybe(if path == "/" { 60 } else { 20 }, &["'1h'"]),
        stale_while_revalidate: random.maybe(15, &["'0s'", "'1h'"]),
        stale_if_error: random.maybe(15, &["'0s'", "'1h'"]),
        honour_client_reload: random.switch(15),
        range_miss: random.maybe(15, &["'whole'", "'part'"]),
        object_max: random.maybe(10, &["'512B'", "'1MiB'"]),
        strip_cookies: random.switch(15),
        withhold_cookies: random.switch(15),
        static_files: random.switch(25),
        share_bodies: random.maybe(20, &["true", "true", "true", "false"]),
        purge_on_write: random.switch(15),
        origins,
        origin_workers: None,
        // See `add_handlers`.
        when: None,
        respond: None,
        body_max: None,
        buffer: None,
        connect_timeout: None,
        first_byte_timeout: None,
        between_bytes_timeout: None,
        ttl_max: random.maybe(10, &["'0s'", "'1h'"]),
        rewrite: (path == "/docs/*").then(|| "/private/:splat".to_owned()),
        index: random.maybe(10, &["'index.html'", "''"]),
        fallback: random.maybe(fallback_percent, &FALLBACKS),
        request_headers: random.maybe(10, &REQUEST_HEADERS),
        headers: random.maybe(10, &HEADERS),
        cors: random.maybe(10, &CORS),
        errors: random.maybe(10, &ERRORS),
    }
}

fn origins(random: &mut Random, environment: &Environment) -> Vec<Origin> {
    let mut origins = vec![origin(random, environment.origin, false)];
    if environment.has_tunnel {
        origins[0].tunnel = Some(TUNNEL.to_owned());
    } else if random.chance(20) {
        origins[0] = origin(random, environment.http2_origin, true);
    }
    if random.chance(20) {
        let mut spare = origin(random, environment.spare_origin, false);
        spare.backup = random.chance(50);
        origins.push(spare);
    }
    origins
}

fn origin(random: &mut Random, address: SocketAddr, http2: bool) -> Origin {
    Origin {
        url: format!("http://{address}"),
        weight: random.pick(&[1, 1, 3]),
        host: random.maybe(10, &["'backend.test'"]),
        http2,
        // The callers vary these three.
        backup: false,
        s3: None,
        tunnel: None,
        // Excused: they change only how the connection is opened.
        sni: None,
        socket: None,
        fingerprint: None,
        // Excused: a folder sends every visitor the same files.
        folder: None,
    }
}

fn bucket(random: &mut Random) -> Bucket {
    let key_percent = random.pick(&[0, 100]);
    Bucket {
        bucket: "media".to_owned(),
        region: random.maybe(50, &["'eu-west-1'"]),
        key_id: random.maybe(key_percent, &["'AKIA0123456789ABCDEF'"]),
        secret: random.maybe(key_percent, &["'5d41402abc4b2a76b9719d911017c592'"]),
        // Excused: it needs a DNS name for the bucket.
        virtual_host: false,
    }
}

fn origin_header(random: &mut Random, environment: &Environment) -> OriginHeader {
    let is_in_file = random.chance(50);
    OriginHeader {
        name: "X-Origin-Secret".to_owned(),
        value: (!is_in_file).then(|| "7d793037a0760186574b0282f2f435e7".to_owned()),
        value_file: is_in_file.then(|| environment.origin_secret.display().to_string()),
        // Excused: the control plane makes it from `value`.
        sealed_value: None,
    }
}

fn hsts(random: &mut Random) -> Hsts {
    Hsts {
        max_age: random.one_of(&["'1d'", "'365d'"]),
        subdomains: random.chance(50),
        preload: random.chance(20),
    }
}

fn health(random: &mut Random) -> HealthRule {
    HealthRule {
        path: "/healthz".to_owned(),
        interval: random.one_of(&["'10s'", "'30s'"]),
        timeout: random.one_of(&["'5s'", "'10s'"]),
        expect: random.one_of(&["['200-399']", "['200-499']"]),
        healthy_after: random.pick(&[1, 2]),
        unhealthy_after: random.pick(&[2, 3]),
    }
}

fn takedown(random: &mut Random) -> Takedown {
    let kind = random.below(3);
    Takedown {
        url: (kind == 0).then(|| "/public/logo.png".to_owned()),
        prefix: (kind == 1).then(|| "/pool/".to_owned()),
        hash: (kind == 2).then(|| blake3::hash(b"a film").to_string()),
        reason: "court order".to_owned(),
        by: "legal".to_owned(),
    }
}

/// Checks whether `share_bodies` is on for `path`, whichever of the matching rules takes precedence.
pub(super) fn shares_bodies(site: &Site, path: &str) -> bool {
    let is_set_to = |value| {
        (site.rule.iter()).any(|rule| rule.share_bodies == Some(value) && covers(&rule.path, path))
    };
    is_set_to(true) && !is_set_to(false)
}

/// Checks whether one of the generator's path patterns covers `path`.
pub(super) fn covers(pattern: &str, path: &str) -> bool {
    if let Some(suffix) = pattern.strip_prefix('*') {
        path.ends_with(suffix)
    } else if let Some(whole) = pattern.strip_suffix('$') {
        path == whole
    } else {
        path.starts_with(pattern.trim_end_matches('*'))
    }
}
