//! A body that continues when its source is lost: from the next shield, from another holder of the object, or from the
//! origin. The next source has to prove that it sends the same version, or to send the same bytes again, before anything
//! of it goes on.

use std::{iter, ops::Range, sync::Arc};

use bytes::Bytes;
use cluster::{
    manifest::{Manifest, PIECE_BYTES, author::Author},
    node::NodeId,
};
use futures_util::StreamExt as _;
use http::{HeaderMap, Method, StatusCode, header};
use http_body_util::BodyExt as _;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::info;
use upstream::{
    origin::OriginBody,
    peers::{FIRST_PIECES, PeerError, selection::Candidate},
    shield::{
        protocol::{self, PieceAt, RelayError, Relayed, Said, ShieldAnswer, ShieldRequest},
        route::{self, Home, Level},
    },
    transfer::{multi_source::Gathering, swarm::SharedOut},
};

use super::{
    from_nodes::{for_everybody, trusted},
    next_source::{Next, Remaining},
    pieces,
    signed_pieces::SignedPieces,
    version::{CHANGED, begins_at, changed, is_change, is_contradiction, strong_tag},
};
use crate::{
    cache::{
        Writing,
        entry::{self, Body, Provenance},
        growing::BodyError,
        reading::BodyStream,
    },
    forward,
    proxy::{Fetcher, SiteRequest, shared::Shared},
};

/// The level at which the only holder of an object is asked to relay it. At this level, the holder asks only the
/// origin for pieces that it no longer has.
pub(in crate::proxy) const GO_ON_LEVEL: Level = Level::ClusterNext;

impl Fetcher {
    /// Continues a body of which whole pieces are here, and which only `holder` has. The holder is asked to relay the
    /// rest, so that it can share it out among all nodes that want it now. Each piece must be that of the `manifest`.
    pub(in crate::proxy) async fn go_on_from_holder(
        &self,
        writing: Writing,
        asked: &SiteRequest,
        manifest: Manifest,
        holder: &Candidate,
    ) {
        let home = Home {
            id: holder.id.clone(),
            addr: holder.addr.clone(),
            level: GO_ON_LEVEL,
            may_send_on: false,
        };
        let rest = Err(Stopped::Lost("only one holds it".to_owned()));
        let mut body = RelayedBody::new(&self.shared, asked, writing);
        body.signed = Some(Box::new(SignedPieces::new(Arc::new(manifest))));
        Box::pin(body.end(rest, std::slice::from_ref(&home))).await;
    }
}

/// A body that is written as shields or the origin send it.
pub(in crate::proxy) struct RelayedBody<'a> {
    shared: &'a Shared,
    asked: &'a SiteRequest,
    writing: Writing,
    /// What the shield says of the object, as long as all of the body is from that.
    about: Option<Box<Manifest>>,
    /// Its author, as the shield says.
    author: Option<Author>,
    /// The last node that had to go on with it.
    helper: Option<NodeId>,
    /// Its pieces, if a manifest came before them.
    signed: Option<Box<SignedPieces>>,
}

/// The edge that has fetched a body, and the author that has signed it, if one has.
type Descent = (NodeId, Option<Arc<Author>>);

impl<'a> RelayedBody<'a> {
    /// A body of which some may be written.
    pub(in crate::proxy) fn new(
        shared: &'a Shared,
        asked: &'a SiteRequest,
        writing: Writing,
    ) -> Self {
        Self {
            shared,
            asked,
            writing,
            about: None,
            author: None,
            helper: None,
            signed: None,
        }
    }

    /// The same for a body of which nothing is written, and `about` which its shield says this. Its signature comes last.
    pub(in crate::proxy) fn relayed(self, about: Option<Manifest>) -> Self {
        if about.is_some() {
            self.writing.withhold_end();
        }
        let about = about.map(Box::new);
        Self { about, ..self }
    }
}

impl RelayedBody<'_> {
    /// All of the body has come. Keeps it, if it is what its head says and its author has signed.
    async fn commit(mut self) {
        if let Err(error) = self.shared.examined(self.asked, &mut self.writing).await {
            return self.writing.fail(error);
        }
        let (shared, entry) = (self.shared, self.writing.entry().clone());
        let mut to_audit = None;
        match self.descent().await {
            Ok(None) => {}
            Ok(Some((by, author))) => self.writing.descends_from(by, author),
            // Its own source may have been lost on the way, or it does not want to answer for a lie.
            Err((home, PeerError::Unproven)) => {
                to_audit = shared.audits.suspect(self.asked, &entry.head, &home);
                self.writing.descends_from(home, None);
            }
            Err((_, error)) => {
                let error = format!("its shield {error}");
                return self.writing.fail(BodyError::Source(error));
            }
        }
        self.writing.commit().await;
        shared.audits.add(to_audit);
    }

    /// Where the body is from, if that is not what the head says.
    ///
    /// # Errors
    ///
    /// This shield has sent it, and no known author has signed it so.
    async fn descent(&mut self) -> Result<Option<Descent>, (NodeId, PeerError)> {
        let (shared, entry) = (self.shared, self.writing.entry().clone());
        let head = &entry.head;
        let helper = match &entry.from {
            Provenance::Peer(id) | Provenance::Home(id) => Some(id),
            Provenance::Origin | Provenance::Store => self.helper.as_ref(),
        };
        // An author that came with the head has signed a manifest, and that has verified each piece.
        let Some(helper) = helper.filter(|_| head.author.is_none()) else {
            return Ok(None);
        };
        // What nobody has signed is not this node's own.
        let unsigned = match head.fetched_by == shared.me {
            true => (helper.clone(), None),
            false => (head.fetched_by.clone(), None),
        };
        let Some(about) = self.about.take() else {
            return Ok(Some(unsigned));
        };
        let manifest = Manifest {
            pieces: self.writing.pieces().await,
            length: self.writing.length(),
            ..*about
        };
        match shared.author_behind(self.asked, helper, &manifest, self.author.take()) {
            Ok(Some(author)) => {
                let author = head.kept_of(&manifest, author);
                Ok(Some((manifest.fetched_by, Some(author))))
            }
            Ok(None) => Ok(Some(unsigned)),
            Err(error) => Err((helper.clone(), error)),
        }
    }

    /// Ends the body, or finds another source that continues it.
    pub(in crate::proxy) async fn end(mut self, mut stopped: Result<(), Stopped>, others: &[Home]) {
        let head = &self.writing.entry().head;
        let (length, has_tag) = (head.length, strong_tag(&head.headers).is_some());
        let mut remaining = Remaining::new(others, has_tag);
        let mut reason = String::new();
        loop {
            let written = self.writing.length();
            let is_all = length.is_some_and(|length| length == written);
            let lost = match stopped {
                Err(Stopped::For(error)) => return self.writing.fail(error),
                Err(Stopped::Lost(error) | Stopped::Behind(error)) if is_contradiction(&error) => {
                    return self.writing.fail(BodyError::Source(error));
                }
                Ok(()) if is_all || length.is_none() => return self.commit().await,
                // Only the word that this was all is missing.
                Err(Stopped::Lost(_) | Stopped::Behind(_)) if is_all => return self.commit().await,
                _ if let Some(length) = length.filter(|length| *length < written) => {
                    let error = format!("{written} bytes of {length}");
                    return self.writing.fail(BodyError::Source(error));
                }
                Ok(()) => format!("only {written} bytes came"),
                Err(Stopped::Behind(error)) if !has_tag => {
                    return self.writing.fail(BodyError::Source(error));
                }
                Err(Stopped::Lost(error) | Stopped::Behind(error)) => error,
                Err(Stopped::SharedOut(_)) => OUT_OF_PLACE.to_owned(),
            };
            info!(uri = %self.asked.head.uri, written, error = lost, "source lost within a body");
            // That the object has changed is the reason, whatever else is tried after that.
            if !is_change(&reason) {
                reason = lost;
            }
            let Some((next, pause)) = remaining.next(written, is_change(&reason)) else {
                return self.writing.fail(BodyError::Source(reason));
            };
            // The lost source no longer counts for how far this body reaches.
            let level = match next {
                Next::Home(home) => home.level,
                Next::Holders | Next::Origin => Level::Origin,
            };
            let reach = route::reach(remaining.homes).max(level);
            self.writing.reaches(reach as u8);
            if !pause.is_zero() {
                sleep(pause).await;
            }
            let next = match next {
                Next::Home(home) => self.again_from_home(home, written).await,
                Next::Holders => self.again_from_holders(written).await,
                Next::Origin => self.again_from_origin(written).await,
            };
            self.about = None;
            if let Some(signed) = &mut self.signed {
                signed.go_on(written);
            }
            stopped = match next {
                Ok((mut rest, from)) => {
                    self.helper = rest.node().or(self.helper);
                    match self.pass_over(&mut rest, from..written).await {
                        Ok(bytes) => self.write_rest(bytes, rest).await,
                        Err(Stopped::SharedOut(at)) => self.write_from_piece(rest, at).await,
                        Err(stopped) => Err(stopped),
                    }
                }
                Err(error) => Err(Stopped::Lost(error)),
            };
        }
    }

    /// Asks a shield for the body once more: for the pieces behind `written`, if a strong validator makes sure that
    /// they are of the same version, or else for all of it. Also says where the new body begins.
    async fn again_from_home<'a>(
        &self,
        home: &'a Home,
        written: u64,
    ) -> Result<(BodySource<'a>, u64), String> {
        let asked = self.asked;
        let mut fields = for_everybody(&asked.head.headers);
        forward::join_loop(&mut fields, &self.shared.me);
        asked.identity().add_to(&mut fields);
        let stored = &self.writing.entry().head.headers;
        let known = u32::try_from(written / PIECE_BYTES as u64).unwrap_or(0);
        let have = strong_tag(stored).filter(|_| known > 0);
        let wanted = ShieldRequest {
            have,
            from: have.map_or(0, |_| known),
            shares: have.is_some(),
            ..asked.wanted(&fields)
        };
        let asking = self.shared.upstream.shields.fill(home, wanted);
        let told = timeout_at(Instant::now() + asked.patience(), asking).await;
        let tag = |headers: &HeaderMap| headers.get(header::ETAG).cloned();
        match told {
            Ok(Ok(ShieldAnswer::Object(relayed)))
                if tag(&entry::fields_of(&relayed.head.about)) == tag(stored)
                    && relayed.head.from <= known =>
            {
                let from = u64::from(relayed.head.from) * PIECE_BYTES as u64;
                Ok((BodySource::Home(relayed, home), from))
            }
            Ok(Ok(_)) => Err(format!("home {} does not have it", home.id)),
            Ok(Err(error)) => Err(format!("home {} {error}", home.id)),
            Err(_) => Err(format!("home {} does not answer in time", home.id)),
        }
    }

    /// Asks the holders of the object for the pieces behind `written`, if the first one that answers has the same version.
    /// Also says where these begin.
    async fn again_from_holders(&self, written: u64) -> Result<(BodySource<'static>, u64), String> {
        let (asked, upstream) = (self.asked, &self.shared.upstream);
        if upstream.two_witnesses {
            return Err("one holder alone is not believed".to_owned());
        }
        let (key, head) = (asked.object.key, &self.writing.entry().head);
        let (distrust, now_ms) = (self.shared.cache.distrusted(), self.shared.now());
        let holders = upstream.peers.holders(key);
        let holders = trusted(&holders, distrust, now_ms);
        let (Some(tag), false) = (strong_tag(&head.headers), holders.is_empty()) else {
            return Err("no other node holds it for certain".to_owned());
        };
        let known = u32::try_from(written / PIECE_BYTES as u64).unwrap_or(u32::MAX);
        let fields = protocol::question_fields(asked.wanted(&asked.head.headers));
        let fields = fields.map_err(|error| error.to_string())?;
        let first = known..known.saturating_add(FIRST_PIECES);
        let asking = upstream.peers.ask_first(&holders, key, &fields, first);
        let answered = Box::pin(asking).await;
        let by = &holders[answered.by];
        let object = answered.answer;
        let object = object.map_err(|error| format!("peer {} {error}", by.id))?;
        let manifest = object.manifest;
        let signed = self.signed.as_ref().map(|signed| signed.hashes());
        let is_same = entry::fields_of(&manifest).get(header::ETAG) == Some(tag)
            && (manifest.pieces).starts_with(signed.unwrap_or_else(|| self.writing.hashes()))
            && head.length.is_none_or(|length| length == manifest.length)
            && written < manifest.length;
        if !is_same {
            return Err(format!("peer {} holds another version", by.id));
        }
        if distrust.has_signed(&manifest.fetched_by, object.author.as_ref(), now_ms) {
            return Err(format!("peer {} has it from an untrusted node", by.id));
        }
        let takedowns = &self.shared.takedowns;
        let admitted = takedowns.manifest_admitted(asked, &manifest);
        admitted.map_err(|error| error.detail)?;
        let wanted = known..pieces::all(manifest.length).end;
        let begun = Some(object.pieces).filter(|pieces| pieces.end() > known);
        let others = holders.iter().filter(|other| other.id != by.id);
        // What nobody has signed is not this node's own.
        let fetched_by = match manifest.fetched_by == self.shared.me && object.author.is_none() {
            true => by.id.clone(),
            false => manifest.fetched_by.clone(),
        };
        let gathering = upstream.transfers.gather(
            key,
            &asked.head.headers,
            Arc::new(manifest),
            wanted,
            begun,
            iter::once(by).chain(others).cloned().collect(),
        );
        let from = u64::from(known) * PIECE_BYTES as u64;
        Ok((BodySource::Holders(Box::new(gathering), fetched_by), from))
    }

    /// Asks the origin for what is behind `written`, if a strong validator makes sure that it is of the same
    /// version, or else for the whole. Also says where what it sends begins.
    async fn again_from_origin(&self, written: u64) -> Result<(BodySource<'static>, u64), String> {
        let asked = self.asked;
        let stored = &self.writing.entry().head.headers;
        let mut headers = self.shared.whole(asked);
        if let Some(tag) = strong_tag(stored) {
            headers.insert(header::RANGE, asked.rest(written));
            headers.insert(header::IF_RANGE, tag.clone());
        }
        let asking = self.shared.ask_origin(None, asked, Method::GET, headers);
        let (response, _) = asking.await.map_err(|error| error.detail)?;
        let (begins, fields) = (asked.begins(), response.headers());
        let from = match response.status() {
            StatusCode::PARTIAL_CONTENT if begins_at(fields, begins + written) => written,
            StatusCode::PARTIAL_CONTENT
                if asked.object.slice.is_some() && begins_at(fields, begins) =>
            {
                0
            }
            StatusCode::OK if asked.object.slice.is_none() => 0,
            status => return Err(format!("origin answered {status} to the rest of an object")),
        };
        if response.headers().get(header::ETAG) != stored.get(header::ETAG) {
            return Err(CHANGED.to_owned());
        }
        Ok((BodySource::Origin(Box::new(response.into_body())), from))
    }

    /// Skips what is `known` of the body already. It must be the same again, because only then is the rest of the same
    /// version. Returns the first bytes behind it.
    async fn pass_over(
        &self,
        rest: &mut BodySource<'_>,
        known: Range<u64>,
    ) -> Result<Bytes, Stopped> {
        let mut left = known.end - known.start;
        if left == 0 {
            return Ok(Bytes::new());
        }
        let own = self.writing.entry().open(known, &self.shared.cache);
        let mut own = ReadBack {
            stream: own.map_err(Stopped::For)?.into_stream(),
            bytes: Bytes::new(),
        };
        while let Some(bytes) = rest.next().await {
            let mut bytes = bytes?;
            while left > 0 && !bytes.is_empty() {
                let own = own.next(bytes.len()).await?;
                left -= own.len() as u64;
                if bytes.split_to(own.len()) != own {
                    return Err(Stopped::For(changed()));
                }
            }
            if left == 0 {
                return Ok(bytes);
            }
        }
        let error = "the object has become shorter at the origin meanwhile".to_owned();
        Err(Stopped::For(BodyError::Source(error)))
    }

    /// Writes what `rest` shares out, from the piece at `first` on.
    async fn write_from_piece(
        &mut self,
        rest: BodySource<'_>,
        first: PieceAt,
    ) -> Result<(), Stopped> {
        match rest {
            BodySource::Home(relayed, home) => self.write_shared_out(home, *relayed, first).await,
            _ => Err(Stopped::Lost(OUT_OF_PLACE.to_owned())),
        }
    }

    /// Writes what `home` shares out, from the piece at `first` on, as it comes from the shield and the other nodes. Of
    /// the first piece, a part may be here already.
    async fn write_shared_out(
        &mut self,
        home: &Home,
        relayed: Relayed,
        first: PieceAt,
    ) -> Result<(), Stopped> {
        let asked = self.asked;
        let begins = u64::from(first.index) * PIECE_BYTES as u64;
        let (length, first_index) = (self.writing.entry().head.length, first.index);
        let is_next = (begins..begins + PIECE_BYTES as u64).contains(&self.writing.length());
        let Some(length) = length.filter(|length| is_next && begins < *length) else {
            return Err(Stopped::Lost(OUT_OF_PLACE.to_owned()));
        };
        let what = SharedOut {
            key: asked.object.key,
            fields: &asked.head.headers,
            home,
            length,
        };
        let transfers = &self.shared.upstream.transfers;
        let mut swarm = transfers.swarm(&what, relayed, first);
        while let Some(piece) = swarm.next().await {
            let piece = piece.map_err(stopped_by)?;
            if let Some(signed) = &self.signed {
                let checked = signed.check(piece.index, &piece.hash);
                checked.map_err(|error| self.caught(&home.id, &error))?;
            }
            if let Body::Growing(growing) = &self.writing.entry().body
                && piece.index == first_index
                && !growing.is_begun_like(&piece.bytes)
            {
                return Err(Stopped::For(changed()));
            }
            if piece.from_peer {
                self.writing.came_from_peers(piece.bytes.len() as u64);
            }
            let put = self.writing.put(piece.index, piece.bytes, piece.hash).await;
            put.map_err(Stopped::For)?;
        }
        self.author = swarm.author();
        Ok(())
    }

    /// Writes `first`, and then what comes from there.
    pub(in crate::proxy) async fn write_rest(
        &mut self,
        first: Bytes,
        mut rest: BodySource<'_>,
    ) -> Result<(), Stopped> {
        let home = match &rest {
            BodySource::Home(_, home) => Some(&home.id),
            BodySource::Holders(..) | BodySource::Origin(_) => None,
        };
        self.write(first, home).await?;
        while let Some(bytes) = rest.next().await {
            let bytes = match bytes {
                Err(Stopped::SharedOut(at)) => return self.write_from_piece(rest, at).await,
                bytes => bytes?,
            };
            if let BodySource::Holders(..) = rest {
                self.writing.came_from_peers(bytes.len() as u64);
            }
            self.write(bytes, home).await?;
        }
        if let BodySource::Home(relayed, _) = rest {
            self.author = relayed.author;
        }
        Ok(())
    }

    /// Writes the next bytes, which this `home` may have relayed. Where a manifest is known, they wait until their piece is
    /// whole and verified.
    async fn write(&mut self, mut bytes: Bytes, home: Option<&NodeId>) -> Result<(), Stopped> {
        let Some(signed) = &mut self.signed else {
            return self.writing.write(bytes).await.map_err(Stopped::For);
        };
        while !bytes.is_empty() {
            match (signed.take(&mut bytes), home) {
                (Ok(None), _) => {}
                (Ok(Some((index, piece, hash))), _) => {
                    let put = self.writing.put(index, piece, hash).await;
                    put.map_err(Stopped::For)?;
                }
                (Err(error), Some(home)) => return Err(self.caught(home, &error)),
                (Err(_), None) => return Err(Stopped::Lost(CHANGED.to_owned())),
            }
        }
        Ok(())
    }

    /// `home` has relayed something else than the manifest names. It is ejected.
    fn caught(&self, home: &NodeId, error: &PeerError) -> Stopped {
        self.shared.upstream.peers.caught(home, error);
        Stopped::Lost(format!("peer {home} {error}"))
    }
}

/// What is said of a source that shares out another piece than the next.
const OUT_OF_PLACE: &str = "a piece out of place";

/// Why a source gives no more of a body.
pub(in crate::proxy) enum Stopped {
    /// It was lost; another may do.
    Lost(String),
    /// It has lost its own source. Another may do, if it can go on from here.
    Behind(String),
    /// From here on it is shared out; this is where its next piece is.
    SharedOut(PieceAt),
    /// For good.
    For(BodyError),
}

fn stopped_by(error: RelayError) -> Stopped {
    match error {
        RelayError::Home(error) => Stopped::Lost(error.to_string()),
        RelayError::Source(error) => Stopped::Behind(error),
    }
}

/// Where the rest of a body comes from.
pub(in crate::proxy) enum BodySource<'a> {
    Home(Box<Relayed>, &'a Home),
    /// With the edge that has fetched it.
    Holders(Box<Gathering>, NodeId),
    Origin(Box<OriginBody>),
}

impl BodySource<'_> {
    /// The node from which it is, if it is not the origin.
    fn node(&self) -> Option<NodeId> {
        match self {
            Self::Home(_, home) => Some(home.id.clone()),
            Self::Holders(_, by) => Some(by.clone()),
            Self::Origin(_) => None,
        }
    }

    async fn next(&mut self) -> Option<Result<Bytes, Stopped>> {
        match self {
            Self::Home(relayed, _) => Some(match relayed.next().await? {
                Ok(Said::Bytes(bytes)) => Ok(bytes),
                Ok(Said::Piece(at)) => Err(Stopped::SharedOut(at)),
                Err(error) => Err(stopped_by(error)),
            }),
            Self::Holders(gathering, _) => {
                let piece = gathering.next().await?;
                Some(piece.map_err(|error| Stopped::Lost(error.to_string())))
            }
            Self::Origin(body) => match body.frame().await? {
                Ok(frame) => Some(Ok(frame.into_data().unwrap_or_default())),
                Err(error) => Some(Err(Stopped::Lost(error.to_string()))),
            },
        }
    }
}

/// What was written of a body, read back in parts of any length.
struct ReadBack {
    stream: BodyStream,
    bytes: Bytes,
}

impl ReadBack {
    /// The next bytes, at most `most`, and at least one.
    async fn next(&mut self, most: usize) -> Result<Bytes, Stopped> {
        while self.bytes.is_empty() {
            let next = self.stream.next().await;
            self.bytes = next.unwrap_or(Err(BodyError::Gone)).map_err(Stopped::For)?;
        }
        Ok(self.bytes.split_to(most.min(self.bytes.len())))
    }
}
