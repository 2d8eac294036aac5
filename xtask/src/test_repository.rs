//! A temporary git repository, for tests.

use crate::process::capture;
use std::{fs, path::PathBuf, process::Command};
use tempfile::TempDir;

pub(crate) struct Repository(TempDir);

impl Repository {
    /// Creates a repository with one commit, which ignores `target`.
    pub(crate) fn new() -> Self {
        let repository = Self(tempfile::tempdir().unwrap());
        repository.write(".gitignore", "/target\n/Cargo.lock\n");
        repository.git(&["init"]);
        repository.commit();
        repository
    }

    /// Returns the work tree. Its parent is temporary too.
    pub(crate) fn path(&self) -> PathBuf {
        self.0.path().join("repository")
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        let file = self.path().join(name);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, text).unwrap();
    }

    pub(crate) fn commit(&self) {
        self.git(&["add", "--all"]);
        self.git(&["commit", "--message=Change"]);
    }

    pub(crate) fn git(&self, args: &[&str]) {
        let mut git = self.command("git");
        git.args(["-c", "user.name=test", "-c", "user.email=test@example.test"]);
        capture(git.args(args)).unwrap();
    }

    /// Returns a command in the work tree, without the user's settings of git. In a hook, those
    /// would name the user's own repository.
    pub(crate) fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("GIT_") {
                command.env_remove(name);
            }
        }
        command.env("GIT_CONFIG_GLOBAL", "/dev/null");
        command.current_dir(self.path());
        command
    }
}
