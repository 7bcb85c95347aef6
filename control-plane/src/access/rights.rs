//! Authentication and authorization of API requests. Pure: tokens, time and credentials are arguments.
//!
//! While no token exists, only requests from this machine may change anything. Once one exists, every change needs a
//! token, even from this machine. Cluster nodes authenticate with the cluster secret. They may read what they need to
//! serve traffic, and forward purges that they received.

use link::auth::AuthError;
use membership::node::NodeId;

use super::tokens::{InvalidToken, Proof, Role, Token, Tokens};

/// The API path for tokens.
pub(crate) const TOKENS: &str = "/v1/tokens";
/// The API path for a backup of the store.
pub(crate) const BACKUP: &str = "/v1/backup";
/// The API path for browser sessions.
pub(crate) const SESSION: &str = "/v1/session";
/// The API path of the scrape targets.
pub(crate) const TARGETS: &str = "/v1/targets";

/// The permission that a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Permission {
    /// No permission: health, metrics, the OpenAPI description, control room files, signing in and out, and joining
    /// with an invitation, where the request body carries the proof.
    Public,
    /// An identified caller: a token of any role, or a local request while there are no tokens.
    Authenticated,
    /// Read access; needs no credentials unless the configuration sets `api.public_read = false`.
    Read,
    /// Read access to site traffic. Needs credentials even if other reads are public.
    Usage,
    /// Read access to recent requests: like [`Permission::Usage`], but a [`Role::Purge`] token has it for its sites.
    Requests,
    /// Read access to purge receipts: like [`Permission::Read`], but a [`Role::Purge`] token has it for its sites.
    Receipt,
    /// Permission to purge. Once the site is known, [`Caller::check_site`] checks the permission for that site.
    Purge,
    /// Read access to a certificate's status: like [`Permission::Read`], but a [`Role::Certificates`] token has it
    /// for its certificates.
    CertificateStatus,
    /// Permission to change certificates. The handler checks the specific one ([`Caller::check_certificate`]).
    Certificate,
    /// Cluster membership: only nodes may fetch private keys, join, report traffic, and accuse other nodes.
    Node,
    Admin,
}

/// The credentials of a request.
#[derive(Debug)]
pub(crate) struct Credentials<'a> {
    /// The token, as the client sent it.
    pub token: Option<&'a str>,
    /// Proof of the token with which the browser's session was started.
    pub session: Option<&'a Proof>,
    /// For a request that claims to come from a node: the node's ID, or why the signature was rejected.
    pub node: Option<Result<NodeId, AuthError>>,
    /// Whether the request comes from this machine, and not through a proxy.
    pub is_local: bool,
}

/// The sender of a request, and its rights.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Caller {
    /// The name of the token or of the node, `loopback`, or `anybody`. Logs and receipts show it as `by`.
    pub name: String,
    rights: Rights,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Rights {
    All,
    /// All rights, which local requests have until the first API token is created.
    Bootstrap,
    Sites(Vec<String>),
    Certificates {
        names: Vec<String>,
        /// Sites whose certificates the caller may also change.
        sites: Vec<String>,
    },
    Read,
    Node,
    /// The request has no credentials.
    Anonymous {
        tokens_exist: bool,
    },
}

/// The reason why a request is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AccessError {
    #[error(
        "a token is needed: send `Authorization: Bearer cdn_…`; CLI commands read it from CONTROL_PLANE_TOKEN or \
         --token-file"
    )]
    NoToken,
    /// The request has the cookie of an ended session, and no other credentials.
    #[error("this session has ended: sign in again")]
    SessionEnded,
    #[error("{0}")]
    BadToken(#[from] InvalidToken),
    /// The request claims to come from a node, but its signature is invalid.
    #[error("{0}")]
    NotANode(AuthError),
    /// Too many signed requests: the table that detects replays is full.
    #[error("too many signed node requests for replay protection to track: try again")]
    Busy,
    #[error(
        "until a token exists, this is allowed only from the control plane's machine: run the command there (`docker \
         compose exec control-plane control-plane …`), or create a token there: `control-plane tokens create --name \
         NAME --role admin`"
    )]
    LocalOnly,
    #[error("{name} may not do this: it requires {needed}")]
    Role { name: String, needed: &'static str },
    /// The message leaves out the other site's name, which the caller may not know.
    #[error("{name} may not purge this site, only {allowed}")]
    Site { name: String, allowed: String },
    #[error("{name} may not change certificate {certificate:?}, only {allowed}")]
    Certificate {
        name: String,
        certificate: String,
        allowed: String,
    },
}

/// Identifies the caller by its credentials. A request without credentials has the caller `anybody`.
pub(crate) fn caller(
    tokens: &Tokens,
    credentials: Credentials<'_>,
    now_ms: u64,
) -> Result<Caller, AccessError> {
    if let Some(text) = credentials.token {
        return Ok(Caller::of(tokens.find(text, now_ms)?));
    }
    if let Some(proof) = credentials.session {
        return Ok(Caller::of(tokens.verify(proof, now_ms)?));
    }
    let (name, rights) = match credentials.node {
        Some(Ok(id)) => (id.to_string(), Rights::Node),
        Some(Err(AuthError::Busy)) => return Err(AccessError::Busy),
        Some(Err(denied)) => return Err(AccessError::NotANode(denied)),
        None if credentials.is_local && tokens.is_empty() => return Ok(Caller::loopback()),
        None => {
            let tokens_exist = !tokens.is_empty();
            ("anybody".into(), Rights::Anonymous { tokens_exist })
        }
    };
    Ok(Caller { name, rights })
}

impl Caller {
    /// Returns the caller of a local request while there are no tokens.
    pub(crate) fn loopback() -> Self {
        Self {
            name: "loopback".into(),
            rights: Rights::Bootstrap,
        }
    }

    fn of(token: &Token) -> Self {
        Self {
            name: token.name.clone(),
            rights: match token.role {
                Role::Admin => Rights::All,
                Role::Purge => Rights::Sites(token.sites.clone()),
                Role::Read => Rights::Read,
                Role::Certificates => Rights::Certificates {
                    names: token.certificates.clone(),
                    sites: token.sites.clone(),
                },
            },
        }
    }

    /// Returns the control plane itself, under this name in logs and in the journal.
    pub(crate) fn internal(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            rights: Rights::All,
        }
    }

    /// Returns the role of the caller's token, or [`Role::Admin`] for a local caller while there are no tokens.
    pub(crate) fn role(&self) -> Option<Role> {
        match self.rights {
            Rights::All | Rights::Bootstrap => Some(Role::Admin),
            Rights::Sites(_) => Some(Role::Purge),
            Rights::Certificates { .. } => Some(Role::Certificates),
            Rights::Read => Some(Role::Read),
            Rights::Node | Rights::Anonymous { .. } => None,
        }
    }

    /// Returns the sites and the certificates that the caller's token is limited to.
    pub(crate) fn scope(&self) -> (&[String], &[String]) {
        match &self.rights {
            Rights::Sites(sites) => (sites, &[]),
            Rights::Certificates { names, sites } => (sites, names),
            _ => (&[], &[]),
        }
    }

    /// Checks whether the caller has its rights only because there are no tokens yet.
    pub(crate) fn is_bootstrap(&self) -> bool {
        self.rights == Rights::Bootstrap
    }

    /// Checks whether the caller is a cluster node.
    pub(crate) fn is_node(&self) -> bool {
        self.rights == Rights::Node
    }

    /// Returns the caller's node ID, if it is a cluster node.
    pub(crate) fn node(&self) -> Option<NodeId> {
        self.is_node().then(|| self.name.parse().ok()).flatten()
    }

    /// Checks that the caller has `permission`. With `public_read`, reads need no credentials.
    pub(crate) fn check(
        &self,
        permission: Permission,
        public_read: bool,
    ) -> Result<(), AccessError> {
        let all = matches!(self.rights, Rights::All | Rights::Bootstrap);
        let (is_allowed, needed) = match permission {
            Permission::Public => (true, ""),
            Permission::Authenticated => (self.role().is_some(), "a token"),
            Permission::Read => (
                all || public_read || matches!(self.rights, Rights::Read | Rights::Node),
                "a token with role read or admin",
            ),
            Permission::Usage => (
                all || self.rights == Rights::Read,
                "a token with role read or admin",
            ),
            Permission::Requests => (
                all || matches!(self.rights, Rights::Read | Rights::Sites(_)),
                "a token with role read or admin, or purge for the site",
            ),
            Permission::Receipt => (
                all || public_read
                    || matches!(self.rights, Rights::Read | Rights::Node | Rights::Sites(_)),
                "a token with role read, purge or admin",
            ),
            Permission::Purge => (
                all || matches!(self.rights, Rights::Sites(_) | Rights::Node),
                "a token with role admin, or purge for the site",
            ),
            Permission::CertificateStatus => (
                all || public_read
                    || matches!(
                        self.rights,
                        Rights::Read | Rights::Node | Rights::Certificates { .. }
                    ),
                "a token with role read, certificates or admin",
            ),
            Permission::Certificate => (
                all || matches!(self.rights, Rights::Certificates { .. }),
                "a token with role admin, or certificates for this certificate",
            ),
            Permission::Node => (
                self.is_node(),
                "a cluster node that authenticates with the cluster secret",
            ),
            Permission::Admin => (all, "a token with role admin"),
        };
        match self.rights {
            _ if is_allowed => Ok(()),
            // Do not suggest a token where a node is required: no token would help.
            Rights::Anonymous { tokens_exist } if permission != Permission::Node => {
                Err(if tokens_exist {
                    AccessError::NoToken
                } else {
                    AccessError::LocalOnly
                })
            }
            _ => Err(AccessError::Role {
                name: self.name.clone(),
                needed,
            }),
        }
    }

    /// Checks that the caller may purge this site, and read the receipts of its purges.
    pub(crate) fn check_site(&self, site: &str) -> Result<(), AccessError> {
        match &self.rights {
            Rights::Sites(sites) if !sites.iter().any(|allowed_name| allowed_name == site) => {
                Err(AccessError::Site {
                    name: self.name.clone(),
                    allowed: sites.join(", "),
                })
            }
            _ => Ok(()),
        }
    }

    /// Filters `all` down to the sites that the caller may purge.
    pub(crate) fn own_sites<'s>(&self, all: impl Iterator<Item = &'s str>) -> Vec<String> {
        let may_purge = |site: &&str| match &self.rights {
            Rights::All | Rights::Bootstrap | Rights::Node => true,
            Rights::Sites(allowed_name) => {
                allowed_name.iter().any(|allowed_name| allowed_name == site)
            }
            Rights::Certificates { .. } | Rights::Read | Rights::Anonymous { .. } => false,
        };
        all.filter(may_purge).map(str::to_owned).collect()
    }

    /// Checks that the caller may change `certificate`, which is used by the sites in `used_by`.
    pub(crate) fn check_certificate(
        &self,
        certificate: &str,
        used_by: &[String],
    ) -> Result<(), AccessError> {
        let Rights::Certificates { names, sites } = &self.rights else {
            return Ok(());
        };
        // If several sites use the certificate, the token must name all of them.
        let covers_all_sites =
            !used_by.is_empty() && used_by.iter().all(|site| sites.contains(site));
        if names.iter().any(|allowed_name| allowed_name == certificate) || covers_all_sites {
            return Ok(());
        }
        let sites = sites
            .iter()
            .map(|site| format!("the certificate of site {site}"));
        let allowed: Vec<_> = names.iter().cloned().chain(sites).collect();
        Err(AccessError::Certificate {
            name: self.name.clone(),
            certificate: certificate.chars().take(64).collect(),
            allowed: allowed.join(", "),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::tokens::{RandomBytes, Secret, TokenRequest};

    const NOW: u64 = 1_780_000_000_000;

    fn with_new_token(tokens: &Tokens, role: Role) -> (Tokens, Secret) {
        let request = TokenRequest {
            name: format!("{role}-token"),
            role,
            sites: match role {
                Role::Purge | Role::Certificates => vec!["www".into(), "shop".into()],
                _ => vec![],
            },
            certificates: match role {
                Role::Certificates => vec!["wild".into()],
                _ => vec![],
            },
            expires: None,
        };
        let (token, secret) = Token::create(&request, &RandomBytes::new(), NOW, "x");
        (tokens.with(token).unwrap(), secret)
    }

    fn credentials_with(token: Option<&str>) -> Credentials<'_> {
        Credentials {
            token,
            session: None,
            node: None,
            is_local: false,
        }
    }

    /// Returns one named caller of every kind.
    fn all_callers() -> Vec<(&'static str, Caller)> {
        let (tokens, admin) = with_new_token(&Tokens::default(), Role::Admin);
        let (tokens, purge) = with_new_token(&tokens, Role::Purge);
        let (tokens, read) = with_new_token(&tokens, Role::Read);
        let (tokens, certificates) = with_new_token(&tokens, Role::Certificates);
        let with = |token: &Secret| {
            let text = token.reveal().to_owned();
            caller(&tokens, credentials_with(Some(&text)), NOW).unwrap()
        };
        let node = Credentials {
            node: Some(Ok("edge-1".parse().unwrap())),
            ..credentials_with(None)
        };
        let here = || Credentials {
            is_local: true,
            ..credentials_with(None)
        };
        let none = Tokens::default();
        vec![
            ("admin", with(&admin)),
            ("purge", with(&purge)),
            ("read", with(&read)),
            ("certificates", with(&certificates)),
            ("node", caller(&tokens, node, NOW).unwrap()),
            (
                "nobody",
                caller(&tokens, credentials_with(None), NOW).unwrap(),
            ),
            ("nobody here", caller(&tokens, here(), NOW).unwrap()),
            ("first", caller(&none, here(), NOW).unwrap()),
            (
                "stranger",
                caller(&none, credentials_with(None), NOW).unwrap(),
            ),
        ]
    }

    #[test]
    fn each_permission_is_granted_to_its_roles() {
        let all: Vec<_> = all_callers().iter().map(|(name, _)| *name).collect();
        for (permission, public_read, may) in [
            (Permission::Public, false, &all[..]),
            (Permission::Read, true, &all[..]),
            (Permission::Receipt, true, &all[..]),
            (
                Permission::Authenticated,
                true,
                &["admin", "purge", "read", "certificates", "first"],
            ),
            (
                Permission::Read,
                false,
                &["admin", "read", "node", "first"][..],
            ),
            (Permission::Usage, true, &["admin", "read", "first"]),
            (
                Permission::Receipt,
                false,
                &["admin", "purge", "read", "node", "first"],
            ),
            (
                Permission::CertificateStatus,
                false,
                &["admin", "read", "certificates", "node", "first"],
            ),
            (
                Permission::Certificate,
                true,
                &["admin", "certificates", "first"],
            ),
            (
                Permission::Purge,
                true,
                &["admin", "purge", "node", "first"],
            ),
            (Permission::Admin, true, &["admin", "first"]),
        ] {
            for (name, caller) in all_callers() {
                let checked = caller.check(permission, public_read);
                assert_eq!(
                    checked.is_ok(),
                    may.contains(&name),
                    "{name}: {permission:?}"
                );
                match (checked, name) {
                    (Ok(()), _) => {}
                    (Err(AccessError::NoToken), "nobody" | "nobody here") => {}
                    (Err(AccessError::LocalOnly), "stranger") => {}
                    (
                        Err(AccessError::Role { name: reported, .. }),
                        "purge" | "read" | "node" | "certificates",
                    ) => {
                        assert_eq!(reported, caller.name);
                    }
                    (other, _) => panic!("{name}: {permission:?}: {other:?}"),
                }
            }
        }
    }

    #[test]
    fn a_purge_token_is_limited_to_its_sites() {
        for (name, caller) in all_callers() {
            assert_eq!(caller.check_site("www"), Ok(()), "{name}");
            let other = caller.check_site("blog");
            assert_eq!(other.is_err(), name == "purge", "{name}");
            if let Err(error) = other {
                let reported = error.to_string();
                let words = "purge-token may not purge this site, only www, shop";
                assert_eq!(reported, words);
            }
        }
    }

    #[test]
    fn own_sites_lists_the_sites_that_the_caller_may_purge() {
        for (name, caller) in all_callers() {
            let own = caller.own_sites(["www", "shop", "blog"].into_iter());
            let expected: &[&str] = match name {
                "admin" | "node" | "first" => &["www", "shop", "blog"],
                "purge" => &["www", "shop"],
                _ => &[],
            };
            assert_eq!(own, expected, "{name}");
        }
    }

    #[test]
    fn a_certificates_token_is_limited_to_its_certificates() {
        for (name, caller) in all_callers() {
            let is_limited = name == "certificates";
            for (certificate, used_by, is_own) in [
                ("wild", &[][..], true),
                ("wild", &["blog"], true),
                ("other", &[], false),
                ("other", &["shop"], true),
                ("other", &["shop", "blog"], false),
            ] {
                let used_by: Vec<_> = used_by.iter().map(|&site: &&str| site.to_owned()).collect();
                let checked = caller.check_certificate(certificate, &used_by);
                assert_eq!(checked.is_ok(), is_own || !is_limited, "{name} {used_by:?}");
                if let Err(error) = checked {
                    let allowed =
                        "only wild, the certificate of site www, the certificate of site shop";
                    assert!(error.to_string().ends_with(allowed), "{error}");
                }
            }
        }
    }

    #[test]
    fn only_nodes_get_keys() {
        for (name, caller) in all_callers() {
            let checked = caller.check(Permission::Node, true);
            assert_eq!(checked.is_ok(), name == "node", "{name}");
        }
    }

    #[test]
    fn invalid_credentials_are_refused_even_where_none_are_needed() {
        let (tokens, admin) = with_new_token(&Tokens::default(), Role::Admin);
        let refused = |tokens: &Tokens, credentials| caller(tokens, credentials, NOW).unwrap_err();
        assert_eq!(
            refused(&tokens, credentials_with(Some("cdn_x"))),
            AccessError::BadToken(InvalidToken::Unknown)
        );
        // An invalid token is refused even from this machine and while there are no tokens.
        let here = Credentials {
            is_local: true,
            ..credentials_with(Some(admin.reveal()))
        };
        assert_eq!(
            refused(&Tokens::default(), here),
            AccessError::BadToken(InvalidToken::Unknown)
        );
        let node = |denied| Credentials {
            node: Some(Err(denied)),
            is_local: true,
            ..credentials_with(None)
        };
        assert_eq!(
            refused(&Tokens::default(), node(AuthError::Replayed)),
            AccessError::NotANode(AuthError::Replayed)
        );
        assert_eq!(
            refused(&Tokens::default(), node(AuthError::Busy)),
            AccessError::Busy
        );
    }
}
