//! Checks whether two nodes fetched the same object from its origin, since a single node could sign a forgery. No I/O.

use membership::node::NodeId;

use super::Manifest;

/// Headers that servers set differently on every response. Browsers ignore them. Caches use `age` and `date`, but each
/// manifest's freshness is computed from its own values.
const PER_RESPONSE_HEADERS: [&str; 16] = [
    "age",
    "cf-ray",
    "date",
    "server-timing",
    "x-amz-cf-id",
    "x-amz-id-2",
    "x-amz-request-id",
    "x-cache",
    "x-cache-hits",
    "x-correlation-id",
    "x-ms-request-id",
    "x-request-id",
    "x-runtime",
    "x-served-by",
    "x-timer",
    "x-varnish",
];

/// Checks whether this node (`me`) or two other nodes have fetched `object`. `signed` lists the manifests that nodes
/// claim to have fetched themselves.
pub fn is_witnessed(object: &Manifest, me: &NodeId, signed: &[(&NodeId, &Manifest)]) -> bool {
    let mut witnesses = signed
        .iter()
        .filter(|(_, other)| object.is_same_response(other))
        .map(|(witness, _)| *witness);
    let first = witnesses.next();
    first.is_some_and(|first| first == me || witnesses.any(|other| other != first))
}

impl Manifest {
    /// Checks whether `other` describes the same origin response, possibly fetched at another time.
    pub fn is_same_response(&self, other: &Self) -> bool {
        let is_same_body = self.length == other.length && self.pieces == other.pieces;
        is_same_body
            && self.status == other.status
            && self.selected_by == other.selected_by
            && stable_headers(self) == stable_headers(other)
    }
}

/// Returns the headers that are the same in every response for this object, sorted by lower-case name. The values of
/// one name stay in order.
fn stable_headers(manifest: &Manifest) -> Vec<(String, &[u8])> {
    let fields = manifest.fields.iter();
    let mut fields: Vec<_> = fields
        .map(|(name, value)| (name.to_ascii_lowercase(), value.as_slice()))
        .collect();
    let length = manifest.length.to_string();
    let has_max_age = sets_max_age(&fields);
    fields.retain(|(name, value)| match name.as_str() {
        // Whether an origin sends the length depends on how it frames the response.
        "content-length" => *value != length.as_bytes(),
        // RFC 9111 §5.3: `max-age` overrides `Expires`.
        "expires" => !has_max_age,
        name => !PER_RESPONSE_HEADERS.contains(&name),
    });
    fields.sort_by(|(one, _), (other, _)| one.cmp(other));
    fields
}

fn sets_max_age(fields: &[(String, &[u8])]) -> bool {
    const MAX_AGE: &[u8] = b"max-age=";
    let mut cache_control = fields.iter().filter(|(name, _)| name == "cache-control");
    cache_control.any(|(_, value)| {
        let value = value.to_ascii_lowercase();
        value.windows(MAX_AGE.len()).any(|part| part == MAX_AGE)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use purge::Position;

    fn id(name: &str) -> NodeId {
        name.parse().unwrap()
    }

    /// Returns the manifest of an object fetched at `at_s` seconds.
    fn fetched(at_s: u64, control: &str) -> Manifest {
        let field = |name: &str, value: &str| (name.to_owned(), value.as_bytes().to_vec());
        Manifest {
            status: 200,
            fields: vec![
                field("cache-control", control),
                field("date", &format!("at {at_s}")),
                field("expires", &format!("at {}", at_s + 60)),
                field("link", "</a>"),
                field("link", "</b>"),
            ],
            selected_by: vec![("accept-encoding".into(), None)],
            length: 9,
            pieces: vec![[7; 32]],
            fetched_by: id("edge-1"),
            fetched_at: 1_000 * at_s,
            as_of: Position { log: 1, seq: at_s },
        }
    }

    /// A named modification of a manifest.
    type Change = (&'static str, fn(&mut Manifest));

    #[test]
    fn responses_match_despite_per_response_headers() {
        let one = fetched(1, "public, Max-Age=60");
        let same: [Change; 6] = [
            ("fetch time only", |_| {}),
            ("header order", |m| m.fields.swap(0, 1)),
            ("header name case", |m| m.fields[3].0 = "Link".into()),
            ("Age", |m| m.fields.push(("Age".into(), b"3".to_vec()))),
            ("a request id", |m| {
                m.fields.push(("x-request-id".into(), b"a".to_vec()));
            }),
            ("its length", |m| {
                m.fields.push(("content-length".into(), b"9".to_vec()));
            }),
        ];
        for (what, change) in same {
            let mut other = fetched(2, "public, Max-Age=60");
            change(&mut other);
            assert!(one.is_same_response(&other), "{what}");
            assert!(other.is_same_response(&one), "{what}");
        }
        let others: [Change; 10] = [
            ("status", |m| m.status = 301),
            ("bytes", |m| m.pieces[0][0] ^= 1),
            ("length", |m| m.length = 8),
            ("a header value", |m| m.fields[3].1.push(b'c')),
            ("order of values", |m| m.fields.swap(3, 4)),
            ("a header removed", |m| drop(m.fields.remove(3))),
            ("a new header", |m| {
                m.fields.push(("location".into(), b"/".to_vec()));
            }),
            ("another length", |m| {
                m.fields.push(("content-length".into(), b"8".to_vec()));
            }),
            ("a variant", |m| m.selected_by[0].1 = Some(Vec::new())),
            ("all variants", |m| m.selected_by.clear()),
        ];
        for (what, change) in others {
            let mut other = fetched(2, "public, Max-Age=60");
            change(&mut other);
            assert!(!one.is_same_response(&other), "{what}");
        }
        // Without `max-age`, `Expires` determines freshness.
        assert!(!fetched(1, "public").is_same_response(&fetched(2, "public")));
    }

    #[test]
    fn an_object_is_witnessed_if_two_nodes_or_this_node_fetched_it() {
        let right = fetched(1, "max-age=60");
        let mut wrong = fetched(1, "max-age=60");
        wrong.pieces[0] = [8; 32];
        let later = fetched(2, "max-age=60");
        for (signed, expected) in [
            (&[][..], false),
            (&[("a", &right)], false),
            (&[("a", &right), ("a", &later)], false),
            (&[("a", &right), ("b", &wrong)], false),
            (&[("a", &wrong), ("b", &wrong)], false),
            (&[("a", &right), ("b", &later)], true),
            (&[("a", &right), ("b", &wrong), ("c", &later)], true),
            (&[("me", &right)], true),
            (&[("me", &wrong), ("a", &right)], false),
        ] {
            let named: Vec<_> = signed.iter().map(|(by, what)| (id(by), *what)).collect();
            let named: Vec<_> = named.iter().map(|(by, what)| (by, *what)).collect();
            let names: Vec<_> = signed.iter().map(|(by, _)| *by).collect();
            assert_eq!(
                is_witnessed(&right, &id("me"), &named),
                expected,
                "{names:?}"
            );
        }
    }
}
