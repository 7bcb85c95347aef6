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

/// Stops `node`, gives its data directory to the service, and checks that a command leaves no file of root there.
async fn assert_owner_stays(node: &mut Node, arguments: &[&str]) {
    node.terminate().await.unwrap();
    let dir = text(&node.data_dir);
    fs::set_permissions(
        node.data_dir.parent().unwrap(),
        Permissions::from_mode(0o755),
    )
    .unwrap();
    output_of("chown", &["-R", &format!("{SERVICE}:{SERVICE}"), dir]).await;
    let arguments = [arguments, &["--config", text(&node.config)]].concat();
    output_of(text(&node.binary), &arguments).await;
    assert_eq!(
        output_of("find", &[dir, "!", "-uid", SERVICE]).await.trim(),
        ""
    );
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
