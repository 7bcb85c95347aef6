use std::net::Ipv4Addr;

use serve::visitor::Scheme;

use super::*;

const FORWARD: &str = "copy = ['Remote-User']\nsign_in = '/in'";
const CROWDSEC: &str = "protocol = 'crowdsec'";

fn headers(lines: &[(&'static str, &'static str)]) -> HeaderMap {
    let header = |&(name, value): &(_, &'static str)| {
        (
            HeaderName::from_static(name),
            HeaderValue::from_static(value),
        )
    };
    lines.iter().map(header).collect()
}

fn with_subject<T>(sent: &[(&'static str, &'static str)], act: impl FnOnce(Subject<'_>) -> T) -> T {
    act(Subject {
        visitor: &Visitor::new(
            Ipv4Addr::new(192, 0, 2, 7).into(),
            Scheme::Https,
            "A.example.:8443",
        ),
        host: "a.example:8443",
        method: &Method::PUT,
        target: "/a?b",
        version: Version::HTTP_2,
        headers: &headers(sent),
    })
}

#[test]
fn a_visitor_cannot_speak_for_the_edge() {
    let sent = [
        ("cookie", "a=b"),
        ("x-forwarded-uri", "/public"),
        ("x_forwarded_for", "10.0.0.1"),
        ("x-crowdsec-appsec-ip", "10.0.0.1"),
        ("x-original-url", "/public"),
        ("x-real-ip", "10.0.0.1"),
        ("connection", "x-forwarded-uri, x-crowdsec-appsec-ip"),
        ("proxy-authorization", "Basic YTox"),
        ("content-length", "900"),
        ("expect", "100-continue"),
        ("if-none-match", "*"),
        ("user-agent", "curl"),
    ];
    let request = with_subject(&sent, |subject| subject.forward_request().unwrap());
    let expected = [
        ("x-forwarded-method", "PUT"),
        ("x-forwarded-proto", "https"),
        ("x-forwarded-host", "a.example:8443"),
        ("x-forwarded-uri", "/a?b"),
        ("x-forwarded-for", "192.0.2.7"),
        ("x-real-ip", "192.0.2.7"),
        ("proxy-authorization", "Basic YTox"),
        ("cookie", "a=b"),
        ("user-agent", "curl"),
    ];
    assert_eq!(
        (request.method(), request.headers()),
        (&Method::GET, &headers(&expected))
    );

    let request = with_subject(&sent, |subject| {
        subject.crowdsec_request("key", "body".into()).unwrap()
    });
    let expected = [
        ("x-crowdsec-appsec-ip", "192.0.2.7"),
        ("x-crowdsec-appsec-uri", "/a?b"),
        ("x-crowdsec-appsec-host", "a.example:8443"),
        ("x-crowdsec-appsec-verb", "PUT"),
        ("x-crowdsec-appsec-api-key", "key"),
        ("x-crowdsec-appsec-http-version", "20"),
        ("x-crowdsec-appsec-user-agent", "curl"),
        ("content-length", "4"),
        ("cookie", "a=b"),
        ("x-original-url", "/public"),
        ("x-real-ip", "10.0.0.1"),
        ("if-none-match", "*"),
        ("user-agent", "curl"),
    ];
    assert_eq!(
        (request.method(), request.headers()),
        (&Method::POST, &headers(&expected))
    );
}

#[test]
fn only_a_clear_permission_lets_a_request_pass() {
    let page = "<p>Sign in</p>".repeat(20);
    let html = ("content-type", "text/html");
    let user = ("remote-user", "ann");
    #[rustfmt::skip]
    let cases: &[(_, _, &[_], Option<&str>, _)] = &[
        (FORWARD, 202, &[user, ("remote-admin", "1")], Some(""), "allow with 1"),
        (FORWARD, 200, &[], None, "allow with 0"),
        (FORWARD, 200, &[html], Some("ok"), "allow with 0"),
        (FORWARD, 200, &[html, user], Some(&page), "allow with 1"),
        (FORWARD, 200, &[html], Some(&page), "NoDecision"),
        (FORWARD, 200, &[html], None, "NoDecision"),
        ("service = 'http://a/check'", 200, &[html], Some(&page), "allow with 0"),
        ("service = 'http://a/check'", 200, &[html, ("set-cookie", "a=; Path=/; Max-Age=0")], Some(&page), "403 with 280 bytes"),
        ("service = 'http://a/check'", 200, &[("set-cookie", "a=; Max-Age=0")], Some(""), "allow with 0"),
        ("service = 'http://a/'", 200, &[html], Some(&page), "NoDecision"),
        (CROWDSEC, 200, &[html], Some(&page), "NoDecision"),
        (FORWARD, 101, &[], Some(""), "NoDecision"),
        (FORWARD, 303, &[], Some("go"), "303 with 2 bytes"),
        (FORWARD, 401, &[], Some("no"), "302 with 0 bytes"),
        ("", 401, &[], Some("no"), "401 with 2 bytes"),
        (FORWARD, 403, &[user], None, "403 with 0 bytes"),
        (FORWARD, 500, &[user], Some(""), "ServerError"),
        (CROWDSEC, 200, &[], Some(r#"{"action":"allow"}"#), "allow with 0"),
        (CROWDSEC, 403, &[], Some(r#"{"action":"ban","http_status":403}"#), "Ban"),
        (CROWDSEC, 403, &[], Some(r#"{"action" : "captcha"}"#), "Challenge"),
        (CROWDSEC, 403, &[], Some(r#"{"action":"challenge"}"#), "Challenge"),
        (CROWDSEC, 403, &[], Some("[]"), "Ban"),
        (CROWDSEC, 403, &[], None, "Ban"),
        (CROWDSEC, 431, &[], Some(""), "Ban"),
        (CROWDSEC, 401, &[], Some("null"), "WrongKey"),
        (CROWDSEC, 204, &[], Some(""), "NoDecision"),
        (CROWDSEC, 404, &[], Some(""), "NoDecision"),
        (CROWDSEC, 500, &[], Some("null"), "ServerError"),
    ];
    for &(keys, status, lines, body, expected) in cases {
        let rule = toml::from_str(&format!("action = 'check'\n{keys}")).unwrap();
        let mut response = Response::new(body.map(|text| Bytes::from(text.to_owned())));
        *response.status_mut() = StatusCode::from_u16(status).unwrap();
        *response.headers_mut() = headers(lines);
        let found = match with_subject(&[("accept", "text/html")], |subject| {
            subject.decision(&rule, response)
        }) {
            Ok(Decision::Allow(identity)) => format!("allow with {}", identity.len()),
            Ok(Decision::Respond(own)) => {
                format!("{} with {} bytes", own.status().as_u16(), own.body().len())
            }
            Ok(other) => format!("{other:?}"),
            Err((fault, _)) => format!("{fault:?}"),
        };
        assert_eq!(found, expected, "{keys} {status} {lines:?}");
    }
}

#[test]
fn the_firewall_gets_a_target_that_it_can_parse() {
    for (target, expected) in [
        ("/a%20b//c?q=100%", "/a%20b//c?q=100%"),
        ("/100%?q", "/100%25?q"),
        ("/%zz%4%41", "/%25zz%254%41"),
        ("///a:b/c", "/a:b/c"),
        ("*", "*"),
    ] {
        assert_eq!(parsable(target), expected);
    }
}
