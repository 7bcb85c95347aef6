//! Where the bytes of a miss come from: the order of the sources, and each of them.
//!
//! Each module uses only modules that come later in this list: `filling`, `source_order`, `purged`, `peers`, `held`,
//! `coming_pieces`, `shield`, `origin`, `relayed_body`, `next_source`, `signed_pieces`, `proven`, `from_nodes`, `slice`,
//! `version`, `pieces`.

pub(in crate::proxy) mod coming_pieces;
pub(in crate::proxy) mod filling;
pub(in crate::proxy) mod from_nodes;
pub(in crate::proxy) mod held;
pub(in crate::proxy) mod next_source;
pub(in crate::proxy) mod origin;
pub(in crate::proxy) mod peers;
pub(in crate::proxy) mod pieces;
mod proven;
pub(in crate::proxy) mod purged;
pub(in crate::proxy) mod relayed_body;
pub(in crate::proxy) mod shield;
mod signed_pieces;
pub(in crate::proxy) mod slice;
pub(in crate::proxy) mod source_order;
pub(in crate::proxy) mod version;

use std::sync::Arc;

use super::shared::Shared;

/// Brings objects in: looks them up, and fetches what is missing from other nodes and from the origin. A clone-able
/// handle.
#[derive(Clone)]
pub(crate) struct Fetcher {
    pub(in crate::proxy) shared: Arc<Shared>,
}
