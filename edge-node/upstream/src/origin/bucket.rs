//! Requests to origins that are S3-compatible buckets. The query is never sent: `?acl` would show permissions, and
//! `?response-content-type=` would let a visitor choose the cached headers.

use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header, request::Parts};
use site::{
    Site,
    origin::{Bucket, Origin},
};

use super::{
    Origins,
    storage::{BODY_HEADERS, copy_headers, plain_error, small_body},
    uri_at,
};
use crate::http_client::{Fault, IncomingBody, SendError};

/// The headers of a bucket that visitors get, besides [`BODY_HEADERS`]. All others describe the storage service, not
/// the site: `x-amz-*`, its HSTS policy, and `Vary` on headers that it never receives.
const OBJECT_HEADERS: [&str; 5] = [
    "age",
    "cache-control",
    "date",
    "expires",
    "x-content-type-options",
];
/// The `Cache-Control` that Google Cloud Storage sends with each object that is not public and has none. It describes
/// this node's signed request, and not the visitor's.
const SERVICE_DEFAULT: &str = "private, max-age=0";
/// Maximum number of characters of a bucket's error code or message in the log.
const MESSAGE_CHARS_MAX: usize = 200;

/// Returns the bucket's path for `request`, or the status with which the request is refused without being sent.
pub(super) fn object_path(
    origin: &Origin,
    bucket: &Bucket,
    request: &Parts,
) -> Result<String, StatusCode> {
    if !matches!(request.method, Method::GET | Method::HEAD) {
        return Err(StatusCode::METHOD_NOT_ALLOWED);
    }
    let path = bucket.object_path(origin.bucket_host(), request.uri.path());
    path.ok_or(StatusCode::NOT_FOUND)
}

impl Origins {
    /// Fetches the object at `path`, which comes from [`object_path`].
    pub(super) async fn fetch_from_bucket(
        &self,
        site: &Site,
        origin: &Origin,
        bucket: &Bucket,
        path: &str,
        request: &Parts,
    ) -> Result<Response<IncomingBody>, SendError> {
        let unusable = |e: http::Error| SendError::new(Fault::Connect, format!("invalid URL: {e}"));
        let target = path.parse().map_err(http::Error::from);
        let url = target.and_then(|target| uri_at(&origin.url, Some(&target)));
        let url = url.map_err(unusable)?;
        let host = origin.bucket_host();
        let authorize = |method: &Method, headers: &mut HeaderMap| {
            let signed = self.credentials.sign(site, bucket, method, host, path);
            let signed = signed.map_err(|reason| SendError::new(Fault::Credentials, reason))?;
            for (name, value) in [("host", host.to_owned())].into_iter().chain(signed) {
                let value = HeaderValue::try_from(value).map_err(|e| unusable(e.into()))?;
                headers.insert(name, value);
            }
            Ok(())
        };
        let pool = self.pool(site, origin);
        let fetching = self.fetch_object(site, &pool, &url, request, &authorize);
        let (mut head, body) = fetching.await?.into_parts();
        if head.status.is_success() || head.status == StatusCode::NOT_MODIFIED {
            let mut all = std::mem::take(&mut head.headers);
            if (all.get(header::CACHE_CONTROL)).is_some_and(|value| value == SERVICE_DEFAULT) {
                all.remove(header::CACHE_CONTROL);
                all.remove(header::EXPIRES);
            }
            copy_headers(&all, &BODY_HEADERS, &mut head.headers);
            copy_headers(&all, &OBJECT_HEADERS, &mut head.headers);
            return Ok(Response::from_parts(head, body));
        }
        let xml = small_body(body).await;
        let status = visitor_status(head.status, &String::from_utf8_lossy(&xml));
        let status = status.map_err(|detail| SendError::new(Fault::Bucket, detail))?;
        let mut response = plain_error(status, &head.headers);
        copy_headers(
            &head.headers,
            &[header::RETRY_AFTER],
            response.headers_mut(),
        );
        Ok(response)
    }
}

/// Returns the status for the visitor, given a bucket's error response.
///
/// # Errors
///
/// The error is in the site's settings or this node's clock; returns the cause and the fix.
fn visitor_status(status: StatusCode, xml: &str) -> Result<StatusCode, String> {
    let code = element(xml, "Code");
    let message = element(xml, "Message");
    let lower = message.to_ascii_lowercase();
    // Garage and Backblaze use the code `AccessDenied` for wrong signatures and exceeded quotas too.
    let is_by_policy = lower.is_empty()
        || lower.starts_with("access denied")
        || lower.contains("not authorized to perform");
    let fix = match (status.as_u16(), code) {
        (401 | 403, _) if let Some(permission) = missing_permission(xml) => &format!(
            "give the key the permission {permission:.MESSAGE_CHARS_MAX$}, or remove the policy that denies it"
        ),
        // AWS responds like this to a missing key, unless the access key may list the bucket.
        (403, "AccessDenied") if is_by_policy => return Ok(StatusCode::NOT_FOUND),
        _ if code == "RequestTimeTooSkewed" || lower.ends_with("date is too old") => {
            "the clock of this node or of the bucket's server is wrong; synchronise it with NTP"
        }
        (_, "NoSuchBucket" | "InvalidBucketName") => "fix `s3.bucket`",
        (_, "AuthorizationHeaderMalformed" | "InvalidRegion" | "InvalidRegionName") => {
            "fix `s3.region`"
        }
        (300..=399, _) => "set the origin's `url` to the endpoint of the bucket's region",
        (401 | 403, _) => "check `s3.key_id`, `s3.secret` and the key's permissions",
        (400, _) if lower.contains("credential") => "check `s3.key_id`",
        _ => return Ok(status),
    };
    Err(format!(
        "{} {code:.MESSAGE_CHARS_MAX$}: {message:.MESSAGE_CHARS_MAX$}; {fix}",
        status.as_u16()
    ))
}

/// Returns the permission that AWS or Google names in a refusal. One to list the bucket means a missing object.
fn missing_permission(xml: &str) -> Option<&str> {
    let mut phrases = ["not authorized to perform: ", "does not have "].into_iter();
    let (_, rest) = phrases.find_map(|phrase| xml.split_once(phrase))?;
    let mut words = rest.split(|c: char| !c.is_ascii_alphanumeric() && c != ':' && c != '.');
    let name = words.next().filter(|name| name.contains([':', '.']))?;
    (!name.to_ascii_lowercase().contains("list")).then_some(name)
}

/// Returns the first line of text in the first XML element with this name; empty if there is none.
fn element<'a>(xml: &'a str, name: &str) -> &'a str {
    let rest = xml.split_once(&format!("<{name}>")).unwrap_or_default().1;
    let text = rest.split(|c: char| c == '<' || c.is_control()).next();
    text.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status_for(status: u16, code: &str, message: &str) -> Result<u16, String> {
        let xml = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
        visitor_status(StatusCode::from_u16(status).unwrap(), &xml).map(|status| status.as_u16())
    }

    #[test]
    fn a_per_request_bucket_error_is_passed_to_the_visitor() {
        let list = "User: arn:aws:iam::1:user/a is not authorized to perform: s3:ListBucket";
        for (status, code, message, expected) in [
            (404, "NoSuchKey", "Key not found", 404),
            (403, "AccessDenied", "Access Denied", 404),
            (403, "AccessDenied", list, 404),
            (403, "AccessDenied", "", 404),
            (400, "XMinioInvalidObjectName", "Object name …", 400),
            (412, "PreconditionFailed", "", 412),
            (416, "InvalidRange", "", 416),
            (503, "SlowDown", "", 503),
        ] {
            assert_eq!(status_for(status, code, message), Ok(expected), "{code}");
        }
    }

    #[test]
    fn an_error_in_the_settings_names_the_fix() {
        for (status, code, message, fix) in [
            (403, "SignatureDoesNotMatch", "", "`s3.secret`"),
            (
                403,
                "AccessDenied",
                "Forbidden: Invalid signature",
                "`s3.secret`",
            ),
            (403, "", "", "`s3.secret`"),
            (
                403,
                "AccessDenied",
                "User: a is not authorized to perform: kms:Decrypt on this resource",
                "permission kms:Decrypt,",
            ),
            (
                403,
                "AccessDenied",
                "Access denied.</Message><Details>a does not have storage.objects.get access",
                "permission storage.objects.get,",
            ),
            (403, "RequestTimeTooSkewed", "", "clock"),
            (
                400,
                "InvalidRequest",
                "Bad request: Date is too old",
                "clock",
            ),
            (400, "AuthorizationHeaderMalformed", "", "`s3.region`"),
            (404, "NoSuchBucket", "", "`s3.bucket`"),
            (301, "PermanentRedirect", "", "`url`"),
        ] {
            let detail = status_for(status, code, message).unwrap_err();
            assert!(detail.contains(code) && detail.contains(fix), "{detail}");
        }
    }
}
