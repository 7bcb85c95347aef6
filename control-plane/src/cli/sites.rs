//! `control-plane sites`: shows, compares and changes the sites.

mod file;

use std::{collections::BTreeMap, process::ExitCode};

use axum::http::Method;
use bytes::Bytes;
use clap::{Args, Subcommand};
use runtime::clock::utc;
use settings::network::Network;
use site::{
    Site,
    switches::{Maintenance, Switches},
};
use wire::{
    SITES, SiteAction, SiteChangeResponse, SiteDifference, SiteHistory, SiteRollback, SitesPut,
    SitesPutResponse, SitesResponse,
};

use self::file::{FileSite, SiteFile};
use super::{
    Api,
    client::{HarmfulChange, Rejection, parsed, path_of},
    preview::{PreviewOptions, not_checked_text, notes_text},
    print, table,
    tables::{joined, plain},
};
use crate::store::json;

/// Exit code of `sites diff` and `sites apply --dry-run` if a site differs.
const DIFFERS: u8 = 3;
/// Number of sites beyond which commands count the differing sites instead of listing each diff.
const MANY_SITES: usize = 20;
/// Assumed terminal width, in columns.
const COLUMNS: usize = 80;

#[derive(Debug, Subcommand)]
pub(super) enum SitesCommand {
    /// List all sites.
    List(Api),
    /// Show one site in full.
    Show {
        /// Name of the site.
        name: String,
        /// The version to show (default: the newest).
        #[arg(long)]
        version: Option<u64>,
        #[command(flatten)]
        api: Api,
    },
    /// Create or replace the sites of a file, all or none. Other sites are unchanged.
    #[command(after_help = "Example:\n  control-plane sites apply -f sites.toml --dry-run")]
    Apply {
        #[command(flatten)]
        file: SiteFile,
        /// Check and compare only; exit with 3 if a site differs.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        preview: PreviewOptions,
        #[command(flatten)]
        changing: ChangeOptions,
    },
    /// Show what `sites apply` would change; exit with 3 if a site differs.
    Diff {
        #[command(flatten)]
        file: SiteFile,
        #[command(flatten)]
        api: Api,
    },
    /// Restore an earlier version of a site.
    Rollback {
        /// Name of the site.
        name: String,
        /// The version to restore; `sites history` lists them.
        #[arg(long)]
        version: u64,
        #[command(flatten)]
        changing: ChangeOptions,
    },
    /// Hand a site of the configuration file over to these commands and the control room.
    Adopt {
        /// Name of the site.
        name: String,
        #[command(flatten)]
        preview: PreviewOptions,
        #[command(flatten)]
        changing: ChangeOptions,
    },
    /// Respond to all visitors of a site with 503, until this is turned off.
    #[command(after_help = "Example:\n  control-plane sites maintenance www --except 10.0.0.0/8")]
    Maintenance {
        /// Name of the site.
        name: String,
        /// A network or address that is served as usual. May be repeated.
        #[arg(long, value_name = "NETWORK", value_delimiter = ',')]
        except: Vec<Network>,
        /// End maintenance mode.
        #[arg(long, conflicts_with = "except")]
        off: bool,
        #[command(flatten)]
        changing: ChangeOptions,
    },
    /// Bypass the cache for a site for three hours, then purge it.
    Develop {
        /// Name of the site.
        name: String,
        /// Purge the site and end development mode now.
        #[arg(long)]
        off: bool,
        #[command(flatten)]
        changing: ChangeOptions,
    },
    /// Delete a site.
    Delete {
        /// Name of the site.
        name: String,
        #[command(flatten)]
        preview: PreviewOptions,
        #[command(flatten)]
        changing: ChangeOptions,
    },
    /// List the versions of a site, with their authors.
    History {
        /// Name of the site.
        name: String,
        #[command(flatten)]
        api: Api,
    },
}

#[derive(Debug, Args)]
pub(super) struct ChangeOptions {
    /// Author of the change, for the history. If tokens are in use, the token's name is recorded instead.
    #[arg(long, env = "USER", value_name = "NAME", hide_env_values = true)]
    by: Option<String>,
    #[command(flatten)]
    api: Api,
}

impl SitesCommand {
    pub(super) fn run(&self) -> anyhow::Result<ExitCode> {
        match self {
            Self::List(api) => api.show(SITES, sites_table),
            Self::Show { name, version, api } => show(name, *version, api),
            Self::Maintenance {
                name,
                except,
                off,
                changing,
            } => {
                let except = except.clone();
                let on = (!off).then(|| json(&Maintenance { except }));
                changing.switch(name, "maintenance", on)
            }
            Self::Develop {
                name,
                off,
                changing,
            } => {
                let on = (!off).then(|| Bytes::from_static(b"{}"));
                changing.switch(name, "develop", on)
            }
            Self::History { name, api } => {
                let path = format!("{}/history", site_path(name));
                api.show(&path, history_table)
            }
            Self::Rollback {
                name,
                version,
                changing,
            } => {
                let wanted = json(&SiteRollback { version: *version });
                let path = format!("{}/rollback", site_path(name));
                let response = changing.send(Method::POST, &path, wanted, "skip")?;
                changing.api.print(&response, changed_text)
            }
            Self::Adopt {
                name,
                preview,
                changing,
            } => adopt(name, preview, changing),
            Self::Delete {
                name,
                preview,
                changing,
            } => {
                let path = site_path(name);
                let send = |mode: &str| changing.send(Method::DELETE, &path, Bytes::new(), mode);
                changing.api.print(&preview.change(send)?, changed_text)
            }
            Self::Apply {
                file,
                dry_run,
                preview,
                changing,
            } => {
                if *dry_run {
                    return compare(file, &changing.api, preview.mode());
                }
                apply(file, preview, changing)
            }
            Self::Diff { file, api } => return compare(file, api, "skip"),
        }?;
        Ok(ExitCode::SUCCESS)
    }
}

impl ChangeOptions {
    /// Turns a switch on with this request body, or off without one, and prints the site's switches.
    fn switch(&self, name: &str, switch: &str, on: Option<Bytes>) -> anyhow::Result<()> {
        let path = format!("{}/{switch}", site_path(name));
        let response = match on {
            Some(body) => self.send(Method::PUT, &path, body, "skip")?,
            None => self.send(Method::DELETE, &path, Bytes::new(), "skip")?,
        };
        self.api.print(&response, |switches: &Switches| {
            if switches.is_off() {
                format!("{name}: maintenance and development mode are off\n")
            } else {
                switches_text(name, switches)
            }
        })
    }

    /// Sends a change with its author. `preview` is the value of `CDN-Preview`.
    fn send(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
        preview: &str,
    ) -> anyhow::Result<Bytes> {
        let by = self.by.as_deref();
        self.api.send_with(by, Some(preview), method, path, body)
    }
}

/// Takes a site from the configuration file.
fn adopt(name: &str, preview: &PreviewOptions, options: &ChangeOptions) -> anyhow::Result<()> {
    let path = format!("{}/adopt", site_path(name));
    let response = preview.change(|mode| options.send(Method::POST, &path, Bytes::new(), mode))?;
    options
        .api
        .print(&response, |adopted: &SiteChangeResponse| {
            let result = if adopted.changed {
                "is adopted; remove it from the configuration file, where it is now ignored"
            } else {
                "is already managed through the API"
            };
            format!("{}site {} {result}\n", warnings_text(adopted), adopted.site)
        })
}

/// Prints a site as TOML, with its switches as comments.
fn show(name: &str, version: Option<u64>, api: &Api) -> anyhow::Result<()> {
    let query = version.map_or_else(String::new, |v| format!("?version={v}"));
    let format_site =
        |site: &Site| toml::to_string_pretty(site).unwrap_or_else(|e| format!("{e}\n"));
    let site = api.text(&format!("{}{query}", site_path(name)), format_site)?;
    if api.json || version.is_some() {
        return print(&site);
    }
    let switches = match api.get(&format!("{}/switches", site_path(name))) {
        // An older control plane has no switches.
        Err(error) if error.is::<Rejection>() => Switches::default(),
        response => parsed(&response?)?,
    };
    print(&(switches_text(&format!("# {name}"), &switches) + &site))
}

/// Returns a line for each switch that is on, starting with `subject`.
fn switches_text(subject: &str, switches: &Switches) -> String {
    let mut text = String::new();
    if let Some(Maintenance { except }) = &switches.maintenance {
        let lead = if except.is_empty() {
            ""
        } else {
            ", except for "
        };
        text.push_str(&format!(
            "{subject}: maintenance mode{lead}{}\n",
            joined(except, " ")
        ));
    }
    if let Some(until_ms) = switches.develop_until_ms {
        let until = utc(until_ms).strftime("%F %T");
        text.push_str(&format!(
            "{subject}: development mode until {until} UTC, then a purge\n"
        ));
    }
    text
}

/// Reads the sites of a file, and asks the control plane what each of them would change.
fn check_file(
    file: &SiteFile,
    api: &Api,
    preview: &str,
) -> anyhow::Result<(Vec<FileSite>, Vec<SiteChangeResponse>)> {
    let sites = file.sites()?;
    let response = api.send_with(
        None,
        Some(preview),
        Method::POST,
        &format!("{SITES}?check=true"),
        put_of(&sites, &[])?,
    );
    let response = response.map_err(|error| check_error(error, &sites))?;
    Ok((sites, parsed::<SitesPutResponse>(&response)?.sites))
}

/// Builds a request that replaces these sites, provided that they still have the versions in `compared`.
fn put_of(sites: &[FileSite], compared: &[&SiteChangeResponse]) -> anyhow::Result<Bytes> {
    let versions = compared
        .iter()
        .map(|site| (site.site.clone(), site.version));
    let sites = sites.iter().map(|(_, body)| serde_json::from_str(body));
    let put = SitesPut {
        sites: sites.collect::<Result<_, _>>()?,
        versions: versions.collect(),
    };
    Ok(json(&put))
}

/// Names these sites at the start of a message, followed by "is" or "are".
fn subject_of(sites: &[FileSite]) -> String {
    match sites {
        [(one, _)] => format!("site {one:?} is"),
        [(first, _), .., (last, _)] => {
            format!("{} sites, {first:?} to {last:?}, are", sites.len())
        }
        [] => "nothing is".to_owned(),
    }
}

/// Builds the error for a failed check of these sites. It says "refused" only if the control plane rejected them.
fn check_error(error: anyhow::Error, sites: &[FileSite]) -> anyhow::Error {
    if error.is::<HarmfulChange>() {
        return error;
    }
    let what = if error.is::<Rejection>() {
        "refused"
    } else {
        "not checked"
    };
    error.context(format!("{} {what}, nothing was changed", subject_of(sites)))
}

/// Builds the error for a failed change of these sites. Unless the control plane rejected the change, it may have
/// taken effect.
fn apply_error(error: anyhow::Error, sites: &[FileSite]) -> anyhow::Error {
    if error.is::<HarmfulChange>() {
        return error;
    }
    let what = if error.is::<Rejection>() {
        "not changed"
    } else {
        "possibly not changed"
    };
    error.context(format!(
        "{} {what}; apply the file again",
        subject_of(sites)
    ))
}

/// Shows what a file would change.
fn compare(file: &SiteFile, api: &Api, preview: &str) -> anyhow::Result<ExitCode> {
    let (_, checked) = check_file(file, api, preview)?;
    show_all(api, &checked, false)?;
    Ok(if checked.iter().any(|site| site.changed) {
        ExitCode::from(DIFFERS)
    } else {
        ExitCode::SUCCESS
    })
}

/// Creates or replaces the sites of a file, all or none.
fn apply(file: &SiteFile, preview: &PreviewOptions, options: &ChangeOptions) -> anyhow::Result<()> {
    let (sites, checked) = check_file(file, &options.api, "skip")?;
    let differing = sites
        .into_iter()
        .zip(&checked)
        .filter(|(_, checked)| checked.changed);
    let (differing, compared): (Vec<_>, Vec<_>) = differing.unzip();
    let mut applied = Vec::new();
    if !differing.is_empty() {
        // Replace the sites only if they still have the versions that the file was compared with.
        let body = put_of(&differing, &compared)?;
        let response = preview.change(|mode| options.send(Method::POST, SITES, body.clone(), mode));
        let response = response.map_err(|error| apply_error(error, &differing))?;
        applied = parsed::<SitesPutResponse>(&response)?.sites;
    }
    let mut applied: BTreeMap<_, _> = applied.into_iter().map(|s| (s.site.clone(), s)).collect();
    let all = checked.iter();
    let all: Vec<_> = all
        .map(|site| applied.remove(&site.site).unwrap_or_else(|| site.clone()))
        .collect();
    show_all(&options.api, &all, true)
}

/// Prints what several changes have done, or would do.
fn show_all(api: &Api, sites: &[SiteChangeResponse], is_applied: bool) -> anyhow::Result<()> {
    if api.json {
        return print(&format!("{}\n", serde_json::to_string(sites)?));
    }
    let changed = || sites.iter().filter(|site| site.changed);
    let count = changed().count();
    let all = sites.len();
    let mut text = String::new();
    if all <= MANY_SITES {
        for site in changed() {
            text.push_str(&diff_text(&site.site, &site.diff));
            text.push_str(&preview_text(site));
        }
    } else {
        let previews = changed().filter_map(|site| site.preview.as_ref());
        text.push_str(&not_checked_text(previews));
    }
    for site in sites {
        text.push_str(&warnings_text(site));
    }
    let words = if is_applied { "changed" } else { "differ" };
    text.push_str(&format!("{count} of {all} sites {words}"));
    if let (true, Some(site)) = (is_applied, changed().next()) {
        text.push_str(&format!("; the sites are at version {}", site.set_version));
    }
    text.push('\n');
    print(&text)
}

/// Returns the API path of a site.
fn site_path(name: &str) -> String {
    path_of(SITES, name)
}

fn changed_text(changed: &SiteChangeResponse) -> String {
    let warnings = warnings_text(changed);
    if !changed.changed {
        return format!(
            "{warnings}site {} is unchanged since version {}\n",
            changed.site, changed.version
        );
    }
    let diff = diff_text(&changed.site, &changed.diff) + &preview_text(changed);
    format!(
        "{diff}{warnings}site {} is at version {}\n",
        changed.site, changed.version
    )
}

fn preview_text(changed: &SiteChangeResponse) -> String {
    let preview = changed.preview.as_ref();
    preview.map_or_else(String::new, |preview| notes_text(&changed.site, preview))
}

fn warnings_text(changed: &SiteChangeResponse) -> String {
    let warnings = changed.warnings.iter();
    let warnings =
        warnings.map(|warning| format!("warning: site {}: {}\n", changed.site, plain(warning)));
    warnings.collect()
}

pub(super) fn diff_text(site: &str, diff: &[SiteDifference]) -> String {
    let mut text = format!("site {site}\n");
    for difference in diff {
        let field = &difference.field;
        let removed = &difference.removed;
        let added = &difference.added;
        if removed.is_none() && added.is_none() {
            text.push_str(&format!("  {field}\n"));
        }
        for (sign, value) in [('-', removed), ('+', added)] {
            if let Some(value) = value {
                text.push_str(&line(&format!("  {sign} {field}: {value}")));
            }
        }
    }
    text
}

/// Truncates a line to the terminal width, and replaces control characters.
fn line(text: &str) -> String {
    let plain = text.chars().map(|c| if c.is_control() { '?' } else { c });
    let mut line: String = plain.take(COLUMNS + 1).collect();
    if line.chars().count() > COLUMNS {
        line = line.chars().take(COLUMNS - 1).collect();
        line.push('…');
    }
    line.push('\n');
    line
}

pub(super) fn sites_table(response: &SitesResponse) -> String {
    let rows = response.sites.iter().map(|site| {
        [
            site.name.clone(),
            site.hosts.join(" "),
            joined(&site.origins, " "),
        ]
    });
    let table = table(["SITE", "HOSTS", "ORIGINS"], rows, [16, 31, 31]);
    let sites = response.sites.iter();
    let switches: String = sites
        .map(|site| switches_text(&site.name, &site.switches()))
        .collect();
    format!("version {}\n{table}{switches}", response.version)
}

fn history_table(history: &SiteHistory) -> String {
    // Versions are arguments of other commands, so a name is cut instead.
    let has_rollback = (history.versions.iter())
        .any(|version| matches!(version.action, SiteAction::Rollback { .. }));
    let rows = history.versions.iter().map(|version| {
        [
            version.version.to_string(),
            utc(version.at_ms).strftime("%F %T").to_string(),
            match version.action {
                SiteAction::Put => "put".to_owned(),
                SiteAction::File => "from the file".to_owned(),
                SiteAction::Rollback { to } => format!("back to {to}"),
                SiteAction::Delete => "deleted".to_owned(),
            },
            version.by.clone(),
            if version.current { "served" } else { "" }.to_owned(),
        ]
    });
    let table = table(
        ["VERSION", "WHEN (UTC)", "ACTION", "BY", ""],
        rows,
        [13, 19, 21, if has_rollback { 17 } else { 21 }, 6],
    );
    match &history.in_file_of {
        Some(file) => {
            format!(
                "{table}in the configuration file of {file}: change it there, or run `sites adopt`\n"
            )
        }
        None => table,
    }
}

#[cfg(test)]
mod tests {
    use wire::SiteVersion;

    use super::*;
    use crate::cli::tests::assert_fits;

    #[test]
    fn output_fits_80_columns() {
        let changed = SiteChangeResponse {
            site: "s".repeat(64),
            version: 1_790_000_000,
            set_version: 1_790_000_000,
            changed: true,
            diff: vec![
                SiteDifference {
                    field: "bypass.paths".into(),
                    removed: Some("x".repeat(200).into()),
                    added: Some(serde_json::json!(["a\u{1b}[31m"])),
                },
                SiteDifference {
                    field: "and 7 more".into(),
                    removed: None,
                    added: None,
                },
            ],
            warnings: vec!["no certificate for *.a.test".into()],
            preview: None,
            means: Vec::new(),
        };
        let text = diff_text("www", &changed.diff);
        assert_fits(&text);
        assert!(
            text.contains("  + bypass.paths: [\"a\\u001b[31m\"]\n"),
            "{text}"
        );
        assert!(text.ends_with("  and 7 more\n"), "{text}");
        let reported = changed_text(&SiteChangeResponse {
            changed: false,
            ..changed
        });
        assert!(
            reported.ends_with("is unchanged since version 1790000000\n"),
            "{reported}"
        );
        let version = |action| SiteVersion {
            version: 1_790_000_000,
            at_ms: 1_790_000_000_000,
            by: "somebody with a long name on this machine".into(),
            action,
            current: true,
        };
        let table = history_table(&SiteHistory {
            site: "www".into(),
            in_file_of: Some("cp".into()),
            versions: vec![
                version(SiteAction::Rollback {
                    to: 1_790_000_000_000,
                }),
                version(SiteAction::File),
            ],
        });
        assert_fits(&table);
        assert!(
            table.contains("2026-09-21 14:13:20 back to 1790000000000 "),
            "{table}"
        );
    }

    #[test]
    fn only_a_rejection_is_reported_as_refused() {
        let sites = [("a".to_owned(), String::new())];
        let refused = || anyhow::Error::from(Rejection("hosts: none".to_owned()));
        let lost = || anyhow::anyhow!("cannot be reached");
        for (error, reported) in [
            (
                check_error(refused(), &sites),
                "site \"a\" is refused, nothing was changed",
            ),
            (
                check_error(lost(), &sites),
                "site \"a\" is not checked, nothing was changed",
            ),
            (
                apply_error(refused(), &sites),
                "site \"a\" is not changed; apply the file again",
            ),
            (
                apply_error(lost(), &sites),
                "site \"a\" is possibly not changed; apply the file again",
            ),
        ] {
            assert_eq!(error.to_string(), reported);
        }
    }

    #[test]
    fn a_site_name_is_percent_encoded_in_the_api_path() {
        assert_eq!(site_path("a.b-c_1"), "/v1/sites/a.b-c_1");
        assert_eq!(site_path("../x?y"), "/v1/sites/..%2Fx%3Fy");
    }
}
