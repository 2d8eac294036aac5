//! Checks the console's JavaScript with eslint and tsc.

use crate::{Outcome, process::succeed, tools::on_path};
use std::{fs, io, path::Path, process::Command};

const CONFIGURATION: [&str; 3] = ["package.json", "eslint.config.js", "tsconfig.json"];

/// Checks a copy under `target`, so that npm writes nothing into the source tree. Without npm,
/// appends the reason to `skipped`.
pub(crate) fn check(root: &Path, skipped: &mut Vec<String>) -> Outcome {
    if !on_path("npm") {
        skipped.push("the checks of the console's scripts: npm is not installed".into());
        return Ok(());
    }
    let dir = root.join("target/scripts");
    copy(&root.join("core/console"), &dir).map_err(|e| format!("{}: {e}", dir.display()))?;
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

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let assets = to.join("assets");
    if assets.exists() {
        fs::remove_dir_all(&assets)?;
    }
    fs::create_dir_all(&assets)?;
    for entry in fs::read_dir(from.join("assets"))? {
        let entry = entry?;
        fs::copy(entry.path(), assets.join(entry.file_name()))?;
    }
    for name in CONFIGURATION {
        fs::copy(from.join(name), to.join(name))?;
    }
    Ok(())
}
