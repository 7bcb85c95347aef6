//! Real servers under a rush, a stall and slow clients, behind nginx and behind three edges. `real_servers/compare.py` has
//! the traffic, and also works without cargo.

use harness::nodes::{
    capacity,
    process::{Binaries, checkout},
};
use tokio::process::Command;

use crate::installed;

/// The edges and the control plane.
const NODES: usize = 4;

#[tokio::test]
#[ignore = "slow: needs root, nginx, Apache with PHP, TESTS_GUNICORN and TESTS_SOCKET_IO"]
async fn nothing_fails_behind_edges_that_succeeds_behind_nginx() {
    capacity::reserve(NODES).await;
    let programs = Binaries::find().await.unwrap();
    let from_environment = ["TESTS_GUNICORN", "TESTS_SOCKET_IO"].map(|name| {
        std::env::var_os(name).unwrap_or_else(|| panic!("set {name}, as `.ci/applications` does"))
    });
    let output = Command::new(installed("python3"))
        .arg(checkout().join("tests/e2e/limits/real_servers/compare.py"))
        .args([&programs.edge_node, &programs.control_plane])
        .args(from_environment)
        .output()
        .await
        .unwrap();
    println!("{}", String::from_utf8_lossy(&output.stdout));
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
}
