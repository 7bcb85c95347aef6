//! `control-plane nodes invite`, `invitations` and `withdraw`: tokens with which new machines join the cluster.

use std::io::{self, IsTerminal as _};

use axum::http::Method;
use clap::Args;
use runtime::clock::Clock;
use settings::quantity::Span;
use wire::INVITATIONS;

use super::{Api, ago, client::path_of, table, tables::joined, tokens::print_stderr};
use crate::{
    api::invitations::{InvitationList, InvitationStatus, NewInvitation},
    store::json,
    trust::invitations::{InvitationRequest, State, format_time, machines},
};

/// Maximum number of refused machines shown; the most recent are kept.
const REFUSED_SHOWN_MAX: usize = 20;

#[derive(Debug, Args)]
pub(super) struct InviteArgs {
    /// How many machines may join with the token (default: 1).
    #[arg(long, value_name = "COUNT")]
    uses: Option<u32>,
    /// How long the token is valid, such as 30m or 1d (default: 1h).
    #[arg(long, value_name = "TIME")]
    ttl: Option<Span>,
    /// Region of these machines (default: derived from each machine's IP address).
    #[arg(long, value_name = "NAME")]
    region: Option<String>,
    /// URL at which these machines reach a control plane, such as `http://control.example.com:7900`, if that is not the
    /// advertised one. May be repeated.
    #[arg(long, value_name = "URL")]
    url: Vec<String>,
    #[command(flatten)]
    api: Api,
}

impl InviteArgs {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let request = InvitationRequest {
            uses: self.uses,
            ttl: self.ttl,
            region: self.region.unwrap_or_default(),
            urls: self.url,
        };
        let created = self.api.send(Method::POST, INVITATIONS, json(&request))?;
        self.api.print(&created, |created: &NewInvitation| {
            for warning in &created.warnings {
                print_stderr(&format!("warning: {warning}"));
            }
            // Show the token on standard error only on a terminal: anything else may log it.
            let token = if io::stderr().is_terminal() {
&*created.token
} else {
"TOKEN"
};
            let InvitationStatus {
                uses, expires_at, ..
            } = created.status;
            print_stderr(&format!(
                "For {}, until {}. On each new machine with the edge's package, as root:\n\n    \
                 edge-node join {token} --no-start && systemctl enable --now edge-node\n\n\
                 Or, to install the edge too, as root (LOCATION has the files of a release):\n\n    \
                 curl -fsSL LOCATION/install.sh | sh -s -- --from LOCATION {token}\n",
                machines(uses),
                format_time(expires_at)
            ));
            format!("{}\n", created.token)
        })
    }
}

/// Prints all invitations.
pub(super) fn list(api: &Api) -> anyhow::Result<()> {
    let now_ms = Clock::system().unix_ms();
    api.show(INVITATIONS, |list| invitations_table(list, now_ms))
}

/// Withdraws an invitation.
pub(super) fn withdraw(id: &str, api: &Api) -> anyhow::Result<()> {
    let response = api.delete(&path_of(INVITATIONS, id))?;
    api.print(&response, |one: &InvitationStatus| {
        format!("invitation {} is withdrawn\n", one.id)
    })
}

fn invitations_table(list: &InvitationList, now_ms: u64) -> String {
    if list.invitations.is_empty() {
        return "no invitations; `control-plane nodes invite` creates one\n".into();
    }
    let rows = list.invitations.iter().map(|one| {
        let names = one.admitted.iter().map(|one| one.node.as_str());
        [
            one.id.clone(),
            match one.state {
                State::Open => format!("{} left", ago(now_ms, one.expires_at)),
                state => state.label().to_owned(),
            },
            format!("{}/{}", one.admitted.len(), one.uses),
            one.refused.len().to_string(),
            one.region.clone(),
            one.created_by.clone(),
            joined(names, " "),
        ]
    });
    let mut text = table(
        [
            "INVITATION",
            "STATE",
            "USED",
            "REFUSED",
            "REGION",
            "CREATED BY",
            "JOINED",
        ],
        rows,
        [12, 9, 7, 7, 8, 10, 21],
    );
    text += &refused_table(list);
    text
}

/// Formats the machines that presented an invalidated token, which may have been copied. Empty if there were none.
fn refused_table(list: &InvitationList) -> String {
    let all = list.invitations.iter();
    let refused = all.flat_map(|one| one.refused.iter().map(move |machine| (machine, &one.id)));
    let mut refused: Vec<_> = refused.collect();
    if refused.is_empty() {
        return String::new();
    }
    refused.sort_by_key(|(machine, _)| machine.at);
    let earlier = refused.len().saturating_sub(REFUSED_SHOWN_MAX);
    let rows = refused.iter().skip(earlier).map(|(machine, id)| {
        [
            machine.node.to_string(),
            machine.from.to_string(),
            format_time(machine.at),
            (*id).clone(),
        ]
    });
    let head = ["REFUSED", "FROM", "AT", "INVITATION"];
    format!("\n{}", table(head, rows, [20, 23, 20, 12]))
}

#[cfg(test)]
mod tests {
    use crypto::identity::NodeKey;

    use super::*;
    use crate::{cli::tests::assert_fits, trust::invitations::Attempt};

    #[test]
    fn the_table_fits_80_columns() {
        let attempt = Attempt {
            at: 0,
            node: "x".repeat(64).parse().unwrap(),
            from: [192, 0, 2, 1].into(),
            key: NodeKey::generate().public(),
        };
        let one = InvitationStatus {
            id: "0123456789ab".into(),
            state: State::Open,
            created_at: 0,
            created_by: "z".repeat(64),
            expires_at: 7 * 86_400_000,
            uses: 100,
            region: "r".repeat(64),
            admitted: vec![attempt.clone(); 99],
            refused: vec![attempt; 20],
        };
        let withdrawn = InvitationStatus {
            state: State::Withdrawn,
            ..one.clone()
        };
        let list = InvitationList {
            invitations: vec![one, withdrawn],
        };
        let table = invitations_table(&list, 0);
        assert_fits(&table);
        assert!(table.contains("7d left   99/100 20"), "{table}");
        let refused = "x… 192.0.2.1 1970-01-01 00:00 UTC 0123456789ab\n";
        assert_eq!(table.matches(refused).count(), REFUSED_SHOWN_MAX, "{table}");
        let none = InvitationList {
            invitations: vec![],
        };
        assert!(invitations_table(&none, 0).starts_with("no invitations"));
    }
}
