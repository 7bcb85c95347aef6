use std::time::Duration;

use cache::Source;
use serve::{connection::protocol::Protocol, visitor::Scheme};

use super::*;
use crate::telemetry::records::draft::FIELDS_MAX;

fn record() -> Record<'static> {
    Record {
        visitor: Some([203, 0, 113, 9].into()),
        scheme: Scheme::Https,
        protocol: Protocol::Http2,
        tls: Some("TLSv1.3"),
        host: "shop.test",
        method: "GET",
        target: "/a?b=c&d",
        referer: b"https://www.test/",
        agent: b"Mozilla/5.0 (X11)",
        id: "0af7651916cd43dd8448eb211c80319c",
        completion: Completion {
            // Thursday, 24 December 2026, 06:45:01.042
            ended_ms: 1_798_094_701_042,
            duration: Duration::from_millis(1_234),
            first_byte_time: Duration::from_micros(5_999),
            site: "shop",
            status: 200,
            bytes: 5_120,
            is_truncated: false,
            is_broken: false,
            outcome: RequestOutcome::Hit,
            source: Source::Memory,
            detail: "",
            country: Some("DE"),
        },
    }
}

fn line(format: &str, record: &Record<'_>) -> String {
    let format = Format::parse(format).unwrap().with_hostname("edge-1");
    let draft = Draft::default();
    let mut second = Second::default();
    let mut line = Vec::new();
    format.write(record, &draft, &mut second, &mut line);
    String::from_utf8(line).unwrap()
}

#[test]
fn the_combined_format_matches_apache_and_nginx() {
    let expected = "203.0.113.9 - - [24/Dec/2026:06:45:01 +0000] \"GET /a?b=c&d HTTP/2.0\" 200 5120 \
                    \"https://www.test/\" \"Mozilla/5.0 (X11)\"";
    assert_eq!(line("combined", &record()), expected);
    assert_eq!(line("Combined", &record()), expected);
    let bare = Record {
        visitor: Some("2001:db8::1".parse().unwrap()),
        protocol: Protocol::Http10,
        referer: b"",
        agent: b"",
        ..record()
    };
    let expected = "2001:db8::1 - - [24/Dec/2026:06:45:01 +0000] \"GET /a?b=c&d HTTP/1.0\" 200 5120 \"-\" \"-\"";
    assert_eq!(line("combined", &bare), expected);
    let unread = Record {
        method: "",
        target: "",
        visitor: None,
        completion: Completion {
            status: 400,
            ..record().completion
        },
        ..record()
    };
    assert!(line("combined", &unread).starts_with("- - - [24/Dec/2026:06:45:01 +0000] \"-\" 400 "));
}

#[test]
fn each_variable_has_its_value() {
    for (template, expected) in [
        (
            "$time_iso8601 $time_utc",
            "2026-12-24T06:45:01+00:00 2026-12-24T06:45:01.042Z",
        ),
        (
            "$msec $request_time $first_byte_time",
            "1798094701.042 1.234 0.005",
        ),
        (
            "$request_method ${uri}x$args $query_string",
            "GET /axb=c&d b=c&d",
        ),
        (
            "$request_uri on $host, $scheme",
            "/a?b=c&d on shop.test, https",
        ),
        ("$server_protocol/$ssl_protocol", "HTTP/2.0/TLSv1.3"),
        ("$document_uri", "/a"),
        (
            "$site $server_name $hostname $country",
            "shop shop edge-1 DE",
        ),
        (
            "$upstream_cache_status $outcome $source $detail",
            "HIT hit memory -",
        ),
        (
            "$request_completion $remote_user $request_id",
            "OK - 0af7651916cd43dd8448eb211c80319c",
        ),
        ("$http_x_real_ip", "-"),
    ] {
        assert_eq!(line(template, &record()), expected, "{template}");
    }
    let cut = Record {
        target: "*",
        completion: Completion {
            is_truncated: true,
            outcome: RequestOutcome::Aborted,
            ..record().completion
        },
        ..record()
    };
    let expected = "- - * -";
    assert_eq!(
        line(
            "$request_completion $upstream_cache_status $uri $args",
            &cut
        ),
        expected
    );
}

#[test]
fn an_invalid_format_is_rejected_with_a_hint() {
    let many = (0..=FIELDS_MAX)
        .map(|n| format!("$http_x_{n}"))
        .collect::<String>();
    for (format, expected) in [
        ("", "\"combined\""),
        ("common", "contains no variable"),
        ("%h %l %u", "$remote_addr"),
        ("$status\n$host", "write it on one line"),
        ("$cookie_", "$cookie_NAME"),
        ("$ssl_server_name", "write $host"),
        ("$uri$is_args$args", "write $request_uri"),
        ("$connection_requests", "remove it"),
        ("$sattus", "$status"),
        ("$", "$status"),
        ("$http_", "$http_NAME"),
        (&many, "too many"),
        (&many, "remove $http_x_8"),
        // All unknown variables are reported together, each once.
        (
            "$sattus $upstream_status $tiem $sattus",
            "$upstream_status is not supported: write $status; $sattus, $tiem are not supported: write",
        ),
    ] {
        let error = Format::parse(format).unwrap_err();
        assert!(error.contains(expected), "{format}: {error}");
    }
    let same = "$http_x_a ".repeat(FIELDS_MAX + 1);
    assert_eq!(Format::parse(&same).unwrap().fields(), ["x-a"]);
}

/// Whatever a visitor sends, it cannot terminate a line or a quoted string early.
#[test]
fn visitors_cannot_forge_a_line() {
    let nasty = "\" 200 5\r\n10.0.0.1 - - \\\" <b>=1+1\t\u{2028}é\u{1f600}\0";
    let latin = b"caf\xe9\"\n";
    let forged = Record {
        target: nasty,
        agent: nasty.as_bytes(),
        referer: latin,
        ..record()
    };
    let combined = line("combined", &forged);
    assert!(
        combined.bytes().all(|b| matches!(b, b' '..=b'~')),
        "{combined}"
    );
    assert_eq!(combined.matches('"').count(), 6, "{combined}");
    assert!(combined.contains("\"caf\\xE9\\x22\\x0A\""), "{combined}");
    assert!(
        combined.contains("\\x22 200 5\\x0D\\x0A10.0.0.1"),
        "{combined}"
    );

    let json = line("json", &forged);
    assert!(json.bytes().all(|b| matches!(b, b' '..=b'~')), "{json}");
    let read: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(read["request_uri"], nasty);
    assert_eq!(read["http_user_agent"], nasty);
    assert_eq!(read["http_referer"], "café\"\n");
    assert_eq!(read["status"], 200);
    assert_eq!(read["request_time"], 1.234);

    // Without quotes, a space would end a value.
    let refused = Record {
        host: "a.test 200",
        method: "",
        target: "x 404 5",
        ..record()
    };
    let words = line("$host $uri $status", &refused);
    assert_eq!(words, "a.test\\x20200 x\\x20404\\x205 200");

    let own = line(
        "{\"agent\": \"$http_user_agent\", \"user\": \"$remote_user\"}",
        &forged,
    );
    let read: serde_json::Value = serde_json::from_str(&own).unwrap();
    assert_eq!(read["agent"], nasty);
    assert_eq!(read["user"], "");
}

#[test]
fn a_syslog_message_has_a_header() {
    let format = Format::parse("$status")
        .unwrap()
        .for_syslog()
        .with_hostname("edge-1");
    let draft = Draft::default();
    let mut second = Second::default();
    let mut line = Vec::new();
    format.write(&record(), &draft, &mut second, &mut line);
    let process = std::process::id();
    let expected =
        format!("<190>1 2026-12-24T06:45:01.042Z edge-1 edge-node {process} access - 200");
    assert_eq!(String::from_utf8(line).unwrap(), expected);
}
