//! Looks objects up in the cache, and fetches missing ones from peers, a shield or the origin. The cache and the
//! upstream crate do not depend on each other; this crate connects them.
//!
//! A caller builds a [`SiteRequest`] and gives it to the [`Fetcher`]. The result is an entry, complete or growing, or a
//! response for that request only. A fetch outlives the request that leads it ([`fill::running_fill`]), so a client
//! that disconnects does not cancel the response for others.
//!
//! The modules form layers. Each uses only those that come later in this list:
//!
//! 1. [`search`]: finds what serves a visitor, who may need the origin's [`Confirmation`] first.
//! 2. [`guest_request`], [`ranges`], [`pass`], [`player`], [`page`]: fetch for a visitor a file without credentials, a
//!    range of an uncached object, a response that bypasses the cache, or the next files of a video or page.
//! 3. [`audit`], [`prefetch`], [`for_peers`]: [`Auditor`] compares objects from other nodes with the origin,
//!    [`Prefetcher`] fetches objects ahead of demand, and [`PeerService`] serves other nodes.
//! 4. [`lookup`], [`fill`]: [`Fetcher`] looks objects up and fetches them, for all of the above.
//! 5. [`media`]: reads playlists, from a [`body_start`]; [`invalidation`]: removes changed objects, here and on other nodes.
//! 6. [`request`]: a request that has been matched to a site; [`server_timing`]: the header that shows its route.
//!
//! **Invariant:** all modules are private. Nothing here builds a visitor's response or enforces an access rule that
//! needs state, such as a rate limit.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

mod audit;
mod body_start;
mod fill;
mod for_peers;
mod guest_request;
mod invalidation;
mod lookup;
mod media;
mod page;
mod pass;
mod player;
mod prefetch;
mod ranges;
mod request;
mod search;
mod server_timing;

pub use self::{
    audit::{Auditor, Forgeries},
    fill::{
        Fetcher, FetcherConfig,
        origin::{FetchingShield, mark_if_conditions_ignored},
        origin_request::origin_error,
        slice::{SliceInputs, wanted_slices},
    },
    for_peers::{
        links::fuzz_links,
        shield::{FillRequest, PeerService},
        swarm::SwarmBody,
    },
    lookup::DeliveryInfo,
    media::playlist::fuzz_playlist,
    page::reader::PageReader,
    pass::{StoreResult, confirmation::Confirmation},
    prefetch::{PrefetchError, Prefetcher, RetryAdvice},
    ranges::{
        BytesBySource, SlicedBody, SlicedResponse, SlicedResult, unreadable::RequestedObject,
    },
    request::{
        Caller, Credentials, PreviousHop, RequestHead, SiteRequest,
        validity::{SiteUrl, ValidityCheck},
    },
    search::{Found, MissRules, Search},
    server_timing::add_server_timing,
};
