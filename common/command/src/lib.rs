//! The output of commands, and the shell completions and man pages that are generated from their definitions.

use std::{
    io::{self, Write as _},
    path::Path,
};

use anyhow::Context;
use clap::Command;
use clap_complete::Shell;

/// Writes to standard output. A reader that has closed the pipe, such as `head`, is not an error.
pub fn print(text: &str) -> anyhow::Result<()> {
    write_out(text).map(drop)
}

/// Writes to standard output. Returns false if the reader has closed the pipe.
pub fn write_out(text: &str) -> anyhow::Result<bool> {
    let mut out = io::stdout();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        other => Ok(other.map(|()| true)?),
    }
}

/// Prints the completions of a program for `shell`.
pub fn print_completions(mut program: Command, shell: Shell) -> anyhow::Result<()> {
    let name = program.get_name().to_owned();
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut program, &name, &mut script);
    // For Bash, clap_complete 4.6 encodes a hyphen in the program's name in two ways, so no subcommand matches.
    let misspelt = name.replace('-', "__subcmd__");
    print(&String::from_utf8(script)?.replace(&misspelt, &name.replace('-', "__")))
}

/// Writes a man page for each command of a program into `dir`.
pub fn write_man_pages(program: Command, dir: &Path) -> anyhow::Result<()> {
    let mut program = program.disable_help_subcommand(true);
    program.build();
    std::fs::create_dir_all(dir)
        .and_then(|()| write_pages(&program, dir))
        .with_context(|| dir.display().to_string())
}

fn write_pages(command: &Command, dir: &Path) -> io::Result<()> {
    clap_mangen::Man::new(command.clone())
        .source(concat!("Skerry ", env!("CARGO_PKG_VERSION")))
        .manual("Skerry manual")
        .generate_to(dir)?;
    command
        .get_subcommands()
        .filter(|inner| !inner.is_hide_set())
        .try_for_each(|inner| write_pages(inner, dir))
}
