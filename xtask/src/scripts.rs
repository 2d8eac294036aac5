//! Lints and type checks of the code that is not Rust.

use crate::{
    Outcome,
    process::succeed,
    tools::{announce_download, on_path},
};
use std::{fs, io, path::Path, process::Command};

const PYTHON_CHECKERS: [&str; 2] = ["mypy==2.5.*", "ruff==0.17.*"];
const CONFIGURATION: [&str; 3] = ["package.json", "eslint.config.js", "tsconfig.json"];
/// The crates whose `assets` have scripts. The first has the configuration for all.
const CRATES: [&str; 2] = ["core/console", "core/program"];

/// Checks the JavaScript of the console and the status page with eslint and tsc, in a copy under
/// `target`, so that npm writes nothing into the source tree. Without npm, appends the reason to
/// `skipped`.
pub(crate) fn javascript(root: &Path, skipped: &mut Vec<String>) -> Outcome {
    if !on_path("npm") {
        skipped.push("the checks of the pages' scripts: npm is not installed".into());
        return Ok(());
    }
    let dir = root.join("target/scripts");
    if !dir.exists() {
        announce_download("eslint, typescript", &dir);
    }
    copy(root, &dir).map_err(|e| format!("{}: {e}", dir.display()))?;
    for arguments in [
        "install --prefer-offline --ignore-scripts --no-audit --no-fund",
        "exec --no -- eslint --max-warnings 0 assets",
        "exec --no -- tsc",
    ] {
        let mut npm = Command::new("npm");
        succeed(npm.args(arguments.split(' ')).current_dir(&dir))?;
    }
    Ok(())
}

/// Checks the replay's Python with ruff and mypy, which it installs under `target`. Without pip,
/// appends the reason to `skipped`.
pub(crate) fn python(root: &Path, skipped: &mut Vec<String>) -> Outcome {
    if !on_path("pip3") {
        skipped.push("the checks of the replay's script: pip is not installed".into());
        return Ok(());
    }

    let checkers = root.join("target/python");
    let ruff = checkers.join("bin/ruff");
    if !ruff.exists() {
        announce_download(&PYTHON_CHECKERS.join(", "), &checkers);
        let mut pip = Command::new("pip3");
        pip.args(["install", "--quiet", "--target"]).arg(&checkers);
        succeed(pip.args(PYTHON_CHECKERS))?;
    }

    let sources = root.join("xtask/recordings/replay");
    for arguments in ["format --no-cache --check", "check --no-cache"] {
        let mut command = Command::new(&ruff);
        succeed(command.args(arguments.split(' ')).current_dir(&sources))?;
    }
    let mut mypy = Command::new(checkers.join("bin/mypy"));
    mypy.arg("--cache-dir").arg(checkers.join("cache")).arg(".");
    succeed(mypy.env("PYTHONPATH", &checkers).current_dir(&sources))
}

fn copy(root: &Path, to: &Path) -> io::Result<()> {
    let assets = to.join("assets");
    if assets.exists() {
        luthier_fstree::remove(&assets)?;
    }
    for path in CRATES {
        let own = assets.join(path);
        fs::create_dir_all(&own)?;
        for entry in fs::read_dir(root.join(path).join("assets"))? {
            let entry = entry?;
            fs::copy(entry.path(), own.join(entry.file_name()))?;
        }
    }
    for name in CONFIGURATION {
        fs::copy(root.join(CRATES[0]).join(name), to.join(name))?;
    }
    Ok(())
}
