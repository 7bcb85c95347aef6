//! The launcher of `cargo lab`: builds the missing binaries with visible cargo output, then execs the lab
//! (`tests/src/bin/lab.rs`). It has no dependencies, so it starts within a second even in a fresh checkout.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "this is a command; what it says goes to the terminal"
)]

use std::{
    env, fs, io,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
    thread::available_parallelism,
    time::SystemTime,
};

/// A copy of `lab --help`, so that help needs no build. A test of the lab checks that it is current.
const HELP: &str = include_str!("help.txt");
/// The binaries that the lab runs.
const PROGRAMS: [&str; 2] = ["edge-node", "control-plane"];
/// CPU time of the first build.
const FIRST_BUILD_CORE_MINUTES: usize = 14;
/// Package variables that `cargo run` sets. Build scripts would see them as changed and run again.
const OF_PACKAGE: [&str; 4] = [
    "CARGO_PKG_",
    "CARGO_MANIFEST_",
    "CARGO_BIN_",
    "CARGO_CRATE_",
];

fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    if arguments.iter().any(|a| a == "--help" || a == "-h") {
        print!("{HELP}");
        return ExitCode::SUCCESS;
    }
    // Report unknown flags before the build rather than after it.
    let mut flags = arguments.iter().filter(|a| a.starts_with('-'));
    if let Some(unknown) = flags.find(|a| !is_in_help(a)) {
        eprintln!("lab: no such option: {unknown}; see cargo lab --help");
        return ExitCode::from(2);
    }
    match start(arguments) {
        Ok(never) => match never {},
        Err(error) => {
            eprintln!("lab: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Whether the help lists a flag, which may have a value attached (`--edges=3`).
fn is_in_help(flag: &str) -> bool {
    let name = flag.split('=').next();
    HELP.split_whitespace().any(|word| Some(word) == name)
}

fn start(mut arguments: Vec<String>) -> io::Result<std::convert::Infallible> {
    // The binaries and the lab are built in the same profile and directory as this program.
    let own = env::current_exe()?;
    let built = own.parent().ok_or(io::ErrorKind::NotFound)?;
    let lab = built.join("lab");
    let release = built.with_file_name("release");
    let given = arguments.iter().any(|a| a.starts_with("--binaries"));
    let ready = !given && PROGRAMS.iter().all(|name| is_current(&release.join(name)));

    let mut build = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    let of_package = |name: &str| OF_PACKAGE.iter().any(|prefix| name.starts_with(prefix));
    for (name, _) in env::vars_os().filter(|(name, _)| of_package(&name.to_string_lossy())) {
        build.env_remove(name);
    }
    build.args(["build", "--locked", "--profile", "lab"]);
    // jemalloc would take a tenth of the build time.
    build.arg("--no-default-features");
    build.args(["--package", "tests", "--bin", "lab"]);
    build.args([
        "--manifest-path",
        concat!(env!("CARGO_MANIFEST_DIR"), "/../../Cargo.toml"),
    ]);
    let mut wanted = "the laboratory".to_owned();
    if !given && !ready {
        for name in PROGRAMS {
            build.args(["--package", name, "--bin", name]);
        }
        wanted = format!("{}, {} and {wanted}", PROGRAMS[0], PROGRAMS[1]);
    }
    if !lab.exists() {
        let cores = available_parallelism().map_or(1, usize::from);
        let minutes = FIRST_BUILD_CORE_MINUTES.div_ceil(cores);
        println!(
            "Cargo builds {wanted}. On {cores} cores this takes about {minutes} min the first time, and seconds later."
        );
    }
    if !build.status()?.success() {
        return Err(io::Error::other("cargo build failed"));
    }
    if !given {
        let directory = if ready { &release } else { built };
        arguments.push(format!("--binaries={}", directory.display()));
    }
    Err(Command::new(lab).args(arguments).exec())
}

/// Whether a program is there and not older than its sources, which cargo lists beside it.
fn is_current(program: &Path) -> bool {
    let changed = |path: &Path| fs::metadata(path).and_then(|data| data.modified());
    let is_older_than = |at: SystemTime, path: &Path| changed(path).map_or(true, |it| it > at);
    let (Ok(built), Ok(list)) = (
        changed(program),
        fs::read_to_string(program.with_extension("d")),
    ) else {
        return false;
    };
    let sources = list.split_once(": ").map_or("", |(_, sources)| sources);
    // A space within a path is written as `\ `.
    let sources = sources.trim().replace("\\ ", "\0");
    let mut paths = sources
        .split_whitespace()
        .map(|path| PathBuf::from(path.replace('\0', " ")));
    !sources.is_empty() && !paths.any(|path| is_older_than(built, &path))
}
