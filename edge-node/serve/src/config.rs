//! `[limits]`: limits on clients.

use std::{net::IpAddr, time::Duration};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::{
    BadConfig, check_size_unit,
    network::Network,
    quantity::{Bytes, Span},
    require, require_range,
};
use wire::{HEAD_BYTES_MAX, HEADER_COUNT_MAX};

/// Maximum of `limits.fills`: each fill needs a task and a table entry.
pub const FILLS_MAX: usize = 1 << 20;

/// Minimum of the header count limit: browsers send about twenty headers, and proxies add their own.
const HEAD_FIELDS_MIN: usize = 64;

/// Default connection limit per address: three quarters of all slots. Behind a TCP load balancer, all visitors share
/// its address, and each keeps a connection open for a minute.
const CONNECTIONS_PER_ADDRESS: usize = 12_288;
/// Default limit on TLS handshakes per address and second. All phones behind one address may react to a push message
/// within seconds. This many handshakes take a few percent of a CPU core.
const HANDSHAKES_PER_ADDRESS: u32 = 300;
/// Default of `limits.dns_responses`. A public resolver sends one query per client subnet and TTL, from few networks.
const DNS_RESPONSES: u32 = 500;

/// The `[limits]` section of the configuration: limits on clients.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct LimitsSection {
    /// Maximum connections on the public listener. Beyond that, the longest-idle connection is closed, then slow ones;
    /// if there are none, new connections wait in the listen backlog.
    pub connections: usize,
    /// Maximum connections per address or IPv6 network (/64); 0: no limit.
    pub connections_per_address: usize,
    /// TLS handshakes that one address may begin in a second, on average over some seconds; 0: no limit.
    pub handshakes_per_address: u32,
    /// DNS responses per second over UDP to one /24 or /56 network; 0 means no limit.
    pub dns_responses: u32,
    /// Addresses exempt from the two per-address limits because many visitors share them, in addition to trusted
    /// proxies. If unset, loopback addresses are exempt from each limit that has its default value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exempt: Option<Vec<Network>>,
    /// Concurrent fills; further misses get 503. A fill takes some KiB of memory while it waits for its origin, and 5
    /// MiB if its body arrives faster than the disk can write it.
    pub fills: usize,
    /// Maximum size of a request's header block.
    pub head: Bytes,
    /// Maximum number of request headers.
    pub head_fields: usize,
    /// Timeout for receiving a request's header block, from first to last byte. Also the keep-alive timeout.
    pub head_timeout: Span,
    /// Maximum size of a request body. The default depends on the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub body: Option<Bytes>,
    /// Timeout between two reads of a request body.
    pub body_timeout: Span,
    /// Timeout for a client that reads nothing of a response.
    pub write_timeout: Span,
    /// Minimum rate of a request body or a response, in bytes per second. Slower clients are disconnected while others
    /// wait for a connection slot or memory is low; 0: never.
    pub rate_min: Bytes,
    /// Concurrent streams on an HTTP/2 connection.
    pub h2_streams: u32,
    /// Streams that a client may reset in a second over HTTP/2 or HTTP/3, on average over some seconds; 0: no limit.
    pub h2_resets: u32,
    /// SETTINGS frames that an HTTP/2 client may send per second, averaged like `h2_resets`.
    pub h2_settings: u32,
    /// PING frames that an HTTP/2 client may send per second, averaged like `h2_resets`.
    pub h2_pings: u32,
    /// Priority frames and frames of unknown types that a client may send per second, averaged like `h2_resets`.
    pub h2_idle_frames: u32,
    /// Time allowed for running transfers to finish at shutdown.
    pub drain: Span,
    /// Time allowed for running transfers to finish after an upgrade. The old process exits when they have finished.
    pub upgrade_drain: Span,
}

impl Default for LimitsSection {
    fn default() -> Self {
        Self {
            connections: 16_384,
            connections_per_address: CONNECTIONS_PER_ADDRESS,
            handshakes_per_address: HANDSHAKES_PER_ADDRESS,
            dns_responses: DNS_RESPONSES,
            exempt: None,
            // This exceeds the origin requests that one site can have running and queued, so that no single site takes
            // all fill slots.
            fills: 32_768,
            head: Bytes(HEAD_BYTES_MAX as u64),
            head_fields: HEADER_COUNT_MAX,
            head_timeout: Span(Duration::from_secs(60)),
            body: None,
            body_timeout: Span(Duration::from_secs(60)),
            write_timeout: Span(Duration::from_secs(60)),
            // The default minimum transfer rate is below that of the slowest mobile links.
            rate_min: Bytes(1 << 10),
            h2_streams: 256,
            // Browsers reset all of a page's streams when the user leaves it while it loads, and a web map resets the
            // streams of tiles that scroll out of view.
            h2_resets: 100,
            // Clients normally send one or two SETTINGS frames per connection.
            h2_settings: 10,
            // Clients that measure the network path send one PING frame per round trip.
            h2_pings: 200,
            // Browsers send a priority frame for each image that comes into view.
            h2_idle_frames: 200,
            drain: Span(Duration::from_secs(30)),
            // After an upgrade, the old process gets enough time to finish a large download over a slow link.
            upgrade_drain: Span(Duration::from_secs(24 * 3600)),
        }
    }
}

impl LimitsSection {
    /// Checks that the configured limits are valid.
    ///
    /// # Errors
    ///
    /// The first invalid value.
    pub fn check(&self) -> Result<(), BadConfig> {
        let is_some = self.connections > 0;
        require(is_some, "limits.connections", "0 would refuse every client")?;
        require_range("limits.fills", 1..=FILLS_MAX, self.fills)?;
        require_range("limits.head", Bytes(8 << 10)..=Bytes(1 << 20), self.head)?;
        let fields = HEAD_FIELDS_MIN..=HEADER_COUNT_MAX;
        require_range("limits.head_fields", fields, self.head_fields)?;
        (self.body).map_or(Ok(()), |size| check_size_unit("limits.body", size))?;
        for (key, span) in [
            ("limits.head_timeout", self.head_timeout),
            ("limits.body_timeout", self.body_timeout),
            ("limits.write_timeout", self.write_timeout),
        ] {
            require(!span.0.is_zero(), key, "0s would close every connection")?;
        }
        Ok(())
    }

    /// Returns the connection limit for the client at `from`, or `None` if there is no limit.
    pub fn connections_max(&self, from: IpAddr) -> Option<usize> {
        let max = self.connections_per_address;
        let is_default = max == CONNECTIONS_PER_ADDRESS;
        (max > 0 && !self.is_exempt(from, is_default)).then_some(max)
    }

    /// Returns the limit on TLS handshakes per second for the client at `from`, or `None` if there is no limit.
    pub(crate) fn handshakes_max(&self, from: IpAddr) -> Option<u32> {
        let max = self.handshakes_per_address;
        let is_default = max == HANDSHAKES_PER_ADDRESS;
        (max > 0 && !self.is_exempt(from, is_default)).then_some(max)
    }

    /// Returns the maximum number of DNS responses per second to the network of `from`; `None` if there is no limit.
    pub fn dns_responses_max(&self, from: IpAddr) -> Option<u32> {
        let max = self.dns_responses;
        (max > 0 && !self.is_exempt(from, max == DNS_RESPONSES)).then_some(max)
    }

    fn is_exempt(&self, from: IpAddr, is_default: bool) -> bool {
        match &self.exempt {
            Some(networks) => networks.iter().any(|network| network.contains(from)),
            None => is_default && from.to_canonical().is_loopback(),
        }
    }

    /// Applies `new`, except for the settings that need a restart.
    pub fn apply(&mut self, new: &Self) {
        *self = Self {
            connections: self.connections,
            fills: self.fills,
            head: self.head,
            head_fields: self.head_fields,
            head_timeout: self.head_timeout,
            write_timeout: self.write_timeout,
            h2_streams: self.h2_streams,
            drain: self.drain,
            upgrade_drain: self.upgrade_drain,
            ..new.clone()
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_per_address_limit_applies_to_loopback_only_if_configured() {
        let set = |connections_per_address, exempt: Option<&str>| LimitsSection {
            connections_per_address,
            exempt: exempt.map(|network| vec![network.parse().unwrap()]),
            ..LimitsSection::default()
        };
        let default = CONNECTIONS_PER_ADDRESS;
        for (limits, local, other) in [
            (set(default, None), None, Some(default)),
            (set(5, None), Some(5), Some(5)),
            (set(5, Some("127.0.0.0/8")), None, Some(5)),
            (set(default, Some("192.0.2.0/24")), Some(default), None),
            (set(0, None), None, None),
        ] {
            let found = ["127.0.0.1", "192.0.2.1"].map(|from| {
                let from = from.parse().unwrap();
                limits.connections_max(from)
            });
            assert_eq!(found, [local, other], "{limits:?}");
        }
        let limits = LimitsSection::default();
        let found = ["::ffff:127.0.0.1", "192.0.2.1"].map(|from| {
            let from = from.parse().unwrap();
            limits.handshakes_max(from)
        });
        assert_eq!(found, [None, Some(HANDSHAKES_PER_ADDRESS)]);
    }
}
