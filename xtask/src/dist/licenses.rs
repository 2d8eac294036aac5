//! The licences of the crates that are linked into the binary.

use super::{Target, list, read_text};
use crate::process::{capture, root};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

const HEADER: &str = "\
The luthier binary contains Rust's standard library, under the Apache License 2.0 (see LICENSE),
and the crates below, unchanged. The source of each is on crates.io, under its name and version.
";
const FILE_PREFIXES: [&str; 6] = [
    "COPYING",
    "COPYRIGHT",
    "LICENCE",
    "LICENSE",
    "NOTICE",
    "UNLICENSE",
];

/// Returns each distinct licence text once, below the crates that have it.
pub(super) fn of_binary(target: Target) -> Result<String, String> {
    let triple = target.triple();
    let cargo = |args: &[&str]| capture(crate::cargo().args(args).current_dir(root()));

    // Unlike the metadata, the tree has only the features of this one package.
    let tree = cargo(&[
        "tree",
        "--locked",
        "--package=luthier-cli",
        "--edges=normal,no-proc-macro",
        "--prefix=none",
        "--target",
        &triple,
    ])?;
    let linked: BTreeSet<_> = tree.lines().map(|l| l.trim_end_matches(" (*)")).collect();

    let metadata = ["metadata", "--locked", "--format-version=1"];
    let metadata = cargo(&[&metadata[..], &["--filter-platform", &triple]].concat())?;
    let metadata: Value = serde_json::from_str(&metadata).map_err(|e| e.to_string())?;

    let mut crates_by_text = BTreeMap::<String, BTreeSet<String>>::new();
    for package in metadata["packages"].as_array().into_iter().flatten() {
        let field = |name: &str| package[name].as_str().unwrap_or_default();
        let name = format!("{} v{}", field("name"), field("version"));
        // The lines of Luthier's own crates end in a path, and so do not match.
        if !linked.contains(name.as_str()) {
            continue;
        }

        let license = package["license"].as_str().unwrap_or("see the text");
        for text in texts(package).map_err(|why| format!("{name}: {why}"))? {
            let crates = crates_by_text.entry(text.trim_end().to_owned());
            crates.or_default().insert(format!("{name} ({license})"));
        }
    }
    if crates_by_text.is_empty() {
        return Err("the output of `cargo tree` names no crate of the metadata".to_owned());
    }

    let mut document = HEADER.to_owned();
    for (text, crates) in crates_by_text {
        let crates = Vec::from_iter(crates).join("\n");
        document += &format!("\n{}\n{crates}\n\n{text}\n", "=".repeat(80));
    }
    Ok(document)
}

/// Returns the licence files of a package, with those of the code that it vendors.
fn texts(package: &Value) -> Result<Vec<String>, String> {
    let manifest = Path::new(package["manifest_path"].as_str().unwrap_or_default());
    let directory = manifest.parent().ok_or("it has no directory")?;
    let files = license_files(directory)?;
    let texts = files.iter().map(|file| read_text(file));
    let mut texts = texts.collect::<Result<Vec<_>, _>>()?;

    // Many packages leave the file in the root of their repository.
    if !files.iter().any(|file| file.parent() == Some(directory)) {
        let source = read_text(&directory.join("src/lib.rs")).unwrap_or_default();
        texts.push(standard_text(package, &source)?);
    }
    Ok(texts)
}

fn license_files(directory: &Path) -> Result<Vec<PathBuf>, String> {
    let mut files = vec![];
    let mut pending = list(directory)?;
    while let Some(path) = pending.pop() {
        let name = path.file_name().unwrap_or_default();
        let name = name.to_string_lossy().to_uppercase();
        if path.is_dir() {
            pending.extend(list(&path)?);
        } else if FILE_PREFIXES.iter().any(|p| name.starts_with(p)) && !name.ends_with(".RS") {
            files.push(path);
        }
    }
    Ok(files)
}

/// Returns the text of the licence that a manifest names, with the copyright lines of `source` or
/// else the package's authors.
fn standard_text(package: &Value, source: &str) -> Result<String, String> {
    let expression = package["license"].as_str().unwrap_or_default();
    let choices = Vec::from_iter(expression.split(" OR ").flat_map(|c| c.split('/')));
    if choices.contains(&"Apache-2.0") {
        return Ok("Used under the Apache License 2.0, whose text is in LICENSE.".to_owned());
    }
    let terms = match expression {
        "BSD-3-Clause" => include_str!("licenses/BSD-3-Clause.txt"),
        "MIT" => include_str!("licenses/MIT.txt"),
        _ => {
            return Err(format!(
                "it has no licence file, and `{expression}` is unknown"
            ));
        }
    };

    let comments = source.lines().filter_map(|line| line.strip_prefix("// "));
    let mut holders = Vec::from_iter(comments.filter(|line| line.starts_with("Copyright")));
    if holders.is_empty() {
        let authors = package["authors"].as_array().into_iter().flatten();
        holders.push("Copyright (c) the authors of the crate");
        holders.extend(authors.filter_map(Value::as_str));
    }
    Ok(format!("{}\n\n{terms}", holders.join("\n")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn package_without_a_file_gets_the_standard_text_or_is_refused() {
        let text = |license: &str, source: &str| {
            standard_text(&json!({ "license": license, "authors": ["A"] }), source)
        };

        let bsd = text("BSD-3-Clause", "// Copyright 2019 B\nmod a;").unwrap();
        assert!(
            bsd.starts_with("Copyright 2019 B\n\nRedistribution"),
            "{bsd}"
        );
        assert!(text("MIT", "").unwrap().contains("\nA\n\nPermission"));
        assert!(text("MIT/Apache-2.0", "").unwrap().contains("Apache"));
        assert!(text("Apache-2.0 AND ISC", "").is_err());
        assert!(text("GPL-3.0", "").unwrap_err().contains("GPL-3.0"));
    }
}
