//! Runs the tests of the process runtime again with fewer privileges.

use luthier_lab::require;
use std::{fs, os::unix::process::CommandExt, path::Path, process::Command};

/// Runs the tests of `modules` in a subprocess with reduced privileges.
async fn rerun_tests_with(
    modules: &'static [&str],
    change: impl FnOnce(&Path) -> Command + Send + 'static,
) {
    let dir = tempfile::tempdir().unwrap();
    let copy = |from: &Path, name: &str| {
        let to = dir.path().join(name);
        fs::copy(from, &to).unwrap();
        to
    };
    let open = std::os::unix::fs::PermissionsExt::from_mode(0o777);
    fs::set_permissions(dir.path(), open).unwrap();
    let test = copy(&std::env::current_exe().unwrap(), "test");
    let shim = copy(env!("CARGO_BIN_EXE_luthier-shim").as_ref(), "shim");
    let env = luthier_env::Env::real();
    let output = env.blocking(move || {
        change(&test)
            .args(modules)
            .args(["--test-threads", "2"])
            .env("TEST_SHIM", shim)
            .env("TMPDIR", dir.path())
            .current_dir("/")
            .output()
    });
    let output = output.await.unwrap().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{stdout}");
    for module in modules {
        assert!(stdout.contains(&format!("test {module}")), "{stdout}");
    }
}

/// A non-root user has no cgroups or mounts, and cleanup must be complete without them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suite_passes_unprivileged_as_non_root_user() {
    require::root();
    rerun_tests_with(&["process::", "daemons::"], |test| {
        let mut command = Command::new(test);
        command.uid(65534).gid(65534);
        command
    })
    .await;
}

/// Imitates root in an unprivileged container, which may have cgroups but no namespaces.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suite_passes_unprivileged_as_root_without_sys_admin() {
    require::root();
    let setpriv = require::program("setpriv");
    rerun_tests_with(&["process::", "daemons::", "limits::"], move |test| {
        let mut command = Command::new(setpriv);
        command.arg("--bounding-set=-sys_admin").arg(test);
        command
    })
    .await;
}
