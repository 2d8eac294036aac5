//! Runs a test again in a process of its own, as an unprivileged user with an empty cache.

use luthier::testing::Result;
use std::{
    env, fs,
    os::unix::{fs::chown, process::CommandExt},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};
use tempfile::TempDir;

const NOBODY: u32 = 65534;
/// The variable that marks the copy.
const IS_COPY: &str = "LUTHIER_TEST_IS_UNPRIVILEGED";
const CACHE: &str = "LUTHIER_TEST_CACHE";

pub(super) struct User {
    home: TempDir,
}

impl User {
    /// Panics if the machine cannot run containers as this user.
    pub(super) fn new() -> Self {
        luthier_lab::require::programs(&["unshare", "busybox"]);
        let home = tempfile::tempdir().unwrap();
        if luthier_lab::is_root() {
            chown(&home, Some(NOBODY), Some(NOBODY)).unwrap();
        }
        let user = Self { home };

        let mut probe = user.command("unshare");
        probe.args(["-Urmnpf", "--mount-proc", "busybox", "true"]);
        luthier_lab::output(&mut probe).expect("this test needs unprivileged user namespaces");
        user
    }

    /// Returns the command that runs the current test as this user.
    pub(super) fn this_test(&self) -> Command {
        let mut command = self.command("/proc/self/exe");
        let name = std::thread::current().name().unwrap().to_owned();
        command.args(["--exact", &name, "--nocapture"]);
        command.env(IS_COPY, "1").env(CACHE, self.cache());
        command
    }

    pub(super) fn cache(&self) -> PathBuf {
        self.home.path().join("cache")
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command
            .current_dir(&self.home)
            .env("TMPDIR", self.home.path());
        if luthier_lab::is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }
}

pub(super) fn is_copy() -> bool {
    env::var_os(IS_COPY).is_some()
}

/// Returns the cache directory of the copy.
pub(super) fn cache() -> PathBuf {
    env::var_os(CACHE).unwrap().into()
}

pub(super) fn block_on(test: impl AsyncFnOnce() -> Result) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(test()).unwrap();
}

/// Runs `test` as the user, and checks that its clusters leave no file.
pub(super) fn unprivileged(test: impl AsyncFnOnce() -> Result) {
    unprivileged_blocking(|| block_on(test));
}

/// Runs a test that has its own runtime, as [`unprivileged`] does.
pub(super) fn unprivileged_blocking(test: impl FnOnce()) {
    if is_copy() {
        return test();
    }
    let user = User::new();
    run_to_end(user.this_test());
    assert_eq!(files_of_nodes(&user.cache()), [""; 0].map(PathBuf::from));
}

pub(super) fn run_to_end(mut test: Command) {
    let output = test.stderr(Stdio::inherit()).output().unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("ok. 1 passed"), "{report}");
}

pub(super) fn files_of_nodes(cache: &Path) -> Vec<PathBuf> {
    ["nodes", "run"].map(|dir| list(&cache.join(dir))).concat()
}

pub(super) fn list(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap();
    let mut paths = Vec::from_iter(entries.map(|entry| entry.unwrap().path()));
    paths.sort();
    paths
}
