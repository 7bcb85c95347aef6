use std::sync::Arc;

use cluster::wire::Zone;
use domain::base::{Message, Rtype, iana::OptRcode};
use proptest::{collection::vec, prelude::*};

use super::{
    records::Records,
    response::{Authority, Outcome, Transport, respond},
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

fn ask(authority: Option<&Authority>, query: &[u8], transport: Transport) -> (Outcome, Vec<u8>) {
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
        ("cdn.test", Outcome::Answered),
        ("A.b.CDN.test", Outcome::Answered),
        ("x.y.w.cdn.test", Outcome::Answered),
        ("b.cdn.test", Outcome::Empty),
        ("w.cdn.test", Outcome::Empty),
        ("_acme-challenge.w.cdn.test", Outcome::Empty),
        ("www.test", Outcome::Refused),
        ("xcdn.test", Outcome::Refused),
        ("x\u{3}cdn.test", Outcome::Refused),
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
        Outcome::NotReady
    );
}

#[test]
fn malformed_client_subnets_get_formerr() {
    let (authority, valid) = (authority(0), [0, 8, 0, 7, 0, 1, 24, 0, 20, 1, 2]);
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
        prop_assert_eq!(outcome == Outcome::Dropped, query.len() < 12 || query[2] >= 128);
        if outcome != Outcome::Dropped {
            prop_assert_eq!(&response[..2], &query[..2]);
            prop_assert!(Message::from_slice(&response).unwrap().iter().all(|record| record.is_ok()));
            prop_assert_eq!(ask(Some(&authority), &response, Transport::Udp).0, Outcome::Dropped);
        }
    }
}
