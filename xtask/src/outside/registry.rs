//! A cargo registry in a directory, with the packages of the crates that can be published.
//!
//! The format is that of "Registry Index" in the Cargo Book.

use crate::{
    changes,
    process::{capture, root, sha256},
};
use serde_json::{Value, json};
use std::{fs, path::Path, process::Command};

const CRATES_IO: &str = "https://github.com/rust-lang/crates.io-index";
const REQUIRED_FILES: [&str; 3] = ["LICENSE", "NOTICE", "README.md"];

/// Packages the crates into `directory`, and returns the URL of their index.
pub(super) fn create(directory: &Path) -> Result<String, String> {
    let packages = changes::published(&root())?;
    let mut cargo = crate::cargo();
    cargo.args([
        "package",
        "--no-verify",
        "--allow-dirty",
        "--exclude-lockfile",
    ]);
    cargo.args(packages.iter().flat_map(|p| ["--package", text(p, "name")]));
    capture(cargo.arg("--target-dir").arg(directory).current_dir(root()))?;

    let archives = directory.join("package");
    let download = format!("file://{}/{{crate}}-{{version}}.crate", archives.display());
    let mut files = vec![("config.json".to_owned(), json!({ "dl": download }))];
    let mut checksums = String::new();
    for package in &packages {
        let name = text(package, "name");
        let folder = format!("{name}-{}", text(package, "version"));
        let archive = archives.join(format!("{folder}.crate"));

        let listing = capture(Command::new("tar").arg("-tzf").arg(&archive))?;
        for file in REQUIRED_FILES {
            if !listing.contains(&format!("{folder}/{file}\n")) {
                return Err(format!("the package {name} lacks {file}"));
            }
        }

        let checksum = sha256(&archive)?;
        let path = format!("{}/{}/{name}", &name[..2], &name[2..4]);
        files.push((path, entry(package, &checksum)));
        checksums += &checksum;
    }

    // Cargo caches unpacked crates by the index's URL, so other packages need another URL.
    let summary = directory.join("checksums");
    fs::write(&summary, checksums).map_err(|e| format!("{}: {e}", summary.display()))?;
    let index = directory.join(sha256(&summary)?);
    for (path, content) in files {
        let file = index.join(path);
        fs::create_dir_all(file.parent().unwrap_or(&index))
            .and_then(|()| fs::write(&file, format!("{content}\n")))
            .map_err(|e| format!("{}: {e}", file.display()))?;
    }

    let commit = "-c user.name=xtask -c user.email= -c commit.gpgsign=false commit -m Index";
    for line in ["init", "add .", commit] {
        let mut git = Command::new("git");
        capture(git.args(line.split(' ')).current_dir(&index))?;
    }
    Ok(format!("file://{}", index.display()))
}

/// Returns the line of the index for a package of `cargo metadata`.
fn entry(package: &Value, checksum: &str) -> Value {
    let dependencies = package["dependencies"].as_array().into_iter().flatten();
    let dependencies = dependencies.filter(|d| d["kind"] != "dev").map(|d| {
        json!({
            "name": d["rename"].as_str().unwrap_or(text(d, "name")),
            "package": d["name"],
            "req": d["req"],
            "features": d["features"],
            "optional": d["optional"],
            "default_features": d["uses_default_features"],
            "target": d["target"],
            "kind": d["kind"].as_str().unwrap_or("normal"),
            // Without a value, it is this registry.
            "registry": d["path"].is_null().then_some(CRATES_IO),
        })
    });
    json!({
        "v": 2,
        "name": package["name"],
        "vers": package["version"],
        "deps": Vec::from_iter(dependencies),
        "cksum": checksum,
        "features": {},
        "features2": package["features"],
        "yanked": false,
    })
}

fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    object[field].as_str().unwrap_or_default()
}
