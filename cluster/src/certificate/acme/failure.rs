//! A failed order: its cause, the CA's message, and advice for the operator. No I/O.

use serde::{Deserialize, Serialize};

/// Length at which a CA's message is truncated.
const MESSAGE_CHARS_MAX: usize = 400;

/// The cause of a failed certificate order, which decides whether the next ACME directory is tried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// The name's DNS records are wrong, or port 80 is unreachable. Every CA would fail the same way.
    Name,
    /// This CA does not issue for this name, at least for now. Another CA may.
    Refused,
    /// The CA's ACME server is at fault. Orders for other names would fail there too.
    Directory,
}

/// An order that failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}; {hint}")]
pub struct Failure {
    /// The cause of the failure.
    pub fault: Fault,
    /// The problem type that the CA reported (RFC 8555 §6.7), such as `rateLimited`; empty if it reported none.
    pub kind: String,
    /// The CA's message, or the connection error.
    pub reason: String,
    /// Advice for the operator.
    pub hint: String,
    /// The CA's `Retry-After`, in Unix seconds.
    pub retry_at_s: Option<u64>,
}

impl Failure {
    /// Creates a failure for which the CA's ACME server is at fault.
    pub(super) fn directory(reason: impl ToString) -> Self {
        Self {
            fault: Fault::Directory,
            kind: String::new(),
            reason: shortened(&reason.to_string()),
            hint: "check `acme.directories`, and that this machine can reach the directory"
                .to_owned(),
            retry_at_s: None,
        }
    }

    /// Creates a failure to prove control of the name.
    pub(super) fn of_name(reason: impl ToString) -> Self {
        Self {
            fault: Fault::Name,
            hint: advice("", "", Fault::Name).to_owned(),
            ..Self::directory(reason)
        }
    }

    /// Adapts the advice to an order with a DNS challenge.
    pub(super) fn over_dns(mut self) -> Self {
        if self.fault == Fault::Name {
            self.hint =
                "the DNS challenge failed: `control-plane dns` prints the records that it needs"
                    .to_owned();
        }
        self
    }

    /// Creates a failure from a problem that the CA reported (RFC 8555 §6.7), classified by the last part of its type.
    pub(super) fn problem(kind: &str, detail: &str, retry_at_s: Option<u64>) -> Self {
        let kind = kind.rsplit(':').next().unwrap_or_default();
        let fault = fault_of(kind, detail);
        let reason = match kind {
            "" => format!("the CA responded: {detail}"),
            kind => format!("the CA responded: {detail} ({kind})"),
        };
        Self {
            fault,
            kind: shortened(kind),
            reason: shortened(&reason),
            hint: advice(kind, detail, fault).to_owned(),
            retry_at_s,
        }
    }
}

fn shortened(text: &str) -> String {
    let printable = text.chars().map(|c| if c.is_control() { ' ' } else { c });
    printable.take(MESSAGE_CHARS_MAX).collect()
}

fn fault_of(kind: &str, detail: &str) -> Fault {
    // Rate limits on an account or an IP address apply to every name; those on a name or its domain do not.
    let limits_account = ["account", "new orders", "registrations", "IP address"]
        .iter()
        .any(|word| detail.contains(word));
    match kind {
        "dns" | "connection" | "unauthorized" | "incorrectResponse" | "tls" => Fault::Name,
        "rateLimited" if limits_account => Fault::Directory,
        "caa" | "rateLimited" | "rejectedIdentifier" | "unsupportedIdentifier" => Fault::Refused,
        _ => Fault::Directory,
    }
}

/// Returns advice on how to fix the problem.
fn advice(kind: &str, detail: &str, fault: Fault) -> &'static str {
    match kind {
        "dns" => {
            "add an A or AAAA record for this name that points to this node, and check CAA and DNSSEC of its zone"
        }
        "connection" => {
            "open TCP port 80 of the address that the name's DNS records point to, and forward it to this node: the \
             CA sends its challenge there"
        }
        "unauthorized" | "incorrectResponse" => {
            "the name's DNS records point to another server: point all A and AAAA records to this node, or have that \
             server forward /.well-known/acme-challenge/ to it"
        }
        "tls" => {
            "another server redirects the challenge to HTTPS: point the name's DNS records to this node"
        }
        "caa" => {
            "the CAA records of the domain allow only other CAs: add this CA to them, or set one of those CAs in \
             `acme.directories`"
        }
        "rateLimited" if fault == Fault::Directory => {
            "wait; or add another CA to `acme.directories`"
        }
        "rateLimited" => {
            "wait: the CA's rate limit for this name or its domain is reached; or add another CA to \
             `acme.directories`"
        }
        "rejectedIdentifier" | "unsupportedIdentifier" => {
            "this CA does not issue certificates for such names: use one that does in `acme.directories`, \
             `tls = \"internal\"`, or files in `[[certificate]]`"
        }
        "externalAccountRequired" => {
            "this CA requires an external account: set eab_key_id and eab_key_file for this directory"
        }
        "invalidContact" | "unsupportedContact" => "correct the email address in `acme.contact`",
        "userActionRequired" => "follow the link in the message, then wait for the next attempt",
        "malformed" if detail.contains("external account") || detail.contains("MAC") => {
            "check eab_key_id and eab_key_file of this directory"
        }
        _ => "the order will be retried; if it keeps failing, add another CA to `acme.directories`",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_name_the_party_at_fault_and_the_remedy() {
        for (kind, detail, fault, hint) in [
            (
                "urn:ietf:params:acme:error:dns",
                "NXDOMAIN looking up A for a.test",
                Fault::Name,
                "A or AAAA record",
            ),
            (
                "urn:ietf:params:acme:error:connection",
                "Timeout during connect",
                Fault::Name,
                "port 80",
            ),
            (
                "urn:ietf:params:acme:error:unauthorized",
                "Invalid response from http://a.test: 404",
                Fault::Name,
                "point to another server",
            ),
            (
                "urn:ietf:params:acme:error:caa",
                "CAA record for a.test prevents issuance",
                Fault::Refused,
                "CAA",
            ),
            (
                "urn:ietf:params:acme:error:rateLimited",
                "too many certificates (5) already issued for this exact set of domains",
                Fault::Refused,
                "wait",
            ),
            (
                "urn:ietf:params:acme:error:rateLimited",
                "too many new orders (300) from this account in the last 3h0m0s",
                Fault::Directory,
                "wait",
            ),
            (
                "urn:ietf:params:acme:error:externalAccountRequired",
                "",
                Fault::Directory,
                "eab_key_id",
            ),
            (
                "urn:ietf:params:acme:error:serverInternal",
                "",
                Fault::Directory,
                "retried",
            ),
            ("", "", Fault::Directory, "retried"),
        ] {
            let failure = Failure::problem(kind, detail, Some(7));
            assert_eq!(failure.fault, fault, "{kind}: {detail}");
            assert!(failure.hint.contains(hint), "{kind}: {failure}");
            assert!(failure.reason.contains(detail) && failure.retry_at_s == Some(7));
        }
    }
}
