//! The order in which other sources are tried when a body's source fails.

use std::time::Duration;

use object::manifest::PIECE_BYTES;
use upstream::shield::route::{Level, ShieldTarget};

/// Number of rounds in which the holders and the origin are tried for the rest of a body.
const ROUNDS: u32 = 3;
/// Backoff step: the second round waits this long, the third twice as long.
const PAUSE: Duration = Duration::from_secs(1);

/// A source that may continue a body.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum NextSource<'a> {
    /// A shield.
    Shield(&'a ShieldTarget),
    /// The nodes whose digests now list the object.
    Holders,
    /// The origin.
    Origin,
}

/// The sources left to try: first the shields, then the holders and the origin, in rounds. Does no I/O.
pub(crate) struct RemainingSources<'a> {
    /// The shields that have not been tried yet.
    pub(crate) shields: &'a [ShieldTarget],
    rounds: u32,
    turn: u32,
    /// Number of body bytes that had been received when the current series of retry rounds started.
    bytes_at_start: u64,
}

impl<'a> RemainingSources<'a> {
    /// Starts with all sources. A body without a strong ETag (`has_strong_etag`) can only be resumed by a source that
    /// sends all of it again, so it gets one round.
    pub(crate) fn new(shields: &'a [ShieldTarget], has_strong_etag: bool) -> Self {
        Self {
            shields,
            rounds: if has_strong_etag { ROUNDS } else { 1 },
            turn: 0,
            bytes_at_start: 0,
        }
    }

    /// Leaves only the cluster's shields.
    pub(crate) fn skip_regional_shields(&mut self) {
        let regional = self
            .shields
            .iter()
            .take_while(|shield| shield.level >= Level::Region);
        self.shields = &self.shields[regional.count()..];
    }

    /// Returns the next source and the delay before trying it, after `received_bytes` bytes were received. The rounds
    /// restart after each piece, because a large body may lose its source many times. If the object `has_changed` at
    /// the origin, only a holder can still have the version that was partly received.
    pub(crate) fn next(
        &mut self,
        received_bytes: u64,
        has_changed: bool,
    ) -> Option<(NextSource<'a>, Duration)> {
        if self.rounds == ROUNDS && received_bytes >= self.bytes_at_start + PIECE_BYTES as u64 {
            self.turn = 0;
            self.bytes_at_start = received_bytes;
        }
        if let (false, Some((shield, others))) = (has_changed, self.shields.split_first()) {
            self.shields = others;
            return Some((NextSource::Shield(shield), Duration::ZERO));
        }
        let round = self.turn / 2;
        let is_for_origin = self.turn % 2 == 1;
        self.turn += 1;
        match is_for_origin {
            _ if round == self.rounds => None,
            true if has_changed => None,
            true => Some((NextSource::Origin, Duration::ZERO)),
            false => Some((NextSource::Holders, PAUSE * round)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resume_tries_every_source_that_may_have_the_body() {
        let shields = ["a", "b"].map(|id| ShieldTarget {
            id: id.parse().unwrap(),
            addr: String::new(),
            level: Level::Region,
        });
        let sources = |has_strong_etag: bool, changes_after: usize| {
            let mut remaining = RemainingSources::new(&shields, has_strong_etag);
            let next = (0..).map_while(|turn| remaining.next(0, turn >= changes_after));
            let names = next.map(|(next, pause)| match next {
                NextSource::Shield(shield) => shield.id.to_string(),
                NextSource::Holders => format!("holders after {}", pause.as_secs()),
                NextSource::Origin => "origin".to_owned(),
            });
            names.collect::<Vec<_>>().join(", ")
        };
        let never = usize::MAX;
        let rounds = "holders after 0, origin, holders after 1, origin, holders after 2, origin";
        assert_eq!(sources(true, never), format!("a, b, {rounds}"));
        assert_eq!(sources(false, never), "a, b, holders after 0, origin");
        // Once the object has changed, neither the origin nor a shield has the partly received version.
        assert_eq!(sources(true, 1), "a, holders after 0");
        assert_eq!(
            sources(true, 4),
            "a, b, holders after 0, origin, holders after 1"
        );
    }

    #[test]
    fn progress_resets_the_retry_backoff() {
        let mut remaining = RemainingSources::new(&[], true);
        for piece in 1..100 {
            let mut next = || remaining.next(piece * PIECE_BYTES as u64, false);
            assert_eq!(next(), Some((NextSource::Holders, Duration::ZERO)));
            assert_eq!(next(), Some((NextSource::Origin, Duration::ZERO)));
        }
    }

    #[test]
    fn a_body_that_moves_to_a_swarm_skips_the_regional_shields() {
        let shields = [Level::RegionNext, Level::Cluster].map(|level| ShieldTarget {
            id: "edge-1".parse().unwrap(),
            addr: String::new(),
            level,
        });
        let mut remaining = RemainingSources::new(&shields, true);
        remaining.skip_regional_shields();
        assert_eq!(
            remaining.next(0, false).unwrap().0,
            NextSource::Shield(&shields[1])
        );
    }
}
