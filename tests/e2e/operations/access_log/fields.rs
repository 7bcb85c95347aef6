//! The content of a log line: every JSON field, and the request and trace IDs that the origin also gets.

use harness::{
    clients::client::{Client, get_h2c, raw},
    doubles::origin::{MockResponse, Origin},
    nodes::cluster::{HOST, Plan},
};
use site::privacy::ClientAddress;

use super::{access, wait_for_lines};
use crate::started;

#[tokio::test(flavor = "multi_thread")]
async fn json_logs_have_every_field_and_escape_text() {
    const TEXT: &str = "=1+1,<b>\"'a'</b>";
    let origin = Origin::start().await.unwrap();
    origin.route("/page", MockResponse::bytes("page").max_age(600));
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("access.log");
    let plan = Plan::standalone(&origin.url());
    let plan = plan.edge_setting("log", "access", access(log.display(), "json"));
    let cluster = started(plan).await;
    let page = "/page?a=b";
    let odd = format!("/{TEXT}");
    for target in [page, &*odd] {
        let request = format!(
            "GET {target} HTTP/1.1\r\nhost: {HOST}\r\nuser-agent: {TEXT}\r\nreferer: {TEXT}\r\nconnection: close\r\n\r\n"
        );
        raw(cluster.edges[0].http, request.as_bytes())
            .await
            .unwrap();
    }
    let lines = wait_for_lines(&log, 2).await;
    let of = |target: &str| {
        let mut read = lines
            .iter()
            .map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
        read.find(|line| line["request_uri"] == target)
            .unwrap_or_else(|| panic!("no {target}: {lines:#?}"))
    };
    // The request is logged whether or not it is rejected.
    of(&odd);
    let line = of(page);
    for (name, value) in [
        ("remote_addr", "127.0.0.1"),
        ("country", ""),
        ("site", "site"),
        ("scheme", "http"),
        ("host", HOST),
        ("request_method", "GET"),
        ("server_protocol", "HTTP/1.1"),
        ("ssl_protocol", ""),
        ("request_completion", "OK"),
        ("outcome", "miss"),
        ("source", "origin"),
        ("http_referer", TEXT),
        ("http_user_agent", TEXT),
        ("hostname", "edge-1"),
    ] {
        assert_eq!(line[name], value, "{name}: {line}");
    }
    assert_eq!([&line["status"], &line["body_bytes_sent"]], [200, 4]);
    let time = |name: &str| line[name].as_f64().unwrap();
    assert!(time("request_time") >= time("first_byte_time"), "{line}");
    let word = |name: &str| line[name].as_str().unwrap();
    assert!(word("time").starts_with("20") && word("time").ends_with('Z'));
    assert_eq!(&word("traceparent")[3..35], word("request_id"));
    assert!(line["detail"].is_string(), "{line}");
    assert_eq!(line.as_object().unwrap().len(), 23, "{line}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_origin_gets_the_id_and_the_trace_that_the_log_has() {
    const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
    let format = "$request_uri $request_id $traceparent $remote_addr";
    // With truncation, requests cannot be forwarded unchanged.
    for (setting, visitor, behind) in [
        (ClientAddress::Full, "127.0.0.1", "203.0.113.9"),
        (ClientAddress::Truncated, "127.0.0.0", "203.0.113.0"),
    ] {
        let origin = Origin::start().await.unwrap();
        origin.route("/page", MockResponse::bytes("page"));
        let dir = tempfile::tempdir().unwrap();
        let to = format!("{}/$site.log", dir.path().display());
        let plan = Plan::standalone(&origin.url())
            .site(|site| site.privacy.client_address = setting)
            .edge_setting("listen", "trusted_proxies", vec!["127.0.0.2"])
            .edge_setting("log", "access", access(to, format));
        let cluster = started(plan).await;
        let edge = &cluster.edges[0];
        let parent = format!("00-{TRACE}-b7ad6b7169203331-01");
        let direct = [127, 0, 0, 1];
        let proxy = [127, 0, 0, 2];
        let given = ("x-request-id", "abc-1");
        for (n, (from, headers, address)) in [
            (direct, vec![], visitor),
            // This header keeps the request off the fast path.
            (direct, vec![("te", "trailers")], visitor),
            (direct, vec![given, ("traceparent", &*parent)], visitor),
            (
                proxy,
                vec![given, ("x-forwarded-for", "203.0.113.9")],
                behind,
            ),
        ]
        .into_iter()
        .enumerate()
        {
            let target = format!("/page?{n}");
            let has_trace = headers.len() == 2 && from == direct;
            let all = [&[("host", HOST)], &headers[..]].concat();
            let client = Client::bound_to(from.into());
            client.get_with(&edge.url(&target), &all).await.unwrap();
            let lines = wait_for_lines(&dir.path().join("site.log"), n + 1).await;
            let words: Vec<_> = lines[n].split(' ').collect();
            let seen = origin.received("/page").pop().unwrap();
            let [id, trace] =
                ["x-request-id", "traceparent"].map(|name| seen.header(name).unwrap());
            assert_eq!(words, [&*target, id, trace, address]);
            assert_eq!(id == "abc-1", from == proxy, "{id}");
            assert_eq!(trace.contains(TRACE), has_trace, "{trace}");
        }
        // A rejected request is logged under no site, but the site's privacy settings still apply to its visitor.
        let refused = format!("GET /page#a HTTP/1.1\r\nhost: {HOST}\r\n\r\n");
        raw(edge.http, refused.as_bytes()).await.unwrap();
        let log = dir.path().join("NONE.log");
        let lines = wait_for_lines(&log, 1).await;
        assert!(lines[0].ends_with(&format!(" {visitor}")), "{lines:?}");
        // If the headers cannot be parsed, the host is unknown, so the strictest settings apply.
        let unread = format!("GET /page HTTP/1.1\r\nhost: {HOST}\r\nbad name: x\r\n\r\n");
        raw(edge.http, unread.as_bytes()).await.unwrap();
        let lines = wait_for_lines(&log, 2).await;
        assert!(lines[1].ends_with(&format!(" {visitor}")), "{lines:?}");
        // Unknown hosts have no privacy settings.
        let elsewhere = [("host", "elsewhere.test")];
        edge.get_with("/", &elsewhere).await.unwrap();
        let lines = wait_for_lines(&log, 3).await;
        assert!(lines[2].ends_with(" 127.0.0.1"), "{lines:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nginx_variables_for_sizes_upstreams_cookies_and_response_headers() {
    let origin = Origin::start().await.unwrap();
    origin.route("/page", MockResponse::bytes("page").max_age(600));
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("access.log");
    let format = "$request_length $bytes_sent $cookie_b $sent_http_cache_control $upstream_addr \
                  $upstream_response_time";
    let plan = Plan::standalone(&origin.url());
    let cluster = started(plan.edge_setting("log", "access", access(log.display(), format))).await;
    // A miss, a hit, and a hit that `TE` keeps off the fast path.
    for (n, (more, upstream)) in [("", "origin"), ("", "-"), ("te: trailers\r\n", "-")]
        .into_iter()
        .enumerate()
    {
        let request = format!(
            "GET /page HTTP/1.1\r\nhost: {HOST}\r\ncookie: ab=1; b=2\r\n{more}connection: close\r\n\r\n"
        );
        let response = raw(cluster.edges[0].http, request.as_bytes())
            .await
            .unwrap();
        let lines = wait_for_lines(&log, n + 1).await;
        let words: Vec<_> = lines[n].split(' ').collect();
        assert_eq!(words[0], request.len().to_string());
        let uncounted = response.len() - words[1].parse::<usize>().unwrap();
        assert!(uncounted <= "connection: close\r\n".len(), "{uncounted}");
        assert_eq!(words[2..5], ["2", "max-age=600", upstream]);
        assert_eq!(words[5].parse::<f64>().is_ok(), n == 0, "{words:?}");
    }
    get_h2c(cluster.edges[0].http, HOST, "/page").await.unwrap();
    let lines = wait_for_lines(&log, 4).await;
    assert!(lines[3].ends_with(" - max-age=600 - -"), "{lines:?}");
}
