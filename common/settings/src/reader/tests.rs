use std::net::SocketAddr;

use serde::Deserialize;

use super::*;
use crate::quantity::Bytes;

#[derive(Debug, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
struct Sample {
    #[serde(default)]
    node: Node,
    cache: Cache,
    #[serde(default)]
    site: Vec<Site>,
}

#[derive(Debug, Default, Deserialize, PartialEq)]
#[serde(deny_unknown_fields, default)]
struct Node {
    id: Option<String>,
    latitude: Option<f64>,
    seeds: Vec<String>,
    listen: Option<SocketAddr>,
    mode: Option<Mode>,
    on: bool,
}

#[derive(Debug, Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum Mode {
    Fast,
    Safe,
}

#[derive(Debug, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
struct Cache {
    memory: Bytes,
    #[serde(default)]
    clients: u16,
}

#[derive(Debug, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
struct Site {
    name: String,
    size: Option<Bytes>,
    seed: Option<bool>,
}

const FILE: &str = "[cache]\nmemory = \"1MiB\"\nclients = 5\n\n[[site]]\nname = \"a\"\n\n[[site]]\nname = \"b\"\nsize = 7\n";

fn read(
    file: Option<&str>,
    env: &[(&str, &str)],
    flags: Vec<(String, Value)>,
) -> Result<Sample, String> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f.toml");
    if let Some(text) = file {
        std::fs::write(&path, text).unwrap();
    }
    let env = env.iter().map(|&(k, v)| (k.to_owned(), v.to_owned()));
    load(file.map(|_| path.as_path()), "EDGE_", env, flags).map_err(|e| {
        let text = e.to_string();
        text.replace(&format!("{}/", dir.path().display()), "")
    })
}

#[test]
fn flags_override_the_environment_which_overrides_the_file() {
    let env = [("EDGE_CACHE__MEMORY", "2MiB"), ("EDGE_CACHE__CLIENTS", "6")];
    let flags = vec![("cache.clients".to_owned(), Value::Integer(7))];
    let got = read(Some(FILE), &env, flags).unwrap();
    assert_eq!(got.cache.memory, Bytes(2 << 20));
    assert_eq!(got.cache.clients, 7);
    assert_eq!(got.site[1].size, Some(Bytes(7)));
}

#[test]
fn the_config_file_is_optional_and_unrelated_variables_are_ignored() {
    let env = [
        ("EDGE_CACHE__MEMORY", "4096"),
        ("HOME", "/"),
        ("EDGES", "x"),
    ];
    assert_eq!(read(None, &env, vec![]).unwrap().cache.memory, Bytes(4096));
}

/// Kubernetes and scripts set variables with the same prefix as ours.
#[test]
fn foreign_variables_with_the_prefix_are_ignored_and_reported() {
    let env = [
        ("EDGE_SITE", "[]"),
        ("EDGE_SERVICE_HOST", "10.0.0.1"),
        ("EDGE_PORT", "tcp://10.0.0.1:80"),
        ("EDGE_CACHE_MEMORY", "1"),
        ("EDGE_", ""),
        ("EDGE_CACHE__CLIENTS", "9"),
        ("PORT", "7"),
    ];
    let got = read(Some(FILE), &env, vec![]).unwrap();
    assert_eq!((got.site.len(), got.cache.clients), (0, 9));
    assert_eq!(
        ignored_variables::<Sample>(
            "EDGE_",
            env.iter()
                .map(|&(name, value)| (name.to_owned(), value.to_owned()))
        ),
        ["EDGE_", "EDGE_CACHE_MEMORY"]
    );
}

#[test]
fn a_tilde_is_the_home_directory() {
    let file = "[node]\nid = '~/cdn'\nseeds = ['~', 'a~/b', '~b/c']\n[cache]\nmemory = 1";
    let node = |home| read(Some(file), home, vec![]).unwrap().node;
    let known = node(&[("HOME", "/home/ada/")]);
    assert_eq!(known.id.as_deref(), Some("/home/ada/cdn"));
    assert_eq!(known.seeds, ["/home/ada", "a~/b", "~b/c"]);
    let others =
        "[node]\nseeds = ['$HOME/cdn', '${HOME}', '$HOMES/a', '/a/$HOME']\n[cache]\nmemory = 1";
    let others = read(Some(others), &[("HOME", "/home/ada")], vec![]);
    assert_eq!(
        others.unwrap().node.seeds,
        ["/home/ada/cdn", "/home/ada", "$HOMES/a", "/a/$HOME"]
    );
    assert_eq!(node(&[]).id.as_deref(), Some("~/cdn"));
}

#[test]
fn a_variable_is_parsed_as_the_type_of_its_field() {
    let node = |name: &str, value: &str| {
        let name = format!("EDGE_NODE__{name}");
        read(Some(FILE), &[(name.as_str(), value)], vec![])
            .unwrap()
            .node
    };
    assert_eq!(node("ID", "007").id.as_deref(), Some("007"));
    assert_eq!(node("ID", "true").id.as_deref(), Some("true"));
    assert_eq!(node("LATITUDE", "7").latitude, Some(7.0));
    assert!(node("ON", "true").on);
    assert!(node("ON", "Yes").on && node("ON", "1").on && !node("ON", "off").on);
    assert_eq!(node("MODE", "safe").mode, Some(Mode::Safe));
    assert_eq!(node("MODE", "Safe").mode, Some(Mode::Safe));
    assert_eq!(node("ID", "\"fra-1\"").id.as_deref(), Some("fra-1"));
    assert_eq!(node("ID", "fra-1\r").id.as_deref(), Some("fra-1"));
    assert_eq!(node("ID", "\"fra-1\"\r\n").id.as_deref(), Some("fra-1"));
    assert_eq!(node("SEEDS", "a:1, b:2,").seeds, ["a:1", "b:2"]);
    assert_eq!(node("SEEDS", r#"["a:1"]"#).seeds, ["a:1"]);
    assert!(node("SEEDS", "").seeds.is_empty());
    assert_eq!(
        node("LISTEN", "[::1]:80").listen,
        Some("[::1]:80".parse().unwrap())
    );
    for sites in [
        r#"[{ name = "x", size = "1kB" }]"#,
        r#"[{"name": "x", "size": "1kB"}]"#,
    ] {
        let sites = read(Some(FILE), &[("EDGE_SITE", sites)], vec![]).unwrap();
        assert_eq!(sites.site[0].size, Some(Bytes(1000)));
    }
}

/// Each error names the source, the key, the value and the reason.
#[test]
fn errors_name_source_key_value_and_reason() {
    for (file, env, expected) in [
        (
            "[cache]\nmemory = \"1XB\"",
            ("", ""),
            vec!["f.toml:2: cache.memory = \"1XB\": ", "is not a size"],
        ),
        (
            "[cache]\nmemory = 1\nclients = 70000",
            ("", ""),
            vec![
                "f.toml:3: cache.clients = 70000: ",
                "expected a whole number up to 65535",
            ],
        ),
        (
            "[cache]\nmemory = 1\n\nmemroy = 2",
            ("", ""),
            vec!["f.toml:4: cache.memroy = 2: unknown field", "`memory`"],
        ),
        (
            "[cache]\nmemory = 1\n[[site]]\nname='a'\n[[site]]\nname='b'\nsize='x'",
            ("", ""),
            vec!["f.toml:7: site[1].size = \"x\": ", "is not a size"],
        ),
        (
            "[cache]\nmemory = 1\n[[site]]\nsize='1kB'",
            ("", ""),
            vec!["f.toml:3: site[0]: missing field `name`"],
        ),
        (
            "[node]\non = true",
            ("", ""),
            vec!["f.toml:1: top level: missing field `cache`"],
        ),
        ("[cache]\nmemory = ", ("", ""), vec!["f.toml:2: "]),
        (
            FILE,
            ("EDGE_CACHE__CLIENTS", "many"),
            vec![
                "environment variable EDGE_CACHE__CLIENTS: cache.clients = \"many\": ",
                "expected a whole number",
            ],
        ),
        (
            FILE,
            ("EDGE_CACHE__COLOUR", "red"),
            vec!["environment variable EDGE_CACHE__COLOUR: cache.colour = \"red\": unknown field"],
        ),
        (
            FILE,
            ("EDGE_TYPO__X", "1"),
            vec![
                "environment variable EDGE_TYPO__X: typo",
                "unknown field `typo`",
            ],
        ),
        (
            FILE,
            ("EDGE_CACHE__MEMORY__X", "1"),
            vec![
                "EDGE_CACHE__MEMORY__X: cache.memory.x = \"1\": ",
                "f.toml:2",
            ],
        ),
        (
            FILE,
            ("EDGE_NODE", "{ mode = 'x' }"),
            vec![
                "environment variable EDGE_NODE: node.mode = ",
                "unknown variant `x`",
            ],
        ),
    ] {
        let env = [env];
        let env = if env[0].0.is_empty() { &[][..] } else { &env };
        let error = read(Some(file), env, vec![]).unwrap_err();
        for part in expected {
            assert!(error.contains(part), "{error:?} should contain {part:?}");
        }
    }
    let flags = vec![("cache.memory".to_owned(), Value::String("x".into()))];
    let error = read(Some(FILE), &[], flags).unwrap_err();
    assert!(
        error.starts_with("flag for cache.memory: cache.memory = \"x\": "),
        "{error}"
    );
}

#[test]
fn a_missing_file_is_named() {
    let path = Path::new("/does/not/exist.toml");
    let error = load::<Sample>(Some(path), "EDGE_", [].into_iter(), vec![]).unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("/does/not/exist.toml: cannot be read: ")
    );
}

/// Unambiguous input is accepted, however it is written.
#[test]
fn a_file_value_is_parsed_as_the_type_of_its_field() {
    let sample = |text: &str| read(Some(&format!("cache.memory = 1\n{text}")), &[], vec![]);
    let node = |text: &str| sample(&format!("[node]\n{text}")).unwrap().node;
    assert_eq!(node("seeds = 'a:1'").seeds, ["a:1"]);
    assert_eq!(node("seeds = 'a:1, b:2'").seeds, ["a:1", "b:2"]);
    assert_eq!(node("latitude = '52.5'").latitude, Some(52.5));
    assert_eq!(node("latitude = 52").latitude, Some(52.0));
    assert!(node("on = 'yes'").on && node("on = 1").on);
    assert_eq!(node("mode = 'Fast'").mode, Some(Mode::Fast));
    assert_eq!(node("id = 7").id.as_deref(), Some("7"));
    let clients = |text: &str| {
        let text = format!("[cache]\nmemory = '1.5GiB'\nclients = {text}");
        read(Some(&text), &[], vec![]).unwrap().cache.clients
    };
    assert_eq!((clients("'8080'"), clients("'1_000'")), (8080, 1000));
}

/// Each error says how to fix the mistake.
#[test]
fn common_mistakes_are_rejected_with_a_hint() {
    for (text, expected) in [
        (
            "[site]\nname = 'a'",
            "f.toml:1: site: expected a list of tables: write `[[site]]`",
        ),
        (
            "[[cache]]\nmemory = 1",
            "f.toml:1: cache: expected a single table, not a list: write `[cache]`",
        ),
        (
            "cache = '1GB'",
            "cache = \"1GB\": expected a table: write `[cache]`, with its keys below",
        ),
        (
            "[cache]\nmemroy = 1",
            "f.toml:2: cache.memroy = 1: unknown field `memroy`; did you mean `memory`?",
        ),
        (
            "id = 'a'",
            "f.toml:1: id = \"a\": unknown field `id`; it belongs under `[node]`",
        ),
        (
            "[node]\nsize = 1",
            "unknown field `size`; it belongs under `[[site]]`",
        ),
        (
            "[node]\ncache = 1",
            "it belongs at the top, above the first `[section]`",
        ),
        (
            "[node]\nmode = 'saef'",
            "unknown variant `saef`; did you mean `safe`?",
        ),
        ("[node]\nseed = 'a:1'", "did you mean `seeds`?"),
        ("[node]\nmode = 1", "mode = 1: expected `fast` or `safe`"),
        ("[node]\non = 'maybe'", "expected true or false"),
        ("[node]\nid = ['a']", "a list, expected a string"),
        ("[node]\nseeds = ''", "write `[]` for an empty list"),
        ("[node]\nid = “a”", "f.toml:2: column 6: "),
        ("[node]\nid = “a”", "typographic quotation mark"),
        (
            "[cache]\nmemory = 512m # some",
            "write it with quotation marks: \"512m\"",
        ),
        ("[cache]\nmemory = 1,5", "f.toml:2: column "),
        ("{\"cache\": {}}", "this is JSON, not TOML"),
        ("; of the edge\n[cache]", "a comment begins with #"),
        ("[cache] // of the edge", "a comment begins with #"),
        ("cache:\n  memory: 1", "write = between a key and its value"),
        ("1: [cache]", "delete the line numbers"),
        ("[cache];", "at the end of the line: delete it"),
        ("> [cache]", "delete the > before each line"),
        ("[cache]\nmemory = &quot;1&quot;", "write \" for &quot;"),
        (
            "[cache]\n\u{A0}\u{A0}memory = 1",
            "replace it with a normal space",
        ),
        ("cache {", "in brackets, such as [cache]"),
        (
            "[cache]\nmemory = \"C:\\cdn\"",
            "for a string that contains \\",
        ),
        ("[cache]\nmemory = 1\n[cache]", "it is defined twice"),
        ("[cache]\nmemory = '1,5GB'", "write \"1.5GB\""),
    ] {
        let error = read(Some(text), &[], vec![]).unwrap_err();
        assert!(error.contains(expected), "{text:?}: {error}");
    }
}

#[test]
fn config_files_may_have_a_bom_crlf_or_utf16() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f.toml");
    let read = |bytes: &[u8]| {
        std::fs::write(&path, bytes).unwrap();
        load::<Sample>(Some(&path), "EDGE_", [].into_iter(), vec![])
    };
    let marked = format!("\u{FEFF}{}", FILE.replace('\n', "\r\n"));
    let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for saved in [marked.as_bytes(), &utf16] {
        assert_eq!(read(saved).unwrap().site.len(), 2);
    }
    for (bytes, expected) in [
        (
            &b"[node]\r\nid = 'a' # Z\xFCrich"[..],
            ":2: column 13: the byte 0xFC is not UTF-8",
        ),
        (b"[node]\nid = '\0'", ":2: has a zero byte"),
        (b"\xFF\xFEa", ":1: not valid UTF-16"),
    ] {
        let error = read(bytes).unwrap_err().to_string();
        assert!(error.contains(&format!("f.toml{expected}")), "{error}");
    }
}

#[test]
fn json_is_parsed_like_a_config_file() {
    let json = |text: &str| from_json::<Sample>(serde_json::from_str(text).unwrap());
    let sample = json(
        r#"{"node": {"id": null, "seeds": "a:1, b:2", "on": "true"},
            "cache": {"memory": 18446744073709551615, "clients": "3"}}"#,
    )
    .unwrap();
    assert_eq!((sample.node.id, sample.node.on), (None, true));
    assert_eq!(sample.node.seeds, ["a:1", "b:2"]);
    assert_eq!(sample.cache.memory, Bytes(u64::MAX));
    assert_eq!(sample.cache.clients, 3);
    for (error, key, reason) in [
        (json("{}"), "", "missing field `cache`"),
        (json("[]"), "", "write `{ … }`"),
        (
            json(r#"{"cache": {"memory": 1, "clients": "x"}}"#),
            "cache.clients",
            "\"x\"",
        ),
        (
            json(r#"{"cache": {"memory": 1}, "site": [{"name": "a", "siez": 1}]}"#),
            "site[0].siez",
            "did you mean `size`?",
        ),
        (
            json(r#"{"cache": {"memory": 1}, "site": {"name": "a"}}"#),
            "site",
            "write `[{ … }]`",
        ),
    ] {
        let error = error.unwrap_err();
        assert_eq!(error.key, key);
        assert!(error.reason.contains(reason), "{error}");
    }
}

#[test]
fn too_many_tables_are_refused_before_they_are_parsed() {
    for table in ["{},", "[[rule]]\n"] {
        let error = parse_toml(&table.repeat(400_000)).unwrap_err();
        assert!(error.contains("more than 300000 tables"), "{error}");
    }
}

#[test]
fn a_toml_error_has_a_position_and_a_hint() {
    assert_eq!(parse_toml("a = 1").unwrap().len(), 1);
    let error = parse_toml("a = 1\nttl = 10m\n").unwrap_err();
    assert!(error.starts_with("line 2, column "), "{error}");
    assert!(error.ends_with("quotation marks: \"10m\""), "{error}");
    let error = parse_toml("```toml\na = 1\n```\n").unwrap_err();
    assert!(error.contains("Markdown code fence"), "{error}");
}

#[test]
fn a_toml_error_has_a_line_number() {
    let site = "name = 'a'\nhosts = [\n  'a.test',\n  'b!',\n]\n\n[[rule]]\nttl = '1s'\n[[rule]]\npath = 'x'\n";
    let of_file = format!("[[site]]\n{}", site.replace("[rule]", "[site.rule]"));
    for (key, reason, line) in [
        ("hosts", "\"b!\" is not a host name", Some(4)),
        ("hosts", "site \"a\": hosts: needs fewer", Some(2)),
        ("hosts[0]", "not text", Some(3)),
        ("rule[0].ttl", "", Some(8)),
        ("rule.path", "\"x\" is not a path prefix", Some(10)),
        // The second rule has no `ttl`, so the error points to the line of its table.
        ("rule[1].ttl", "missing", Some(9)),
        ("", "too large", None),
    ] {
        assert_eq!(line_of(site, key, reason), line, "{key}");
        let in_file = line_of(&of_file, key, reason);
        assert_eq!(in_file, line.map(|line| line + 1), "{key}");
    }
    let beside = "hosts = ['a.test']\n[site.bypass]\ncookies = ['a=b']\n";
    assert_eq!(line_of(beside, "bypass.cookies", "\"a=b\""), Some(3));
    assert_eq!(line_of("a = 1\nttl = 10m\n", "", ""), Some(2));
    for text in [site, &of_file, ""] {
        assert_eq!(line_of(text, "origins", "missing field"), Some(1));
    }
}

/// A value after an inner table is the case in which `toml::to_string_pretty` takes quadratic time.
#[test]
fn to_toml_output_matches_the_toml_crate() {
    #[derive(Serialize)]
    struct Outer {
        first: u8,
        inner: Vec<BTreeMap<&'static str, u8>>,
        last: &'static str,
    }
    let outer = |first| Outer {
        first,
        inner: vec![BTreeMap::from([("a", 1), ("b", 2)]); 2],
        last: "z",
    };
    let all = BTreeMap::from([("outer", vec![outer(1), outer(2)])]);
    let written = to_toml(&all).unwrap();
    assert_eq!(written, toml::to_string_pretty(&all).unwrap());
    assert_eq!(written.parse::<toml::Table>().unwrap().len(), 1);
}
