//! Command-line conventions that both programs follow.

use std::{io, process::Stdio};

use harness::nodes::process::{Binaries, run};

#[tokio::test]
async fn both_programs_have_wrapped_help_with_examples_completions_and_man_pages() {
    let programs = Binaries::find().await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    for (name, program) in [
        ("edge-node", &programs.edge_node),
        ("control-plane", &programs.control_plane),
    ] {
        let (_, help) = run(program, &["--help"], &[("COLUMNS", "80")])
            .await
            .unwrap();
        assert!(help.contains(&format!("Examples:\n  {name} ")), "{help}");
        assert!(
            help.lines().all(|line| line.chars().count() <= 80),
            "{help}"
        );
        let (status, script) = run(program, &["completions", "fish"], &[]).await.unwrap();
        assert!(status.success() && script.contains("healthy"), "{script}");
        run(program, &["man", dir.path().to_str().unwrap()], &[])
            .await
            .unwrap();
        assert!(dir.path().join(format!("{name}-check.1")).is_file());
    }
}

#[tokio::test]
async fn a_closed_pipe_is_not_an_error() {
    let (reader, writer) = io::pipe().unwrap();
    drop(reader);
    let mut check = tokio::process::Command::new(&Binaries::find().await.unwrap().edge_node);
    check
        .args(["check", "--origin", "http://127.0.0.1:9"])
        .env("EDGE_NODE__ID", "edge-1");
    let child = check.stdout(writer).stderr(Stdio::piped()).spawn().unwrap();
    let output = child.wait_with_output().await.unwrap();
    assert!(
        output.status.success() && output.stderr.is_empty(),
        "{output:?}"
    );
}

#[tokio::test]
#[cfg_attr(not(feature = "external"), ignore = "needs python3")]
async fn no_color_turns_off_colors_on_a_terminal() {
    let edge = Binaries::find().await.unwrap().edge_node.to_str().unwrap();
    let on_terminal = "import pty, sys; pty.spawn(sys.argv[1:])";
    // The node logs a warning about the misspelt variable, and exits because of the data directory.
    let args = [
        "-c",
        on_terminal,
        edge,
        "--origin",
        "http://127.0.0.1:9",
        "--listen",
        "127.0.0.1:0",
        "--admin",
        "127.0.0.1:0",
        "--data-dir",
        "/dev/null/data",
    ];
    for (no_color, has_colors) in [("", true), ("1", false)] {
        let env = [
            ("NO_COLOR", no_color),
            ("EDGE_NODE__ID", "edge-1"),
            ("EDGE_CACHE_MEMORY", "1G"),
        ];
        let (_, output) = run("python3".as_ref(), &args, &env).await.unwrap();
        assert!(output.contains("WARN"), "{output}");
        assert_eq!(output.contains('\x1b'), has_colors, "{output}");
    }
}
