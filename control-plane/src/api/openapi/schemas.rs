//! The schemas of the OpenAPI document, derived from the types of request and response bodies, and those of the
//! configuration files.
//!
//! Doc comments become descriptions. A type is listed under its name, or under that of `#[schemars(rename)]`, unless it
//! has `#[schemars(inline)]`. Generated clients depend on these names.

use schemars::{
    JsonSchema, Schema, SchemaGenerator,
    generate::{Contract, SchemaSettings},
    transform::{RecursiveTransform, Transform as _},
};
use serde_json::{Map, Value, json};
use site::Site;

/// A file for `control-plane sites apply`.
#[derive(Debug, JsonSchema)]
pub struct SitesFile {
    /// The sites to create or replace.
    pub site: Vec<Site>,
}

/// Returns the JSON Schema of a TOML file, in the draft that all editors support.
pub fn file_schema<T: JsonSchema>(title: &str) -> Value {
    let mut settings = SchemaSettings::draft07();
    settings.inline_subschemas = true;
    let mut schema = with_transforms(settings).into_root_schema_for::<T>();
    RecursiveTransform(remove_table_default).transform(&mut schema);
    schema.insert("title".to_owned(), title.into());
    schema.to_value()
}

/// Removes the default of a table, which repeats those of its keys.
fn remove_table_default(schema: &mut Schema) {
    if schema.get("default").is_some_and(Value::is_object) {
        schema.remove("default");
    }
}

/// Creates a generator for the request bodies or the response bodies of the OpenAPI document.
pub(super) fn generator(contract: Contract) -> SchemaGenerator {
    let mut settings = SchemaSettings::draft2020_12();
    settings.definitions_path = "/components/schemas".into();
    settings.contract = contract;
    with_transforms(settings)
}

fn with_transforms(settings: SchemaSettings) -> SchemaGenerator {
    settings
        .with_transform(RecursiveTransform(tighten_object))
        .with_transform(RecursiveTransform(merge_variants))
        .with_transform(RecursiveTransform(tidy))
        .into_generator()
}

/// Forbids unknown properties, and null for optional ones: the API omits those instead.
fn tighten_object(schema: &mut Schema) {
    let required = schema.get("required").and_then(Value::as_array).cloned();
    let required = required.unwrap_or_default();
    let Some(Value::Object(properties)) = schema.get_mut("properties") else {
        return;
    };
    for (name, property) in properties {
        let Value::Object(property) = property else {
            continue;
        };
        if required.iter().any(|required| required == name) {
            property.remove("default");
        } else {
            forbid_null(property);
        }
    }
    schema.insert("additionalProperties".to_owned(), false.into());
}

/// Turns the schema of an `Option<T>` into that of `T`.
fn forbid_null(schema: &mut Map<String, Value>) {
    for (keyword, null) in [
        ("type", json!("null")),
        ("enum", Value::Null),
        ("anyOf", json!({"type": "null"})),
    ] {
        if let Some(Value::Array(choices)) = schema.get_mut(keyword) {
            choices.retain(|choice| *choice != null);
        }
    }
    if let Some([only]) = choices(schema.get("type")) {
        schema.insert("type".to_owned(), only.clone());
    }
    if let Some([Value::Object(only)]) = choices(schema.get("anyOf")) {
        let mut merged = only.clone();
        schema.remove("anyOf");
        merged.append(schema);
        *schema = merged;
    }
}

/// Replaces a `oneOf` of string constants with an `enum`, which client generators handle better. The descriptions of
/// the variants move to the schema's own.
fn merge_variants(schema: &mut Schema) {
    let Some(variants) = choices(schema.get("oneOf")) else {
        return;
    };
    let description = schema.get("description").and_then(Value::as_str);
    let mut description = description.unwrap_or_default().to_owned();
    let mut values = Vec::new();
    for variant in variants {
        match (&variant["const"], &variant["enum"]) {
            (Value::String(value), _) => {
                let meaning = variant["description"].as_str().unwrap_or_default();
                description.push_str(&format!(" `{value}`: {meaning}"));
                values.push(json!(value));
            }
            (_, Value::Array(undocumented)) => values.extend_from_slice(undocumented),
            _ => return,
        }
    }
    schema.remove("oneOf");
    schema.insert("type".to_owned(), "string".into());
    schema.insert("enum".to_owned(), values.into());
    schema.insert("description".to_owned(), description.trim().into());
}

/// Removes traces of Rust and of the manual: formats such as `uint`, the declarations of site keys, and the line breaks
/// and links of doc comments.
fn tidy(schema: &mut Schema) {
    schema.remove("format");
    schema.remove("key");
    if let Some(Value::String(description)) = schema.get_mut("description") {
        *description = without_links(&description.replace('\n', " "));
    }
}

/// Replaces each `[text](page)` with its text.
fn without_links(mut rest: &str) -> String {
    let mut plain = String::new();
    while let Some((link, after)) = rest.split_once("](")
        && let Some((before, text)) = link.rsplit_once('[')
        && let Some((_, after)) = after.split_once(')')
    {
        plain.extend([before, text]);
        rest = after;
    }
    plain + rest
}

fn choices(keyword: Option<&Value>) -> Option<&[Value]> {
    keyword?.as_array().map(Vec::as_slice)
}
