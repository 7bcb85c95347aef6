//! The whole copy at peers from which the slices of one response come.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, OnceLock},
};

use bytes::Bytes;
use cache::{entry::Head, memory::budget::Reservation, sharing::Admitted};
use membership::node::NodeId;
use object::manifest::Manifest;
use tokio::sync::oneshot;

/// The place for a [`PeerFile`], which the fills of one response share. The first that gets a manifest sets it.
pub(crate) type SharedPeerFile = Arc<OnceLock<PeerFile>>;

/// A file whose manifest a peer has sent. Its pieces can then be requested by their hashes.
pub(crate) struct PeerFile {
    pub(crate) head: Admitted<Head>,
    pub(crate) manifest: Arc<Manifest>,
    /// The peer that sent the manifest.
    pub(crate) sender: NodeId,
    pub(crate) arriving: Mutex<ArrivingPieces>,
}

/// The pieces that follow a manifest in its response, each with its memory.
pub(crate) type ArrivingPieces = BTreeMap<u32, (oneshot::Receiver<Bytes>, Reservation)>;
