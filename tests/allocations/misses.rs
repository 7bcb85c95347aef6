//! The allocation budget of a plain miss on the serving thread: fetched over a keep-alive connection, and stored.

use std::{
    io::{BufRead, BufReader, Write},
    net::{TcpListener, TcpStream},
    thread,
};

use cluster::site::Site;
use tokio::runtime;

use super::measurement::{REQUESTS, config, edge, fewest_allocations};

/// Allocations per miss, including one for growing tables. Raising the budget needs a comment that explains why.
const BUDGET: usize = 10;
const BODY_BYTES: usize = 1 << 10;

#[test]
fn a_plain_miss_stays_within_its_allocation_budget() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let origin = format!("http://{}", listener.local_addr().unwrap());
    // The origin runs on separate threads, so its allocations are not counted. They exit with their connections.
    thread::spawn(move || {
        for stream in listener.incoming() {
            thread::spawn(move || serve_connection(stream.unwrap()));
        }
    });
    let runtime = runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let dir = tempfile::tempdir().unwrap();
    let sites = [Site::new("a", &["*"], &[&origin])];
    let (address, _) = edge(&runtime, config(dir.path(), &sites, None));
    let mut count = 0;
    let budget = u64::try_from(BUDGET * REQUESTS).unwrap();
    let fewest = fewest_allocations(&runtime, address, budget, |client| {
        count += 1;
        let request = format!(
            "GET /{count} HTTP/1.1\r\nhost: a.test\r\nuser-agent: a\r\naccept: */*\r\n\r\n"
        );
        let head = client.send(&request, BODY_BYTES);
        assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
        assert!(
            head.contains("fwd=uri-miss; fwd-status=200; stored"),
            "{head}"
        );
    });
    assert!(
        fewest <= budget,
        "allocations in {REQUESTS} misses: {fewest}, budget {budget}"
    );
}

/// Sends the same response to every request on a connection.
fn serve_connection(mut to: TcpStream) {
    to.set_nodelay(true).unwrap();
    let body = "x".repeat(BODY_BYTES);
    let response = format!(
        "HTTP/1.1 200 OK\r\ndate: Mon, 06 Jul 2026 08:00:00 GMT\r\ncontent-type: text/plain\r\n\
         content-length: {BODY_BYTES}\r\ncache-control: max-age=2000000000\r\netag: \"1\"\r\n\
         alt-svc: clear\r\nlink: <https://a.test/api>; rel=\"https://api.w.org/\"\r\n\r\n{body}"
    );
    let mut lines = BufReader::new(to.try_clone().unwrap()).lines();
    while let Some(Ok(line)) = lines.next() {
        if line.is_empty() && to.write_all(response.as_bytes()).is_err() {
            return;
        }
    }
}
