//! The framing, size and digest of responses.

use super::*;

#[tokio::test]
async fn each_body_byte_is_counted_once_regardless_of_chunking() {
    let responses = [
        "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nwhole",
        "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3\r\nin \r\n5\r\nparts\r\n0\r\n\r\n",
        "HTTP/1.1 200 OK\r\n\r\nuntil the end",
    ];
    for (response, bytes) in responses.into_iter().zip([5, 8, 13]) {
        let origin = responding(response).await;
        let fixture = Fixture::new(&[&origin.url()]);
        for request in [get("/"), post("")] {
            assert_eq!(fixture.whole(request).await.unwrap().len(), bytes);
        }
        assert_eq!(
            fixture.events.of(&format!("{bytes} bytes for www")),
            2,
            "{response}"
        );
    }
}

#[tokio::test]
async fn response_keeps_one_framing_header() {
    // RFC 9112 §6.3 says which header determines the body length.
    for (headers, body, length) in [
        ("transfer-encoding: chunked", "2\r\nhi\r\n0\r\n\r\n", None),
        (
            "content-length: 9\r\ntransfer-encoding: chunked",
            "2\r\nhi\r\n0\r\n\r\n",
            None,
        ),
        (
            "transfer-encoding: chunked\r\ntransfer-encoding: Chunked",
            "2\r\nhi\r\n0\r\n\r\n",
            None,
        ),
        ("transfer-encoding: identity", "hi", None),
        (
            "transfer-encoding: identity\r\ncontent-length: 2",
            "hi and more",
            Some("2"),
        ),
        ("content-length: 2", "hi", Some("2")),
        ("content-length: 2, 2", "hi", Some("2")),
        ("content-length: 2\r\ncontent-length: 2", "hi", Some("2")),
    ] {
        let text = format!("HTTP/1.1 200 OK\r\n{headers}\r\n\r\n{body}");
        let origin = responding(Box::leak(text.into_boxed_str())).await;
        let response = Fixture::new(&[&origin.url()]).send(get("/")).await.unwrap();
        let lengths: Vec<_> = response.headers().get_all(CONTENT_LENGTH).iter().collect();
        assert_eq!(lengths, Vec::from_iter(length), "{headers}");
        let whole = response.into_body().collect().await.unwrap().to_bytes();
        assert_eq!(whole, "hi", "{headers}");
    }
}

#[tokio::test]
async fn oversized_response_headers_are_rejected() {
    let long = format!(
        "HTTP/1.1 200 OK\r\nx: {}\r\n\r\n",
        "y".repeat(2 * HEAD_BYTES_MAX)
    );
    let many = format!(
        "HTTP/1.1 200 OK\r\n{}\r\n",
        "x: y\r\n".repeat(HEADER_COUNT_MAX + 1)
    );
    for text in [long, many] {
        let origin = responding(Box::leak(text.into_boxed_str())).await;
        let error = Fixture::new(&[&origin.url()])
            .whole(get("/"))
            .await
            .unwrap_err();
        assert_eq!(error.kind, Fault::TooLarge, "{error}");
    }
}

#[tokio::test]
async fn fragmented_responses_are_reassembled() {
    let origin = ScriptedServer::start(|_, mut stream| async move {
        stream.set_nodelay(true).unwrap();
        for cuts in [&[90][..], &[45, 90], &[10, 44, 90]] {
            read_head(&mut stream).await;
            let message = format!(
                "HTTP/1.1 200 OK\r\ncontent-length: 50\r\n\r\n{}",
                "x".repeat(50)
            );
            let mut from = 0;
            for to in cuts {
                let to = (*to).min(message.len());
                stream
                    .write_all(&message.as_bytes()[from..to])
                    .await
                    .unwrap();
                tokio::task::yield_now().await;
                from = to;
            }
            stream.write_all(&message.as_bytes()[from..]).await.unwrap();
        }
        pending::<()>().await;
    })
    .await;
    let fixture = Fixture::new(&[&origin.url()]);
    for _ in 0..3 {
        assert_eq!(fixture.whole(get("/")).await.unwrap(), "x".repeat(50));
    }
    assert_eq!(origin.connections(), 1);
}

#[tokio::test]
async fn a_chunked_response_after_hints_leaves_the_connection_usable() {
    let origin = ScriptedServer::start(|_, mut stream| async move {
        loop {
            read_head(&mut stream).await;
            let message = "HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 200 OK\r\n\
                        transfer-encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n";
            if stream.write_all(message.as_bytes()).await.is_err() {
                return;
            }
        }
    })
    .await;
    let fixture = Fixture::new(&[&origin.url()]);
    for _ in 0..5 {
        assert_eq!(fixture.whole(get("/")).await.unwrap(), "hi");
    }
    assert_eq!(origin.connections(), 1);
}

#[tokio::test]
async fn body_with_a_digest_mismatch_never_completes() {
    // The digest headers in these responses are hashes of the body "hello".
    let right = [
        "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\
         repr-digest: sha-256=:LPJNul+wow4m6DsqxbninhsWHlwfp0JecwQzYpOLmCQ=:\r\n\r\nhello",
        "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\
         content-digest: sha-256=:LPJNul+wow4m6DsqxbninhsWHlwfp0JecwQzYpOLmCQ=:\r\n\r\n\
         3\r\nhel\r\n2\r\nlo\r\n0\r\n\r\n",
        "HTTP/1.1 206 Partial Content\r\ncontent-length: 5\r\ncontent-range: bytes 0-4/9\r\n\
         repr-digest: sha-256=:47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU=:\r\n\r\nhello",
    ];
    let wrong = [
        "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\
         repr-digest: sha-256=:47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU=:\r\n\r\nhello",
        "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\
         content-digest: sha-256=:LPJNul+wow4m6DsqxbninhsWHlwfp0JecwQzYpOLmCQ=:\r\n\r\n\
         3\r\nhel\r\n2\r\nl!\r\n0\r\n\r\n",
        "HTTP/1.1 206 Partial Content\r\ncontent-length: 5\r\ncontent-range: bytes 0-4/9\r\n\
         content-digest: sha-256=:47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU=:\r\n\r\nhello",
        "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\
         repr-digest: sha-256=:LPJNul+wow4m6DsqxbninhsWHlwfp0JecwQzYpOLmCQ=:\r\n\r\n",
    ];
    let responses = right.map(|response| (response, true)).into_iter();
    for (text, is_right) in responses.chain(wrong.map(|response| (response, false))) {
        let origin = responding(text).await;
        let fixture = Fixture::new(&[&origin.url()]);
        let body = fixture.whole(get("/")).await;
        let failure = fixture.origins.report(&fixture.site, KEY)[0]
            .trouble
            .clone();
        if is_right {
            assert_eq!(
                (&body.unwrap()[..], failure),
                (&b"hello"[..], None),
                "{text}"
            )
        } else {
            assert_eq!(body.unwrap_err().kind, Fault::DigestMismatch, "{text}");
            assert!(failure.unwrap().contains("sha-256 in "), "{text}");
            assert_eq!(fixture.events.of("origin contradicted"), 1);
        }
    }
}

#[tokio::test]
async fn a_forwarded_body_of_known_length_ends_after_its_trailers() {
    let frames = [
        Frame::data(Bytes::from("body")),
        Frame::trailers(HeaderMap::new()),
    ];
    let mut body = OriginBody::streamed(futures_util::stream::iter(frames.map(Ok)), Some(4));
    assert!(body.frame().await.unwrap().unwrap().is_data());
    assert!(!body.is_end_stream());
    assert!(body.frame().await.unwrap().unwrap().is_trailers());
    assert!(body.frame().await.is_none() && body.is_end_stream());
}
