//! Build script that adds the source commit to `--version`: `0.5.0 (1a2b3c4d5e 2026-12-24)`. It also sets the
//! allocator's options. Both programs share this file. For the control plane it embeds the files of the control room.
//!
//! The commit comes from the variable `CDN_COMMIT` (image builds have no repository), from git in a checkout, or from
//! the VCS information that `cargo package` records. Without any of these, only the version number is shown.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
    process::Command,
};

/// The directory with the control room's files. Only the control plane's package has it.
const WEB_DIR: &str = "web";

/// jemalloc returns unused memory after a second instead of ten, and uses one arena for each core instead of four. This
/// saves a busy edge about 20 MiB. It trims a thread's cache after each MiB of allocations, not after every other request.
const ALLOCATOR_OPTIONS: &str = r#"const char *malloc_conf = "dirty_decay_ms:1000,narenas_ratio:1,tcache_gc_incr_bytes:1048576";"#;

/// The warning for a build from a packaged crate.
const UNPATCHED: &str = "a packaged crate lacks the patched http and h2 crates, so it responds with 400 to URLs with \
     unescaped characters such as < and >, and tunnels are slower. Build from the git repository instead";

/// The program's sources, relative to its package. Only a change to these reruns this script, so a commit alone does
/// not trigger a rebuild.
const SOURCES: &[&str] = &[
    "Cargo.toml",
    "build.rs",
    "src",
    "web",
    "cache",
    "fetch",
    "folder",
    "metrics",
    "pages",
    "popularity",
    "purge-state",
    "rule-engine",
    "serve",
    "tunnel",
    "upstream",
    "../common",
    "../third_party",
    "../Cargo.toml",
    "../Cargo.lock",
];

fn main() {
    println!("cargo::rerun-if-env-changed=CDN_COMMIT");
    let sources = SOURCES.iter().filter(|path| Path::new(path).exists());
    sources.for_each(|path| println!("cargo::rerun-if-changed={path}"));

    let given = env::var_os("CDN_COMMIT").and_then(|text| text.into_string().ok());
    let given = given.filter(|text| !text.is_empty());
    let commit = given.or_else(from_package).or_else(from_git);
    let commit = commit.map_or_else(String::new, |commit| format!(" ({commit})"));
    // `cargo package` drops the workspace's `[patch]` section. Only a packaged crate has this file.
    let mut lacks = "";
    if Path::new("Cargo.toml.orig").exists() {
        println!("cargo::warning={UNPATCHED}");
        lacks = " without the http patch";
    }
    println!(
        "cargo::rustc-env=CDN_VERSION={}{commit}{lacks}",
        env!("CARGO_PKG_VERSION")
    );
    link_allocator_options().expect("OUT_DIR is writable");
    if Path::new(WEB_DIR).exists() {
        list_web_files().unwrap_or_else(|error| panic!("{WEB_DIR}: {error}"));
    }
}

/// Defines the C variable that jemalloc reads at its start. `cargo install --git` would ignore a setting in
/// `.cargo/config.toml`.
fn link_allocator_options() -> io::Result<()> {
    let source = Path::new(&env::var_os("OUT_DIR").expect("cargo sets it")).join("allocator.c");
    fs::write(&source, ALLOCATOR_OPTIONS)?;
    for object in cc::Build::new().file(source).compile_intermediates() {
        println!("cargo::rustc-link-arg-bins={}", object.display());
    }
    Ok(())
}

/// Generates `room.rs` for `include!`, with the path and content of each file under [`WEB_DIR`].
fn list_web_files() -> io::Result<()> {
    let root = fs::canonicalize(WEB_DIR)?;
    let mut files = Vec::new();
    collect(&root, &mut files)?;
    files.sort();
    let mut list = String::from("&[\n");
    for file in files {
        let path = file.strip_prefix(&root).map_err(io::Error::other)?;
        let path = format!("/{}", path.display());
        let file = file.display().to_string();
        list.push_str(&format!("    ({path:?}, include_bytes!({file:?})),\n"));
    }
    list.push_str("]\n");
    let out = env::var_os("OUT_DIR").expect("cargo sets it");
    fs::write(Path::new(&out).join("room.rs"), list)
}

/// Collects the files under `folder` recursively, skipping hidden ones.
fn collect(folder: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
        match entry.file_type()?.is_dir() {
            _ if is_hidden => {}
            true => collect(&entry.path(), files)?,
            false => files.push(entry.path()),
        }
    }
    Ok(())
}

fn from_package() -> Option<String> {
    let notes = fs::read_to_string(".cargo_vcs_info.json").ok()?;
    let hash = notes.split("\"sha1\": \"").nth(1)?.get(..10)?;
    let is_dirty = notes.contains("\"dirty\": true");
    Some(format!("{hash}{}", if is_dirty { "-dirty" } else { "" }))
}

fn from_git() -> Option<String> {
    // A package unpacked inside another project's repository must not report that project's commit.
    if !Path::new("../.git").exists() {
        return None;
    }
    let head = git(&["log", "-1", "--abbrev=10", "--format=%h %cs"])?;
    let (hash, date) = head.split_once(' ')?;
    let paths = SOURCES.iter().filter(|path| Path::new(path).exists());
    let status = ["status", "--porcelain", "--untracked-files=no", "--"];
    let changed = git(&status.into_iter().chain(paths.copied()).collect::<Vec<_>>())?;
    if changed.is_empty() {
        return Some(head);
    }
    // Rebuild a release once the changes are committed, so that it reports the new commit.
    if env::var_os("PROFILE").is_some_and(|profile| profile == "release") {
        let log = git(&["rev-parse", "--git-path", "logs/HEAD"]);
        if let Some(log) = log.filter(|log| Path::new(log).exists()) {
            println!("cargo::rerun-if-changed={log}");
        }
    }
    Some(format!("{hash}-dirty {date}"))
}

/// Runs git and returns its trimmed output, or `None` if it fails.
fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
