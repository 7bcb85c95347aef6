//! The tutorial, the recipes and the TOML examples. The scripts beside this file run them, and also work without cargo.

use std::ffi::OsString;

use harness::nodes::process::{Binaries, checkout};
use tokio::process::Command;

use crate::installed;

#[tokio::test]
#[cfg_attr(not(feature = "external"), ignore = "needs Python, curl and dig")]
async fn the_tutorial_runs_as_printed() {
    installed("curl");
    installed("dig");
    check("guides.py", "tutorial", &[]).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "external"), ignore = "needs Python")]
async fn the_file_of_each_recipe_is_valid() {
    check("guides.py", "recipes", &[]).await;
}

#[tokio::test]
#[ignore = "slow: needs root, nginx and PHP-FPM"]
async fn the_php_recipe_runs_as_printed() {
    check("php_django.py", "php", &[]).await;
}

#[tokio::test]
#[ignore = "slow: needs root, nginx and TESTS_GUNICORN"]
async fn the_django_recipe_runs_as_printed() {
    let gunicorn = std::env::var_os("TESTS_GUNICORN");
    let gunicorn = gunicorn.expect("set TESTS_GUNICORN, as `.ci/applications` does");
    check("php_django.py", "django", &[gunicorn]).await;
}

#[tokio::test]
#[cfg_attr(
    not(feature = "external"),
    ignore = "needs Python with jsonschema, and openssl"
)]
async fn every_toml_example_is_valid() {
    installed("openssl");
    let programs = Binaries::find().await.unwrap();
    let output = Command::new(installed("python3"))
        .arg(checkout().join("tests/e2e/docs/examples.py"))
        .arg(programs.edge_node.parent().unwrap())
        .output()
        .await
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
}

async fn check(script: &str, part: &str, arguments: &[OsString]) {
    let programs = Binaries::find().await.unwrap();
    let output = Command::new(installed("python3"))
        .arg(checkout().join("tests/e2e/docs").join(script))
        .arg(part)
        .args([&programs.edge_node, &programs.control_plane])
        .args(arguments)
        .output()
        .await
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
}
