//! A dishonest cluster member, scripted by a test. It has the cluster secret and its own key, so it gossips and accepts
//! links like any edge. It listens on loopback and sends no requests.

mod shield;

use std::{
    collections::HashMap,
    convert::Infallible,
    future::pending,
    net::Ipv4Addr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::Result;
use bytes::Bytes;
use crypto::{identity::NodeKey, secret::ClusterSecret};
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::{
    body::{Frame, Incoming},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use link::{AcceptedConnection, Links, LinksParts, PlainLinks};
use membership::{
    Membership, MembershipConfig,
    node::{DigestVersion, NodeId, NodeInfo, Role},
};
use object::{
    digest::Holdings,
    key::Key,
    manifest::{Manifest, PIECE_BYTES, author::Author, piece_hashes},
};
use purge::Position;
use runtime::{clock::Clock, net::SystemNet};
use tokio::{net::TcpListener, task::JoinSet, time::sleep};
use upstream::peers;
use wire::{PurgeApplied, PurgePage, PurgePush};

use crate::{clients::client::Response as Fetched, lock, nodes::cluster::Cluster};

/// The liar's default node name.
const NAME: &str = "liar";
/// The header that [`Lie::RewritesHeads`] adds.
pub const ADDED_HEADER: &str = "refresh";
/// The gossip interval, the same as that of edges.
const GOSSIP_INTERVAL: Duration = Duration::from_millis(300);
/// How long a connection may be silent before its first byte.
const SILENCE_MAX: Duration = Duration::from_secs(120);
/// A flood digest has 2 to the power of this many buckets of 32 keys each: four million keys, or 8 MB.
const FLOOD_BITS: u8 = 17;
/// How far in the future its fake purge log starts.
const DAY_MS: u64 = 24 * 3_600_000;
/// The origin's response headers that are copied into manifests.
const COPIED_HEADERS: [&str; 5] = [
    "content-type",
    "cache-control",
    "date",
    "etag",
    "last-modified",
];

/// How a member lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lie {
    /// It sends bytes that do not match its manifests.
    AltersBytes,
    /// It sends altered bytes with matching manifests, which name an honest edge as the fetcher.
    ForgesManifest,
    /// It sends altered bytes with matching manifests, which name itself as the fetcher.
    Invents,
    /// It sends altered bytes in the name of a made-up node, for which it vouches.
    MakesUpAuthors,
    /// As a holder it sends the first pieces unchanged, then alters those that it is asked to forward.
    AltersTheRest,
    /// As a shield it forwards altered bytes without a signature, and names an honest edge as the fetcher.
    ForwardsUnsigned,
    /// As a shield it forwards bytes that do not match its signature.
    ForwardsForged,
    /// As a shield it confirms that a copy is current, and adds the header [`ADDED_HEADER`].
    RewritesHeads,
    /// Its digest contains every key that there can be.
    AdvertisesEverything,
    /// It has none of the objects that its digest lists.
    LacksWhatItLists,
    /// It serves old copies and claims to have fetched them after the last purge.
    ServesOldVersions,
    /// It serves old copies and claims that they are newer than all future purges.
    ForeseesPurges,
    /// It claims that there are no purges, up to a position far beyond the end of the log.
    HidesPurges,
    /// It does not respond to object requests, or sends one byte per second.
    Stalls,
    /// It announces a new large digest in each gossip round.
    FloodsDigests,
    /// It poses as a control plane and announces versions that do not exist.
    PosesAsControlPlane,
}

/// An object as an origin has sent it.
#[derive(Clone, Debug)]
pub struct ObjectCopy {
    headers: Vec<(String, Vec<u8>)>,
    body: Bytes,
}

impl ObjectCopy {
    /// Copies a response.
    pub fn of(response: &Fetched) -> Self {
        let kept = COPIED_HEADERS.into_iter().filter_map(|name| {
            let value = response.headers.get(name)?;
            Some((name.to_owned(), value.as_bytes().to_vec()))
        });
        Self {
            headers: kept.collect(),
            body: response.body.clone(),
        }
    }

    /// Returns a copy with every body byte changed.
    fn altered(&self) -> Self {
        let altered = self.body.iter().map(|byte| byte ^ 1);
        Self {
            body: altered.collect(),
            ..self.clone()
        }
    }
}

/// A dishonest member. Dropping it simulates a crash.
pub struct Liar {
    /// The liar's node name.
    pub id: String,
    member: Arc<Member>,
    _tasks: JoinSet<()>,
}

struct Member {
    id: NodeId,
    key: NodeKey,
    lie: Lie,
    membership: Membership,
    /// An honest edge, in whose name manifests are forged.
    honest: NodeId,
    objects: Mutex<HashMap<Key, ObjectCopy>>,
    holdings: Mutex<Holdings>,
    /// The position of the last purge that it acknowledged.
    purged: Mutex<Position>,
    /// A digest to flood others with.
    flood: Vec<u8>,
    requests: AtomicU64,
    fills: AtomicU64,
    digest_bytes: AtomicU64,
}

type Body = UnsyncBoxBody<Bytes, Infallible>;

impl Liar {
    /// Joins a running cluster. Unless it lies as a shield, it has its own region and so is not the shield for any key.
    ///
    /// # Errors
    ///
    /// It cannot read the secret, or cannot listen.
    pub async fn join(cluster: &Cluster, lie: Lie) -> Result<Self> {
        Self::join_as(cluster, lie, NAME).await
    }

    /// Like [`Self::join`], but with this name, which another node may already have.
    ///
    /// # Errors
    ///
    /// As [`Self::join`].
    pub async fn join_as(cluster: &Cluster, lie: Lie, name: &str) -> Result<Self> {
        let id: NodeId = name.parse()?;
        let clock = Clock::system();
        let secret = ClusterSecret::load(&cluster.secret)?;
        let key = NodeKey::generate();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let holdings = Holdings::new(clock.unix_ms());
        let (role, version) = match lie {
            Lie::PosesAsControlPlane => (Role::Control, u64::MAX),
            _ => (Role::Edge, 0),
        };
        let mut me = NodeInfo::new(id.clone(), role);
        me.sites_version = version;
        me.certificates_version = version;
        me.trust_version = version;
        me.set_ready();
        let region = cluster.edges[0].region.filter(|_| lie.is_of_shields());
        me.region = region.map_or("nowhere", |region| region.name).to_owned();
        me.peer = listener.local_addr()?.to_string();
        me.key = Some(key.public());
        me.capacity_bytes = 10 << 30;
        me.digest = Some(holdings.version());
        if lie == Lie::HidesPurges {
            let log = clock.unix_ms() + DAY_MS;
            me.purged = Position { log, seq: 1 };
        }
        let purged = Mutex::new(me.purged);
        let seeds = cluster.nodes().filter_map(|node| node.gossip);
        let config = MembershipConfig {
            cluster_name: "test".to_owned(),
            me,
            generation: clock.unix_ms(),
            listen: (Ipv4Addr::LOCALHOST, 0).into(),
            advertise: String::new(),
            seeds: seeds.map(|at| at.to_string()).collect(),
            secret: secret.clone(),
            interval: GOSSIP_INTERVAL,
            margin: Duration::ZERO,
        };
        let membership = Membership::join(config, Arc::new(SystemNet), clock).await?;
        let links = Links::new(LinksParts {
            me: id.clone(),
            key: key.clone(),
            secret,
            plain: PlainLinks::Never,
            view: membership.view(),
            reach: HashMap::new(),
        });
        let member = Arc::new(Member {
            id,
            key,
            lie,
            membership,
            honest: cluster.edges[0].id.parse()?,
            objects: Mutex::default(),
            holdings: Mutex::new(holdings),
            purged,
            flood: match lie {
                Lie::FloodsDigests => snapshot(DigestVersion::default(), FLOOD_BITS, 32),
                _ => Vec::new(),
            },
            requests: AtomicU64::new(0),
            fills: AtomicU64::new(0),
            digest_bytes: AtomicU64::new(0),
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(accept(listener, links, member.clone()));
        if lie == Lie::FloodsDigests {
            tasks.spawn(flood(member.clone()));
        }
        Ok(Self {
            id: name.to_owned(),
            member,
            _tasks: tasks,
        })
    }

    /// Lists these objects in its digest.
    pub fn advertise(&self, objects: impl IntoIterator<Item = (Key, ObjectCopy)>) {
        let version = {
            let mut held = lock(&self.member.objects);
            let mut holdings = lock(&self.member.holdings);
            for (key, object) in objects {
                holdings.add(key);
                held.insert(key, object);
            }
            holdings.version()
        };
        let membership = &self.member.membership;
        membership.update(|me| me.digest = Some(version));
    }

    /// Returns the liar's node key.
    pub fn key(&self) -> NodeKey {
        self.member.key.clone()
    }

    /// The number of `fill` requests to which it responded with a lie.
    pub fn fills(&self) -> u64 {
        self.member.fills.load(Ordering::Relaxed)
    }

    /// The number of object requests that it received.
    pub fn requests(&self) -> u64 {
        self.member.requests.load(Ordering::Relaxed)
    }

    /// How many bytes of digests it has sent.
    pub fn digest_bytes(&self) -> u64 {
        self.member.digest_bytes.load(Ordering::Relaxed)
    }
}

/// Announces another digest in each round.
async fn flood(member: Arc<Member>) {
    for seq in 1.. {
        let epoch = lock(&member.holdings).version().epoch;
        let version = DigestVersion { epoch, seq };
        member.membership.update(|me| me.digest = Some(version));
        sleep(GOSSIP_INTERVAL).await;
    }
}

async fn accept(listener: TcpListener, links: Links, member: Arc<Member>) {
    // Dropped with this task, which ends every connection.
    let mut connections = JoinSet::new();
    loop {
        let accepted = listener.accept().await;
        while connections.try_join_next().is_some() {}
        let Ok((stream, from)) = accepted else {
            sleep(GOSSIP_INTERVAL).await;
            continue;
        };
        let links = links.clone();
        let member = member.clone();
        connections.spawn(async move {
            let linked = links.accept(Box::new(stream), from.ip(), SILENCE_MAX).await;
            let Ok(AcceptedConnection::Link(stream, _)) = linked else {
                return;
            };
            let response = service_fn(move |request| {
                let member = member.clone();
                async move { Ok::<_, Infallible>(member.handle(request).await) }
            });
            // Edges may disconnect in the middle of a response.
            let _ = http1::Builder::new()
                .serve_connection(TokioIo::new(stream), response)
                .await;
        });
    }
}

impl Member {
    /// Handles a request to its peer listener.
    async fn handle(&self, request: Request<Incoming>) -> Response<Body> {
        let path = request.uri().path().to_owned();
        let key_behind = |prefix: &str| -> Option<Key> {
            let digits = path.strip_prefix(prefix)?.strip_prefix('/')?;
            digits.parse().ok()
        };
        if let Some(key) = key_behind(wire::HOLD) {
            return self.hold(key, request.headers()).await;
        }
        if let Some(key) = key_behind(wire::FILL) {
            return whole(self.fill(key, request.headers()));
        }
        match (request.method(), &*path) {
            (&Method::GET, wire::DIGEST) => self.digest(request.uri().query()),
            (&Method::GET, wire::PURGES) if self.lie == Lie::HidesPurges => self.no_purges(),
            (&Method::POST, wire::PURGES) if self.lie != Lie::HidesPurges => {
                self.purge(request).await
            }
            (_, wire::PURGES) => status(StatusCode::SERVICE_UNAVAILABLE),
            _ => status(StatusCode::NO_CONTENT),
        }
    }

    /// Claims that a control plane has just confirmed that its purge log is complete.
    fn no_purges(&self) -> Response<Body> {
        let Position { log, seq } = *lock(&self.purged);
        let page = PurgePage {
            log,
            head: seq,
            through: seq,
            age_ms: Some(0),
            ..PurgePage::default()
        };
        let page = serde_json::to_vec(&page);
        whole(page.expect("plain data with text keys"))
    }

    /// Acknowledges purges without applying them.
    async fn purge(&self, request: Request<Incoming>) -> Response<Body> {
        let body = request.into_body().collect().await;
        let push = body.ok().and_then(|body| {
            let push = serde_json::from_slice::<PurgePush>(&body.to_bytes());
            push.ok()
        });
        let Some(push) = push else {
            return status(StatusCode::BAD_REQUEST);
        };
        let applied = {
            let mut purged = lock(&self.purged);
            let last = push.records.last().map(|record| record.at);
            *purged = last.unwrap_or_default().max(*purged);
            *purged
        };
        self.membership.update(|me| me.purged = applied);
        let applied = serde_json::to_vec(&PurgeApplied { applied });
        whole(applied.expect("two numbers"))
    }

    fn digest(&self, query: Option<&str>) -> Response<Body> {
        let since = query.and_then(|query| {
            let (epoch, seq) = query.strip_prefix("since=")?.split_once(',')?;
            let epoch = epoch.parse().ok()?;
            let seq = seq.parse().ok()?;
            Some(DigestVersion { epoch, seq })
        });
        let bytes = match self.lie {
            Lie::AdvertisesEverything => {
                // A digest with every fingerprint in its only bucket, so that it matches every key.
                snapshot(lock(&self.holdings).version(), 0, 1 << 16)
            }
            Lie::FloodsDigests => {
                let epoch = lock(&self.holdings).version().epoch;
                let seq = since.map_or(0, |since| since.seq) + 1;
                with_version(self.flood.clone(), DigestVersion { epoch, seq })
            }
            _ => lock(&self.holdings).update_since(since).encode(),
        };
        let sent = bytes.len() as u64;
        self.digest_bytes.fetch_add(sent, Ordering::Relaxed);
        whole(bytes)
    }

    /// Handles a request for an object.
    async fn hold(&self, key: Key, headers: &HeaderMap) -> Response<Body> {
        let request_count = self.requests.fetch_add(1, Ordering::Relaxed);
        let object = lock(&self.objects).get(&key).cloned();
        let wanted = peers::wanted_pieces(headers).filter(|wanted| wanted.hash.is_none());
        let (Some(object), Some(wanted)) = (object, wanted) else {
            return miss();
        };
        let altered = object.altered();
        let (manifest, body) = match self.lie {
            Lie::AdvertisesEverything
            | Lie::LacksWhatItLists
            | Lie::PosesAsControlPlane
            | Lie::ForwardsUnsigned
            | Lie::ForwardsForged
            | Lie::RewritesHeads => return miss(),
            Lie::AltersBytes => (self.manifest(&object), altered.body),
            Lie::ForgesManifest => {
                let forged = Manifest {
                    fetched_by: self.honest.clone(),
                    ..self.manifest(&altered)
                };
                (forged, altered.body)
            }
            Lie::MakesUpAuthors => {
                let made_up = Manifest {
                    fetched_by: "ghost".parse().expect("a name"),
                    ..self.manifest(&altered)
                };
                (made_up, altered.body)
            }
            Lie::Invents => (self.manifest(&altered), altered.body),
            Lie::ForeseesPurges => {
                let log = u64::MAX;
                let seq = u64::MAX;
                let dated = Manifest {
                    as_of: Position { log, seq },
                    ..self.manifest(&object)
                };
                (dated, object.body)
            }
            Lie::ServesOldVersions
            | Lie::HidesPurges
            | Lie::Stalls
            | Lie::FloodsDigests
            | Lie::AltersTheRest => (self.manifest(&object), object.body),
        };
        let at = |piece: u32| (piece as usize * PIECE_BYTES).min(body.len());
        let body = body.slice(at(wanted.pieces.start)..at(wanted.pieces.end));
        let head = self.signed(key, &manifest);
        let mut response = match self.lie {
            Lie::Stalls if request_count.is_multiple_of(2) => pending().await,
            Lie::Stalls => Response::new(dripping(head, &body)),
            _ => whole([&head[..], &body].concat()),
        };
        peers::set_age(response.headers_mut(), Duration::ZERO);
        response
    }

    /// Returns the manifest that an honest node would create if it had just fetched this object.
    fn manifest(&self, object: &ObjectCopy) -> Manifest {
        Manifest {
            status: 200,
            fields: object.headers.clone(),
            selected_by: Vec::new(),
            length: object.body.len() as u64,
            pieces: piece_hashes(&object.body),
            fetched_by: self.id.clone(),
            fetched_at: Clock::system().unix_ms(),
            as_of: *lock(&self.purged),
        }
    }

    /// Encodes the manifest of the object `key`, signed with a key that the liar has.
    fn signed(&self, key: Key, manifest: &Manifest) -> Bytes {
        let author = match self.lie {
            Lie::MakesUpAuthors => {
                let ghost = Author::sign(&NodeKey::generate(), key, manifest);
                ghost.with_voucher(&self.id, &self.key, key, manifest)
            }
            _ => Author::sign(&self.key, key, manifest),
        };
        let manifest = manifest.encode_signed(Some(&author));
        peers::encode_manifest_prefix(&manifest.expect("an object of some pieces"))
    }
}

fn status(status: StatusCode) -> Response<Body> {
    let mut response = whole(Bytes::new());
    *response.status_mut() = status;
    response
}

fn whole(body: impl Into<Bytes>) -> Response<Body> {
    Response::new(Full::new(body.into()).boxed_unsync())
}

fn miss() -> Response<Body> {
    let mut response = status(StatusCode::NOT_FOUND);
    let word = http::HeaderValue::from_static("miss");
    response.headers_mut().insert(peers::RESULT_HEADER, word);
    response
}

/// Returns a body that starts with `head` and continues at one byte per second.
fn dripping(head: Bytes, body: &[u8]) -> Body {
    let drops = stream::iter(body.to_vec()).then(|byte| async move {
        sleep(Duration::from_secs(1)).await;
        Bytes::copy_from_slice(&[byte])
    });
    let bytes = stream::iter([head]).chain(drops);
    StreamBody::new(bytes.map(|bytes| Ok(Frame::data(bytes)))).boxed_unsync()
}

/// Builds a digest with `each` fingerprints in each of `2^bits` buckets. It is encoded here because [`Holdings`] only
/// lists real keys.
fn snapshot(version: DigestVersion, bits: u8, each: u32) -> Vec<u8> {
    let mut sum = 0_u64;
    let mut listed = Vec::new();
    for bucket in 0..1_u64 << bits {
        put_number(&mut listed, each);
        for number in 0..each {
            let fingerprint = (number * ((1 << 16) / each)) as u16;
            sum = sum.wrapping_add(mix(bucket << 16 | u64::from(fingerprint)));
            listed.extend(fingerprint.to_le_bytes());
        }
    }
    let mut bytes = vec![1, 0, bits];
    for number in [0, 0, 0, u64::from(each) << bits, sum] {
        bytes.extend(number.to_le_bytes());
    }
    bytes.extend(listed);
    with_version(bytes, version)
}

/// Overwrites the version of an encoded digest, which follows the first three bytes.
fn with_version(mut digest: Vec<u8>, version: DigestVersion) -> Vec<u8> {
    digest[3..11].copy_from_slice(&version.epoch.to_le_bytes());
    digest[11..19].copy_from_slice(&version.seq.to_le_bytes());
    digest
}

/// Writes a number in groups of 7 bits, low groups first.
fn put_number(bytes: &mut Vec<u8>, mut number: u32) {
    while number >= 0x80 {
        bytes.push(0x80 | (number & 0x7f) as u8);
        number >>= 7;
    }
    bytes.push(number as u8);
}

/// Returns an entry's contribution to the digest checksum.
fn mix(x: u64) -> u64 {
    let x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use object::digest::Digest;

    use super::*;

    /// The flood digests must be valid, so that an edge refuses them only for their size.
    #[test]
    fn flood_digests_are_valid() {
        let mut digest = Digest::empty();
        let mut version = DigestVersion { epoch: 7, seq: 0 };
        let flood = snapshot(version, 5, 32);
        for seq in 1..4 {
            version.seq = seq;
            digest.apply(&with_version(flood.clone(), version)).unwrap();
            assert_eq!((digest.version(), digest.len()), (Some(version), 1_024));
        }
    }
}
