//! Checks the manual against the programs that it describes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use serde::{Serialize, de::DeserializeOwned};
use settings::keys_at;

/// Collects the configuration keys below `path` as dotted paths. Sites are documented on a separate page.
fn keys<T: DeserializeOwned>(path: &mut Vec<&'static str>, all: &mut Vec<String>) {
    let found = keys_at::<T>(path);
    if found.is_empty() {
        all.push(path.join("."));
    }
    for key in found.iter().filter(|key| **key != "site") {
        path.push(key);
        keys::<T>(path, all);
        path.pop();
    }
}

/// Returns the rows of a program's table: each key and its default.
fn rows(page: &str, program: &str) -> BTreeMap<String, String> {
    let section = page.split("\n## ").find(|part| part.starts_with(program));
    let rows = section
        .unwrap()
        .lines()
        .filter(|line| line.starts_with("| `"));
    rows.flat_map(|row| {
        let mut cells = row.split(" | ");
        let keys = cells.next().unwrap();
        let default = cells.next().unwrap().to_owned();
        let keys = keys.trim_start_matches("| ").split(", ");
        keys.map(move |key| (key.trim_matches('`').to_owned(), default.clone()))
    })
    .collect()
}

fn compare<T: DeserializeOwned + Serialize + Default>(page: &str, program: &str) {
    let mut known = Vec::new();
    keys::<T>(&mut Vec::new(), &mut known);
    known.sort();
    let documented = rows(page, program);
    assert_eq!(
        documented.keys().cloned().collect::<Vec<_>>(),
        known,
        "{program}"
    );
    let defaults = toml::Value::try_from(T::default()).unwrap();
    for (key, default) in documented {
        let mut value = Some(&defaults);
        for part in key.split('.') {
            value = value.and_then(|value| value.get(part));
        }
        if let Some(value) = value {
            assert_eq!(default, format!("`{value}`"), "{program}: {key}");
        }
    }
}

#[test]
fn every_key_of_both_programs_is_in_the_manual_with_its_default() {
    let page = include_str!("../../../docs/reference/configuration.md");
    compare::<edge_node::config::ConfigFile>(page, "edge-node");
    compare::<control_plane::config::ConfigFile>(page, "control-plane");
}

/// The Rust files in `path`, or `path` itself.
fn sources(path: &Path, all: &mut Vec<PathBuf>) {
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            sources(&entry.unwrap().path(), all);
        }
    } else if path.extension().is_some_and(|kind| kind == "rs") {
        all.push(path.to_owned());
    }
}

/// An object is signed when another node first asks for it, so no visitor waits for a signature.
#[test]
fn only_responses_to_other_nodes_sign_objects() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../edge-node");
    let mut files = Vec::new();
    for folder in ["src", "fetch/src", "popularity/src"] {
        sources(&root.join(folder), &mut files);
    }
    let signs = |file: &&PathBuf| {
        let code = fs::read_to_string(file).unwrap();
        code.contains(".author_to_send(")
    };
    let signing = files.iter().filter(signs);
    let signing: BTreeSet<_> = signing
        .map(|file| file.strip_prefix(&root).unwrap())
        .collect();
    let expected = ["src/peer_api/holder.rs", "fetch/src/for_peers/shield.rs"];
    assert_eq!(signing, expected.map(Path::new).into());
}

/// Reads a file of this repository.
fn file(path: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The metrics that a program registers: each literal in lower case that a description follows.
fn registered(path: &str, prefix: &str) -> BTreeSet<String> {
    let source = file(path);
    let code = source.split("#[cfg(test)]").next().unwrap_or_default();
    let parts: Vec<&str> = code.split('"').collect();
    let is_name =
        |text: &str| !text.is_empty() && text.chars().all(|c| c.is_ascii_lowercase() || c == '_');
    let named = parts
        .windows(3)
        .filter(|part| is_name(part[0]) && part[1].trim() == "," && part[2].contains(' '));
    named
        .map(|part| {
            if part[0].starts_with(prefix) {
                part[0].to_owned()
            } else {
                format!("{prefix}{}", part[0])
            }
        })
        .collect()
}

#[test]
fn every_metric_of_both_programs_is_in_the_manual() {
    let page = file("docs/reference/metrics.md");
    for (program, prefix) in [
        ("edge-node/metrics/src/lib.rs", "edge_"),
        ("control-plane/src/metrics.rs", "control_plane_"),
    ] {
        let quoted = page.split('`').filter(|text| text.starts_with(prefix));
        let documented: BTreeSet<String> = quoted.map(str::to_owned).collect();
        let known = registered(program, prefix);
        assert!(known.len() > 20, "{program}: {known:?}");
        let missing: Vec<_> = known.difference(&documented).collect();
        let unknown: Vec<_> = documented.difference(&known).collect();
        assert!(
            missing.is_empty(),
            "{program}: not in the manual: {missing:?}"
        );
        assert!(
            unknown.is_empty(),
            "{program}: only in the manual: {unknown:?}"
        );
    }
}

/// Collects the Markdown files in `path`, or `path` itself.
fn pages(path: &Path, all: &mut Vec<PathBuf>) {
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            pages(&entry.unwrap().path(), all);
        }
    } else if path.extension().is_some_and(|kind| kind == "md") {
        all.push(path.to_owned());
    }
}

/// Returns the anchor that GitHub generates for a heading.
fn anchor(heading: &str) -> String {
    let text = heading.trim_start_matches('#').trim().to_lowercase();
    text.chars()
        .filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'))
        .map(|c| if c == ' ' { '-' } else { c })
        .collect()
}

#[test]
fn every_link_of_the_manual_leads_to_a_file_and_a_heading() {
    assert_eq!(
        anchor("## Levels: no loop, no `deadlock`"),
        "levels-no-loop-no-deadlock"
    );
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut all = Vec::new();
    for path in [
        "README.md",
        "ARCHITECTURE.md",
        "CHANGELOG.md",
        "SECURITY.md",
        "docs",
    ] {
        pages(&root.join(path), &mut all);
    }
    assert!(all.len() > 10, "{all:?}");
    for page in all {
        let text = fs::read_to_string(&page).unwrap();
        let links = text
            .split("](")
            .skip(1)
            .filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            let (path, heading) = link.split_once('#').unwrap_or((link, ""));
            let target = match path {
                "" => page.clone(),
                path => page.parent().unwrap().join(path),
            };
            assert!(target.exists(), "{}: {link}", page.display());
            if !heading.is_empty() {
                let text = fs::read_to_string(&target).unwrap();
                let mut headings = text.lines().filter(|line| line.starts_with('#'));
                let is_there = headings.any(|line| anchor(line) == heading);
                assert!(is_there, "{}: {link}", page.display());
            }
        }
    }
}

/// Returns the programs' source text, with continued string literals joined.
fn messages() -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut files = Vec::new();
    for part in ["edge-node", "control-plane", "common"] {
        sources(&root.join(part), &mut files);
    }
    let mut all = String::new();
    for file in files {
        let text = fs::read_to_string(&file).unwrap();
        let mut lines = text.split("\\\n");
        all.push_str(lines.next().unwrap_or_default());
        lines.for_each(|line| all.push_str(line.trim_start()));
    }
    all.replace("\\\"", "\"")
}

#[test]
fn every_message_in_the_manual_exists_in_a_program() {
    let pages = file("docs/troubleshooting.md") + &file("docs/reference/messages.md");
    let known = messages();
    let mut count = 0;
    // A symptom is a heading in the guide, and the first cell of a row in the reference.
    let is_symptom = |line: &&str| line.starts_with("### ") || line.starts_with("| ");
    for row in pages.lines().filter(is_symptom) {
        let symptom = row.split(" | ").next().unwrap();
        // Variable parts are written as `…`.
        let quoted = symptom.split('`').skip(1).step_by(2);
        for part in quoted.flat_map(|text| text.split('…')).map(str::trim) {
            assert!(known.contains(part), "no program has the message {part:?}");
            count += 1;
        }
    }
    assert!(count > 20, "{count}");
}

/// systemd 249, in Ubuntu 22.04, knows only `--kill-who`. Later versions accept it as short for `--kill-whom`.
#[test]
fn the_upgrade_command_works_with_systemd_249() {
    for text in [
        include_str!("../../../docs/upgrading.md"),
        include_str!("../../../deploy/edge-node.service"),
        include_str!("../../../deploy/control-plane.service"),
    ] {
        assert!(text.contains("systemctl kill -s USR2 --kill-who=main "));
    }
}
