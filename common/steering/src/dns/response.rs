//! Builds the response to a DNS query. Pure.

use std::{mem, net::IpAddr, sync::Arc};

use domain::{
    base::{
        CharStr, Message, MessageBuilder, Name, Rtype, StaticCompressor, Ttl,
        iana::{Class, OptRcode, OptionCode},
        message_builder::{AdditionalBuilder, AnswerBuilder, PushError, RecordSectionBuilder},
        opt::UnknownOptData,
    },
    rdata::{A, Aaaa, Hinfo},
};

use super::{
    query::{Edns, Query, SCOPE_AT},
    records::{Lookup, RecordSet, Records},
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
pub enum DnsOutcome {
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

impl DnsOutcome {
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
struct Answer<'a> {
    records: &'a Records,
    /// The CNAME records that lead to `found`.
    aliases: Vec<&'a RecordSet>,
    found: Lookup<'a>,
    /// The edges, if `found` calls for them.
    choice: Option<Choice>,
}

/// Replaces `response` with the response to `message` from the resolver `from`. Leaves it empty if there is none.
pub fn respond(
    authority: Option<&Authority>,
    message: &[u8],
    from: IpAddr,
    transport: Transport,
    response: &mut Vec<u8>,
) -> DnsOutcome {
    response.clear();
    let Some(message) = Message::from_octets(message)
        .ok()
        .filter(|message| !message.header().qr())
    else {
        return DnsOutcome::Dropped;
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
        return DnsOutcome::Limited;
    }
    write(response, false);
    let bytes_max = match (transport, query.edns) {
        (Transport::Tcp, _) => u16::MAX,
        (_, Some(edns)) => edns.payload_bytes.clamp(PLAIN_BYTES_MAX, EDNS_BYTES_MAX),
        (_, None) => PLAIN_BYTES_MAX,
    };
    if response.len() > usize::from(bytes_max) {
        write(response, true);
        return DnsOutcome::Truncated;
    }
    match found {
        Ok(answer) if matches!(answer.found, Lookup::Empty | Lookup::Missing) => DnsOutcome::Empty,
        Ok(_) => DnsOutcome::Answered,
        Err(OptRcode::REFUSED) => DnsOutcome::Refused,
        Err(OptRcode::SERVFAIL) => DnsOutcome::NotReady,
        Err(_) => DnsOutcome::Invalid,
    }
}

fn find<'a>(
    authority: Option<&'a Authority>,
    query: &Query<'_>,
    from: IpAddr,
) -> Result<Answer<'a>, OptRcode> {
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
    let (aliases, mut found) = records.resolve(&name, rtype);
    let mut choice = None;
    if matches!(found, Lookup::Edges) {
        if table.is_empty() {
            return Err(OptRcode::SERVFAIL);
        }
        let subnet = query.edns.and_then(|edns| edns.subnet);
        choice = table.choose(rtype == Rtype::AAAA, subnet, from);
        if choice.is_none() {
            found = Lookup::Empty;
        }
    }
    Ok(Answer {
        records,
        aliases,
        found,
        choice,
    })
}

fn write(
    buffer: Vec<u8>,
    message: Message<&[u8]>,
    query: &Query<'_>,
    found: &Result<Answer<'_>, OptRcode>,
    is_truncated: bool,
) -> Result<Vec<u8>, PushError> {
    let (rcode, is_authoritative) = match found.as_ref().map(|answer| &answer.found) {
        Ok(Lookup::Missing) => (OptRcode::NXDOMAIN, true),
        Ok(found) => (OptRcode::NOERROR, !matches!(found, Lookup::Referral(..))),
        Err(rcode) => (*rcode, false),
    };
    let Ok(mut builder) = MessageBuilder::from_target(StaticCompressor::new(buffer));
    let asked = message.header();
    let header = builder.header_mut();
    header.set_id(asked.id());
    header.set_qr(true);
    header.set_opcode(asked.opcode());
    header.set_aa(is_authoritative);
    header.set_tc(is_truncated);
    header.set_rd(asked.rd());
    header.set_cd(asked.cd());
    header.set_rcode(rcode.rcode());
    let mut builder = builder.question();
    if let Some(question) = &query.question {
        builder.push(question)?;
    }
    let mut additional = match (found, &query.question) {
        (Ok(answer), Some(question)) if !is_truncated => {
            write_records(builder.answer(), question.qname().for_slice(), answer)?
        }
        _ => builder.additional(),
    };
    if let Some(edns) = query.edns {
        let choice = found
            .as_ref()
            .ok()
            .and_then(|answer| answer.choice.as_ref());
        let scope = choice.map_or(0, |choice| choice.scope);
        write_edns(&mut additional, edns, rcode, scope)?;
    }
    Ok(additional.finish().into_target())
}

fn write_records<'a>(
    mut section: AnswerBuilder<Buffer>,
    mut name: &'a Name<[u8]>,
    answer: &Answer<'a>,
) -> Result<AdditionalBuilder<Buffer>, PushError> {
    let records = answer.records;
    for alias in &answer.aliases {
        write_set(&mut section, name, alias)?;
        name = name_of(alias.data[0].data())?;
    }
    match answer.found {
        Lookup::Edges => {
            for address in answer.choice.iter().flat_map(|choice| &choice.addresses) {
                match *address {
                    IpAddr::V4(address) => section.push((name, ADDRESS_TTL, A::new(address)))?,
                    IpAddr::V6(address) => section.push((name, ADDRESS_TTL, Aaaa::new(address)))?,
                }
            }
        }
        Lookup::Soa => section.push((name, DELEGATION_TTL, &records.soa))?,
        Lookup::NameServers => {
            for server in &records.name_servers {
                section.push((name, DELEGATION_TTL, server))?;
            }
            let names = records
                .name_servers
                .iter()
                .map(|ns| ns.nsdname().as_slice());
            return write_glue(section.additional(), records, names);
        }
        Lookup::Set(set) | Lookup::Alias(set) => write_set(&mut section, name, set)?,
        Lookup::Referral(subdomain, servers) => {
            let mut authority = section.authority();
            write_set(&mut authority, name_of(subdomain)?, servers)?;
            let names = servers.data.iter().map(|ns| ns.data().as_slice());
            return write_glue(authority.additional(), records, names);
        }
        Lookup::Any => {
            let text =
                |text: &'static [u8]| CharStr::from_octets(text).expect("the texts are short");
            section.push((name, ADDRESS_TTL, Hinfo::new(text(b"RFC8482"), text(b""))))?;
        }
        Lookup::Empty | Lookup::Missing => {
            let mut authority = section.authority();
            authority.push((&records.apex, ADDRESS_TTL, &records.soa))?;
            return Ok(authority.additional());
        }
    }
    Ok(section.additional())
}

fn write_glue<'a>(
    mut section: AdditionalBuilder<Buffer>,
    records: &Records,
    servers: impl Iterator<Item = &'a [u8]>,
) -> Result<AdditionalBuilder<Buffer>, PushError> {
    for server in servers {
        for set in records.glue(server) {
            write_set(&mut section, name_of(server)?, set)?;
        }
    }
    Ok(section)
}

fn write_set(
    section: &mut impl RecordSectionBuilder<Buffer>,
    name: &Name<[u8]>,
    set: &RecordSet,
) -> Result<(), PushError> {
    set.data
        .iter()
        .try_for_each(|data| section.push((name, set.ttl, data)))
}

/// Returns the name in a record's data, which was validated when the zone file was read.
fn name_of(data: &[u8]) -> Result<&Name<[u8]>, PushError> {
    Name::from_slice(data).map_err(|_| PushError::ShortBuf)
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
