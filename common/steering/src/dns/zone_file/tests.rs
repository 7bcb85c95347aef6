use proptest::prelude::*;

use super::*;

fn read(text: &str) -> Result<String, String> {
    let zone = Zone {
        name: "a.test".to_owned(),
        ..Zone::default()
    };
    let line = |record: &ZoneRecord| {
        let rtype = Rtype::from(record.kind);
        let value = value(record).unwrap();
        format!("{} {} {rtype} {value}", record.name, record.ttl)
    };
    Ok(Vec::from_iter(parse(text, &zone)?.iter().map(line)).join("\n"))
}

#[test]
fn the_forms_of_providers_and_of_bind_are_read() {
    #[rustfmt::skip]
    let cases = [
        ("a.test\t3600\tIN\tSOA\tx.ns.cloudflare.com. y. 1 2 3 4 5\na.test. 1 IN A 192.0.2.1", "a.test 300 A 192.0.2.1"),
        ("@ 1 A 192.0.2.1\n@ 1 A 192.0.2.1\n@ NS old.test.", "a.test 1 A 192.0.2.1"),
        ("$TTL 1H30M\n@ SOA ns me ( 1 ; serial\n 1d 2h 4w 1h )\n  in mx 10 Mail", "a.test 5400 MX 10 mail.a.test"),
        ("$ORIGIN a.test\nWWW IN 60 CNAME @", "www.a.test 60 CNAME a.test"),
        ("$ORIGIN .\nb.a.test MX 1 c.test\n$ORIGIN b.a.test.\nc AAAA ::1", "b.a.test 3600 MX 1 c.test\nc.b.a.test 3600 AAAA ::1"),
        ("\\052.a.test. A 192.0.2.1", "*.a.test 3600 A 192.0.2.1"),
        ("@ ALIAS b.test.", "a.test 3600 CNAME b.test"),
        ("@ TXT (\"v=DKIM1; (p)=\"\n \"Ab\"\"\\\"\\059\"); comment", "a.test 3600 TXT \"v=DKIM1; (p)=Ab\\\";\""),
        ("@ TXT \"é\"", "a.test 3600 TXT \"\\195\\169\""),
        ("@ TXT \"\"\n@ TXT MS=1 ; comment", "a.test 3600 TXT \"\"\na.test 3600 TXT \"MS=1\""),
        ("@ CAA 0 issuewild \";\"", "a.test 3600 CAA 0 issuewild \";\""),
        ("_sip._tcp SRV 1 2 5060 sip", "_sip._tcp.a.test 3600 SRV 1 2 5060 sip.a.test"),
        ("_sip._tls.@ SRV 1 1 443 sip.b.test.", "_sip._tls.a.test 3600 SRV 1 1 443 sip.b.test"),
        ("@ MX 1 mail.eu\nmail.eu A 192.0.2.1", "a.test 3600 MX 1 mail.eu.a.test\nmail.eu.a.test 3600 A 192.0.2.1"),
        ("$ORIGIN .\n@ NS REPLACE&ME$WITH^YOUR@NAMESERVER.\na.test. 1 IN A 192.0.2.1 Array", "a.test 300 A 192.0.2.1"),
        ("b HTTPS 1 c alpn=\"h3,h2\"", "b.a.test 3600 HTTPS 1 c.a.test. alpn=h3,h2"),
        ("b CLASS1 TYPE256 \\# 5 0001000161", "b.a.test 3600 URI \\# 5 00 01 00 01 61"),
    ];
    for (text, expected) in cases {
        assert_eq!(read(text).as_deref(), Ok(expected), "{text}");
    }
    let key = format!("TXT \"{}\"", "k".repeat(600));
    assert_eq!(read(&format!("@ {key}")), Ok(format!("a.test 3600 {key}")));
}

#[test]
fn an_ambiguous_or_invalid_file_is_refused_with_the_cause() {
    let many: String = (0..20_000).map(|n| format!("h{n} TXT a\n")).collect();
    for (text, expected) in [
        ("; nothing\n@ NS old.test.", "no records"),
        ("\nb.test. A 192.0.2.1", "line 2: b.test is outside"),
        ("www.a.test A 192.0.2.1", "end a full name with a dot"),
        ("@ MX 1 mail.a.test", "end a full name with a dot"),
        ("@ TXT v=spf1 -all", "double quotes"),
        ("@ TXT v=DMARC1;p=reject", "double quotes"),
        ("@ TXT “a”", "double quotes"),
        ("@ TXT \"v=spf1\u{a0}-all\"", "no-break space"),
        ("@ TXT \"a", "quote is not closed"),
        ("@ TXT ( \"a\"\nb A 192.0.2.1", "line 1: a parenthesis"),
        ("@ A 192.0.2", "invalid A value"),
        ("@ A \\# 1 00", "invalid"),
        ("@ MX mail", "invalid MX value"),
        ("@ MX 1 b..test.", "valid"),
        (" www A 192.0.2.1", "without indentation"),
        ("@ 1x A 192.0.2.1", "invalid TTL"),
        ("$INCLUDE other", "directives"),
        ("b CNAME c\nb CNAME d", "more CNAME data"),
        ("imap CNAME imap.other.net", "imap.other.net on line 1"),
        (
            "b ALIAS c.test.\nb MX 1 d.test.",
            "line 1: b.a.test has an alias and an MX record",
        ),
        ("b 60 AWS ALIAS A lb.test. Z1 false", "alias of Route 53"),
        ("@ LOC 1 N 2 E 3m", "unknownformat"),
        (&many, "20000 records"),
    ] {
        let error = read(text).unwrap_err();
        assert!(error.contains(expected), "{text:.40}: {error}");
    }
}

#[test]
fn a_file_that_was_cut_off_is_told_from_one_that_was_edited() {
    let zone = |text: &str| {
        let mut zone = Zone {
            name: "a.test".to_owned(),
            ..Zone::default()
        };
        zone.records = parse(text, &zone).unwrap();
        zone
    };
    let before = zone("@ A 192.0.2.15\n@ MX 1 mail.b.test.\n");
    for (text, is_cut) in [
        ("@ A 192.0.2.15", true),
        ("@ A 192.0.2.15\n@ MX 1 mai", true),
        ("@ MX 1 mail.b.test.\n@ A 192.0.2.1", true),
        ("@ A 192.0.2.16\n@ MX 1 other.b.test.", false),
        (
            "@ 60 A 192.0.2.15\n@ MX 1 mail.b.test.\nb A 192.0.2.1",
            false,
        ),
    ] {
        assert_eq!(cut_record(&zone(text), &before).is_some(), is_cut, "{text}");
    }
}

#[test]
fn a_name_server_inside_the_zone_needs_an_address() {
    let error = load(Some("a.test"), &["ns.a.test".to_owned()], None).unwrap_err();
    assert!(error.to_string().contains("`ns.a.test. A ADDRESS`"));
}

proptest! {
    #[test]
    fn no_line_panics(text in r#"(@|b| ) (A|MX|TXT|CAA|SRV|HTTPS|TLSA|DS|NAPTR)( [0-9a=.,;@é#"()\\]{0,6}){0,6}"#) {
        if let Ok(records) = read(&text) {
            prop_assert_eq!(records.lines().count(), 1);
        }
    }
}
