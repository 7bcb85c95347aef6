//! The parameters of a simulation: number of nodes, demand, and the strategy for finding objects.

/// How a node that misses finds an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Strategy {
    /// The node always fetches from the origin.
    NoPeers,
    /// It fetches from the key's owner on a hash ring of all nodes, however far away. The owner fetches from the
    /// origin.
    Hashing,
    /// It tries the peers whose digests list the key, geographically nearest first, then the origin.
    Nearest,
    /// This CDN's strategy: peers chosen by digests, measurements and health, then the key's shields.
    Measured,
}

impl Strategy {
    /// All strategies, with this CDN's own last.
    pub const ALL: [Self; 4] = [Self::NoPeers, Self::Hashing, Self::Nearest, Self::Measured];

    /// Its name in tables.
    pub fn name(self) -> &'static str {
        match self {
            Self::NoPeers => "no peers",
            Self::Hashing => "consistent hashing",
            Self::Nearest => "nearest by distance",
            Self::Measured => "this project",
        }
    }
}

/// The parameters of one simulation run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// How objects are found.
    pub strategy: Strategy,
    /// Number of nodes.
    pub nodes: usize,
    /// The number of distinct objects that clients may request.
    pub objects: u32,
    /// The number of client requests.
    pub requests: u64,
    /// Percentage of nodes that fail during the run, each for a minute.
    pub dying: f64,
    /// Percentage of nodes that are slow.
    pub slow: f64,
    /// Whether requests start as soon as nodes have discovered each other, before they have measured anything.
    pub cold: bool,
    /// Cache capacity per node, in bytes.
    pub store_bytes: u64,
    /// A trace instead of the Zipf law: lines `key,size`.
    pub trace: Option<String>,
    /// The same seed gives the same run.
    pub seed: u64,
}

impl Plan {
    /// The run of this many nodes that `docs/simulation.md` shows.
    pub fn of(strategy: Strategy, nodes: usize) -> Self {
        Self {
            strategy,
            nodes,
            objects: 2_000,
            requests: (300 * nodes as u64).max(400_000),
            dying: 3.0,
            slow: 2.0,
            cold: false,
            store_bytes: 1 << 30,
            trace: None,
            seed: 1,
        }
    }
}
