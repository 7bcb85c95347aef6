//! The parts of etcd's JSON requests and responses that the store uses. etcd encodes 64-bit integers as strings and
//! bytes as base64, and omits zero and empty values.

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

/// Returns the exclusive end of the range of all keys that start with `prefix`.
pub(super) fn range_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return end;
        }
    }
    // No key follows the prefix. To etcd, this end means "up to the last key".
    vec![0]
}

/// `POST /v3/kv/range`
#[derive(Clone, Debug, Default)]
pub(super) struct Range {
    pub(super) key: Vec<u8>,
    /// The exclusive end of the range; empty to read only `key`.
    pub(super) range_end: Vec<u8>,
    /// The maximum number of keys; 0 means no limit.
    pub(super) limit: usize,
    /// The revision to read at; 0 means the latest.
    pub(super) revision: u64,
    pub(super) min_mod_revision: u64,
    /// The highest modification revision to include; 0 means no limit.
    pub(super) max_mod_revision: u64,
    /// Whether to sort by revision instead of by key.
    pub(super) by_revision: bool,
}

impl Range {
    pub(super) fn of_key(key: Vec<u8>) -> Self {
        Self {
            key,
            ..Self::default()
        }
    }
}

impl Serialize for Range {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut json = serde_json::json!({
            "key": STANDARD.encode(&self.key),
            "range_end": STANDARD.encode(&self.range_end),
            "limit": self.limit,
            "revision": self.revision,
            "min_mod_revision": self.min_mod_revision,
            "max_mod_revision": self.max_mod_revision,
        });
        if self.by_revision {
            json["sort_order"] = "ASCEND".into();
            json["sort_target"] = "MOD".into();
        }
        json.serialize(serializer)
    }
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct Header {
    #[serde(default, deserialize_with = "number")]
    pub(super) revision: u64,
}

#[derive(Debug, Deserialize)]
pub(super) struct RangeResponse {
    #[serde(default)]
    pub(super) header: Header,
    #[serde(default)]
    pub(super) kvs: Vec<KeyValue>,
    #[serde(default)]
    pub(super) more: bool,
}

#[derive(Debug, Deserialize)]
pub(super) struct KeyValue {
    #[serde(default, deserialize_with = "bytes")]
    pub(super) key: Vec<u8>,
    #[serde(default, deserialize_with = "bytes")]
    pub(super) value: Vec<u8>,
    #[serde(default, deserialize_with = "number")]
    pub(super) mod_revision: u64,
}

/// The endpoint for reading keys.
pub(super) const RANGE: &str = "/v3/kv/range";
/// The endpoint for transactions.
pub(super) const TXN: &str = "/v3/kv/txn";
/// The endpoint for compacting the history.
pub(super) const COMPACTION: &str = "/v3/kv/compaction";
/// The login endpoint.
pub(super) const LOGIN: &str = "/v3/auth/authenticate";

/// `POST` to [`TXN`]
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Txn {
    compare: Vec<serde_json::Value>,
    success: Vec<serde_json::Value>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    failure: Vec<serde_json::Value>,
}

impl Txn {
    /// Adds the condition that `key` was last written at `revision`, or does not exist if `revision` is 0.
    pub(super) fn require_revision(&mut self, key: Vec<u8>, revision: u64) {
        self.compare.push(serde_json::json!({
            "key": STANDARD.encode(key),
            "target": "MOD",
            "result": "EQUAL",
            "mod_revision": revision,
        }));
    }

    pub(super) fn put(&mut self, key: Vec<u8>, value: Bytes) {
        let key = STANDARD.encode(key);
        let value = STANDARD.encode(value);
        self.success
            .push(serde_json::json!({"request_put": {"key": key, "value": value}}));
    }

    pub(super) fn delete(&mut self, key: Vec<u8>) {
        let key = STANDARD.encode(key);
        self.success
            .push(serde_json::json!({"request_delete_range": {"key": key}}));
    }

    /// Requests the item at `key` in the response if a condition fails.
    pub(super) fn or_else_get(&mut self, key: Vec<u8>) {
        let key = STANDARD.encode(key);
        self.failure
            .push(serde_json::json!({"request_range": {"key": key}}));
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct TxnResponse {
    pub(super) header: Header,
    #[serde(default)]
    pub(super) succeeded: bool,
    #[serde(default)]
    responses: Vec<Response>,
}

impl TxnResponse {
    /// Returns the item requested by [`Txn::or_else_get`].
    pub(super) fn found(&self) -> Option<&KeyValue> {
        let mut ranges = self
            .responses
            .iter()
            .filter_map(|one| one.response_range.as_ref());
        ranges.next()?.kvs.first()
    }
}

#[derive(Debug, Deserialize)]
struct Response {
    response_range: Option<RangeResponse>,
}

/// `POST /v3/watch`
#[derive(Debug, Serialize)]
pub(super) struct WatchRequest {
    create_request: serde_json::Value,
}

impl WatchRequest {
    /// Creates a request to watch the keys from `key` up to `end`, starting at revision `start`.
    pub(super) fn new(end: Vec<u8>, key: Vec<u8>, start: u64) -> Self {
        Self {
            create_request: serde_json::json!({
                "key": STANDARD.encode(key),
                "range_end": STANDARD.encode(end),
                "start_revision": start,
            }),
        }
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct Events {
    #[serde(default)]
    pub(super) header: Header,
    #[serde(default)]
    pub(super) created: bool,
    #[serde(default)]
    pub(super) canceled: bool,
    #[serde(default)]
    pub(super) cancel_reason: String,
    #[serde(default, deserialize_with = "number")]
    pub(super) compact_revision: u64,
    #[serde(default)]
    pub(super) events: Vec<Event>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Event {
    /// Whether the event is a deletion. etcd omits the type for a put.
    #[serde(default, rename = "type", deserialize_with = "is_delete")]
    pub(super) is_delete: bool,
    pub(super) kv: KeyValue,
}

#[derive(Debug, Deserialize)]
pub(super) struct LoginResponse {
    pub(super) token: String,
}

/// One line of a streaming response.
#[derive(Debug, Deserialize)]
pub(super) struct StreamLine<T> {
    pub(super) result: Option<T>,
    pub(super) error: Option<ErrorBody>,
}

/// An error body from etcd.
#[derive(Debug, Default, Deserialize)]
pub(super) struct ErrorBody {
    #[serde(default)]
    pub(super) message: String,
    #[serde(default, alias = "grpc_code")]
    pub(super) code: u32,
}

fn number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum NumberOrText {
        Text(String),
        Number(u64),
    }
    match NumberOrText::deserialize(deserializer)? {
        NumberOrText::Number(number) => Ok(number),
        NumberOrText::Text(text) => text.parse().map_err(D::Error::custom),
    }
}

fn bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    let text = String::deserialize(deserializer)?;
    STANDARD.decode(text).map_err(D::Error::custom)
}

fn is_delete<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    Ok(String::deserialize(deserializer)? == "DELETE")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_end_is_the_first_key_after_the_prefix() {
        for (prefix, end) in [
            (&b"a/"[..], &b"a0"[..]),
            (b"a\xff", b"b"),
            (b"\xff\xff", b"\0"),
            (b"", b"\0"),
        ] {
            assert_eq!(range_end(prefix), end, "{prefix:?}");
        }
    }

    /// The samples are in the format of etcd 3.4.
    #[test]
    fn etcd_responses_are_parsed() {
        let events: StreamLine<Events> = serde_json::from_str(
            r#"{"result":{"header":{"cluster_id":"1","member_id":"3","revision":"3","raft_term":"2"},
                "events":[{"kv":{"key":"YQ==","create_revision":"2","mod_revision":"2","version":"1",
                "value":"dg=="}},{"type":"DELETE","kv":{"key":"YQ==","mod_revision":"3"}}]}}"#,
        )
        .unwrap();
        let events = events.result.unwrap();
        assert_eq!((events.header.revision, events.events.len()), (3, 2));
        let [put, delete] = &events.events[..] else {
            panic!("{events:?}")
        };
        assert!(!put.is_delete && delete.is_delete);
        assert_eq!((&put.kv.key[..], &put.kv.value[..]), (&b"a"[..], &b"v"[..]));
        assert_eq!(delete.kv.mod_revision, 3);

        let cut: StreamLine<Events> = serde_json::from_str(
            r#"{"result":{"header":{"raft_term":"2"},"canceled":true,"compact_revision":"3"}}"#,
        )
        .unwrap();
        let cut = cut.result.unwrap();
        assert!(cut.canceled && cut.compact_revision == 3);

        let conflict: TxnResponse = serde_json::from_str(r#"{"header":{"revision":"2"}}"#).unwrap();
        assert!(!conflict.succeeded && conflict.header.revision == 2);
        let none: RangeResponse = serde_json::from_str(r#"{"header":{"revision":"1"}}"#).unwrap();
        assert!(none.kvs.is_empty() && !none.more);
        let error: ErrorBody =
            serde_json::from_str(r#"{"error":"x","message":"etcdserver: no leader","code":14}"#)
                .unwrap();
        assert_eq!(
            (error.message.as_str(), error.code),
            ("etcdserver: no leader", 14)
        );
    }
}
