//! The tunnels that have a connector on an edge, as gossip carries them.

/// Maximum number of tunnels in a cluster: as many as fit in one gossip value.
pub const TUNNELS_MAX: usize = 128;
pub(crate) const LABEL_CHARS: usize = 7;

/// A set of tunnels, as short hashes of their names. After a collision, an edge asks a peer in vain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConnectedTunnels(pub(crate) String);

impl ConnectedTunnels {
    /// Creates the set of these names.
    pub fn new(names: &[String]) -> Self {
        let labels = names.iter().take(TUNNELS_MAX).map(|name| label(name));
        Self(labels.collect::<Vec<_>>().join(","))
    }

    /// Checks whether the set has the tunnel `name`.
    pub fn contains(&self, name: &str) -> bool {
        self.0.contains(&label(name))
    }
}

fn label(name: &str) -> String {
    blake3::hash(name.as_bytes()).to_hex()[..LABEL_CHARS].to_owned()
}
