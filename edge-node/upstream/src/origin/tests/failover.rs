//! Failover to the next origin, and retries on another connection.

use super::*;

#[tokio::test]
async fn the_next_origin_gets_the_whole_body_when_the_first_is_down() {
    let gone = ScriptedServer::refusing().await;
    let up = ScriptedServer::start(|_, mut stream| async move {
        read_head(&mut stream).await;
        let mut body = [0; 5];
        stream.read_exact(&mut body).await.unwrap();
        assert_eq!(&body, b"hello");
        stream
            .write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\nwelcome")
            .await
            .unwrap();
    })
    .await;
    let mut fixture = Fixture::new(&[&gone, &up.url()]);
    backup(&mut fixture, 1);
    assert_eq!(fixture.whole(post("hello")).await.unwrap(), "welcome");
    assert_eq!(fixture.attempts(), 2);
    // For a while, the reachable origin is tried first.
    assert_eq!(fixture.whole(post("hello")).await.unwrap(), "welcome");
    assert_eq!(fixture.attempts(), 3);
}

#[tokio::test]
async fn missing_credentials_of_one_site_do_not_demote_the_origin_for_others() {
    let first = responding("HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nfirst").await;
    let second = responding("HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\nsecond").await;
    let mut fixture = Fixture::new(&[&first.url(), &second.url()]);
    backup(&mut fixture, 1);
    let good = fixture.site.clone();
    fixture.site.name = "broken".into();
    fixture.site.origins[1].url = "http://another.test".into();
    fixture.site.origin_header = Some(OriginHeader {
        name: "x-secret".into(),
        value: None,
        value_file: None,
        sealed_value: None,
    });
    let error = fixture.whole(get("/")).await.unwrap_err();
    assert_eq!(error.kind, Fault::Credentials);
    fixture.site = good;
    assert_eq!(fixture.whole(get("/")).await.unwrap(), "first");
}

#[tokio::test]
async fn unsafe_request_does_not_fail_over_once_sent() {
    let bad = responding("").await;
    let good = responding("HTTP/1.1 200 OK\r\n\r\n").await;
    let mut fixture = Fixture::new(&[&bad.url(), &good.url()]);
    backup(&mut fixture, 1);
    for request in [post("pay"), Request::post("/").body(empty()).unwrap()] {
        let error = fixture.whole(request).await.unwrap_err();
        assert_eq!((error.kind, error.origin), (Fault::ClosedEarly, bad.url()));
    }
    assert_eq!((good.connections(), fixture.attempts()), (0, 2));
}

#[tokio::test]
async fn safe_request_fails_over_when_an_origin_does_not_respond() {
    let silent = ScriptedServer::start(|_, mut stream| async move {
        read_head(&mut stream).await;
        pending::<()>().await;
    })
    .await;
    let good = responding("HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\ngood").await;
    for bad in [
        responding("").await,
        responding("SSH-2.0\r\n\r\n").await,
        silent,
    ] {
        let mut fixture = Fixture::new(&[&bad.url(), &good.url()]);
        fixture.site.first_byte_timeout = Span(Duration::from_millis(200));
        backup(&mut fixture, 1);
        assert_eq!(fixture.whole(get("/")).await.unwrap(), "good");
        // A bad response does not demote the origin, because it accepts connections.
        assert_eq!(fixture.whole(get("/")).await.unwrap(), "good");
        assert_eq!((bad.connections(), fixture.attempts()), (2, 4));
    }
}

#[tokio::test]
async fn a_failover_status_sends_a_safe_request_to_the_next_origin() {
    let busy = responding("HTTP/1.1 503 Busy\r\ncontent-length: 4\r\n\r\nbusy").await;
    let good = responding("HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\ngood").await;
    let mut fixture = Fixture::new(&[&busy.url(), &good.url()]);
    backup(&mut fixture, 1);
    assert_eq!(fixture.whole(get("/")).await.unwrap(), "busy");
    fixture.site.failover = vec![Statuses {
        first: 502,
        last: 504,
    }];
    assert_eq!(fixture.whole(get("/")).await.unwrap(), "good");
    assert_eq!(fixture.whole(post("pay")).await.unwrap(), "busy");
    // If no other origin does better, the client gets the response with the failover status.
    let gone = ScriptedServer::refusing().await;
    let mut fixture = Fixture::new(&[&busy.url(), &gone]);
    backup(&mut fixture, 1);
    fixture.site.failover = vec![Statuses {
        first: 503,
        last: 503,
    }];
    let response = fixture.send(get("/")).await.unwrap();
    assert_eq!(response.status(), 503);
    assert_eq!(
        response.into_body().collect().await.unwrap().to_bytes(),
        "busy"
    );
}

#[tokio::test]
async fn the_first_response_is_used_if_the_next_origin_gives_no_turn() {
    let busy = responding("HTTP/1.1 503 Busy\r\ncontent-length: 4\r\n\r\nbusy").await;
    let good = responding("HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\ngood").await;
    let mut fixture = Fixture::new(&[&busy.url(), &good.url()]);
    backup(&mut fixture, 1);
    fixture.site.origin_workers = Some(1);
    fixture.site.failover = vec!["503".parse().unwrap()];
    let site = Arc::new(SiteOrigins::new(fixture.site.clone().into()));
    let mut applicant = Applicant::new(&site, None).unwrap();
    let mut request = get("/");
    let origins = &fixture.origins;
    let waiting = origins.turn(
        &site,
        &site.origins[1],
        Some(&applicant),
        request.uri(),
        false,
    );
    let _only_turn = waiting.await.unwrap();
    // The channel is closed, so the request waits in no queue.
    applicant.wanted = Some(tokio::sync::watch::channel(()).1);
    request.extensions_mut().insert(applicant);
    assert_eq!(fixture.whole(request).await.unwrap(), "busy");
}

#[tokio::test]
async fn failover_is_limited_by_how_long_the_client_can_wait() {
    let bad: Vec<_> = [(); ORIGINS_TRIED_MAX + 2].map(|()| ()).to_vec();
    let mut origins = Vec::new();
    for () in bad {
        origins.push(responding("").await);
    }
    let urls: Vec<_> = origins.iter().map(ScriptedServer::url).collect();
    let urls: Vec<_> = urls.iter().map(String::as_str).collect();
    let fixture = Fixture::new(&urls);
    fixture.whole(get("/")).await.unwrap_err();
    assert_eq!(fixture.attempts(), ORIGINS_TRIED_MAX);
}

/// Starts an origin that responds to the first request on its first connection, and closes at the second.
async fn closing_at_the_second_request() -> ScriptedServer {
    ScriptedServer::start(|connection, mut stream| async move {
        read_head(&mut stream).await;
        let first = b"HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n";
        stream.write_all(first).await.unwrap();
        stream
            .write_all(connection.to_string().as_bytes())
            .await
            .unwrap();
        read_head(&mut stream).await;
    })
    .await
}

#[tokio::test]
async fn request_is_retried_once_if_a_reused_connection_closes() {
    let origin = closing_at_the_second_request().await;
    let fixture = Fixture::new(&[&origin.url()]);
    assert_eq!(fixture.whole(get("/")).await.unwrap(), "0");
    assert_eq!(fixture.whole(get("/")).await.unwrap(), "1");
    assert_eq!((origin.connections(), fixture.attempts()), (2, 3));
}

#[tokio::test]
async fn closed_idle_connection_loses_no_request() {
    let (closed, mut is_closed) = mpsc::channel(1);
    let origin = ScriptedServer::start(move |connection, mut stream| {
        let closed = closed.clone();
        async move {
            read_head(&mut stream).await;
            let response = format!("HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n{connection}");
            stream.write_all(response.as_bytes()).await.unwrap();
            stream.shutdown().await.unwrap();
            closed.send(()).await.unwrap();
            // Read until the client closes: no further request arrives.
            let mut rest = Vec::new();
            stream.read_to_end(&mut rest).await.unwrap();
            assert!(connection > 0 || rest.is_empty(), "{rest:?}");
        }
    })
    .await;
    let fixture = Fixture::new(&[&origin.url()]);
    assert_eq!(fixture.whole(get("/")).await.unwrap(), "0");
    is_closed.recv().await.unwrap();
    // The POST is not idempotent, but it is sent only once, so RFC 9110 §9.2.2 allows it.
    assert_eq!(fixture.whole(post("pay")).await.unwrap(), "1");
    assert_eq!((origin.connections(), fixture.attempts()), (2, 2));
}

#[tokio::test]
async fn non_repeatable_requests_are_not_retried() {
    for request in [
        post("pay"),
        Request::post("/").body(empty()).unwrap(),
        Request::put("/")
            .body(Full::from("x").map_err(|n| match n {}).boxed_unsync())
            .unwrap(),
    ] {
        let origin = closing_at_the_second_request().await;
        let fixture = Fixture::new(&[&origin.url()]);
        // Leaves an idle connection for the next request.
        let first = Request::get("/").body(empty()).unwrap();
        assert_eq!(fixture.whole(first).await.unwrap(), "0");
        let error = fixture.whole(request).await.unwrap_err();
        assert_eq!(
            (error.kind, origin.connections()),
            (Fault::ClosedEarly, 1),
            "{error}"
        );
    }
}

#[tokio::test]
async fn idle_connection_with_unsolicited_data_or_eof_is_not_reused() {
    for unsolicited in ["HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nevil", ""] {
        let origin = ScriptedServer::start(move |connection, mut stream| async move {
            read_head(&mut stream).await;
            let message = format!("HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n{connection}");
            stream.write_all(message.as_bytes()).await.unwrap();
            stream.flush().await.unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
            stream.write_all(unsolicited.as_bytes()).await.ok();
            if unsolicited.is_empty() {
                return;
            }
            pending::<()>().await;
        })
        .await;
        let fixture = Fixture::new(&[&origin.url()]);
        assert_eq!(fixture.whole(get("/")).await.unwrap(), "0");
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert_eq!(fixture.whole(get("/")).await.unwrap(), "1", "{unsolicited}");
    }
}
