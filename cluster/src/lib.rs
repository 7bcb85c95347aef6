//! Protocols and formats shared by edges and control planes. This crate has no cache and no HTTP server, but it does
//! I/O: it reads secrets and geo databases, gossips, orders certificates and terminates TLS.
//!
//! Each module uses only those listed after it:
//!
//! - [`link`]: encrypted, authenticated connections between nodes;
//! - [`purge_dialects`]: the purge requests that CMS plugins send;
//! - [`replica`]: the merge of the copies that stores, backups and edges have;
//! - [`certificate`]: certificates, and ordering them from a CA;
//! - [`http_client`]: the HTTP client for CAs, etcd and the control plane's requests;
//! - [`wire`]: the paths, headers and bodies of all requests between nodes;
//! - [`tls`]: TLS for visitors, origins and nodes;
//! - [`site`]: a site and its rules;
//! - [`placement`]: the shields of a key;
//! - [`object`]: keys, manifests and digests of cached objects;
//! - [`membership`]: gossip, the member list and the nearest nodes;
//! - [`crypto`]: the cluster secret and node keys;
//! - [`geo`]: locations and distances;
//! - [`purge`]: what a purge invalidates;
//! - [`timeouts`]: how long nodes wait for each other.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod certificate;
pub mod crypto;
pub mod geo;
pub mod http_client;
pub mod link;
pub mod membership;
pub mod object;
pub mod placement;
pub mod purge;
pub mod purge_dialects;
pub mod replica;
pub mod site;
pub mod timeouts;
pub mod tls;
pub mod wire;
