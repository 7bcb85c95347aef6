//! AWS Signature Version 4, for S3 requests without a query or a body. No I/O.

use aws_lc_rs::{digest, hmac};
use data_encoding::HEXLOWER;
use http::Method;
use runtime::clock::utc;

/// SHA-256 of the empty body.
const EMPTY_SHA256: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
/// Ranges and conditions are not signed, so that a proxy in front of the bucket may change them.
const SIGNED_HEADERS: &str = "host;x-amz-content-sha256;x-amz-date";

/// An access key, and the region that it signs for.
pub struct Signer<'a> {
    /// The access key ID.
    pub key_id: &'a str,
    /// The secret access key.
    pub secret: &'a str,
    /// The bucket's region.
    pub region: &'a str,
}

impl Signer<'_> {
    /// Returns the headers that authenticate a request at the Unix time `now_s`. `host` and `path` must be sent exactly
    /// as they are given here.
    pub fn sign(
        &self,
        method: &Method,
        host: &str,
        path: &str,
        now_s: u64,
    ) -> [(&'static str, String); 3] {
        let now = utc(now_s * 1_000);
        let date = now.strftime("%Y%m%d");
        let time = now.strftime("%Y%m%dT%H%M%SZ").to_string();
        let request = format!(
            "{method}\n{path}\n\nhost:{host}\nx-amz-content-sha256:{EMPTY_SHA256}\nx-amz-date:{time}\n\n\
             {SIGNED_HEADERS}\n{EMPTY_SHA256}"
        );
        let hash = HEXLOWER.encode(digest::digest(&digest::SHA256, request.as_bytes()).as_ref());
        let scope = format!("{date}/{}/s3/aws4_request", self.region);
        let message = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{hash}");
        // Each part of the scope derives the next key, and the last key signs the message.
        let mut mac = format!("AWS4{}", self.secret).into_bytes();
        for part in scope.split('/').chain([&*message]) {
            let key = hmac::Key::new(hmac::HMAC_SHA256, &mac);
            mac = hmac::sign(&key, part.as_bytes()).as_ref().to_vec();
        }
        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={SIGNED_HEADERS}, Signature={}",
            self.key_id,
            HEXLOWER.encode(&mac)
        );
        [
            ("authorization", authorization),
            ("x-amz-content-sha256", EMPTY_SHA256.to_owned()),
            ("x-amz-date", time),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_has_the_known_signature() {
        let signer = Signer {
            key_id: "id",
            secret: "example-key",
            region: "auto",
        };
        let host = "s3.example.com";
        let path = "/site/a%2Bb%20%C3%A9.txt";
        let [(_, authorization), _, (_, time)] =
            signer.sign(&Method::GET, host, path, 1_767_225_600);
        assert_eq!(time, "20260101T000000Z");
        assert_eq!(
            authorization,
            "AWS4-HMAC-SHA256 Credential=id/20260101/auto/s3/aws4_request, \
             SignedHeaders=host;x-amz-content-sha256;x-amz-date, \
             Signature=fac839817bd76b23e7c55b7fdec906ab1fbbfa2b601f8c79c254268f7d7925fe"
        );
        let [.., (_, time)] = signer.sign(&Method::HEAD, host, path, 1_767_225_599);
        assert_eq!(time, "20251231T235959Z");
    }
}
