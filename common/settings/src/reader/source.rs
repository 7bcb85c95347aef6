//! Selects the configuration file that a command reads, and describes the choice.

use std::path::{Path, PathBuf};

/// The configuration file of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigSource {
    /// The file that `--config` names.
    Given(PathBuf),
    /// The packages' file, because the command has no flags.
    Installed(PathBuf),
    /// No file, although the packages' file exists.
    Skipped(PathBuf),
    /// No file.
    Absent,
}

impl ConfigSource {
    /// Selects the file, given the path at which the packages have theirs. A command that `has_flags` is about a node
    /// that runs with these flags, so it reads a file only with `--config`.
    pub fn select(given: Option<&Path>, installed: &Path, has_flags: bool) -> Self {
        match given {
            Some(given) => Self::Given(given.to_owned()),
            // A file in an unreadable directory is selected, so that the command reports the error.
            None if matches!(installed.try_exists(), Ok(false)) => Self::Absent,
            None if has_flags => Self::Skipped(installed.to_owned()),
            None => Self::Installed(installed.to_owned()),
        }
    }

    /// Returns the file to read.
    pub fn path(&self) -> Option<&Path> {
        match self {
            Self::Given(path) | Self::Installed(path) => Some(path),
            Self::Skipped(_) | Self::Absent => None,
        }
    }

    /// Returns a message about the packages' file, if the command line does not show whether it is read.
    pub fn notice(&self) -> Option<String> {
        match self {
            Self::Installed(path) => Some(format!("reading {}", path.display())),
            Self::Skipped(path) => Some(format!(
                "{} is not read; to use it, add --config with that path",
                path.display()
            )),
            Self::Given(_) | Self::Absent => None,
        }
    }

    /// Returns the first line of the output of `check`.
    pub fn comment(&self) -> String {
        match self.path() {
            Some(path) => format!("# Configuration file: {path:?}\n"),
            None => {
                "# No configuration file: these are the defaults, variables and flags.\n".to_owned()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_installed_file_is_read_only_without_flags() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let present = file.path();
        let missing = &*present.with_extension("missing");
        let own = Path::new("own.toml");
        for (given, installed, has_flags, read, has_notice) in [
            (Some(own), present, false, Some(own), false),
            (Some(own), present, true, Some(own), false),
            (None, present, false, Some(present), true),
            (None, present, true, None, true),
            (None, missing, false, None, false),
            (None, missing, true, None, false),
        ] {
            let source = ConfigSource::select(given, installed, has_flags);
            assert_eq!(source.path(), read, "{source:?}");
            assert_eq!(source.notice().is_some(), has_notice, "{source:?}");
        }
    }
}
