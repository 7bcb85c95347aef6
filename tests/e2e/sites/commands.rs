//! The `sites` commands.

use harness::{
    doubles::origin::Origin,
    nodes::process::{free_port, run},
};
use serde_json::{Value, json};

use super::registry::cluster;
use crate::security::tokens::command;

/// The `sites` commands: applying and comparing a file, history, rollback, deletion and their errors.
#[tokio::test(flavor = "multi_thread")]
async fn the_commands_apply_compare_and_roll_back() {
    let origin = Origin::start().await.unwrap();
    let cluster = cluster(1, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    let sites = async |args: &[&str]| {
        let api = control.url("");
        let env = [("USER", "alice")];
        let args = [&["sites"], args, &["--api", &api]].concat();
        let (status, output) = run(&control.binary, &args, &env).await.unwrap();
        (status.code().unwrap(), output)
    };
    let file = cluster.root.join("sites.toml");
    let path = file.to_string_lossy();
    let url = origin.url();
    let write = |ttl: &str| {
        let sites: String = (0..30)
            .map(|n| {
                format!(
                    "[[site]]\nname = 's{n}'\nhosts = ['s{n}.test']\norigins = ['{url}']\ndefault_ttl = '{ttl}'\n"
                )
            })
            .collect();
        std::fs::write(&file, sites).unwrap();
    };
    write("1s");
    let (code, output) = sites(&["apply", "-f", &path, "--dry-run"]).await;
    assert_eq!(
        (code, output.contains("30 of 30 sites differ")),
        (3, true),
        "{output}"
    );
    assert!(!sites(&["list"]).await.1.contains("s29"));
    let (code, output) = sites(&["apply", "-f", &path]).await;
    assert_eq!(code, 0, "{output}");
    assert!(
        output.contains("30 of 30 sites changed; the sites are at version "),
        "{output}"
    );
    assert!(sites(&["list"]).await.1.contains("s29"));
    let (code, output) = sites(&["diff", "-f", &path]).await;
    assert_eq!(
        (code, output.contains("0 of 30 sites differ")),
        (0, true),
        "{output}"
    );
    let one = cluster.root.join("one.toml");
    let one_path = one.to_string_lossy();
    std::fs::write(
        &one,
        format!("name = 's1'\nhosts = ['s1.test', 's1.example']\norigins = ['{url}']\ndefault_ttl = '1s'\n"),
    )
    .unwrap();
    let (code, output) = sites(&["apply", "-f", &one_path]).await;
    assert_eq!(
        (code, output.contains("  + hosts: \"s1.example\"")),
        (0, true),
        "{output}"
    );
    let (code, output) = sites(&["history", "s1"]).await;
    assert_eq!(code, 0, "{output}");
    assert!(output.contains("alice on this machine served"), "{output}");
    let first = output.lines().nth(2).unwrap().split(' ').next().unwrap();
    let (code, shown) = sites(&["show", "s1", "--version", first]).await;
    assert!(code == 0 && !shown.contains("s1.example"), "{shown}");
    let (code, output) = sites(&["rollback", "s1", "--version", first]).await;
    assert_eq!(
        (code, output.contains("  - hosts: \"s1.example\"")),
        (0, true),
        "{output}"
    );
    let (code, output) = sites(&["rollback", "s1", "--version", first, "--json"]).await;
    let json: Value = serde_json::from_str(&output).unwrap();
    assert_eq!((code, &json["changed"]), (0, &json!(false)));
    let (code, output) = sites(&["delete", "s1"]).await;
    assert_eq!(
        (code, output.contains("site s1 is at version ")),
        (0, true),
        "{output}"
    );
    for (args, words) in [
        (&["delete", "s1"][..], "GET /v1/sites lists them"),
        (
            &["delete", "site"],
            "change it there and reload that control plane",
        ),
        (&["show", "s1"], "no site \"s1\""),
        (
            &["rollback", "s2", "--version", "7"],
            "/v1/sites/s2/history lists them",
        ),
        (&["apply", "-f", "/none"], "/none: No such file"),
    ] {
        let (code, output) = sites(args).await;
        assert_eq!(
            (code, output.contains(words)),
            (1, true),
            "{args:?}: {output}"
        );
    }
    std::fs::write(
        &one,
        "name = 's1'\nhosts = ['s1.test/x']\norigins = ['http://o.example']\n",
    )
    .unwrap();
    let (code, output) = sites(&["apply", "-f", &one_path]).await;
    assert!(
        code == 1 && output.contains("is refused, nothing") && output.contains("only the host"),
        "{output}"
    );
    let nowhere = format!("http://127.0.0.1:{}", free_port());
    let args: &[&str] = &["sites", "apply", "-f", &one_path, "--api", &nowhere];
    let (status, output) = run(&control.binary, args, &[]).await.unwrap();
    assert!(
        !status.success() && output.contains("is not checked, nothing was changed"),
        "{output}"
    );
    assert!(!sites(&["list"]).await.1.contains("s1.test"));
}

/// Sites swap hosts. Applied one by one, each change would claim another site's host.
#[tokio::test(flavor = "multi_thread")]
async fn sites_of_a_file_change_together_or_not_at_all() {
    let origin = Origin::start().await.unwrap();
    let cluster = cluster(1, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    let file = cluster.root.join("sites.toml");
    let path = file.to_string_lossy();
    let apply = async |sites: &[(String, String)]| {
        let site = |(name, host): &(String, String)| {
            format!(
                "[[site]]\nname = '{name}'\nhosts = ['{host}']\norigins = ['{}']\n",
                origin.url()
            )
        };
        std::fs::write(&file, sites.iter().map(site).collect::<String>()).unwrap();
        command(control, &["sites", "apply", "-f", &path], None).await
    };
    let set_version = async || {
        let sites = control
            .get_admin("/v1/sites")
            .await
            .unwrap()
            .json()
            .unwrap();
        sites["version"].as_u64().unwrap()
    };
    let named = |n: usize, host: usize| (format!("s{n}"), format!("h{host}.test"));
    let sites: Vec<_> = (0..90).map(|n| named(n, n)).collect();
    let (code, output) = apply(&sites).await;
    assert_eq!(code, 0, "{output}");
    assert!(output.contains("90 of 90 sites changed; "), "{output}");

    let before = set_version().await;
    let (code, output) = apply(&[named(0, 1), named(1, 0)]).await;
    assert_eq!(code, 0, "{output}");
    assert!(output.contains("2 of 2 sites changed; "), "{output}");
    assert!(set_version().await > before);
    let shown = control
        .get_admin("/v1/sites/s0")
        .await
        .unwrap()
        .json()
        .unwrap();
    assert_eq!(shown["hosts"], json!(["h1.test"]));

    let before = set_version().await;
    let (code, output) = apply(&[named(0, 100), named(1, 101), named(2, 3)]).await;
    assert!(
        code == 1 && output.contains("nothing was changed"),
        "{output}"
    );
    assert_eq!(set_version().await, before);

    // Neither a conflict nor a swap depends on how many sites are between the two.
    let conflicting: Vec<_> = (0..90).map(|n| named(n, 200 + n % 89)).collect();
    let (code, output) = apply(&conflicting).await;
    assert!(code == 1 && output.contains("h200.test"), "{output}");
    let dry_run = ["sites", "apply", "-f", &path, "--dry-run"];
    assert_eq!(command(control, &dry_run, None).await.0, 1);
    assert_eq!(set_version().await, before);
    let reversed: Vec<_> = (0..90).map(|n| named(n, 89 - n)).collect();
    let (code, output) = apply(&reversed).await;
    assert!(
        code == 0 && output.contains("90 of 90 sites changed"),
        "{output}"
    );
}
