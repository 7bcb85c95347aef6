//! Sessions over pipes, on a paused clock.

use std::{collections::BTreeMap, io, net::Ipv4Addr, sync::Arc, time::Duration};

use crypto::tunnel::{TunnelSecret, TunnelToken};
use futures_util::{FutureExt as _, future::pending};
use runtime::{
    net::BoxStream,
    receive_window::{WINDOW_MIN, WindowBudget},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex},
    sync::{mpsc, watch},
    task::AbortHandle,
    time::sleep,
};

use crate::{
    Confirmation, TunnelRefusal, Tunnels,
    handshake::{self, Introduction},
    service::{self, Dial},
};

const BINDING: [u8; 32] = [7; 32];

/// Returns an edge with the tunnel `home`, and its token.
fn edge() -> (Tunnels, TunnelToken) {
    let tunnels = Tunnels::new(&"edge".parse().unwrap(), WindowBudget::new(64 << 20));
    let name = "home".to_owned();
    let secret = TunnelSecret::generate();
    tunnels.set(&BTreeMap::from([(name.clone(), secret)]));
    (tunnels, TunnelToken::new(name, secret, []))
}

/// Performs the handshake, and returns the connector's end.
async fn introduce(
    tunnels: &Tunnels,
    token: &TunnelToken,
    binding: [u8; 32],
) -> io::Result<BoxStream> {
    let (near, far) = duplex(64 << 10);
    let mut near: BoxStream = Box::new(near);
    let accepting = tunnels.accept(Box::new(far), BINDING, Ipv4Addr::LOCALHOST.into());
    let ((), introduced) =
        tokio::join!(accepting, handshake::introduce(&mut near, token, &binding));
    introduced.map(|()| near)
}

/// Starts a connector, and returns the connections that its origin gets.
async fn connect(tunnels: &Tunnels, token: &TunnelToken) -> mpsc::Receiver<DuplexStream> {
    let (accept, accepted) = mpsc::channel(100);
    let dial: Dial = Arc::new(move |_| {
        let (near, far) = duplex(64 << 10);
        let sent = accept
            .try_send(far)
            .map_err(|_| TunnelRefusal::Refused.because("closed"));
        async move { sent.map(|()| (Box::new(near) as BoxStream).into()) }.boxed()
    });
    let stream = introduce(tunnels, token, BINDING).await.unwrap();
    runtime::spawn(service::serve(
        stream,
        dial,
        WindowBudget::default(),
        watch::Sender::default(),
        pending(),
    ));
    accepted
}

async fn dial(tunnels: &Tunnels) -> Result<BoxStream, TunnelRefusal> {
    let dialled = tunnels.dial("home", "localhost:80", Confirmation::Required);
    dialled.await.map_err(|error| error.refusal)
}

#[tokio::test(start_paused = true)]
async fn a_half_close_passes_in_both_directions() {
    let (tunnels, token) = edge();
    let mut accepted = connect(&tunnels, &token).await;
    for edge_closes_first in [true, false] {
        let mut first = dial(&tunnels).await.unwrap();
        let mut second: BoxStream = Box::new(accepted.recv().await.unwrap());
        if !edge_closes_first {
            std::mem::swap(&mut first, &mut second);
        }
        first.write_all(b"question").await.unwrap();
        first.shutdown().await.unwrap();
        let mut text = String::new();
        second.read_to_string(&mut text).await.unwrap();
        second.write_all(b", answer").await.unwrap();
        second.shutdown().await.unwrap();
        first.read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "question, answer");
    }
}

#[tokio::test(start_paused = true)]
async fn paused_downloads_buffer_one_window_and_block_no_other_stream() {
    let (tunnels, token) = edge();
    let mut accepted = connect(&tunnels, &token).await;
    let mut paused = Vec::new();
    for _ in 0..3 {
        let stream = dial(&tunnels).await.unwrap();
        let mut origin = accepted.recv().await.unwrap();
        let mut sent = 0;
        let pause = Duration::from_secs(1);
        while let Ok(count) = tokio::time::timeout(pause, origin.write(&[0; 16 << 10])).await {
            sent += count.unwrap();
            assert!(sent < 2 * WINDOW_MIN as usize);
        }
        assert!(sent >= WINDOW_MIN as usize);
        paused.push((stream, origin));
    }
    let mut stream = dial(&tunnels).await.unwrap();
    accepted.recv().await.unwrap().write_u8(7).await.unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), 7);
}

#[tokio::test(start_paused = true)]
async fn both_ends_detect_silence_within_ten_seconds() {
    let (tunnels, token) = edge();
    let _silent = introduce(&tunnels, &token, BINDING).await.unwrap();
    assert_eq!(tunnels.connected(), ["home"]);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(dial(&tunnels).await.err(), Some(TunnelRefusal::NoConnector));

    let (near, mut silent) = duplex(64 << 10);
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    silent.write_all(preface).await.unwrap();
    let dial: Dial = Arc::new(|_| pending().boxed());
    let serving = service::serve(
        Box::new(near),
        dial,
        WindowBudget::default(),
        watch::Sender::default(),
        pending(),
    );
    let ended = tokio::time::timeout(Duration::from_secs(10), serving).await;
    assert!(ended.unwrap().unwrap_err().to_string().contains("no reply"));
}

#[tokio::test(start_paused = true)]
async fn a_session_lives_while_bytes_arrive_however_late_its_pings_are() {
    let (tunnels, token) = edge();
    let line = introduce(&tunnels, &token, BINDING).await.unwrap();
    let (modem, connector) = duplex(64 << 10);
    runtime::spawn(async move {
        let (mut from_edge, mut to_edge) = tokio::io::split(line);
        let (mut from_home, mut to_home) = tokio::io::split(modem);
        let uplink = async {
            let mut bytes = [0; 4 << 10];
            while let Ok(count @ 1..) = from_home.read(&mut bytes).await {
                to_edge.write_all(&bytes[..count]).await?;
                sleep(Duration::from_secs(2)).await;
            }
            Ok(())
        };
        tokio::try_join!(uplink, tokio::io::copy(&mut from_edge, &mut to_home))
    });
    let dial: Dial = Arc::new(|_| {
        let endless = tokio::io::join(tokio::io::repeat(0), tokio::io::sink());
        async { Ok((Box::new(endless) as BoxStream).into()) }.boxed()
    });
    let windows = WindowBudget::default();
    let serving = service::serve(
        Box::new(connector),
        dial,
        windows,
        watch::Sender::default(),
        pending(),
    );
    let downloading = async {
        let mut download = self::dial(&tunnels).await.unwrap();
        download.read_exact(&mut vec![0; 1 << 20]).await.unwrap();
    };
    tokio::select! {
        ended = serving => panic!("{ended:?}"),
        () = downloading => assert!(tunnels.round_trip("home") > Duration::from_secs(10)),
    }
}

#[tokio::test(start_paused = true)]
async fn connectors_share_the_load_and_one_without_an_origin_is_skipped() {
    let (tunnels, token) = edge();
    let mut origins = [
        connect(&tunnels, &token).await,
        connect(&tunnels, &token).await,
    ];
    let mut open = Vec::new();
    for _ in 0..10 {
        open.push(dial(&tunnels).await.unwrap());
    }
    assert_eq!(origins.each_ref().map(|accepted| accepted.len()), [5, 5]);
    origins[0].close();
    for _ in 0..10 {
        open.push(dial(&tunnels).await.unwrap());
    }
    origins[1].close();
    assert_eq!(dial(&tunnels).await.err(), Some(TunnelRefusal::Refused));
}

#[tokio::test(start_paused = true)]
async fn a_proof_holds_only_for_its_secret_and_its_connection() {
    let (tunnels, token) = edge();
    let secret = TunnelSecret::generate();
    let forged = TunnelToken {
        secret,
        ..token.clone()
    };
    for (token, binding) in [(&forged, BINDING), (&token, [8; 32])] {
        let error = introduce(&tunnels, token, binding).await.err().unwrap();
        assert!(error.to_string().contains("rejects the token"), "{error}");
    }
    assert_eq!(dial(&tunnels).await.err(), Some(TunnelRefusal::WrongToken));

    // A server that accepts every connector does not get to reach the origin.
    let (near, far) = duplex(1 << 10);
    let mut near: BoxStream = Box::new(near);
    let mut far: BoxStream = Box::new(far);
    let posing = async {
        let claim = Introduction::read(&mut far, BINDING).await.unwrap();
        claim.reply(&mut far, Ok(secret)).await.unwrap();
    };
    let ((), introduced) = tokio::join!(posing, handshake::introduce(&mut near, &token, &BINDING));
    assert!(introduced.unwrap_err().to_string().contains("cannot prove"));
}

/// Gives `tunnels` a session through `lender`, and returns the task that serves it.
async fn borrow(tunnels: &Tunnels, lender: &Tunnels) -> AbortHandle {
    let (near, far) = duplex(64 << 10);
    let lending = tokio::spawn(lender.clone().lend("home".to_owned(), Box::new(far)));
    let peer = "lender".parse().unwrap();
    tunnels
        .borrow("home".to_owned(), Box::new(near), peer)
        .await;
    lending.abort_handle()
}

#[tokio::test(start_paused = true)]
async fn a_request_waits_briefly_for_another_session_when_the_connector_is_lost() {
    // The request comes before the edge has noticed the failure, or after.
    for delay in [None, Some(Duration::from_millis(10))] {
        let (tunnels, token) = edge();
        // Past the wait after a start.
        sleep(Duration::from_secs(60)).await;
        drop(introduce(&tunnels, &token, BINDING).await.unwrap());
        if let Some(delay) = delay {
            sleep(delay).await;
        }
        let replacing = async {
            sleep(Duration::from_millis(500)).await;
            connect(&tunnels, &token).await
        };
        let (dialled, _accepted) = tokio::join!(dial(&tunnels), replacing);
        assert_eq!(dialled.err(), None, "{delay:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_waits_briefly_for_another_peer_when_its_lender_fails() {
    let (lender, token) = edge();
    let _accepted = connect(&lender, &token).await;
    let (tunnels, _) = edge();
    // Past the wait after a start.
    sleep(Duration::from_secs(60)).await;
    let mut lending = borrow(&tunnels, &lender).await;
    // The request comes before the edge has noticed the failure, or after.
    for delay in [None, Some(Duration::from_millis(10))] {
        dial(&tunnels).await.unwrap();
        lending.abort();
        if let Some(delay) = delay {
            sleep(delay).await;
        }
        let replacing = async {
            sleep(Duration::from_millis(500)).await;
            borrow(&tunnels, &lender).await
        };
        let (dialled, next) = tokio::join!(dial(&tunnels), replacing);
        assert_eq!(dialled.err(), None, "{delay:?}");
        lending = next;
    }

    lending.abort();
    assert_eq!(dial(&tunnels).await.err(), Some(TunnelRefusal::NoConnector));
    let later = dial(&tunnels).now_or_never();
    assert_eq!(
        later.map(Result::err),
        Some(Some(TunnelRefusal::NoConnector))
    );
}
