//! Builds the response to a DNS query. Pure.

use std::{mem, net::IpAddr, sync::Arc};

use domain::{
    base::{
        CharStr, Message, MessageBuilder, Name, Rtype, StaticCompressor, Ttl,
        iana::{Class, OptRcode, OptionCode},
        message_builder::{AdditionalBuilder, AnswerBuilder, PushError},
        opt::UnknownOptData,
    },
    rdata::{A, Aaaa, Hinfo},
};

use super::{
    query::{Edns, Query, SCOPE_AT},
    records::Records,
};
use crate::{
    TTL,
    table::{Choice, Table},
};

/// Maximum size of a UDP response with EDNS, which avoids fragmentation, and without.
const EDNS_BYTES_MAX: u16 = 1232;
const PLAIN_BYTES_MAX: u16 = 512;
/// The TTL of the SOA and NS records.
const DELEGATION_TTL: Ttl = Ttl::from_hours(1);
const ADDRESS_TTL: Ttl = Ttl::from_duration_lossy(TTL);

type Buffer = StaticCompressor<Vec<u8>>;

/// The data that queries read.
#[derive(Clone, Debug)]
pub struct Authority {
    /// The names in the zone.
    pub records: Arc<Records>,
    /// The edges for every network.
    pub table: Arc<Table>,
}

/// The way in which a response is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// As a datagram.
    Udp,
    /// As an empty, truncated datagram, which makes a real client retry over TCP.
    UdpOverLimit,
    /// On a connection.
    Tcp,
}

/// The result of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The response has records.
    Answered,
    /// The name has no records of this type.
    Empty,
    /// The response is too large for UDP.
    Truncated,
    /// The name is in another zone, or the query is for a transfer.
    Refused,
    /// The query is malformed or unsupported.
    Invalid,
    /// The zone, the sites or the edges are not known yet.
    NotReady,
    /// The client exceeded the rate limit.
    Limited,
    /// The message is not a query, and gets no response.
    Dropped,
}

impl Outcome {
    /// All outcomes in order, as values of a metric label.
    pub const LABELS: [&str; 8] = [
        "answered",
        "empty",
        "truncated",
        "refused",
        "invalid",
        "not_ready",
        "limited",
        "dropped",
    ];
}

/// The records for a valid query.
enum Answer<'a> {
    Addresses(Choice),
    Soa,
    NameServers,
    AcmeChallenges(&'a [domain::rdata::Txt<Vec<u8>>]),
    /// The minimal response to a query for all types (RFC 8482).
    Any,
    /// The name has no such record. It is never reported as missing, because resolvers that minimise their queries would
    /// then skip the names below it.
    Empty,
}

/// Replaces `response` with the response to `message` from the resolver `from`. Leaves it empty if there is none.
pub fn respond(
    authority: Option<&Authority>,
    message: &[u8],
    from: IpAddr,
    transport: Transport,
    response: &mut Vec<u8>,
) -> Outcome {
    response.clear();
    let Some(message) = Message::from_octets(message)
        .ok()
        .filter(|message| !message.header().qr())
    else {
        return Outcome::Dropped;
    };
    let mut query = Query::default();
    let found = query
        .read(message)
        .and_then(|()| find(authority, &query, from));
    let write = |buffer: &mut Vec<u8>, is_truncated| {
        let written = write(mem::take(buffer), message, &query, &found, is_truncated);
        *buffer = written.unwrap_or_default();
    };
    if transport == Transport::UdpOverLimit {
        write(response, true);
        return Outcome::Limited;
    }
    write(response, false);
    let bytes_max = match (transport, query.edns) {
        (Transport::Tcp, _) => u16::MAX,
        (_, Some(edns)) => edns.payload_bytes.clamp(PLAIN_BYTES_MAX, EDNS_BYTES_MAX),
        (_, None) => PLAIN_BYTES_MAX,
    };
    if response.len() > usize::from(bytes_max) {
        write(response, true);
        return Outcome::Truncated;
    }
    match found {
        Ok((_, Answer::Empty)) => Outcome::Empty,
        Ok(_) => Outcome::Answered,
        Err(OptRcode::REFUSED) => Outcome::Refused,
        Err(OptRcode::SERVFAIL) => Outcome::NotReady,
        Err(_) => Outcome::Invalid,
    }
}

fn find<'a>(
    authority: Option<&'a Authority>,
    query: &Query<'_>,
    from: IpAddr,
) -> Result<(&'a Records, Answer<'a>), OptRcode> {
    let question = query.question.as_ref().ok_or(OptRcode::FORMERR)?;
    let rtype = question.qtype();
    if question.qclass() != Class::IN || matches!(rtype, Rtype::AXFR | Rtype::IXFR) {
        return Err(OptRcode::REFUSED);
    }
    let Authority { records, table } = authority.ok_or(OptRcode::SERVFAIL)?;
    // The length of a label is below 64, so it is never changed like a letter.
    let name = question.qname().as_slice().to_ascii_lowercase();
    if !records.contains(&name) {
        return Err(OptRcode::REFUSED);
    }
    let is_apex = name == records.apex.as_slice();
    let answer = match rtype {
        Rtype::A | Rtype::AAAA if records.is_host(&name) => {
            if table.is_empty() {
                return Err(OptRcode::SERVFAIL);
            }
            let subnet = query.edns.and_then(|edns| edns.subnet);
            table
                .choose(rtype == Rtype::AAAA, subnet, from)
                .map_or(Answer::Empty, Answer::Addresses)
        }
        Rtype::SOA if is_apex => Answer::Soa,
        Rtype::NS if is_apex => Answer::NameServers,
        Rtype::TXT if !records.challenges(&name).is_empty() => {
            Answer::AcmeChallenges(records.challenges(&name))
        }
        Rtype::ANY if records.is_host(&name) || !records.challenges(&name).is_empty() => {
            Answer::Any
        }
        _ => Answer::Empty,
    };
    Ok((records, answer))
}

fn write(
    buffer: Vec<u8>,
    message: Message<&[u8]>,
    query: &Query<'_>,
    found: &Result<(&Records, Answer<'_>), OptRcode>,
    is_truncated: bool,
) -> Result<Vec<u8>, PushError> {
    let rcode = found.as_ref().err().copied().unwrap_or(OptRcode::NOERROR);
    let Ok(mut builder) = MessageBuilder::from_target(StaticCompressor::new(buffer));
    let (asked, header) = (message.header(), builder.header_mut());
    header.set_id(asked.id());
    header.set_qr(true);
    header.set_opcode(asked.opcode());
    header.set_aa(found.is_ok());
    header.set_tc(is_truncated);
    header.set_rd(asked.rd());
    header.set_cd(asked.cd());
    header.set_rcode(rcode.rcode());
    let mut builder = builder.question();
    if let Some(question) = &query.question {
        builder.push(question)?;
    }
    let mut additional = match (found, &query.question) {
        (Ok((records, answer)), Some(question)) if !is_truncated => {
            write_records(builder.answer(), question.qname(), records, answer)?
        }
        _ => builder.additional(),
    };
    if let Some(edns) = query.edns {
        let scope = match found {
            Ok((_, Answer::Addresses(choice))) => choice.scope,
            _ => 0,
        };
        write_edns(&mut additional, edns, rcode, scope)?;
    }
    Ok(additional.finish().into_target())
}

fn write_records(
    mut section: AnswerBuilder<Buffer>,
    name: &Name<&[u8]>,
    records: &Records,
    answer: &Answer<'_>,
) -> Result<AdditionalBuilder<Buffer>, PushError> {
    match answer {
        Answer::Addresses(choice) => {
            for address in &choice.addresses {
                match *address {
                    IpAddr::V4(address) => section.push((name, ADDRESS_TTL, A::new(address)))?,
                    IpAddr::V6(address) => section.push((name, ADDRESS_TTL, Aaaa::new(address)))?,
                }
            }
        }
        Answer::Soa => section.push((name, DELEGATION_TTL, &records.soa))?,
        Answer::NameServers => {
            for server in &records.name_servers {
                section.push((name, DELEGATION_TTL, server))?;
            }
        }
        Answer::AcmeChallenges(values) => {
            for value in *values {
                section.push((name, Ttl::ZERO, value))?;
            }
        }
        Answer::Any => {
            let text =
                |text: &'static [u8]| CharStr::from_octets(text).expect("the texts are short");
            section.push((name, ADDRESS_TTL, Hinfo::new(text(b"RFC8482"), text(b""))))?;
        }
        Answer::Empty => {
            let mut authority = section.authority();
            authority.push((&records.apex, ADDRESS_TTL, &records.soa))?;
            return Ok(authority.additional());
        }
    }
    Ok(section.additional())
}

fn write_edns(
    section: &mut AdditionalBuilder<Buffer>,
    edns: Edns<'_>,
    rcode: OptRcode,
    scope: u8,
) -> Result<(), PushError> {
    section.opt(|opt| {
        opt.set_udp_payload_size(EDNS_BYTES_MAX);
        opt.set_dnssec_ok(edns.dnssec_ok);
        opt.set_rcode(rcode);
        let Some(mut echo) = edns.subnet_option.map(<[u8]>::to_vec) else {
            return Ok(());
        };
        echo[SCOPE_AT] = scope;
        opt.push(
            &UnknownOptData::new(OptionCode::CLIENT_SUBNET, echo)
                .expect("the option came from a message"),
        )
    })
}
