//! The control plane's part in steering by DNS. Edges respond to queries without it.
//!
//! - [`records`]: the records that an owner must create, and whether they are in place;
//! - [`delegation`]: problems with the name servers;
//! - [`edges`]: edges that get no visitors;
//! - [`changes`]: what moving a domain with a zone file changes, and breaks;
//! - [`command`]: the owner's command, for DNS that is hosted elsewhere.

pub(crate) mod changes;
pub(crate) mod command;
pub(crate) mod delegation;
pub(crate) mod edges;
pub(crate) mod records;

use std::{fs, net::SocketAddr};

use steering::dns::client::Resolver;

use self::command::Command;

/// The tools for checking and updating DNS records. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Dns {
    pub resolver: Resolver,
    /// Whether the resolver is configured, and so may know private names.
    pub has_own_resolver: bool,
    pub command: Option<Command>,
}

impl Dns {
    /// Reads the system's resolvers, unless one is configured. Blocks.
    pub(crate) fn new(resolver: Option<SocketAddr>, command: &[String]) -> Self {
        let of_system =
            || Resolver::from_conf(&fs::read_to_string("/etc/resolv.conf").unwrap_or_default());
        Self {
            resolver: resolver.map_or_else(of_system, Resolver::at),
            has_own_resolver: resolver.is_some(),
            command: Command::new(command),
        }
    }
}
