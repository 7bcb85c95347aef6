use std::sync::{Arc, Mutex};

use bytes::Bytes;
use crypto::secret::ClusterSecret;
use http::{HeaderName, Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use link::auth::{Signer, Verifier};
use object::manifest::{PIECE_BYTES, run_hash};
use runtime::{clock::Clock, net::SystemNet};
use tokio::{io::AsyncWriteExt as _, sync::watch};

use super::*;
use crate::{
    http_client::{KeepAliveLimits, Pool},
    peers::{
        encode_manifest_prefix,
        headers::{PIECES_HEADER, set_age},
        pieces::read_timeout,
        wanted_pieces,
    },
    scripted::{RecordedEvents, ScriptedServer, pending, read_head, serving, upstream},
};

fn secret() -> ClusterSecret {
    ClusterSecret::from_bytes(b"0123456789abcdef0123456789abcdef").unwrap()
}

fn id(name: &str) -> NodeId {
    name.parse().unwrap()
}

fn client() -> PeerClient {
    PeerClient {
        pool: Pool::new(Arc::new(SystemNet), KeepAliveLimits::NODES),
        signer: Signer::new(secret(), id("edge-1")),
        clock: Clock::system(),
        health: Arc::default(),
        shares_headers: true,
    }
}

/// Returns a body whose pieces all differ, and its manifest.
fn object(length: usize) -> (Vec<u8>, Manifest) {
    let body: Vec<u8> = (0..length).map(|i| (i / 7 + i % 251) as u8).collect();
    let manifest = Manifest {
        status: 200,
        fields: vec![("etag".into(), b"\"a\"".to_vec())],
        selected_by: vec![],
        length: length as u64,
        pieces: body
            .chunks(PIECE_BYTES)
            .map(|piece| *blake3::hash(piece).as_bytes())
            .collect(),
        fetched_by: id("edge-2"),
        fetched_at: 1,
        as_of: purge::Position::default(),
    };
    (body, manifest)
}

fn object_response(manifest: &Manifest, bytes: &[u8]) -> Response<Full<Bytes>> {
    let mut body = encode_manifest_prefix(&manifest.encode().unwrap()).to_vec();
    body.extend_from_slice(bytes);
    let mut response = Response::new(Full::from(body));
    set_age(response.headers_mut(), Duration::from_millis(61_500));
    response
}

const ALL: Range<u32> = 0..u32::MAX;

async fn fetch(peer: &ScriptedServer) -> Result<PeerObject, PeerError> {
    let headers = HeaderMap::new();
    let result = client()
        .fetch_object(&id("edge-2"), &peer.address(), Key(7), &headers, ALL)
        .await;
    result.map(|(object, _)| object)
}

/// Collects the pieces, and the error that ended the stream, if any.
async fn collect_pieces(mut pieces: PieceStream) -> (Vec<Bytes>, Option<PeerError>) {
    let mut good = Vec::new();
    while let Some(piece) = pieces.next().await {
        match piece {
            Ok(piece) => good.push(piece),
            Err(error) => {
                assert!(
                    pieces.next().await.is_none(),
                    "the stream ends after an error"
                );
                return (good, Some(error));
            }
        }
    }
    (good, None)
}

#[tokio::test]
async fn peer_request_is_signed_and_omits_client_headers() {
    let (body, manifest) = object(2 * PIECE_BYTES + 5);
    let verifier = Arc::new(Verifier::new(secret(), id("edge-2")));
    let seen: Arc<Mutex<HeaderMap>> = Arc::default();
    let peer = serving({
        let body = body.clone();
        let manifest = manifest.clone();
        let seen = seen.clone();
        move |request: Request<Incoming>| {
            let field = |name: &str| request.headers().get(name)?.to_str().ok();
            let target = request.uri().path_and_query().unwrap().as_str();
            let from = verifier.verify("GET", target, field, Clock::system().unix_ms());
            assert_eq!(from, Ok(id("edge-1")));
            assert_eq!(target, "/v1/hold/00000000000000000000000000000007");
            *seen.lock().unwrap() = request.headers().clone();
            let response = object_response(&manifest, &body);
            async move { response }
        }
    })
    .await;
    let mut headers = HeaderMap::new();
    for (name, value) in [
        ("accept-encoding", "br"),
        ("accept-language", "de"),
        ("x-variant", "b"),
        ("cookie", "a=b"),
        ("authorization", "Basic x"),
        ("referer", "http://r.test"),
        ("user-agent", "curl"),
        ("x-forwarded-for", "192.0.2.1"),
        ("forwarded", "for=192.0.2.1"),
        ("x-real-ip", "192.0.2.1"),
        ("proxy-authorization", "Basic x"),
        ("from", "a@b.test"),
        ("via", "1.1 me"),
        ("cdn-loop", "me"),
        ("cdn-node", "edge-9"),
        ("cdn-pieces", "1-1"),
        ("cdn-pieces-hash", "00"),
        ("host", "www.example.com"),
        ("connection", "close"),
    ] {
        headers.insert(name, value.try_into().unwrap());
    }
    let client = client();
    let result = client
        .fetch_object(&id("edge-2"), &peer.address(), Key(7), &headers, 0..4)
        .await;
    let (object, _) = result.unwrap();
    assert_eq!(object.manifest, manifest);
    assert!(
        object.age >= Duration::from_millis(61_500),
        "{:?}",
        object.age
    );
    let (pieces, error) = collect_pieces(object.pieces).await;
    assert_eq!(
        (pieces.concat() == body, pieces.len(), error),
        (true, 3, None)
    );

    let seen = std::mem::take(&mut *seen.lock().unwrap());
    let mut names: Vec<&str> = seen.keys().map(HeaderName::as_str).collect();
    names.sort_unstable();
    let expected = [
        "accept-encoding",
        "accept-language",
        "cdn-authors",
        "cdn-mac",
        "cdn-node",
        "cdn-nonce",
        "cdn-pieces",
        "cdn-time",
        "host",
        "x-variant",
    ];
    assert_eq!(names, expected);
    assert_eq!(seen["cdn-node"], "edge-1");
    assert_eq!(seen["cdn-pieces"], "0-3");
    assert_eq!(seen["host"], peer.address());
}

#[tokio::test]
async fn any_piece_range_can_be_requested() {
    let (body, manifest) = object(2 * PIECE_BYTES + 5);
    let slice = |pieces: &Range<u32>| {
        let at = |piece: u32| (piece as usize * PIECE_BYTES).min(body.len());
        body[at(pieces.start)..at(pieces.end)].to_vec()
    };
    let peer = serving({
        let body = body.clone();
        let manifest = manifest.clone();
        move |request: Request<Incoming>| {
            let sent_request = wanted_pieces(request.headers()).unwrap();
            let at = |piece: u32| (piece as usize * PIECE_BYTES).min(body.len());
            let bytes = &body[at(sent_request.pieces.start)..at(sent_request.pieces.end)];
            let end = (sent_request.pieces.end as usize).min(3);
            let response = match sent_request.hash {
                None => object_response(&manifest, bytes),
                Some(hash)
                    if hash
                        == run_hash(&manifest.pieces[sent_request.pieces.start as usize..end]) =>
                {
                    Response::new(Full::from(bytes.to_vec()))
                }
                Some(_) => Response::builder()
                    .status(404)
                    .header(RESULT_HEADER, "other")
                    .body(Full::default())
                    .unwrap(),
            };
            async move { response }
        }
    })
    .await;
    let client = client();
    let to = id("edge-2");
    let headers = HeaderMap::new();
    for (first, end) in [(0, 1), (0, 2), (0, 4), (1, 2), (1, 3), (2, 3)] {
        let wanted = first..end;
        let result = client
            .fetch_object(&to, &peer.address(), Key(7), &headers, wanted.clone())
            .await;
        let object = result.unwrap().0;
        assert_eq!(object.manifest, manifest);
        let (pieces, error) = collect_pieces(object.pieces).await;
        assert!(pieces.concat() == slice(&wanted) && error.is_none());

        let run = PieceRun::of(&manifest, wanted.clone());
        let sent = client
            .fetch_pieces(&to, &peer.address(), Key(7), &headers, run)
            .await;
        let (pieces, error) = collect_pieces(sent.unwrap()).await;
        assert!(pieces.concat() == slice(&wanted) && error.is_none());
    }
    let run = PieceRun::of(&object(3 * PIECE_BYTES).1, 1..3);
    let other = client
        .fetch_pieces(&to, &peer.address(), Key(7), &headers, run)
        .await;
    assert_eq!(other.map(drop).unwrap_err(), PeerError::OtherVersion);
}

#[test]
fn piece_range_headers_are_parsed_or_rejected() {
    let request = |pieces: Option<&str>, hash: Option<&str>| {
        let mut headers = HeaderMap::new();
        for (name, value) in [(PIECES_HEADER, pieces), (PIECES_HASH_HEADER, hash)] {
            if let Some(value) = value {
                headers.insert(name, value.parse().unwrap());
            }
        }
        wanted_pieces(&headers)
    };
    let pieces = |text| request(Some(text), None).map(|request| request.pieces);
    assert_eq!(request(None, None).unwrap().pieces, ALL);
    assert_eq!(pieces("0-3"), Some(0..4));
    assert_eq!(pieces("7-7"), Some(7..8));
    for wrong in ["", "3", "-", "1-", "-1", "a-b", "0-4294967295", "-1-2"] {
        assert_eq!(pieces(wrong), None, "{wrong:?}");
    }
    let hash = blake3::hash(b"");
    assert_eq!(
        request(Some("0-0"), Some(&hash.to_hex())).unwrap().hash,
        Some(*hash.as_bytes())
    );
    assert_eq!(request(Some("0-0"), Some("0g")), None);
}

#[tokio::test]
async fn frames_may_be_split_at_any_byte() {
    let (body, manifest) = object(PIECE_BYTES + 70_000);
    for cut in [1_000, 4_093, 65_536, PIECE_BYTES + 1] {
        let whole = object_response(&manifest, &body).into_body();
        let manifest = manifest.clone();
        let whole = whole.collect().await.unwrap().to_bytes();
        let peer = ScriptedServer::start(move |_, mut stream| {
            let whole = whole.clone();
            async move {
                read_head(&mut stream).await;
                let head = b"HTTP/1.1 200 OK\r\nage: 1\r\ntransfer-encoding: chunked\r\n\r\n";
                stream.write_all(head).await.unwrap();
                for chunk in whole.chunks(cut) {
                    stream
                        .write_all(format!("{:x}\r\n", chunk.len()).as_bytes())
                        .await
                        .unwrap();
                    stream.write_all(chunk).await.unwrap();
                    stream.write_all(b"\r\n").await.unwrap();
                }
                stream.write_all(b"0\r\n\r\n").await.unwrap();
            }
        })
        .await;
        let object = fetch(&peer).await.unwrap();
        assert_eq!(object.manifest, manifest);
        let (pieces, error) = collect_pieces(object.pieces).await;
        assert!(
            pieces.concat() == body && error.is_none(),
            "cut {cut}: {error:?}"
        );
    }
}

#[tokio::test]
async fn corrupt_piece_is_not_delivered() {
    let (mut body, manifest) = object(3 * PIECE_BYTES);
    body[PIECE_BYTES + 17] ^= 1;
    let peer = serving(move |_| {
        let response = object_response(&manifest, &body);
        async move { response }
    })
    .await;
    let (pieces, error) = collect_pieces(fetch(&peer).await.unwrap().pieces).await;
    assert_eq!(
        (pieces.len(), error),
        (1, Some(PeerError::Corrupt { piece: 1 }))
    );
}

#[tokio::test]
async fn the_first_piece_is_verified_against_the_manifest() {
    let (body, manifest) = object(2 * PIECE_BYTES);
    let forged = Manifest {
        pieces: vec![[7; 32]; 2],
        ..manifest.clone()
    };
    let pieces = async |manifest: Manifest| {
        let body = body.clone();
        let peer = serving(move |_| {
            let response = object_response(&manifest, &body);
            async move { response }
        })
        .await;
        let pieces = fetch(&peer).await.unwrap().pieces;
        (peer, pieces)
    };
    let (_peer, mut good) = pieces(manifest).await;
    for _ in 0..2 {
        good.verify_next().await.unwrap();
        assert_eq!((good.position(), good.end()), (0, 2));
    }
    assert_eq!(collect_pieces(good).await.0.concat(), body);
    let (_peer, mut bad) = pieces(forged).await;
    assert_eq!(
        bad.verify_next().await,
        Err(PeerError::Corrupt { piece: 0 })
    );
    assert!(bad.next().await.is_none());
}

/// A peer that trickles bytes avoids the idle timeout, but never delivers the object.
#[test]
fn transfer_timeout_scales_with_size() {
    let base = Duration::from_secs(2);
    for (bytes, seconds) in [(0, 2), (10_000, 2), (PIECE_BYTES, 32)] {
        assert_eq!(read_timeout(base, bytes).as_secs(), seconds, "{bytes}");
    }
}

#[tokio::test]
async fn an_empty_object_completes_immediately() {
    let (_, manifest) = object(0);
    let peer = serving(move |_| {
        let response = object_response(&manifest, b"");
        async move { response }
    })
    .await;
    let mut object = fetch(&peer).await.unwrap();
    let events = Arc::<RecordedEvents>::default();
    let view = watch::channel(Arc::default()).1;
    let peers = upstream(id("edge-1"), view, events.clone()).peers;
    let (_, request) = peers.begin_request(&id("edge-2")).unwrap();
    object.pieces.report_to(request);
    assert_eq!(events.all(), ["edge-2 hit"]);
    assert!(object.pieces.next().await.is_none());
}

#[tokio::test]
async fn peer_responses_are_classified() {
    let (body, manifest) = object(100);
    let good = manifest.encode().unwrap();
    let head =
        |status: &str| format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n").into_bytes();
    let with = |bytes: &[u8]| [b"HTTP/1.1 200 OK\r\nage: 1\r\n\r\n", bytes].concat();
    let whole = [&*encode_manifest_prefix(&good), &body].concat();
    for (raw_response, label) in [
        (head("404 Not Found\r\ncdn-answer: miss"), "miss"),
        (head("404 Not Found\r\ncdn-answer: stale"), "stale"),
        (head("404 Not Found\r\ncdn-answer: other"), "other"),
        (
            head("404 Not Found\r\ncdn-answer: taken-down"),
            "taken_down",
        ),
        (head("404 Not Found"), "miss"),
        (head("429 Too Many Requests"), "busy"),
        (head("503 Service Unavailable"), "busy"),
        (head("401 Unauthorized"), "denied"),
        (head("403 Forbidden"), "denied"),
        (head("500 Oh"), "garbage"),
        (b"nonsense\r\n\r\n".to_vec(), "garbage"),
        (b"".to_vec(), "closed_early"),
        ([b"HTTP/1.1 200 OK\r\n\r\n", &*whole].concat(), "garbage"),
        (with(b"\x01"), "closed_early"),
        (with(&encode_manifest_prefix(&good)[..20]), "closed_early"),
        (with(&u32::MAX.to_le_bytes()), "garbage"),
        (with(&encode_manifest_prefix(b"no manifest")), "garbage"),
        (with(&whole[..whole.len() - 1]), "closed_early"),
        (with(&whole), "hit"),
    ] {
        let text =
            String::from_utf8_lossy(&raw_response[..raw_response.len().min(60)]).into_owned();
        let peer = ScriptedServer::start(move |_, mut stream| {
            let raw_response = raw_response.clone();
            async move {
                read_head(&mut stream).await;
                stream.write_all(&raw_response).await.unwrap();
            }
        })
        .await;
        let reported = match fetch(&peer).await {
            Err(error) => error.label(),
            Ok(object) => collect_pieces(object.pieces)
                .await
                .1
                .map_or("hit", |error| error.label()),
        };
        assert_eq!(reported, label, "{text:?}");
    }
    let closed_url = ScriptedServer::refusing().await;
    let addr = closed_url.strip_prefix("http://").unwrap();
    let error = client()
        .fetch_object(&id("edge-2"), addr, Key(7), &HeaderMap::new(), ALL)
        .await
        .unwrap_err();
    assert_eq!(error.label(), "connect");
    let error = client()
        .fetch_object(
            &id("edge-2"),
            "not an address",
            Key(7),
            &HeaderMap::new(),
            ALL,
        )
        .await;
    assert_eq!(error.unwrap_err().label(), "connect");
}

#[tokio::test]
async fn unresponsive_peer_times_out() {
    let (body, manifest) = object(100);
    let whole = [&*encode_manifest_prefix(&manifest.encode().unwrap()), &body].concat();
    let head = b"HTTP/1.1 200 OK\r\nage: 1\r\n\r\n";
    let silent_after = |raw_response: Vec<u8>| async move {
        let peer = ScriptedServer::start(move |_, mut stream| {
            let raw_response = raw_response.clone();
            async move {
                read_head(&mut stream).await;
                stream.write_all(&raw_response).await.unwrap();
                pending::<()>().await;
            }
        })
        .await;
        match fetch(&peer).await {
            Err(error) => Some(error),
            Ok(object) => collect_pieces(object.pieces).await.1,
        }
    };
    let (at_once, in_manifest, in_body) = tokio::join!(
        silent_after(Vec::new()),
        silent_after([head, &whole[..20]].concat()),
        silent_after([head, &whole[..whole.len() - 1]].concat()),
    );
    let timeout = Some(PeerError::Timeout);
    assert_eq!(
        [at_once, in_manifest, in_body],
        [timeout.clone(), timeout, Some(PeerError::Stalled)]
    );
}

#[tokio::test]
async fn retry_after_a_closed_connection_gets_a_new_signature() {
    let nonces: Arc<Mutex<Vec<String>>> = Arc::default();
    let seen = nonces.clone();
    let peer = ScriptedServer::start(move |connection, mut stream| {
        let seen = seen.clone();
        async move {
            let miss = b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n";
            // The first connection serves one response, and closes at the next request.
            for response in 0..2 {
                let head = read_head(&mut stream).await;
                let nonce = head.lines().find(|line| line.starts_with("cdn-nonce"));
                seen.lock().unwrap().extend(nonce.map(str::to_owned));
                if connection == 0 && response == 1 {
                    return;
                }
                stream.write_all(miss).await.unwrap();
            }
        }
    })
    .await;
    let client = client();
    for _ in 0..2 {
        let result = client
            .fetch_object(
                &id("edge-2"),
                &peer.address(),
                Key(7),
                &HeaderMap::new(),
                ALL,
            )
            .await;
        assert_eq!(result.unwrap_err(), PeerError::Miss);
    }
    assert_eq!(peer.connections(), 2);
    let mut nonces = nonces.lock().unwrap().clone();
    nonces.sort();
    nonces.dedup();
    assert_eq!(nonces.len(), 3);
}
