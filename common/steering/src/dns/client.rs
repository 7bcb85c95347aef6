//! A DNS client for checking an owner's records. The system's resolver library returns only addresses.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

pub use domain::base::Rtype;
use domain::{
    base::{Message, MessageBuilder, Name, iana::Rcode},
    rdata::AllRecordData,
};
use runtime::{
    net::{Net, SystemNet},
    timer::TimeLimit,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

/// The port of DNS.
pub const PORT: u16 = 53;
/// Timeout for one query.
const TIMEOUT: TimeLimit = TimeLimit::from_millis(1500);
/// Maximum size of a UDP response: queries have no EDNS.
const DATAGRAM_BYTES_MAX: usize = 512;
/// Maximum number of resolvers that are tried, as in the C library.
const RESOLVERS_MAX: usize = 3;

/// The values of a name's records of one type. Names are in lower case, without the final dot.
pub type Values = BTreeSet<String>;

/// The transport of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// UDP, and TCP if the response is truncated.
    Udp,
    /// TCP.
    Tcp,
}

/// The recursive resolvers to query, in order.
#[derive(Clone, Debug)]
pub struct Resolver(Vec<SocketAddr>);

impl Resolver {
    /// Uses one resolver.
    pub fn at(address: SocketAddr) -> Self {
        Self(vec![address])
    }

    /// Uses the resolvers in the text of `/etc/resolv.conf`.
    pub fn from_conf(text: &str) -> Self {
        let addresses = text
            .lines()
            .filter_map(|line| line.strip_prefix("nameserver")?.split_whitespace().next());
        let addresses =
            addresses.filter_map(|address| Some(SocketAddr::new(address.parse().ok()?, PORT)));
        Self(addresses.take(RESOLVERS_MAX).collect())
    }

    /// Looks up a name's own records, without following a CNAME.
    ///
    /// # Errors
    ///
    /// No resolver has a result.
    pub async fn lookup(&self, name: &str, rtype: Rtype) -> io::Result<Values> {
        self.ask(name, rtype)
            .await
            .map(|response| values(&response, Some(name), rtype))
    }

    /// Returns the addresses of a name, following CNAMEs.
    ///
    /// # Errors
    ///
    /// No resolver has a result.
    pub async fn addresses(&self, name: &str) -> io::Result<BTreeSet<IpAddr>> {
        let (v4, v6) = tokio::join!(self.ask(name, Rtype::A), self.ask(name, Rtype::AAAA));
        let mut all = values(&v4?, None, Rtype::A);
        all.extend(
            v6.iter()
                .flat_map(|response| values(response, None, Rtype::AAAA)),
        );
        Ok(all
            .iter()
            .filter_map(|address| address.parse().ok())
            .collect())
    }

    /// Looks up a record at a name server of the zone above `name`. This shows a delegation as the parent has it, and a
    /// new record whose absence the resolver has cached. Falls back to the resolver.
    ///
    /// # Errors
    ///
    /// No resolver has a result.
    pub async fn lookup_at_parent(&self, name: &str, rtype: Rtype) -> io::Result<Values> {
        match tokio::join!(self.ask_parent(name, rtype), self.lookup(name, rtype)) {
            (Some(response), _) => Ok(values(&response, Some(name), rtype)),
            (None, resolved) => resolved,
        }
    }

    /// Returns the addresses that the parent of `zone` has for one of its name servers; `None` if the lookup fails.
    pub async fn glue(&self, zone: &str, server: &str) -> Option<Values> {
        let referral = self.ask_parent(zone, Rtype::NS).await?;
        let all = [Rtype::A, Rtype::AAAA].map(|rtype| values(&referral, Some(server), rtype));
        Some(all.into_iter().flatten().collect())
    }

    async fn ask_parent(&self, name: &str, rtype: Rtype) -> Option<Message<Vec<u8>>> {
        let server = SocketAddr::new(self.parent_server(name).await?, PORT);
        exchange(server, Protocol::Udp, name, rtype, false)
            .await
            .ok()
    }

    async fn parent_server(&self, mut name: &str) -> Option<IpAddr> {
        loop {
            name = name.split_once('.')?.1;
            if let Some(server) = self.lookup(name, Rtype::NS).await.ok()?.first() {
                return self.addresses(server).await.ok()?.pop_first();
            }
        }
    }

    async fn ask(&self, name: &str, rtype: Rtype) -> io::Result<Message<Vec<u8>>> {
        let mut result = Err(io::Error::other("/etc/resolv.conf names no resolver"));
        for resolver in &self.0 {
            result = exchange(*resolver, Protocol::Udp, name, rtype, true).await;
            if result.is_ok() {
                break;
            }
        }
        result
    }
}

/// Queries an authoritative server for a name's own records, including those of a referral.
///
/// # Errors
///
/// The server does not respond, or responds with an error.
pub async fn query(
    server: SocketAddr,
    protocol: Protocol,
    name: &str,
    rtype: Rtype,
) -> io::Result<Values> {
    let response = exchange(server, protocol, name, rtype, false).await?;
    Ok(values(&response, Some(name), rtype))
}

async fn exchange(
    server: SocketAddr,
    protocol: Protocol,
    name: &str,
    rtype: Rtype,
    recurses: bool,
) -> io::Result<Message<Vec<u8>>> {
    let mut builder = MessageBuilder::new_vec().question();
    builder.header_mut().set_id(rand::random());
    builder.header_mut().set_rd(recurses);
    let name = Name::vec_from_str(name).map_err(|error| io::Error::other(error.to_string()))?;
    builder.push((name, rtype)).expect("one question fits");
    let query = builder.into_message();
    let parse = |bytes: Vec<u8>| {
        let response = Message::from_octets(bytes)
            .ok()
            .filter(|response| response.is_answer(&query));
        response.ok_or_else(|| io::Error::other("invalid response"))
    };
    let exchanging = async {
        if protocol == Protocol::Udp {
            let response = parse(over_udp(server, query.as_slice()).await?)?;
            if !response.header().tc() {
                return Ok(response);
            }
        }
        parse(over_tcp(server, query.as_slice()).await?)
    };
    let response = timeout(TIMEOUT.get(), exchanging)
        .await
        .unwrap_or_else(|_| Err(io::Error::other("no response")))?;
    match response.header().rcode() {
        Rcode::NOERROR | Rcode::NXDOMAIN => Ok(response),
        rcode => Err(io::Error::other(format!("the response is {rcode}"))),
    }
}

async fn over_udp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr = if server.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = tokio::net::UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut response = vec![0; DATAGRAM_BYTES_MAX];
    let length = socket.recv(&mut response).await?;
    response.truncate(length);
    Ok(response)
}

async fn over_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = SystemNet.connect(&server.to_string()).await?;
    stream
        .write_all(&[&(query.len() as u16).to_be_bytes(), query].concat())
        .await?;
    let mut response = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut response).await?;
    Ok(response)
}

/// Returns the values of the records with this type, and with this owner if there is one.
fn values(response: &Message<Vec<u8>>, owner: Option<&str>, rtype: Rtype) -> Values {
    let glue = owner.and_then(|_| response.additional().ok());
    let sections = [response.answer().ok(), response.authority().ok(), glue]
        .into_iter()
        .flatten();
    let records = sections.flat_map(|section| {
        section
            .into_records::<AllRecordData<_, _>>()
            .map_while(Result::ok)
    });
    let matching = records.filter(|record| {
        record.rtype() == rtype
            && owner.is_none_or(|owner| record.owner().to_string().eq_ignore_ascii_case(owner))
    });
    matching
        .map(|record| value_text(rtype, record.data()))
        .collect()
}

/// Formats record data so that equal values have equal texts. Providers split long texts in different places.
pub(super) fn value_text(rtype: Rtype, data: &impl ToString) -> String {
    match rtype {
        Rtype::TXT => data.to_string().replace("\" \"", ""),
        _ => data.to_string().trim_end_matches('.').to_ascii_lowercase(),
    }
}
