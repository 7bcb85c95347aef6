//! A failed order: its cause, the CA's message, and advice for the operator. No I/O.

use serde::{Deserialize, Serialize};

/// Length at which a CA's message is truncated. The link that unpauses a name at Let's Encrypt must fit.
const MESSAGE_CHARS_MAX: usize = 1_000;
/// Phrases that mark a rate limit on all of an account's orders. Each has a space, so no host name can match it.
const ACCOUNT_LIMITS: [&str; 3] = ["new orders", "too many requests", "service busy"];

/// The step at which an order failed. It says more about the cause than the problem type, which differs between CAs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Registering the account, which involves no name.
    Account,
    /// Creating or finalizing the order.
    Order,
    /// Validating the challenge.
    Challenge,
}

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

    /// Limits a failure to one name, unless the CA sent `Retry-After`. Applies once the CA has accepted the order, which
    /// shows that its server works.
    pub(super) fn for_one_name(mut self) -> Self {
        if self.fault == Fault::Directory && self.retry_at_s.is_none() {
            self.fault = Fault::Refused;
        }
        self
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

    /// Creates a failure from a problem that the CA reported (RFC 8555 §6.7).
    pub(super) fn problem(step: Step, kind: &str, detail: &str, retry_at_s: Option<u64>) -> Self {
        let kind = kind.rsplit(':').next().unwrap_or_default();
        let fault = fault_of(step, kind, detail, retry_at_s.is_some());
        let reason = match kind {
            "" if detail.is_empty() => "the CA gave no reason".to_owned(),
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

/// Classifies a problem. It affects only its own name, unless it is known to affect all.
fn fault_of(step: Step, kind: &str, detail: &str, has_retry_after: bool) -> Fault {
    let detail = detail.to_ascii_lowercase();
    let limits_account = ACCOUNT_LIMITS.iter().any(|phrase| detail.contains(phrase));
    match (step, kind) {
        (Step::Account, _) => Fault::Directory,
        (_, "rateLimited") if limits_account => Fault::Directory,
        (Step::Order, "serverInternal") if has_retry_after => Fault::Directory,
        (Step::Order, _) | (_, "badNonce" | "caa" | "rateLimited" | "serverInternal") => {
            Fault::Refused
        }
        (Step::Challenge, _) => Fault::Name,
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
        "unauthorized" if fault != Fault::Name => {
            "the CA refuses the account: check eab_key_id and eab_key_file of this directory, or add another CA to \
             `acme.directories`"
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
        _ if fault == Fault::Name => {
            "check that the name's A and AAAA records point to this node, and that its TCP port 80 is open"
        }
        _ => "the order will be retried; if it keeps failing, add another CA to `acme.directories`",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_name_the_party_at_fault_and_the_remedy() {
        use Fault::{Directory, Name, Refused};
        use Step::{Account, Challenge, Order};
        let paused = "Your account is temporarily prevented from requesting certificates";
        let domain = "too many certificates (50) already issued for example-accountants.com";
        let orders = "too many new orders (300) from this account in the last 3h0m0s";
        for (step, kind, detail, fault, hint) in [
            (Challenge, "dns", "NXDOMAIN", Name, "A or AAAA record"),
            (Challenge, "connection", "Timeout", Name, "port 80"),
            (Challenge, "unauthorized", "404", Name, "another server"),
            (Challenge, "", "", Name, "A and AAAA records"),
            (Challenge, "caa", "prevents issuance", Refused, "CAA"),
            (Order, "malformed", "illegal character", Refused, "retried"),
            (Order, "rateLimited", paused, Refused, "wait"),
            (Order, "rateLimited", domain, Refused, "wait"),
            (Order, "rateLimited", orders, Directory, "wait"),
            (Order, "serverInternal", "", Directory, "retried"),
            (Order, "unauthorized", "deactivated", Refused, "account"),
            (Account, "unauthorized", "expired", Directory, "account"),
            (Account, "externalAccountRequired", "", Directory, "eab_key"),
        ] {
            let kind = format!("urn:ietf:params:acme:error:{kind}");
            let failure = Failure::problem(step, &kind, detail, Some(7));
            assert_eq!(failure.fault, fault, "{kind}: {detail}");
            assert!(failure.hint.contains(hint), "{kind}: {failure}");
            assert!(failure.reason.contains(detail) && failure.retry_at_s == Some(7));
        }
    }
}
