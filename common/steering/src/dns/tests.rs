use std::sync::Arc;

use domain::base::{Message, Rtype, iana::OptRcode};
use proptest::{collection::vec, prelude::*};
use wire::Zone;

use super::{
    records::Records,
    response::{Authority, DnsOutcome, Transport, respond},
};
use crate::table::{
    Inputs, Table,
    tests::{atlas, edges},
};

fn authority(challenges: usize) -> Authority {
    let mut zone = Zone::from_config(Some("cdn.test"), &["a.test".to_owned()])
        .unwrap()
        .unwrap();
    zone.challenges.extend(
        (0..challenges).map(|count| (format!("{}www.test", "*.".repeat(count)), "v".repeat(43))),
    );
    let records = Records::new(
        &zone,
        ["a.b.cdn.test", "*.w.cdn.test", "www.test"].into_iter(),
    )
    .unwrap();
    let inputs = Inputs {
        edges: edges(&[(50.0, 8.0)]),
        ..Inputs::default()
    };
    Authority {
        records: Arc::new(records),
        table: Arc::new(Table::new(atlas(), inputs)),
    }
}

/// Builds a query with one OPT record for each list of options.
fn query(name: &str, rtype: Rtype, opts: &[&[u8]]) -> Vec<u8> {
    let mut query = vec![0, 7, 0, 0, 0, 1, 0, 0, 0, 0, 0, opts.len() as u8];
    query.extend(
        name.split('.')
            .flat_map(|label| [&[label.len() as u8], label.as_bytes()].concat()),
    );
    query.extend([0, 0, rtype.to_int() as u8, 0, 1]);
    for options in opts {
        query.extend(
            [
                &[0, 0, 41, 16, 0, 0, 0, 0, 0, 0, options.len() as u8],
                *options,
            ]
            .concat(),
        );
    }
    query
}

fn ask(authority: Option<&Authority>, query: &[u8], transport: Transport) -> (DnsOutcome, Vec<u8>) {
    let mut response = Vec::new();
    (
        respond(
            authority,
            query,
            [20, 0, 0, 1].into(),
            transport,
            &mut response,
        ),
        response,
    )
}

#[test]
fn only_the_apex_and_the_hosts_of_sites_have_addresses() {
    let authority = authority(0);
    for (name, expected) in [
        ("cdn.test", DnsOutcome::Answered),
        ("A.b.CDN.test", DnsOutcome::Answered),
        ("x.y.w.cdn.test", DnsOutcome::Answered),
        ("b.cdn.test", DnsOutcome::Empty),
        ("w.cdn.test", DnsOutcome::Empty),
        ("_acme-challenge.w.cdn.test", DnsOutcome::Empty),
        ("www.test", DnsOutcome::Refused),
        ("xcdn.test", DnsOutcome::Refused),
        ("x\u{3}cdn.test", DnsOutcome::Refused),
    ] {
        assert_eq!(
            ask(
                Some(&authority),
                &query(name, Rtype::A, &[]),
                Transport::Udp
            )
            .0,
            expected,
            "{name}"
        );
    }
    assert_eq!(
        ask(None, &query("cdn.test", Rtype::TXT, &[]), Transport::Udp).0,
        DnsOutcome::NotReady
    );
}

#[test]
fn a_zone_file_is_served_as_written_except_for_the_addresses_of_hosts() {
    let file = "@ A 192.0.2.80\n@ MX 1 mail\n@ HTTPS 1 . ipv4hint=192.0.2.80\nns A 192.0.2.53\nwww CNAME old.test.
mail A 192.0.2.25\nsmtp CNAME Mail\nftp CNAME @\nout CNAME old.test.\nloop CNAME loop\ngone CNAME nothing
k._domainkey TXT k\n*.any A 192.0.2.9\nown.any TXT a\n*.w A 192.0.2.80\nown.w A 192.0.2.9\ncdn NS ns
sub NS ns.sub\nsub DS 1 13 2 00\nns.sub A 192.0.2.54\n_acme-challenge CNAME old.test.";
    let mut zone = Zone::from_config(Some("a.test"), &["ns.a.test".to_owned()])
        .unwrap()
        .unwrap();
    zone.records = super::zone_file::parse(file, &zone).unwrap();
    zone.challenges.insert("a.test".to_owned(), "v".to_owned());
    let mut authority = authority(0);
    let edge = authority.table.edges()[0].addresses[0].to_string();
    let hosts = [
        "a.test",
        "www.a.test",
        "x.y.a.test",
        "*.w.a.test",
        "ns.a.test",
    ];
    authority.records = Arc::new(Records::new(&zone, hosts.into_iter()).unwrap());
    for (name, rtype, expected) in [
        ("", Rtype::A, "NOERROR edge"),
        ("", Rtype::MX, "NOERROR 1 mail.a.test."),
        ("", Rtype::HTTPS, "NOERROR"),
        ("", Rtype::NS, "NOERROR ns.a.test. 192.0.2.53"),
        ("ns.", Rtype::A, "NOERROR 192.0.2.53"),
        ("www.", Rtype::A, "NOERROR edge"),
        ("www.", Rtype::TXT, "NOERROR"),
        ("SMTP.", Rtype::A, "NOERROR Mail.a.test. 192.0.2.25"),
        ("ftp.", Rtype::A, "NOERROR a.test. edge"),
        ("out.", Rtype::A, "NOERROR old.test."),
        ("loop.", Rtype::A, "NOERROR loop.a.test."),
        ("gone.", Rtype::A, "NXDOMAIN nothing.a.test."),
        ("_domainkey.", Rtype::A, "NOERROR"),
        ("y.", Rtype::A, "NOERROR"),
        ("other.", Rtype::A, "NXDOMAIN"),
        ("x.y.any.", Rtype::A, "NOERROR 192.0.2.9"),
        ("own.any.", Rtype::A, "NOERROR"),
        ("x.own.any.", Rtype::A, "NXDOMAIN"),
        ("x.w.", Rtype::A, "NOERROR edge"),
        ("own.w.", Rtype::A, "NOERROR 192.0.2.9"),
        ("cdn.", Rtype::A, "NOERROR edge"),
        ("skerry.", Rtype::A, "NOERROR edge"),
        ("x.sub.", Rtype::A, "referral ns.sub.a.test. 192.0.2.54"),
        ("sub.", Rtype::DS, "NOERROR 1 13 2 00"),
        ("_acme-challenge.", Rtype::TXT, "NOERROR \"v\""),
    ] {
        let query = query(&format!("{name}a.test"), rtype, &[]);
        let response =
            Message::from_octets(ask(Some(&authority), &query, Transport::Udp).1).unwrap();
        let mut found = vec![if response.header().aa() {
            response.header().rcode().to_string()
        } else {
            "referral".to_owned()
        }];
        let records = response.iter().map(|record| record.unwrap().0);
        for record in records.filter(|record| record.rtype() != Rtype::SOA) {
            let record = record
                .to_any_record::<domain::rdata::AllRecordData<_, _>>()
                .unwrap();
            found.push(record.data().to_string().replace(&edge, "edge"));
        }
        found.dedup();
        assert_eq!(found.join(" "), expected, "{name} {rtype}");
    }
    let without_site = Records::new(&zone, [].into_iter()).unwrap();
    assert!(!without_site.is_steered("a.test"));
}

#[test]
fn malformed_client_subnets_get_formerr() {
    let authority = authority(0);
    let valid = [0, 8, 0, 7, 0, 1, 24, 0, 20, 1, 2];
    let cases: [(&[&[u8]], _); 10] = [
        (&[&valid], OptRcode::NOERROR),
        (&[&[0, 8, 0, 4, 0, 0, 0, 0]], OptRcode::NOERROR),
        (&[&[0, 8, 0, 7, 0, 1, 23, 0, 20, 1, 3]], OptRcode::FORMERR),
        (&[&[0, 8, 0, 6, 0, 1, 24, 0, 20, 1]], OptRcode::FORMERR),
        (
            &[&[0, 8, 0, 9, 0, 1, 33, 0, 20, 1, 2, 3, 0]],
            OptRcode::FORMERR,
        ),
        (&[&[0, 8, 0, 7, 0, 3, 24, 0, 20, 1, 2]], OptRcode::FORMERR),
        (&[&[0, 8, 0, 7, 0, 1, 24, 8, 20, 1, 2]], OptRcode::FORMERR),
        (&[&[0, 8, 0, 9, 0, 1]], OptRcode::FORMERR),
        (&[&[valid, valid].concat()], OptRcode::FORMERR),
        (&[&valid, &[]], OptRcode::FORMERR),
    ];
    for (opts, rcode) in cases {
        let (_, response) = ask(
            Some(&authority),
            &query("cdn.test", Rtype::A, opts),
            Transport::Udp,
        );
        assert_eq!(
            Message::from_octets(response).unwrap().opt_rcode(),
            rcode,
            "{opts:?}"
        );
    }
}

#[test]
fn large_responses_are_truncated_over_udp_only() {
    for (values, has_edns, transport, fits) in [
        (8, false, Transport::Udp, true),
        (9, false, Transport::Udp, false),
        (20, true, Transport::Udp, true),
        (22, true, Transport::Udp, false),
        (40, false, Transport::Tcp, true),
        (1, true, Transport::UdpOverLimit, false),
    ] {
        let query = query(
            "www.test.acme.cdn.test",
            Rtype::TXT,
            if has_edns { &[&[]] } else { &[] },
        );
        let response =
            Message::from_octets(ask(Some(&authority(values)), &query, transport).1).unwrap();
        let expected = if fits { (false, values) } else { (true, 0) };
        assert_eq!(
            (
                response.header().tc(),
                response.header_counts().ancount().into()
            ),
            expected,
            "{values}"
        );
        assert_eq!(response.opt().is_some(), has_edns);
    }
}

proptest! {
    #[test]
    fn mutated_queries_get_valid_responses_and_responses_are_dropped(changes in vec((0..48_usize, any::<u8>()), 0..4), length in 0..120_usize) {
        let authority = authority(1);
        let mut query = query("cdn.test", Rtype::A, &[&[0, 8, 0, 7, 0, 1, 24, 0, 20, 1, 2]]);
        changes.into_iter().for_each(|(at, byte)| query[at] = byte);
        query.truncate(length);
        let (outcome, response) = ask(Some(&authority), &query, Transport::Udp);
        prop_assert_eq!(outcome == DnsOutcome::Dropped, query.len() < 12 || query[2] >= 128);
        if outcome != DnsOutcome::Dropped {
            prop_assert_eq!(&response[..2], &query[..2]);
            prop_assert!(Message::from_slice(&response).unwrap().iter().all(|record| record.is_ok()));
            prop_assert_eq!(ask(Some(&authority), &response, Transport::Udp).0, DnsOutcome::Dropped);
        }
    }
}
