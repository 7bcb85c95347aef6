//! Parses a DNS query in place. The work is bounded by the message's length. Pure.

use std::net::IpAddr;

use domain::{
    base::{
        Message, Name, Question, Rtype,
        iana::{Class, Opcode, OptRcode, OptionCode},
        name::ParsedName,
        opt::{ClientSubnet, Opt, OptRecord, UnknownOptData},
    },
    dep::octseq::Parser,
};

const HEADER_BYTES: usize = 12;
/// Maximum number of records after the question: a SOA record for IXFR, the OPT record, and a signature.
const RECORDS_MAX: u32 = 3;
/// Position of the scope in a client subnet option.
pub(super) const SCOPE_AT: usize = 3;

/// The parts of a query that are valid.
#[derive(Default)]
pub(super) struct Query<'a> {
    pub question: Option<Question<Name<&'a [u8]>>>,
    pub edns: Option<Edns<'a>>,
}

/// The OPT record of a query.
#[derive(Clone, Copy)]
pub(super) struct Edns<'a> {
    pub payload_bytes: u16,
    pub dnssec_ok: bool,
    /// The client subnet option as received.
    pub subnet_option: Option<&'a [u8]>,
    /// The client subnet, unless its length is 0.
    pub subnet: Option<IpAddr>,
}

impl<'a> Query<'a> {
    /// Reads a message into `self`. The error is the response code; the parts read until then belong in the response.
    pub(super) fn read(&mut self, message: Message<&'a [u8]>) -> Result<(), OptRcode> {
        let sections = self.read_sections(message);
        match message.header().opcode() {
            Opcode::QUERY => sections,
            _ => Err(OptRcode::NOTIMP),
        }
    }

    fn read_sections(&mut self, message: Message<&'a [u8]>) -> Result<(), OptRcode> {
        let counts = message.header_counts();
        let bytes = message.into_octets();
        if counts.qdcount() != 1 {
            return Err(OptRcode::FORMERR);
        }
        let mut parser = Parser::from_ref(bytes);
        parser.seek(HEADER_BYTES).map_err(malformed)?;
        // Unlike `ParsedName`, this type refuses compression, which the first name of a message cannot use.
        let name = Name::parse(&mut parser).map_err(malformed)?;
        let rtype = Rtype::parse(&mut parser);
        let class = Class::parse(&mut parser);
        self.question = Some(Question::new(
            name,
            rtype.map_err(malformed)?,
            class.map_err(malformed)?,
        ));
        let records = u32::from(counts.nscount()) + u32::from(counts.arcount());
        if counts.ancount() != 0 || records > RECORDS_MAX {
            return Err(OptRcode::FORMERR);
        }
        for _ in 0..records {
            let record = domain::base::ParsedRecord::parse(&mut parser).map_err(malformed)?;
            if let Some(opt) = record.into_record::<Opt<&[u8]>>().map_err(malformed)? {
                let owner: &ParsedName<_> = opt.owner();
                if self.edns.is_some() || !owner.is_root() {
                    return Err(OptRcode::FORMERR);
                }
                self.read_edns(&OptRecord::from_record(opt))?;
            }
        }
        Ok(())
    }

    fn read_edns(&mut self, opt: &OptRecord<&'a [u8]>) -> Result<(), OptRcode> {
        let edns = self.edns.insert(Edns {
            payload_bytes: opt.udp_payload_size(),
            dnssec_ok: opt.dnssec_ok(),
            subnet_option: None,
            subnet: None,
        });
        if opt.version() != 0 {
            return Err(OptRcode::BADVERS);
        }
        // `client_subnet()` would hide a malformed option.
        for option in opt.opt().iter::<UnknownOptData<&[u8]>>() {
            let option = option.map_err(malformed)?;
            if option.code() == OptionCode::CLIENT_SUBNET {
                let bytes: &'a [u8] = option.data();
                if edns.subnet_option.take().is_some() {
                    return Err(OptRcode::FORMERR);
                }
                edns.subnet = subnet(bytes)?;
                edns.subnet_option = Some(bytes);
            }
        }
        Ok(())
    }
}

/// Parses a client subnet option (RFC 7871 §6).
fn subnet(option: &[u8]) -> Result<Option<IpAddr>, OptRcode> {
    // Some clients opt out with the address family 0.
    if option == [0; 4] {
        return Ok(None);
    }
    let subnet = ClientSubnet::parse(&mut Parser::from_ref(&option)).map_err(malformed)?;
    match subnet.scope_prefix_len() {
        0 => Ok((subnet.source_prefix_len() > 0).then(|| subnet.addr())),
        _ => Err(OptRcode::FORMERR),
    }
}

fn malformed<E>(_: E) -> OptRcode {
    OptRcode::FORMERR
}
