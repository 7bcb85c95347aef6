//! The origins that a connector may reach: those on its command line, and those in files that may change while it runs.

use std::{io, path::Path, time::Duration};

use runtime::task::spawn_blocking;
use site::origin::Origin;
use tokio::{sync::watch, time::sleep};
use tracing::{info, warn};

use crate::cli::folders;

/// Interval at which the files are read again.
const READ_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum size of a file.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// A value of `--to`.
#[derive(Clone)]
pub(super) enum Source {
    /// An origin's `host:port`, `unix:/path` or `/folder`.
    Origin(String),
    /// The path of a file with URLs.
    File(String),
}

impl Source {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        match text.strip_prefix('@') {
            Some(path) => Ok(Self::File(path.to_owned())),
            None => {
                let url = folders::absolute(text).map_err(|error| error.to_string())?;
                let origin = target_of(&url)?;
                check_readable(&origin).map_err(|error| error.to_string())?;
                Ok(Self::Origin(origin))
            }
        }
    }
}

/// Returns the `host:port`, `unix:/path` or `/folder` of an origin's URL.
pub(super) fn target_of(url: &str) -> Result<String, String> {
    let port = url.trim_start_matches(':');
    if port.parse::<u16>().is_ok() {
        return Err(format!("write http://localhost:{port}"));
    }
    let mut origin = Origin {
        tunnel: Some("any".to_owned()),
        ..Origin::from(url)
    };
    origin.normalise();
    origin.check().map_err(|(_, reason)| reason)?;
    Ok(origin.connector_target().ok_or("not a URL")?)
}

fn as_folder(origin: &str) -> Option<&Path> {
    origin.starts_with('/').then(|| Path::new(origin))
}

/// Checks that this process can read the origin, if it is a folder. Blocks.
fn check_readable(origin: &str) -> io::Result<()> {
    as_folder(origin).map_or(Ok(()), folder::check_readable)
}

/// Logs each folder that this process cannot read. The other origins must not wait for it. Blocks.
pub(super) fn warn_of_unreadable(origins: &[String]) {
    for origin in origins {
        if let Err(error) = check_readable(origin) {
            warn!("{error}");
        }
    }
}

/// Returns the origins of all `sources`. Blocks.
pub(super) fn read(sources: &[Source]) -> Result<Vec<String>, String> {
    let mut origins = Vec::new();
    let mut private = Vec::new();
    for source in sources {
        match source {
            Source::Origin(origin) => origins.push(origin.clone()),
            Source::File(path) => {
                origins.extend(read_file(path).map_err(|reason| format!("{path}: {reason}"))?);
                private.push(("the list of origins", path.into()));
            }
        }
    }
    for path in origins.iter().filter_map(|origin| as_folder(origin)) {
        folder::check_public(path, &private)?;
    }
    Ok(origins)
}

fn read_file(path: &str) -> Result<Vec<String>, String> {
    let text = settings::text::read(Path::new(path), FILE_BYTES_MAX);
    parse(&text.map_err(|error| error.to_string())?)
}

/// Parses URLs that are separated by white space or commas. `#` starts a comment. A line that starts with a folder
/// has only that folder, whose name may contain all of these.
fn parse(text: &str) -> Result<Vec<String>, String> {
    let mut origins = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        for url in urls_in(line.trim()) {
            origins.push(target_of(url).map_err(|reason| format!("line {number}: {reason}"))?);
        }
    }
    Ok(origins)
}

fn urls_in(line: &str) -> Vec<&str> {
    if line.starts_with('/') && !line.starts_with("//") {
        return vec![line];
    }
    let line = line.split('#').next().unwrap_or_default();
    let words = line.split(|c: char| c == ',' || c.is_whitespace());
    words.filter(|word| !word.is_empty()).collect()
}

/// Keeps `origins` up to date. A change counts once it has been read twice, because an editor may be writing the file.
pub(super) async fn follow(sources: Vec<Source>, origins: watch::Sender<Vec<String>>) {
    if !sources.iter().any(|one| matches!(one, Source::File(_))) {
        return;
    }
    let mut applied = Ok(origins.borrow().clone());
    loop {
        sleep(READ_INTERVAL).await;
        let first = read_in_background(&sources).await;
        if first == applied {
            continue;
        }
        sleep(READ_INTERVAL / 5).await;
        if first != read_in_background(&sources).await {
            continue;
        }
        match &first {
            Ok(new) => {
                info!(to = new.join(", "), "the allowed origins have changed");
                origins.send_replace(new.clone());
                let new = new.clone();
                // The task fails only if the process is ending.
                let _ = spawn_blocking(move || warn_of_unreadable(&new)).await;
            }
            Err(error) => warn!(
                error,
                "cannot read the allowed origins; keeping the previous ones"
            ),
        }
        applied = first;
    }
}

async fn read_in_background(sources: &[Source]) -> Result<Vec<String>, String> {
    let sources = sources.to_vec();
    let read = spawn_blocking(move || read(&sources)).await;
    read.map_err(|error| error.to_string())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_has_urls_and_comments() {
        let text =
            "# at home\r\nhttp://localhost:3000  # wiki\n\nhttps://NAS, unix:///run/App.sock\n";
        assert_eq!(
            parse(text).unwrap(),
            ["localhost:3000", "nas:443", "unix:/run/App.sock"]
        );
        assert_eq!(
            parse("nas\n3000").unwrap_err(),
            "line 2: write http://localhost:3000"
        );
    }
}
