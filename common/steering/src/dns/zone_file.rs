//! Reads the owner's records from a zone file, as DNS providers export it.
//!
//! The `domain` crate parses the data of each record, but not the file. Its reader refuses or misreads what exports
//! contain: TTLs with units, `@` as a target, and long or non-ASCII text.

mod entries;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, net::IpAddr, path::Path};

use domain::{
    base::{
        Name, Rtype,
        iana::Class,
        rdata::{ComposeRecordData, ParseRecordData},
        scan::{Symbol, Symbols},
    },
    dep::octseq::Parser,
    rdata::ZoneRecordData,
    utils::base16,
    zonefile::inplace::{self, Zonefile},
};
use settings::{BadConfig, bad, quantity::Span, require, text};
use wire::{Zone, ZoneRecord};

use self::entries::Entry;
use super::client::{Values, value_text};

const KEY: &str = "dns.zone_file";
/// Maximum size of the file.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// Maximum size of all records as JSON, so that the zone fits into one value of the store.
const RECORDS_BYTES_MAX: usize = 768 << 10;
/// The size of a record as JSON, besides its name and data.
const RECORD_OVERHEAD_BYTES: usize = 52;
/// Maximum size of the records of one name and type as JSON, so that they fit into a response.
const SET_BYTES_MAX: usize = 64 << 10;
/// The TTL of records that have none.
const DEFAULT_TTL_S: u32 = 3600;
/// The TTL that Cloudflare calls "auto", and exports as 1.
const CLOUDFLARE_AUTO_TTL_S: u32 = 300;
/// Texts that only exports from Cloudflare have. The last is the placeholder for name servers in older ones.
const CLOUDFLARE_MARKS: [&str; 3] = ["cf_tags=", "ns.cloudflare.com", "&ME$WITH^YOUR@NAMESERVER"];
/// The types that belong to the previous provider and its keys.
const SKIPPED: [&str; 8] = [
    "SOA",
    "RRSIG",
    "NSEC",
    "NSEC3",
    "NSEC3PARAM",
    "DNSKEY",
    "CDS",
    "CDNSKEY",
];

/// A zone as its configuration has it.
#[derive(Clone, Debug)]
pub struct ConfiguredZone {
    /// The zone.
    pub zone: Zone,
    /// Whether its file ends in the middle of a line, as after a copy that was cut off.
    pub may_be_cut: bool,
}

/// Validates the keys of `[dns]` that describe the zone, and reads its file. Blocks.
///
/// # Errors
///
/// A key or the file is invalid, or a name server inside the zone has no address.
pub fn load(
    name: Option<&str>,
    name_servers: &[String],
    file: Option<&Path>,
) -> Result<Option<ConfiguredZone>, BadConfig> {
    let Some(mut zone) = Zone::from_config(name, name_servers)? else {
        return require(file.is_none(), KEY, "has no effect without dns.zone").map(|()| None);
    };
    let mut may_be_cut = false;
    if let Some(file) = file {
        let in_file = |reason: String| bad(KEY, format!("{}: {reason}", file.display()));
        let text = text::read(file, FILE_BYTES_MAX).map_err(|error| in_file(error.to_string()))?;
        zone.records = parse(&text, &zone).map_err(in_file)?;
        may_be_cut = !text.ends_with('\n');
    }
    for server in zone
        .name_servers
        .iter()
        .filter(|server| zone.contains(server))
    {
        let reason = format!(
            "{server} is inside the zone, so resolvers need its address: add `{server}. A ADDRESS` to the file in \
             {KEY}, or use a name outside {}",
            zone.name
        );
        require(
            !addresses(&zone, server).is_empty(),
            "dns.name_servers",
            reason,
        )?;
    }
    Ok(Some(ConfiguredZone { zone, may_be_cut }))
}

/// Returns a record of the zone `before` that `zone` would lack if its file was cut off: one whose name has no record of
/// its type left, or only the start of its value.
pub fn cut_record<'a>(zone: &Zone, before: &'a Zone) -> Option<&'a ZoneRecord> {
    let apex = format!(".{}", zone.name);
    let kept = BTreeSet::from_iter(&zone.records);
    let mut lost = before
        .records
        .iter()
        .filter(|record| !kept.contains(record));
    lost.find(|record| {
        let old = value(record).unwrap_or_default();
        let now = values(zone, &record.name, record.kind.into());
        let is_start = |new: &String| old.starts_with(new.trim_end_matches(&apex));
        now.is_empty() || !now.contains(&old) && now.iter().any(is_start)
    })
}

/// Returns the addresses that the file has for a name.
pub fn addresses(zone: &Zone, name: &str) -> Vec<IpAddr> {
    let all = [Rtype::A, Rtype::AAAA].map(|rtype| values(zone, name, rtype));
    all.iter().flatten().flat_map(|text| text.parse()).collect()
}

/// Returns the values that the file has for a name and type.
pub fn values(zone: &Zone, name: &str, rtype: Rtype) -> Values {
    let records = zone.records.iter();
    let own = records.filter(|record| record.kind == rtype.to_int() && record.name == name);
    own.filter_map(value).collect()
}

/// Returns a record's data as the [client](super::client) shows it; `None` if it is invalid.
pub fn value(record: &ZoneRecord) -> Option<String> {
    data_text(record.kind.into(), &base16::decode_vec(&record.data).ok()?)
}

pub(super) fn data_text(rtype: Rtype, data: &[u8]) -> Option<String> {
    let mut parser = Parser::from_ref(data);
    let parsed = ZoneRecordData::parse_rdata(rtype, &mut parser).ok()??;
    (parser.remaining() == 0).then(|| value_text(rtype, &parsed))
}

/// Returns the records in the text of a zone file, sorted. Pure.
///
/// # Errors
///
/// The line and the reason.
pub fn parse(text: &str, zone: &Zone) -> Result<Vec<ZoneRecord>, String> {
    let entries =
        entries::split(text).map_err(|(line, reason)| format!("line {line}: {reason}"))?;
    let read = |names| {
        let mut reader = Reader {
            zone,
            names,
            origin: zone.name.clone(),
            last_name: zone.name.clone(),
            default_ttl: None,
            last_ttl: DEFAULT_TTL_S,
            is_from_cloudflare: CLOUDFLARE_MARKS.iter().any(|mark| text.contains(mark)),
        };
        let records = entries.iter().filter_map(|entry| {
            let record = reader.read(entry).transpose()?;
            Some(
                record
                    .map(|record| (entry, record))
                    .map_err(|reason| format!("line {}: {reason}", entry.line)),
            )
        });
        records.collect::<Result<Vec<_>, _>>()
    };
    // The meaning of a target without a final dot depends on the names in the whole file.
    let names = BTreeSet::from_iter(read(None)?.into_iter().map(|(_, record)| record.name));
    let records = read(Some(&names))?;
    check_aliases(&records, zone)?;
    let mut records = Vec::from_iter(records.into_iter().map(|(_, record)| record));
    records.sort();
    records.dedup_by(|a, b| (&a.name, a.kind, &a.data) == (&b.name, b.kind, &b.data));
    let bytes = |records: &[ZoneRecord]| -> usize {
        let each = records
            .iter()
            .map(|record| record.name.len() + record.data.len());
        each.map(|bytes| bytes + RECORD_OVERHEAD_BYTES).sum()
    };
    for set in records.chunk_by(|a, b| (&a.name, a.kind) == (&b.name, b.kind)) {
        let name = &set[0].name;
        let rtype = Rtype::from(set[0].kind);
        if bytes(set) > SET_BYTES_MAX || (rtype == Rtype::CNAME && set.len() > 1) {
            return Err(format!(
                "{name} has more {rtype} data than a response can have; remove some"
            ));
        }
    }
    match bytes(&records) {
        0 => Err("it has no records besides SOA and NS; export the zone again".to_owned()),
        1..=RECORDS_BYTES_MAX => Ok(records),
        _ => Err(format!(
            "its {} records take more than {RECORDS_BYTES_MAX} bytes; delegate a subdomain to other name servers",
            records.len()
        )),
    }
}

/// Refuses an alias beside an MX record. Providers serve its target's addresses; as a CNAME, it would divert the mail.
fn check_aliases(records: &[(&Entry<'_>, ZoneRecord)], zone: &Zone) -> Result<(), String> {
    let of_type = |rtype: Rtype| {
        let all = records.iter();
        all.filter(move |(_, record)| record.kind == rtype.to_int() && record.name != zone.name)
    };
    let with_mail = BTreeSet::from_iter(of_type(Rtype::MX).map(|(_, record)| &record.name));
    let mut aliases = of_type(Rtype::CNAME).filter(|(_, record)| with_mail.contains(&record.name));
    aliases.try_for_each(|(entry, ZoneRecord { name, .. })| {
        settings::tolerable(Err(format!(
            "line {}: {name} has an alias and an MX record, so resolvers would send its mail to the alias's target; \
             write the target's addresses as A and AAAA records, or remove the alias if the name is a site's host",
            entry.line
        )))
    })
}

/// The state that an entry inherits from those before it.
struct Reader<'a> {
    zone: &'a Zone,
    /// The names that have records in the file, once they are known.
    names: Option<&'a BTreeSet<String>>,
    origin: String,
    last_name: String,
    default_ttl: Option<u32>,
    last_ttl: u32,
    is_from_cloudflare: bool,
}

impl Reader<'_> {
    fn read(&mut self, entry: &Entry<'_>) -> Result<Option<ZoneRecord>, String> {
        match (&*entry.words[0].to_ascii_uppercase(), &entry.words[1..]) {
            ("$ORIGIN", [name]) if name.eq_ignore_ascii_case(&self.zone.name) => {
                self.origin.clone_from(&self.zone.name)
            }
            ("$ORIGIN", [name]) => self.origin = self.name(name)?,
            ("$TTL", [ttl]) => self.default_ttl = Some(seconds(ttl)?),
            (word, _) if word.starts_with('$') => {
                return Err("the supported directives are `$ORIGIN NAME` and `$TTL TIME`; write the records out".to_owned());
            }
            (word, _) if word.starts_with('#') => {
                return Err("a comment starts with `;`".to_owned());
            }
            _ => return self.record(entry),
        }
        Ok(None)
    }

    fn record(&mut self, entry: &Entry<'_>) -> Result<Option<ZoneRecord>, String> {
        let mut words = entry.words.iter();
        let mut ttl = self.default_ttl;
        if !entry.is_indented
            && let Some(name) = words.next()
        {
            self.last_name = self.name(name)?;
        }
        let kind = loop {
            match words
                .next()
                .ok_or("the type is missing; a record is `NAME TTL IN TYPE VALUE`")?
            {
                word if word.parse::<Class>().is_ok_and(|class| class == Class::IN) => {}
                word if word.starts_with(|c: char| c.is_ascii_digit()) => {
                    ttl = Some(seconds(word)?)
                }
                word => break word.to_ascii_uppercase(),
            }
        };
        self.last_ttl = ttl.unwrap_or(self.last_ttl);
        if words.as_slice().first() == Some(&"ALIAS") && matches!(&*kind, "AWS" | "A" | "AAAA") {
            return Err("an alias of Route 53 works only there; remove it if the name is a site's host, or else write \
                a CNAME record or the target's addresses".to_owned());
        }
        let name = self.last_name.clone();
        let apex = &self.zone.name;
        if SKIPPED.contains(&&*kind) || (kind == "NS" && name == *apex) {
            return Ok(None);
        }
        let rtype = record_type(&kind)?;
        if !self.zone.contains(&name) {
            return Err(format!(
                "{name} is outside the zone {apex}; correct dns.zone, or remove the record"
            ));
        }
        let data = self.exported_data(rtype, words.as_slice(), entry)?;
        let value =
            data_text(rtype, &data).ok_or_else(|| format!("the {kind} value is invalid"))?;
        if let Some(doubled) = [&name, &value]
            .iter()
            .find(|text| text.ends_with(&format!("{apex}.{apex}")))
        {
            return Err(format!(
                "end a full name with a dot, or it means {doubled:?}"
            ));
        }
        Ok(Some(ZoneRecord {
            name,
            kind: rtype.to_int(),
            data: base16::encode_string(&data),
            ttl: match self.last_ttl {
                1 if self.is_from_cloudflare => CLOUDFLARE_AUTO_TTL_S,
                ttl => ttl,
            },
        }))
    }

    /// Returns the data of a record, whose value may be written as some providers export it.
    fn exported_data(
        &self,
        rtype: Rtype,
        words: &[&str],
        entry: &Entry<'_>,
    ) -> Result<Vec<u8>, String> {
        Ok(match (rtype, words) {
            (_, []) => return Err("the value is missing".to_owned()),
            (Rtype::TXT | Rtype::SPF, words) if words[0] != "\\#" => {
                text_data(words, entry.is_cut)?
            }
            // Older exports have this word after the address of a proxied name.
            (Rtype::A | Rtype::AAAA, [address, "Array"]) if self.is_from_cloudflare => {
                self.data(rtype, &[address])?
            }
            (Rtype::CNAME | Rtype::MX | Rtype::NS | Rtype::SRV, [before @ .., target])
                if self.lacks_dot(target) =>
            {
                let line = entry.line;
                settings::tolerable(Err(format!(
                    "{target} on line {line} of the zone file is not a name in the file; end it with a dot, or with \
                     .{}. if it is in the zone",
                    self.origin
                )))?;
                self.data(rtype, &[before, &[&format!("{target}.")]].concat())?
            }
            (_, words) => self.data(rtype, words)?,
        })
    }

    /// Checks whether a target is in another domain although it has no final dot, as GoDaddy exports it.
    fn lacks_dot(&self, target: &str) -> bool {
        let is_top_level =
            |label: &str| label.len() >= 2 && label.chars().all(|c| c.is_ascii_alphabetic());
        let is_unknown =
            |names: &BTreeSet<String>| self.name(target).is_ok_and(|name| !names.contains(&name));
        !self.origin.is_empty()
            && target
                .rsplit_once('.')
                .is_some_and(|(_, last)| is_top_level(last))
            && self.names.is_some_and(is_unknown)
    }

    /// Returns the full name for a word, without the final dot.
    fn name(&self, word: &str) -> Result<String, String> {
        // GoDaddy ends the names of SRV records like this.
        let word = word.strip_suffix(".@").unwrap_or(word);
        let full = match word {
            "." => return Ok(String::new()),
            // Older exports from Cloudflare have `$ORIGIN .`, and mean the apex.
            "@" if self.origin.is_empty() => self.zone.name.clone(),
            "@" => self.origin.clone(),
            _ if word.ends_with('.') => word.to_owned(),
            _ => format!("{word}.{}", self.origin),
        };
        // Route 53 escapes the asterisk in octal.
        let name = Name::vec_from_str(&full.replace("\\052", "*"))
            .ok()
            .filter(|_| !word.contains(['"', ',']));
        let name = name.ok_or_else(|| format!("invalid or non-ASCII domain name {word:?}"))?;
        Ok(name.to_string().to_ascii_lowercase())
    }

    /// Returns a record's data in wire format.
    fn data(&self, rtype: Rtype, words: &[&str]) -> Result<Vec<u8>, String> {
        let origin = format!("{}.", self.origin);
        let words = words
            .iter()
            .map(|word| if *word == "@" { &origin } else { *word });
        let value = words.collect::<Vec<_>>().join(" ");
        let mut file = Zonefile::from(&*format!("$ORIGIN {origin}\n@ {rtype} {value}\n"));
        file.set_default_class(Class::IN);
        let mut data = Vec::new();
        match file.next_entry() {
            Ok(Some(inplace::Entry::Record(record))) => {
                let Ok(()) = record.data().compose_rdata(&mut data);
                Ok(data)
            }
            Err(error) if error.to_string().contains("unknown record type") => Err(format!(
                "write this {rtype} record as `dig +unknownformat` prints it (RFC 3597), or remove it"
            )),
            _ => Err(format!("invalid {rtype} value {value:?}")),
        }
    }
}

/// Returns the data of a TXT record. Providers export long keys as one string, and split it when they serve it.
fn text_data(words: &[&str], is_cut: bool) -> Result<Vec<u8>, String> {
    let mut data = Vec::new();
    for word in words {
        let is_plain =
            words.len() == 1 && !is_cut && word.is_ascii() && !word.contains(['"', '\'']);
        let quoted = word
            .strip_prefix('"')
            .and_then(|rest| rest.strip_suffix('"'));
        let text = quoted.or_else(|| is_plain.then_some(word));
        let text = text.ok_or(
            "put the whole text in straight double quotes, or it loses spaces and semicolons",
        )?;
        if text.contains('\u{a0}') {
            settings::tolerable(Err(
                "the text has a no-break space, which mail servers do not take for a space; \
                type a space instead"
                    .to_owned(),
            ))?;
        }
        let mut symbols = Symbols::new(text.chars());
        let mut bytes = Vec::new();
        for symbol in &mut symbols {
            match symbol {
                Symbol::Char(character) => bytes.extend(character.to_string().bytes()),
                Symbol::SimpleEscape(byte) | Symbol::DecimalEscape(byte) => bytes.push(byte),
            }
        }
        symbols
            .ok()
            .map_err(|error| format!("{error}; write a backslash as \\\\"))?;
        data.extend(bytes.is_empty().then_some(0));
        for string in bytes.chunks(u8::MAX.into()) {
            data.push(string.len() as u8);
            data.extend(string);
        }
    }
    Ok(data)
}

/// Returns the type that a word in upper case stands for.
fn record_type(word: &str) -> Result<Rtype, String> {
    match word {
        "DNAME" => Err("DNAME is not supported; use CNAME records".to_owned()),
        "ALIAS" | "ANAME" => Ok(Rtype::CNAME),
        _ => word.parse().map_err(|_| {
            format!("unknown record type {word:?}; a record is `NAME TTL IN TYPE VALUE`, without indentation")
        }),
    }
}

/// Parses a TTL, which may have units as in BIND.
fn seconds(word: &str) -> Result<u32, String> {
    let with_units = || Some(word.to_ascii_lowercase().parse::<Span>().ok()?.0.as_secs());
    let seconds = word.parse().ok().or_else(with_units);
    let valid = seconds.and_then(|seconds| i32::try_from(seconds).ok());
    valid
        .map(i32::unsigned_abs)
        .ok_or_else(|| format!("invalid TTL {word:?}; write 3600 or 1h, for example"))
}
