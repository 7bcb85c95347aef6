//! Site files, as operators write them and as `sites show`, `sites list` and the API print them.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use anyhow::{Context, anyhow, bail};
use clap::Args;
use serde_json::Value;
use site::{SITES_MAX, Site};

use crate::{
    api::sites::body::unwrap_site,
    cli::{directory_of, text_of},
};

/// Maximum file size, in bytes: the limit for the sites that an edge accepts.
const FILE_BYTES_MAX: u64 = 32 << 20;

#[derive(Debug, Args)]
pub(in crate::cli) struct SiteFile {
    /// TOML or JSON file with one site or several, also as `sites show` and `sites list --json` print them; "-" for
    /// standard input.
    #[arg(short, long = "file", value_name = "FILE")]
    pub(super) file: PathBuf,
}

/// A site from a file: its name, and the site as JSON.
pub(super) type FileSite = (String, String);

impl SiteFile {
    /// Reads the sites, with the contents of the files that they refer to.
    pub(super) fn sites(&self) -> anyhow::Result<Vec<FileSite>> {
        let text = text_of(&self.file, FILE_BYTES_MAX, "files")?;
        let with_files = |(name, json): FileSite| {
            anyhow::Ok((name, read_files(json, directory_of(&self.file))?))
        };
        let sites = sites_of(&text).and_then(|sites| {
            sites
                .into_iter()
                .map(with_files)
                .collect::<anyhow::Result<Vec<_>>>()
        });
        sites.with_context(|| self.file.display().to_string())
    }
}

/// Replaces each `{ file = … }` of a site by the file's text. A site that cannot be parsed is left to the control plane,
/// which may be newer than this command.
fn read_files(json: String, dir: &Path) -> anyhow::Result<String> {
    let fields = unwrap_site(serde_json::from_str(&json)?);
    let Ok(written) = settings::from_json::<Site>(Value::from(fields)) else {
        return Ok(json);
    };
    let mut site = written.clone();
    site.read_files(dir)?;
    Ok(if site == written {
        json
    } else {
        serde_json::to_string(&site)?
    })
}

/// Parses a file into sites, each with its name and as JSON. The control plane validates their fields.
fn sites_of(text: &str) -> anyhow::Result<Vec<FileSite>> {
    if text.trim().is_empty() {
        bail!("is empty");
    }
    let documents: Vec<Value> = if is_json(text) {
        // Concatenated outputs of `sites show --json` are several JSON documents.
        settings::repeated_json_key(text).map_or(Ok(()), Err)?;
        let documents = serde_json::Deserializer::from_str(text).into_iter();
        let documents: Result<Vec<Value>, serde_json::Error> = documents.collect();
        documents.context("not valid JSON")?
    } else {
        let file = settings::parse_toml(text);
        let file = file.map_err(|error| anyhow!("neither TOML nor JSON: {error}"))?;
        vec![serde_json::to_value(file)?]
    };
    let mut sites = Vec::new();
    for document in documents {
        sites.extend(extract_sites(document)?);
    }
    if sites.is_empty() || sites.len() > SITES_MAX {
        bail!("contains {} sites; expected 1 to {SITES_MAX}", sites.len());
    }
    let mut names = BTreeSet::new();
    let mut found = Vec::with_capacity(sites.len());
    for (n, site) in sites.into_iter().enumerate() {
        let name = site.get("name").and_then(Value::as_str);
        let name = name.with_context(|| format!("site {} of the file has no name", n + 1))?;
        if !names.insert(name.to_owned()) {
            bail!("site {name:?} appears twice");
        }
        found.push((name.to_owned(), site.to_string()));
    }
    Ok(found)
}

/// Checks whether a text starts like a JSON object or an array of objects. In TOML, a `[` is followed by a name or a
/// second `[`.
fn is_json(text: &str) -> bool {
    let text = text.trim_start();
    let list = text.strip_prefix('[').map(str::trim_start);
    text.starts_with('{') || list.is_some_and(|rest| rest.starts_with(['{', ']']))
}

/// Extracts the sites from a document: one site or a list, either at the top level or under `site` or `sites`, as in
/// configuration files and API responses.
fn extract_sites(file: Value) -> anyhow::Result<Vec<Value>> {
    let mut file = match file {
        Value::Object(file) => file,
        Value::Array(sites) => return Ok(sites),
        _ => bail!("expected a site or a list of sites"),
    };
    // A single site, whose tables may be written as in a configuration file. The control plane accepts that.
    if file.contains_key("hosts") {
        return Ok(vec![Value::Object(file)]);
    }
    let sites = file.remove("site").or_else(|| file.remove("sites"));
    let Some(sites) = sites else {
        return Ok(vec![Value::Object(file)]);
    };
    // `GET /v1/sites` adds the version of the site set.
    file.remove("version");
    if !file.is_empty() {
        let other: Vec<_> = file.keys().map(String::as_str).collect();
        bail!(
            "unexpected keys besides [[site]]: {}; the file must contain only sites",
            other.join(", ")
        );
    }
    match sites {
        Value::Array(sites) => Ok(sites),
        Value::Object(_) => Ok(vec![sites]),
        _ => bail!("`site` is not a list; write [[site]]"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_has_one_site_or_many() {
        let one = "name = 'a'\nhosts = ['a.test']\norigins = ['http://o']";
        let found = sites_of(one).unwrap();
        assert_eq!(found[0].0, "a");
        assert!(
            found[0].1.contains(r#""hosts":["a.test"]"#),
            "{}",
            found[0].1
        );
        let many = format!("[[site]]\n{one}\n[[site]]\nname = 'b'\n");
        let names: Vec<_> = sites_of(&many)
            .unwrap()
            .into_iter()
            .map(|(name, _)| name)
            .collect();
        assert_eq!(names, ["a", "b"]);
        let json = r#"{"hosts": ["a.test"], "name": "a", "origins": ["http://o"]}"#;
        for text in [
            json.to_owned(),
            format!(" [{json}]"),
            format!("[\n{json}\n]"),
            format!(r#"{{"version": 7, "sites": [{json}]}}"#),
            format!(r#"{{"site": [{json}]}}"#),
            format!(r#"{{"site": {json}}}"#),
            format!("[site]\n{one}"),
        ] {
            assert_eq!(sites_of(&text).unwrap(), found, "{text}");
        }
        let two = format!("{json}\n{}\n", json.replace("\"a\"", "\"b\""));
        assert_eq!(sites_of(&two).unwrap().len(), 2);
        for (text, expected) in [
            ("\n", "is empty"),
            ("# no site", "site 1 of the file has no name"),
            ("name = 1", "no name"),
            ("site = 1", "[[site]]"),
            ("site = []", "0 sites"),
            (
                "[[site]]\nname = 'a'\n[[site]]\nname = 'a'",
                "\"a\" appears twice",
            ),
            (
                "[node]\nid = 'x'\n[[site]]\nname = 'a'",
                "unexpected keys besides [[site]]: node",
            ),
            ("name = ", "neither TOML nor JSON: line 1, column "),
            (
                "name = 'a'\ndefault_ttl = 1h",
                "write it with quotation marks: \"1h\"",
            ),
            ("<html>", "neither TOML nor JSON"),
            ("{\"name\": }", "not valid JSON: "),
            ("[]", "0 sites"),
        ] {
            let error = format!("{:#}", sites_of(text).unwrap_err());
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
