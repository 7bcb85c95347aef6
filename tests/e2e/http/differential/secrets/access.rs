//! Generates the access rules of a site. As for the site, a new key or action does not compile until it is varied.

use site::{
    access::{Access, Action, Exceptions, Remember},
    origin::Origin,
};

use super::environment::{Environment, OFFICE};
use crate::http::differential::random::Random;

/// The `Authorization` of the one user in [`USERS`].
pub(super) const PASSWORD: &str = "Basic c3RhZmY6c2VjcmV0";
const USERS: &str = "'staff:$apr1$eIcyw4Wp$7mlUXTRwudJWb6rlKAATs1'";
/// The key of signed links, and of the firewall.
pub(super) const KEY: &str = "9e107d9d372bb6826bd81d3542a419d6";

const OPEN_PATHS: [&str; 3] = ["['/public/']", "['/static/', '*.css']", "['/admin/']"];
const PROTECTED_PATHS: [&str; 5] = [
    "['/private/']",
    "['/private/', '/admin/']",
    "['/admin/', '*.sql']",
    "['/private/report$']",
    "['/account', '/api/']",
];

/// Returns up to three rules. Those with forward authentication use the server `sign_on`.
pub(super) fn generate(
    random: &mut Random,
    hosts: &[String],
    sign_on: &Origin,
    environment: &Environment,
) -> Vec<Access> {
    use Action::{Allow, Challenge, Check, Deny, Limit, Login, Signed};
    let mut rules = Vec::new();
    for _ in 0..random.below(4) {
        let action = if random.chance(55) {
            Check
        } else {
            random.pick(&[Allow, Deny, Limit, Login, Signed, Challenge])
        };
        let mut rule = with_conditions(random, action, hosts, environment);
        match action {
            Allow => {}
            Deny => rule.status = random.maybe(30, &["403", "451"]),
            Limit => {
                rule.rate = random.one_of(&["'1000/s'", "'20/h'"]);
                rule.burst = random.maybe(30, &["5", "100"]);
                rule.per = random.maybe(
                    60,
                    &[
                        "'address'",
                        "'site'",
                        "'header:X-Api-Key'",
                        "'header:Remote-User'",
                    ],
                );
                rule.count = random.maybe(50, &["'all'", "'misses'"]);
            }
            Login => rule.users = random.one_of(&[USERS]),
            Signed => {
                rule.keys = random.one_of(&[&format!("['{KEY}']")]);
                rule.legacy = random.chance(30);
            }
            Challenge => rule.difficulty = random.maybe(50, &["1", "20"]),
            Check if random.chance(55) => use_sign_on(random, &mut rule, sign_on),
            Check => use_firewall(random, &mut rule, environment),
        }
        rules.push(rule);
    }
    rules
}

/// Returns a rule with conditions, and without the keys of its action.
fn with_conditions(
    random: &mut Random,
    action: Action,
    hosts: &[String],
    environment: &Environment,
) -> Access {
    // Other actions would refuse most requests if they covered the whole site.
    let paths_percent = if action == Action::Check { 35 } else { 85 };
    let paths: &[&str] = if action == Action::Allow {
        &OPEN_PATHS
    } else {
        &PROTECTED_PATHS
    };
    let percent = if action == Action::Check { 4 } else { 10 };
    Access {
        action,
        paths: random.maybe(paths_percent, paths),
        methods: random.maybe(percent, &["['GET']", "['POST', 'DELETE']"]),
        addresses: random.maybe(percent, &[&format!("['{OFFICE}']")]),
        addresses_file: (random.chance(percent))
            .then(|| environment.address_list.display().to_string()),
        countries: random.maybe(percent, &["['??']", "['FR']"]),
        hosts: random.maybe(percent, &[&format!("['{}']", hosts[0])]),
        agents: random.maybe(percent, &["['@ai']", "['firefox']"]),
        headers: random.maybe(percent, &["{ X-Team = 'blue' }", "{ X-Team = false }"]),
        query: random.maybe(percent, &["{ debug = false }"]),
        // The oracle has no model of exceptions; `operations::preview` tests them.
        except: Exceptions::default(),
        // The caller varies these by action.
        status: None,
        rate: None,
        burst: None,
        per: None,
        count: None,
        users: None,
        keys: Vec::new(),
        legacy: false,
        difficulty: None,
        service: None,
        protocol: None,
        copy: Vec::new(),
        sign_in: None,
        remember: None,
        timeout: None,
        on_error: None,
        body_max: None,
    }
}

fn use_sign_on(random: &mut Random, rule: &mut Access, sign_on: &Origin) {
    let mut service = sign_on.clone();
    service.url += "/oauth2/auth";
    rule.service = Some(service);
    rule.protocol = random.maybe(20, &["'forward'"]);
    rule.timeout = random.one_of(&["'50s'", "'1m'"]);
    if random.chance(10) {
        rule.count = random.one_of(&["'misses'"]);
        return;
    }
    rule.copy = random.maybe(
        80,
        &["['Remote-User']", "['Remote-User', 'X-Auth-Request-Email']"],
    );
    rule.sign_in = random.maybe(50, &["'/oauth2/start'", "'https://login.test/?back={url}'"]);
    rule.remember = random.chance(50).then(|| Remember {
        duration: random.one_of(&["'1s'", "'1h'"]),
        cookies: random.maybe(80, &["['sso']", "['ss*', 'consent']"]),
        scope: random.maybe(50, &["'url'", "'rule'"]),
    });
    if rule.copy.is_empty() {
        rule.on_error = random.maybe(60, &["'allow'", "'deny'"]);
    }
}

fn use_firewall(random: &mut Random, rule: &mut Access, environment: &Environment) {
    rule.service = random.one_of(&[&format!("'http://{}/'", environment.firewall)]);
    rule.protocol = random.one_of(&["'crowdsec'"]);
    rule.keys = random.one_of(&[&format!("['{KEY}']")]);
    rule.timeout = random.one_of(&["'50s'", "'1m'"]);
    rule.count = random.maybe(40, &["'all'", "'misses'", "'misses'"]);
    rule.on_error = random.maybe(70, &["'allow'", "'allow'", "'deny'"]);
    rule.body_max = random.maybe(40, &["'64B'", "'1KiB'"]);
}
