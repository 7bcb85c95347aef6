//! `control-plane explain`: what each edge has cached for a URL, how it would respond, and why.

use std::net::IpAddr;

use clap::Args;
use wire::EXPLAIN;

use super::{Api, client::encoded, doctor::wrapped};
use crate::api::explain::Explanation;

#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  control-plane explain https://www.example.com/ -H 'Cookie: session=1'"
)]
pub(super) struct Explain {
    /// The URL; the scheme may be left out.
    url: String,
    /// Request header, as "Name: value". May be repeated.
    #[arg(short = 'H', long)]
    header: Vec<String>,
    /// Request method.
    #[arg(long, default_value = "GET")]
    method: String,
    /// IP address of the visitor, for access rules.
    #[arg(long)]
    client: Option<IpAddr>,
    #[command(flatten)]
    api: Api,
}

impl Explain {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let url = encoded(&self.url);
        let method = encoded(&self.method);
        let mut path = format!("{EXPLAIN}?url={url}&method={method}");
        let headers = self.header.iter().map(|header| encoded(header));
        path.extend(headers.map(|header| format!("&header={header}")));
        path.extend(self.client.map(|client| format!("&client={client}")));
        self.api.show(&path, text)
    }
}

fn text(explanation: &Explanation) -> String {
    if explanation.edges.is_empty() && explanation.unanswered.is_empty() {
        return "no edge is running; `control-plane nodes` lists them\n".to_owned();
    }
    let mut text = match explanation.site.as_str() {
        // Only an edge's response names the site.
        "" => format!("{}\n", explanation.url),
        site => format!("{} of site {site}\n", explanation.url),
    };
    let cause = explanation.cause.as_deref();
    text.extend(cause.map(|cause| wrapped("cause: ", cause)));
    text.extend(
        explanation
            .fix
            .iter()
            .map(|fix| wrapped("fix: ", &fix.text)),
    );
    for edge in &explanation.edges {
        let mut line = format!("cached: {}", edge.held);
        line.extend(edge.age_s.map(|age| format!(", age {age} s")));
        line.extend(edge.ttl_s.map(|ttl| format!(", TTL {ttl} s")));
        text.push_str(&format!("{}: {line}\n", edge.node));
        text.push_str(&wrapped("  action: ", &edge.then));
        let others = edge
            .why
            .iter()
            .filter(|why| cause.is_none_or(|cause| !why.ends_with(cause)));
        text.extend(others.map(|why| wrapped("  - ", why)));
    }
    for edge in &explanation.unanswered {
        text.push_str(&wrapped(
            &format!("{}: no response: ", edge.node),
            &edge.why,
        ));
    }
    text
}
