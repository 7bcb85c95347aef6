//! The files that come from the declarations of keys: the JSON Schemas in `docs/schemas/`, and the tables of the site
//! reference. `examples.py` validates the manual's examples and the shipped files with the schemas.

use std::{env, fs};

use control_plane::{SitesFile, file_schema};
use harness::nodes::process::checkout;
use serde_json::Value;

#[test]
fn the_schemas_match_the_types() {
    let edge = file_schema::<edge_node::config::ConfigFile>("Skerry edge");
    let control = file_schema::<control_plane::config::ConfigFile>("Skerry control plane");
    let sites = file_schema::<SitesFile>("Skerry sites");
    for (name, schema) in [("edge", edge), ("control-plane", control), ("sites", sites)] {
        assert_current(
            &format!("docs/schemas/{name}.json"),
            &format!("{schema:#}\n"),
        );
    }
}

/// The page chooses the order and the sections. A row with one key gets its other cells from that key's declaration.
#[test]
fn the_site_reference_matches_the_declarations() {
    const PAGE: &str = "docs/reference/sites.md";
    let schemas = site::keys::schemas();
    let declared_row = |line: &str| {
        let (key, _) = line.strip_prefix("| `")?.split_once("` |")?;
        let (default, meaning) = cells(schemas.get(key)?);
        Some(format!("| `{key}` | {default} | {meaning} |"))
    };
    let page = fs::read_to_string(checkout().join(PAGE)).unwrap();
    for key in schemas.keys().filter(|key| !key.contains('.')) {
        let is_listed =
            page.contains(&format!("| `{key}` |")) || page.contains(&format!("| `{key}."));
        assert!(is_listed, "add the row | `{key}` | to {PAGE}");
    }
    let lines = page.lines();
    let lines = lines.map(|line| declared_row(line).unwrap_or_else(|| line.to_owned()) + "\n");
    assert_current(PAGE, &lines.collect::<String>());
}

/// Returns the default and the meaning of a key. A last sentence such as "Default: all." overrides the schema's default.
fn cells(schema: &Value) -> (String, String) {
    let text = schema["description"].as_str().unwrap().replace('\n', " ");
    if let Some((meaning, default)) = text.split_once(" Default: ") {
        (default.trim_end_matches('.').to_owned(), meaning.to_owned())
    } else if let Some(meaning) = text.strip_suffix(" Required.") {
        ("required".to_owned(), meaning.to_owned())
    } else {
        let default = schema.get("default").map(|value| format!("`{value}`"));
        (default.unwrap_or_else(|| "none".to_owned()), text)
    }
}

fn assert_current(file: &str, text: &str) {
    let path = checkout().join(file);
    if env::var_os("UPDATE_SCHEMAS").is_some() {
        fs::write(&path, text).unwrap();
    }
    assert!(
        fs::read_to_string(&path).unwrap() == text,
        "{file} is outdated: run `UPDATE_SCHEMAS=1 cargo e2e docs::schemas`"
    );
}
