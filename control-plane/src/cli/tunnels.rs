//! `control-plane tunnels`: creates, lists and deletes tunnels.

use axum::http::Method;
use clap::Subcommand;

use super::{Api, client::path_of, table, tokens::print_stderr};
use crate::{
    api::tunnels::{TUNNELS, TunnelList, TunnelRequest, TunnelStatus},
    store::json,
};

#[derive(Debug, Subcommand)]
pub(super) enum Tunnels {
    /// Create a tunnel, and print the token for `edge-node connect`. It is shown once.
    Create {
        /// Name of the tunnel, such as home.
        name: String,
        #[command(flatten)]
        api: Api,
    },
    /// List the tunnels, and the edges that their connectors have reached.
    List(Api),
    /// Delete a tunnel. Its connectors are disconnected, and its token becomes useless.
    Delete {
        /// Name of the tunnel.
        name: String,
        #[command(flatten)]
        api: Api,
    },
}

impl Tunnels {
    pub(super) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Create { name, api } => {
                let created = api.send(Method::POST, TUNNELS, json(&TunnelRequest { name }))?;
                api.print(&created, |TunnelStatus { name, token, .. }| {
                    print_stderr(&format!(
                        "The token is shown only now. Beside the origin, run\n  \
                         edge-node connect TOKEN --to http://localhost:3000\nand in the site, write\n  \
                         origins = [{{ url = \"http://localhost:3000\", tunnel = \"{name}\" }}]"
                    ));
                    format!("{}\n", token.as_deref().unwrap_or_default())
                })
            }
            Self::List(api) => api.show(TUNNELS, tunnels_table),
            Self::Delete { name, api } => {
                let deleted = api.delete(&path_of(TUNNELS, &name))?;
                api.print(&deleted, |TunnelStatus { name, sites, .. }| {
                    if sites.is_empty() {
                        format!("tunnel {name} is deleted\n")
                    } else {
                        format!(
                            "tunnel {name} is deleted; it is still named in: {}\n",
                            sites.join(", ")
                        )
                    }
                })
            }
        }
    }
}

fn tunnels_table(list: &TunnelList) -> String {
    if list.tunnels.is_empty() {
        return "no tunnels: `control-plane tunnels create NAME` creates one\n".into();
    }
    let rows = list.tunnels.iter().map(|tunnel| {
        let state = match tunnel.edges.len() {
            0 => "no connector".to_owned(),
            1 => "connected to 1 edge".to_owned(),
            count => format!("connected to {count} edges"),
        };
        [
            tunnel.name.clone(),
            state,
            tunnel.created_by.clone(),
            tunnel.sites.join(" "),
        ]
    });
    table(
        ["NAME", "STATE", "CREATED BY", "SITES"],
        rows,
        [usize::MAX; 4],
    )
}
