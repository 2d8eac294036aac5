//! A temporary directory in which commands run apart from the machine's clusters and settings.

use std::{fs, path::Path, process::Command};
use tempfile::TempDir;

pub(crate) const LUTHIER: &str = env!("CARGO_BIN_EXE_luthier");

/// The working, home and temporary directory of a test's commands. Its `bin` is their `PATH`.
#[derive(Debug)]
pub(crate) struct Workdir(TempDir);

impl Workdir {
    pub(crate) fn new() -> Self {
        // `TMPDIR` may be too long for the path of a socket, or closed to the user of a node.
        Self(TempDir::with_prefix_in("luthier-", "/tmp").unwrap())
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }

    /// Returns a `luthier` command. `arguments` is split at white space.
    pub(crate) fn luthier(&self, arguments: &str) -> Command {
        self.command(Path::new(LUTHIER), arguments)
    }

    /// As [`Workdir::luthier`], for another path to the binary.
    pub(crate) fn command(&self, program: &Path, arguments: &str) -> Command {
        let mut command = Command::new(program);
        command
            .args(arguments.split_whitespace())
            .current_dir(self.path())
            .env_clear()
            .env("HOME", self.path())
            .env("TMPDIR", self.path())
            .env("PATH", self.path().join("bin"))
            .env("XDG_RUNTIME_DIR", self.path().join("run"))
            // Hides both the configuration and the data directory of an installed cluster.
            .env("LUTHIER_CONFIG_FILE", "/dev/null");
        command
    }

    /// Runs a `luthier` command that must fail, and returns its standard error.
    #[track_caller]
    pub(crate) fn fails(&self, arguments: &str) -> String {
        error_of(&mut self.luthier(arguments))
    }

    /// Writes a file, and creates its parents.
    pub(crate) fn file(&self, name: &str, text: &str) {
        let path = self.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path().join(name)).unwrap()
    }
}

/// Runs a command that must fail, and returns its standard error.
#[track_caller]
pub(crate) fn error_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(!output.status.success(), "{command:?}: {output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}
