//! The permissions that access services have given, remembered so that later requests need no check.

use std::sync::{Arc, Weak};

use cache::{headers::cookie::cookies, key::KeyRules, policy::credentials::is_credential};
use http::{HeaderMap, header};
use quick_cache::{Weighter, sync::Cache};
use rule_engine::rules::CompiledSite;
use site::access::{Access, Remember, Scope};
use tokio::time::Instant;
use upstream::origin::ServiceError;

use super::service::{Decision, Subject};

/// Size of the table. At the limit, permissions that are rarely used are dropped first.
const TABLE_BYTES: u64 = 16 << 20;
/// The memory of a permission without its headers, and that of each header without its value.
const ENTRY_BYTES: usize = 256;
const HEADER_BYTES: usize = 128;

/// A hash of everything that a permission depends on. It keeps credentials out of memory.
pub(in crate::proxy) type Key = [u8; 32];

/// The remembered permissions of all sites.
pub(in crate::proxy) struct Permissions(Cache<Key, PermissionResult, Bytes>);

/// The result of a check, for the requests that have waited for it. Only a permission stays in the table.
type PermissionResult = Result<Option<Arc<Permission>>, ServiceError>;

struct Permission {
    identity: HeaderMap,
    until: Instant,
    /// The version of the site under which the permission was given.
    site: Weak<CompiledSite>,
}

#[derive(Clone)]
struct Bytes;

impl Weighter<Key, PermissionResult> for Bytes {
    fn weight(&self, _: &Key, outcome: &PermissionResult) -> u64 {
        let values = outcome
            .iter()
            .flatten()
            .flat_map(|one| one.identity.values());
        values.fold(ENTRY_BYTES, |sum, value| sum + HEADER_BYTES + value.len()) as u64
    }
}

impl Permissions {
    pub(super) fn new() -> Self {
        let entries = TABLE_BYTES as usize / (4 * ENTRY_BYTES);
        Self(Cache::with_weighter(entries, TABLE_BYTES, Bytes))
    }

    /// Returns the permission for `key`, or else the result of `check`. Requests with one key wait for one check. Each
    /// needs its own refusal, though, because that may have a cookie or the URL in it.
    pub(in crate::proxy) async fn remembered_or(
        &self,
        key: Key,
        site: &Arc<CompiledSite>,
        rule: &Access,
        check: impl Future<Output = Result<Decision, ServiceError>>,
    ) -> Result<Decision, ServiceError> {
        let is_valid =
            |one: &Permission| Instant::now() < one.until && one.site.as_ptr() == Arc::as_ptr(site);
        let is_useless =
            |outcome: &PermissionResult| !matches!(outcome, Ok(Some(one)) if is_valid(one));
        self.0.remove_if(&key, is_useless);
        let leader = match self.0.get_value_or_guard_async(&key).await {
            Ok(outcome) => {
                return match outcome?.filter(|one| is_valid(one)) {
                    Some(one) => Ok(Decision::Allow(one.identity.clone())),
                    None => check.await,
                };
            }
            Err(leader) => leader,
        };
        // The time counts from before the check, so that a sign-out during it takes no longer.
        let sent = Instant::now();
        let decision = check.await;
        let outcome = match &decision {
            Ok(Decision::Allow(identity)) => Ok(rule.remembers_for(identity).map(|duration| {
                Arc::new(Permission {
                    identity: identity.clone(),
                    until: sent + duration,
                    site: Arc::downgrade(site),
                })
            })),
            Ok(_) => Ok(None),
            Err(error) => Err(*error),
        };
        let _ = leader.insert(outcome);
        self.0.remove_if(&key, is_useless);
        decision
    }
}

/// Returns the key of a permission under the rule with the ID `rule`; `None` for a request without a login.
pub(in crate::proxy) fn key(
    rule: u128,
    remember: &Remember,
    site: &KeyRules,
    subject: &Subject<'_>,
) -> Option<Key> {
    let is_named = |name: &[u8]| remember.cookies.iter().any(|own| own.matches(name));
    let has_session =
        cookies(subject.headers).any(|(name, value)| is_named(name) && !value.is_empty());
    let logins = [header::AUTHORIZATION, header::PROXY_AUTHORIZATION];
    let mut logins = logins.iter().flat_map(|name| subject.headers.get_all(name));
    if !has_session && logins.all(|value| value.is_empty()) {
        return None;
    }
    let visitor = subject.visitor;
    let mut hash = blake3::Hasher::new();
    let target = if remember.scope == Some(Scope::Rule) {
        ""
    } else {
        subject.target
    };
    let address = visitor.address;
    let scheme = visitor.scheme;
    let host = subject.host;
    let method = subject.method;
    hash.update(format!("{rule} {address} {method} {scheme} {host} {target}\n").as_bytes());
    // The service may have used any header that can be a login, such as an API key.
    let decides = |name: &str| name != header::COOKIE && is_credential(name, site);
    for (name, value) in subject
        .headers
        .iter()
        .filter(|(name, _)| decides(name.as_str()))
    {
        hash.update(name.as_ref())
            .update(b":")
            .update(value.as_bytes())
            .update(b"\n");
    }
    // Without a named cookie, the service may have used any other.
    for (name, value) in cookies(subject.headers).filter(|(name, _)| !has_session || is_named(name))
    {
        hash.update(b"\0").update(name).update(b"=").update(value);
    }
    Some(hash.finalize().into())
}

#[cfg(test)]
mod tests;
