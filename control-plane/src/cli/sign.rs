//! `control-plane sign`: creates a signed link.

use std::{net::IpAddr, path::PathBuf};

use anyhow::{Context, anyhow, bail};
use clap::Args;
use settings::{quantity::Span, text};
use site::{secret, signed};

use super::{now_ms, print};

/// Maximum size of a key file. A key is much shorter.
const KEY_FILE_BYTES_MAX: u64 = 4 << 10;

#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  control-plane sign https://www.example.com/v/a.mp4 --key-file new.key"
)]
pub(super) struct Sign {
    /// The URL to sign.
    url: String,
    /// File with one of the rule's keys.
    #[arg(long, value_name = "FILE")]
    key_file: PathBuf,
    /// How long the link is valid.
    #[arg(long, default_value = "1h", value_name = "DURATION")]
    expires: Span,
    /// Make the token valid for every path with this prefix.
    #[arg(long, value_name = "PREFIX")]
    path: Option<String>,
    /// Make the link valid only for this IPv4 address, or the /64 network of this IPv6 address.
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
    /// Make the link valid only in these countries, such as DE,FR.
    #[arg(long, value_delimiter = ',', value_name = "CODES")]
    countries: Vec<String>,
    /// Put the token into the path, so that relative URLs such as video segments inherit it. Use it with --path.
    #[arg(long)]
    in_path: bool,
}

impl Sign {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let file = || format!("--key-file: {}", self.key_file.display());
        let key = text::read(&self.key_file, KEY_FILE_BYTES_MAX).with_context(file)?;
        let key = secret::parse(&key);
        let several = key.contains('\n').then_some("must be one line of text");
        if let Some(mistake) = several.or_else(|| secret::mistake(key)) {
            bail!("{}: the key {mistake}", file());
        }
        let grant = signed::Grant {
            expires: (now_ms() / 1000).saturating_add(self.expires.0.as_secs()),
            token_path: self.path.clone(),
            address: self.address,
            countries: self.countries.clone(),
            in_path: self.in_path,
        };
        let link = signed::sign(key, &self.url, &grant).map_err(|reason| anyhow!(reason))?;
        print(&format!("{link}\n"))
    }
}
