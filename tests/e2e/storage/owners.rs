//! Commands that root runs in the data directory of a service.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
    path::Path,
};

use harness::nodes::{
    cluster::{Node, Plan},
    process::run,
};

use crate::{security::tokens::command, started, text};

/// The user and group of the service.
const SERVICE: &str = "65534";

async fn output_of(program: &str, arguments: &[&str]) -> String {
    let (status, output) = run(Path::new(program), arguments, &[]).await.unwrap();
    assert!(status.success(), "{output}");
    output
}

/// Stops `node`, and gives its data directory to the service.
async fn give_to_service(node: &mut Node) {
    node.terminate().await.unwrap();
    let parent = node.data_dir.parent().unwrap();
    fs::set_permissions(parent, Permissions::from_mode(0o755)).unwrap();
    let owner = format!("{SERVICE}:{SERVICE}");
    output_of("chown", &["-R", &owner, text(&node.data_dir)]).await;
}

async fn assert_service_owns_all(node: &Node) {
    let others = output_of("find", &[text(&node.data_dir), "!", "-uid", SERVICE]).await;
    assert_eq!(others.trim(), "");
}

/// Checks that a command leaves no file of root in the data directory of `node`.
async fn assert_owner_stays(node: &mut Node, arguments: &[&str]) {
    give_to_service(node).await;
    let arguments = [arguments, &["--config", text(&node.config)]].concat();
    output_of(text(&node.binary), &arguments).await;
    assert_service_owns_all(node).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs root")]
async fn a_node_that_root_starts_writes_as_the_service() {
    let plan = Plan::new(1, "http://origin.test").edge_setting("cache", "disk", "32MiB");
    let mut cluster = started(plan).await;
    for node in cluster.control.iter_mut().chain(&mut cluster.edges) {
        give_to_service(node).await;
        output_of("find", &[text(&node.data_dir), "-mindepth", "1", "-delete"]).await;
        node.start().await.unwrap();
        node.terminate().await.unwrap();
        assert!(fs::read_dir(&node.data_dir).unwrap().next().is_some());
        assert_service_owns_all(node).await;
        node.start().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs root")]
async fn the_root_certificate_is_made_as_the_service() {
    let (_origin, mut cluster) = crate::alone().await;
    assert_owner_stays(&mut cluster.edges[0], &["root"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs root")]
async fn a_backup_that_only_root_can_read_is_restored_as_the_service() {
    let mut cluster = started(Plan::new(0, "http://origin.test")).await;
    let file = cluster.root.join("backup.json");
    let control = cluster.control();
    assert_eq!(command(control, &["backup", text(&file)], None).await.0, 0);
    assert_owner_stays(control, &["restore", text(&file), "--replace"]).await;
}
