//! Looks objects up in the cache, and fetches missing ones from peers, a shield or the origin. The cache and the
//! upstream crate do not depend on each other; this crate connects them.
//!
//! A caller builds a [`SiteRequest`] and starts a search for it. The result is an entry, complete or growing, or a
//! response for that request only. Read [`search`], [`lookup`] and [`fill`] first.
//!
//! The modules form layers. Each uses only those that come later in this list:
//!
//! 1. [`search`], [`for_peers`]: [`VisitorSearch`] finds what serves a visitor, and [`PeerService`] serves other nodes.
//! 2. [`pass`], [`guest_request`], [`ranges`], [`player`], [`page`]: for a visitor, [`Pass`] sends a request without a
//!    fill, [`GuestRequests`] fetches a file without credentials, [`Slices`] a range of an uncached object, and
//!    [`Player`] and [`Page`] the files that come next.
//! 3. [`audit`], [`prefetch`]: [`Auditor`] compares objects from other nodes with the origin, and [`Prefetcher`] fetches
//!    objects ahead of demand.
//! 4. [`lookup`]: looks an object up, and starts or joins its fill, for all of the above.
//! 5. [`fill`]: fetches the object.
//! 6. [`fetcher`]: [`Fetcher`] has the state that all fills share, and sends requests to the origin.
//! 7. [`media`]: reads playlists; [`invalidation`]: removes changed objects, here and on other nodes.
//! 8. [`request`]: a request that has been matched to a site; [`services`]: the other parts of the node.
//!
//! **Invariant:** all modules are private. Nothing here builds a visitor's response or enforces an access rule that
//! needs state, such as a rate limit.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

mod audit;
mod fetcher;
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
mod services;

pub use self::{
    audit::{Auditor, Forgeries},
    fetcher::{
        Fetcher, FetcherConfig,
        admission::{WhenFull, transfer_of},
        origin_request::{UpstreamResponse, origin_error},
    },
    fill::mark_if_conditions_ignored,
    for_peers::{
        shield::{FillRequest, PeerService},
        swarm::SwarmBody,
    },
    guest_request::GuestRequests,
    lookup::{Found, delivery::DeliveryInfo},
    media::playlist::fuzz_playlist,
    page::{Page, links::fuzz_links, reader::PageReader},
    pass::{Pass, confirmation::Confirmation},
    player::Player,
    prefetch::{PrefetchError, Prefetcher, RetryAdvice},
    ranges::{
        BytesBySource, SlicedBody, SlicedResponse, SlicedResult, Slices,
        unreadable::RequestedObject,
    },
    request::{
        Caller, Credentials, Navigation, PreviousHop, RequestHead, SiteRequest,
        miss::Miss,
        server_timing::add_server_timing,
        slice::{SliceInputs, wanted_slices},
        validity::{SiteUrl, ValidityCheck},
    },
    search::{MissRules, VisitorSearch},
    services::{Moment, Services},
};
