//! The parsers of network input, as functions of arbitrary bytes that panic on a defect. The fuzz targets in `fuzz/`
//! and the tests below call them.

use std::sync::Arc;

use crypto::secret::ClusterSecret;
use membership::datagram::{MESSAGE_BYTES_MAX, Opener, Sealer};
use object::{
    digest::{Digest, Holdings},
    key::Key,
    manifest::Manifest,
};
use steering::{
    dns::{
        records::Records,
        response::{Authority, DnsOutcome, Transport, respond},
        zone_file,
    },
    table::{Inputs, Table},
};
use wire::Zone;

/// Takes arbitrary bytes; panics on a defect.
pub type Target = fn(&[u8]);

/// Every target, by the name of its corpus.
pub const TARGETS: [(&str, Target); 11] = [
    ("dns", dns),
    ("gossip", gossip),
    ("digest", digest),
    ("manifest", manifest),
    (
        "cache_control",
        cache::policy::directives::fuzz_cache_control,
    ),
    ("exchange", cache::policy::fuzz_exchange),
    ("targeted", cache::policy::targeted::fuzz_targeted),
    ("range", cache::deliver::multipart::fuzz_range),
    ("playlist", fetch::fuzz_playlist),
    ("links", fetch::fuzz_links),
    ("zone_file", zone_file),
];

const NOW_MS: u64 = 1_767_225_600_000;

/// Fuzzes the name server: a response must have the query's ID, fit into a datagram, and get no response itself.
pub fn dns(data: &[u8]) {
    let zone = Zone::from_config(Some("cdn.test"), &["ns.test".to_owned()])
        .ok()
        .flatten();
    let records = zone.and_then(|zone| Records::new(&zone, ["*.cdn.test"].into_iter()));
    let authority = Authority {
        records: Arc::new(records.expect("the names are valid")),
        table: Arc::new(Table::new(Arc::default(), Inputs::default())),
    };
    let from = [192, 0, 2, 1].into();
    let mut response = Vec::new();
    respond(Some(&authority), data, from, Transport::Udp, &mut response);
    assert!(response.is_empty() || (response[..2] == data[..2] && response.len() <= 1232));
    let again = respond(
        Some(&authority),
        &response,
        from,
        Transport::Udp,
        &mut Vec::new(),
    );
    assert_eq!(again, DnsOutcome::Dropped);
}

/// Fuzzes the parser of zone files: each record that it accepts belongs to the zone.
pub fn zone_file(data: &[u8]) {
    let zone = Zone {
        name: "a.test".to_owned(),
        ..Zone::default()
    };
    for record in zone_file::parse(&String::from_utf8_lossy(data), &zone).unwrap_or_default() {
        assert!(
            record.name == zone.name || record.name.ends_with(".a.test"),
            "{}",
            record.name
        );
        zone_file::value(&record);
    }
}

/// Fuzzes gossip with a datagram from an unknown sender, and with a valid message, intact and with one byte changed.
pub fn gossip(data: &[u8]) {
    let secret = |text| ClusterSecret::from_bytes(text).expect("the secret is long enough");
    let ours = secret(b"a secret for the fuzzer");
    let from = ([127, 0, 0, 1], 1).into();
    let mut opener = Opener::new(&ours, "fuzz");
    assert!(opener.open(from, data, NOW_MS).is_err());

    let ([at, flip, rest @ ..], true) = (data, data.len() <= MESSAGE_BYTES_MAX) else {
        return;
    };
    let datagrams = Sealer::new(&ours, "fuzz")
        .seal(rest, NOW_MS)
        .expect("the message fits");
    let (last, before) = datagrams.split_last().expect("at least one datagram");
    for datagram in before {
        assert_eq!(opener.open(from, datagram, NOW_MS), Ok(None));
    }
    let mut changed = last.clone();
    let at = usize::from(*at) * changed.len() / 256;
    changed[at] ^= *flip | 1;
    assert!(opener.open(from, &changed, NOW_MS).is_err());
    assert!(opener.open(from, &last[..at], NOW_MS).is_err());
    let mut stranger = Opener::new(&secret(b"a secret of somebody else"), "fuzz");
    assert!(stranger.open(from, last, NOW_MS).is_err());
    assert_eq!(opener.open(from, last, NOW_MS), Ok(Some(rest.to_vec())));
    assert!(
        opener.open(from, last, NOW_MS).is_err(),
        "a replay is rejected"
    );
}

/// Fuzzes cache digests, using the input both as an encoded digest and as a sequence of changes.
pub fn digest(data: &[u8]) {
    let mut hostile = Digest::empty();
    if hostile.apply(data).is_ok() {
        // Memory is bounded by the length of the input.
        assert!(hostile.memory_bytes() <= 4096 + 16 * data.len());
        hostile.contains(Key(0));
    }
    // Each byte adds or removes one of few keys.
    let key = |n: u8| Key::of(&[&[n % 61]]);
    let mut holdings = Holdings::new(1);
    let mut known = Digest::empty();
    for (i, byte) in data.iter().take(512).enumerate() {
        if byte & 1 == 0 {
            holdings.add(key(byte >> 1));
        } else {
            holdings.remove(key(byte >> 1));
        }
        if i % 17 == 0 {
            update(&mut known, &holdings);
        }
    }
    update(&mut known, &holdings);
    assert_eq!(known.len(), holdings.len());
    let mut again = holdings;
    for n in 0..61 {
        // No false negatives.
        if again.remove(key(n)) {
            assert!(known.contains(key(n)));
        }
    }
    let before = known.version();
    if known.apply(data).is_err() {
        assert_eq!(known.version(), before);
    }
}

fn update(known: &mut Digest, holdings: &Holdings) {
    let response = holdings.update_since(known.version()).encode();
    known.apply(&response).expect("our own update is valid");
    assert_eq!(known.version(), Some(holdings.version()));
}

/// Fuzzes an object's manifest, and the author signature if one follows it.
pub fn manifest(data: &[u8]) {
    let Ok(manifest) = Manifest::decode(data) else {
        return;
    };
    let lengths = (0u32..).take(manifest.pieces.len());
    let sum: u64 = lengths.map(|i| manifest.piece_length(i) as u64).sum();
    assert_eq!(sum, manifest.length);
    let bytes = manifest.encode().expect("a decoded manifest encodes");
    assert_eq!(Manifest::decode(&bytes).as_ref(), Ok(&manifest));
    if let Ok((same, author)) = Manifest::decode_signed(data) {
        assert_eq!(same, manifest);
        let bytes = manifest.encode_signed(author.as_ref());
        let bytes = bytes.expect("a decoded manifest encodes");
        assert_eq!(Manifest::decode_signed(&bytes), Ok((manifest, author)));
    }
}

#[cfg(test)]
mod tests {
    use crypto::identity::NodeKey;
    use object::manifest::author::Author;
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;

    /// The inputs that fuzzing found, and random changes of them; the seed is printed.
    #[test]
    fn no_target_fails_on_its_corpus_or_on_random_bytes() {
        let seed: u64 = rand::random();
        println!("seed {seed}");
        let mut random = StdRng::seed_from_u64(seed);
        for (name, target) in TARGETS {
            let corpus = crate::nodes::process::checkout()
                .join("tests/fuzz/corpus")
                .join(name);
            let mut inputs: Vec<Vec<u8>> = std::fs::read_dir(&corpus)
                .unwrap_or_else(|e| panic!("{}: {e}", corpus.display()))
                .map(|entry| std::fs::read(entry.unwrap().path()).unwrap())
                .collect();
            assert!(!inputs.is_empty(), "{name} has no corpus");
            inputs.push(Vec::new());
            for _ in 0..400 {
                let mut input = inputs[random.random_range(0..inputs.len())].clone();
                for _ in 0..random.random_range(1..6) {
                    let at = random.random_range(0..=input.len());
                    match random.random_range(0..3) {
                        0 => input.insert(at, random.random()),
                        1 if at < input.len() => input[at] = random.random(),
                        _ => input.truncate(at),
                    }
                }
                inputs.push(input);
            }
            for input in &inputs {
                target(input);
            }
        }
    }

    /// Regenerates the seed corpus: valid inputs of each kind.
    #[test]
    #[ignore = "writes into the checkout"]
    fn regenerate_seed_corpus() {
        let write = |target: &str, name: &str, bytes: &[u8]| {
            let dir = crate::nodes::process::checkout()
                .join("tests/fuzz/corpus")
                .join(target);
            std::fs::create_dir_all(&dir).unwrap();
            std::fs::write(dir.join(name), bytes).unwrap();
        };
        let secret = ClusterSecret::from_bytes(b"a secret for the fuzzer").unwrap();
        let sealed = Sealer::new(&secret, "another")
            .seal(b"hello", NOW_MS)
            .unwrap();
        write("gossip", "sealed", &sealed[0]);
        write(
            "gossip",
            "message",
            b"\x80\x01a message that is sealed and opened",
        );
        let mut holdings = Holdings::new(1);
        for n in 0..100_u8 {
            holdings.add(Key::of(&[&[n]]));
        }
        write("digest", "snapshot", &holdings.update_since(None).encode());
        let since = holdings.version();
        holdings.remove(Key::of(&[&[1]]));
        write(
            "digest",
            "delta",
            &holdings.update_since(Some(since)).encode(),
        );
        let manifest = Manifest {
            status: 200,
            fields: vec![("etag".into(), b"\"a\"".to_vec())],
            selected_by: vec![("accept-encoding".into(), Some(b"gzip".to_vec()))],
            length: (1 << 20) + 1,
            pieces: vec![[7; 32]; 2],
            fetched_by: "edge-1".parse().unwrap(),
            fetched_at: NOW_MS,
            as_of: purge::Position::default(),
        };
        write("manifest", "two-pieces", &manifest.encode().unwrap());
        let own = NodeKey::generate();
        let author = Author::sign(&own, Key(7), &manifest);
        let author = author.with_voucher(&"edge-2".parse().unwrap(), &own, Key(7), &manifest);
        let signed = manifest.encode_signed(Some(&author)).unwrap();
        write("manifest", "signed", &signed);
        let lines = "public, max-age=60, s-maxage=\"10\"\nPrivate=\"set-cookie, x\", no-cache, stale-while-revalidate=5";
        write("cache_control", "lines", lines.as_bytes());
        write(
            "cache_control",
            "quoted",
            b"ext=\"a\\\"b, no-store\", max-age=99999999999999999999",
        );
        let exchange = "accept-language: de, en;q=0.5\nauthorization: x\n\ndate: Sun, 06 Nov 1994 08:49:37 GMT\ncache-control: max-age=60, public, private=\"x-a\"\nage: 5\nvary: Accept-Language, cookie\netag: W/\"a\"\nset-cookie: a=b\nconnection: x-b\nx-a: 1\nx-b: 2";
        write("exchange", "vary", exchange.as_bytes());
        let part = "range: bytes=0-4\n\ncontent-range: bytes 0-4/10\nexpires: Sunday, 06-Nov-94 09:49:37 GMT\nlast-modified: Sun Nov  6 08:49:37 1994\ncdn-cache-control: max-age=60;x";
        write("exchange", "part", part.as_bytes());
        let lines = "max-age=60, no-cache=\"a, b\";x=1\nmax-age=60+30, content=\"ESI/1.0\"\nstale-if-error=(1 2)";
        write("targeted", "lines", lines.as_bytes());
        for (name, value) in [
            ("one", "bytes=0-99"),
            ("many", "bytes=0-1,5-9,-20"),
            ("open", "bytes=900-"),
        ] {
            write(
                "range",
                name,
                &[&1000_u64.to_le_bytes(), value.as_bytes()].concat(),
            );
        }
    }
}
