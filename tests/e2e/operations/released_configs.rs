//! A configuration that an earlier release ran still starts. Its mistakes are logged, and only `check` rejects them.

use std::{fs, path::Path};

use harness::nodes::{
    cluster::{Node, Plan},
    process::{checkout, free_port, run},
};
use settings::TOLERATED;
use toml::{Table, Value};

const RELEASES: [&str; 2] = ["fc54f63", "1bbe82aa"];

/// Reads the example file of a release with every setting uncommented. An indented example is an alternative for a key
/// above it, and replaces that.
fn example(release: &str, program: &str) -> Table {
    let path = checkout().join(format!("tests/data/releases/{release}/{program}.toml"));
    let mut lines = Vec::<String>::new();
    let mut open_lists = 0;
    for line in fs::read_to_string(path).unwrap().lines() {
        let text = line.trim_start_matches('#').trim_start();
        let is_setting = ["", "]"]
            .iter()
            .any(|end| format!("{text}\n{end}").parse::<Table>().is_ok());
        if open_lists == 0 && !is_setting {
            continue;
        }
        if open_lists == 0
            && let Some((key, _)) = text.split_once(" = ")
        {
            let section = lines.iter().rposition(|line| line.starts_with('['));
            let later = lines.split_off(section.unwrap_or(0));
            lines.extend(
                later
                    .into_iter()
                    .filter(|line| !line.starts_with(&format!("{key} = "))),
            );
        }
        open_lists += text.matches('[').count();
        open_lists -= text.matches(']').count();
        lines.push(text.to_owned());
    }
    lines.join("\n").parse().unwrap()
}

/// Points the files of an example into `dir`, and its servers to unused local ports.
fn localize(value: &mut Value, dir: &Path) {
    match value {
        Value::Array(values) => values.iter_mut().for_each(|value| localize(value, dir)),
        Value::Table(table) => table.iter_mut().for_each(|(_, value)| localize(value, dir)),
        Value::String(text) if text.ends_with(".mmdb") => {
            let database = checkout().join("common/geo/data/maxmind-test/GeoLite2-City-Test.mmdb");
            *text = database.display().to_string();
        }
        Value::String(text) if text.starts_with("/etc/") || text.starts_with("/var/log/") => {
            let name = Path::new(text).file_name().unwrap().to_str().unwrap();
            let path = dir.join(name);
            let content = match name {
                "privkey.pem" | "etcd.key" => fs::read(dir.join("key")).unwrap(),
                _ if name.contains(".pem") => fs::read(dir.join("certificate")).unwrap(),
                _ => b"c2VjcmV0c2VjcmV0c2VjcmV0".to_vec(),
            };
            fs::write(&path, content).unwrap();
            *text = path.display().to_string();
        }
        Value::String(text) => {
            if let Some((scheme, _)) = text.split_once("://") {
                *text = format!("{scheme}://127.0.0.1:{}", free_port());
            }
        }
        _ => {}
    }
}

/// Gives `node` the example configuration, with the addresses and directories of the test.
fn configure(node: &Node, mut example: Table, dir: &Path) {
    let key = rcgen::generate_simple_self_signed(["www.example.com".to_owned()]).unwrap();
    fs::write(dir.join("certificate"), key.cert.pem()).unwrap();
    fs::write(dir.join("key"), key.signing_key.serialize_pem()).unwrap();
    example
        .iter_mut()
        .for_each(|(_, value)| localize(value, dir));
    if let Some(https) = example["listen"]
        .as_table_mut()
        .unwrap()
        .iter_mut()
        .find(|(key, _)| key.contains("https"))
    {
        *https.1 = format!("127.0.0.1:{}", free_port()).into();
    }
    let own = node.read_config().unwrap();
    for section in ["node", "listen", "advertise", "cluster"] {
        let keys = own
            .get(section)
            .and_then(Value::as_table)
            .cloned()
            .unwrap_or_default();
        let table = example[section].as_table_mut().unwrap();
        table.retain(|key, _| section != "advertise" && !matches!(key, "seeds" | "reach"));
        table.extend(keys);
    }
    node.write_config(&example).unwrap();
}

async fn check(node: &Node) -> (bool, String) {
    let check = ["check", "--config", node.config.to_str().unwrap()];
    let (status, output) = run(&node.binary, &check, &[]).await.unwrap();
    (status.success(), output)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_example_files_of_each_release_start_with_every_line_uncommented() {
    for release in RELEASES {
        let mut cluster = Plan::new(1, "http://127.0.0.1:9").prepare().await.unwrap();
        let dir = cluster.root.clone();
        let mut control = example(release, "control-plane");
        // These keys apply only to a store in etcd.
        assert!(control.remove("etcd").is_some());
        configure(cluster.control(), control, &dir);
        cluster.control().start().await.unwrap();
        let edge = example(release, "edge");
        assert_eq!(edge["site"][0]["access"].as_array().unwrap().len(), 4);
        configure(&cluster.edges[0], edge, &dir);
        cluster.edges[0].start().await.unwrap();

        let (is_accepted, output) = check(&cluster.edges[0]).await;
        assert_eq!(is_accepted, release != "fc54f63", "{output}");
        if !is_accepted {
            let warnings = cluster.edges[0].log().wait_for(TOLERATED).await.unwrap();
            assert!(
                output.contains("\"XX\"") && warnings[0].contains("XX"),
                "{output}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn values_that_only_an_earlier_release_accepted_are_logged() {
    let mut cluster = Plan::new(1, "http://127.0.0.1:9").prepare().await.unwrap();
    let site = "[[site]]\nname = 'a'\nhosts = ['a.test']\norigins = ['http://127.0.0.1:9']\norigin_host = '$host'\n\
                bypass = { headers = ['a b'] }\nquery = { ignore = ['a=b'] }\n\
                access = [{ action = 'allow', countries = ['XX'] }]";
    let control = cluster.control();
    let mut config = control.read_config().unwrap();
    config.extend(site.parse::<Table>().unwrap());
    control.write_config(&config).unwrap();
    control.start().await.unwrap();
    let edge = &mut cluster.edges[0];
    edge.configure("limits", "body", 10).unwrap();
    edge.configure(
        "cluster",
        "reach",
        Table::from_iter([("other".to_owned(), "0.0.0.0:9".into())]),
    )
    .unwrap();
    edge.configure("advertise", "http", "http://{HOST}:8080")
        .unwrap();
    edge.start().await.unwrap();
    for (node, keys) in [
        (
            &cluster.edges[0],
            &["limits.body", "cluster.reach", "advertise.http"][..],
        ),
        (
            cluster.control.as_ref().unwrap(),
            &[
                "origin_host",
                "bypass.headers",
                "query.ignore",
                "access.countries",
            ],
        ),
    ] {
        assert!(!check(node).await.0);
        for key in keys {
            let lines = node.log().wait_for(&format!("{key}: ")).await.unwrap();
            assert!(lines[0].contains(TOLERATED), "{lines:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_secret_line_stops_a_new_node_but_not_a_running_cluster() {
    let mut cluster = Plan::new(2, "http://127.0.0.1:9").prepare().await.unwrap();
    let stray = "CLUSTER_NAME=production\n";
    let with_secret = format!("{stray}CLUSTER_SECRET={}\n", "1".repeat(32));
    fs::write(&cluster.secret, &with_secret).unwrap();
    let expected = "line 1 does not look like a secret";
    let error = cluster.edges[0].start().await.unwrap_err();
    assert!(format!("{error:#}").contains(expected), "{error:#}");

    // With the file above, nodes of earlier releases send with the first line.
    fs::write(&cluster.secret, stray).unwrap();
    cluster.start().await.unwrap();
    fs::write(&cluster.secret, &with_secret).unwrap();
    let edge = &mut cluster.edges[0];
    edge.terminate().await.unwrap();
    edge.start().await.unwrap();
    edge.log().wait_for(expected).await.unwrap();
    let (is_accepted, output) = check(edge).await;
    assert!(!is_accepted && output.contains(expected), "{output}");
    cluster.settled().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn backticks_around_the_secret_stop_a_new_node_but_not_a_running_cluster() {
    let line = format!("`{}`", "1".repeat(32));
    assert_only_a_new_node_stops(&line, "line 1 has a backtick").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_comment_after_the_secret_stops_a_new_node_but_not_a_running_cluster() {
    let line = format!("{} # from the wiki", "1".repeat(32));
    assert_only_a_new_node_stops(&line, "line 1 ends with a comment").await;
}

async fn assert_only_a_new_node_stops(pasted: &str, expected: &str) {
    let mut cluster = Plan::new(2, "http://127.0.0.1:9").prepare().await.unwrap();
    fs::write(&cluster.secret, pasted).unwrap();
    let error = cluster.edges[0].start().await.unwrap_err();
    assert!(format!("{error:#}").contains(expected), "{error:#}");

    // In quotes, the line gives the keys that earlier releases derive from the file above.
    fs::write(&cluster.secret, format!("'{pasted}'")).unwrap();
    cluster.start().await.unwrap();
    fs::write(&cluster.secret, pasted).unwrap();
    let edge = &mut cluster.edges[0];
    edge.terminate().await.unwrap();
    edge.start().await.unwrap();
    edge.log().wait_for(expected).await.unwrap();
    cluster.settled().await.unwrap();
}
