//! Reading objects from YAML and JSON files, as `kubectl apply --recursive` does.

use luthier_assembly::kit::{Manifest, has_manifest_extension, parse};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

/// Reads a file, or the manifests of a folder and its subfolders in the order of their names. A
/// folder with a kustomization stands for the resources that it lists.
pub(super) fn read(path: &Path) -> Result<Vec<Manifest>, String> {
    let mut files = vec![];
    collect(path, &mut BTreeSet::new(), &mut files)?;
    let mut manifests = vec![];
    for file in files {
        manifests.extend(parse(&file.display().to_string(), &read_text(&file)?)?);
    }
    Ok(manifests)
}

/// Collects the files that `path` stands for. `seen` holds the paths so far, because links and
/// kustomizations can form a cycle.
fn collect(
    path: &Path,
    seen: &mut BTreeSet<PathBuf>,
    files: &mut Vec<PathBuf>,
) -> Result<(), String> {
    let failed = |error| unreadable(path, error);
    if !path.is_dir() && !is_kustomization(path) {
        files.push(path.to_owned());
        return Ok(());
    }
    if !seen.insert(path.canonicalize().map_err(failed)?) {
        return Ok(());
    }
    let parts = if path.is_dir() {
        let entries = fs::read_dir(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        let mut entries = entries.map_err(failed)?;
        entries.retain(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."));
        entries.sort_by_key(fs::DirEntry::file_name);
        let mut parts = Vec::from_iter(entries.iter().map(fs::DirEntry::path));
        parts.retain(|part| part.is_dir() || has_manifest_extension(part));
        match parts.iter().find(|part| is_kustomization(part)) {
            Some(kustomization) => vec![kustomization.clone()],
            None => parts,
        }
    } else {
        resources(path).map_err(|why| {
            let remedy = "apply the output of `kubectl kustomize`, or a folder of plain manifests";
            format!("{why}; {remedy}")
        })?
    };
    parts.iter().try_for_each(|part| collect(part, seen, files))
}

fn is_kustomization(path: &Path) -> bool {
    let stem = path.file_stem().unwrap_or_default();
    stem.eq_ignore_ascii_case("kustomization") && !path.is_dir()
}

/// Returns the paths that a kustomization lists. Fails if it would also change their objects.
fn resources(kustomization: &Path) -> Result<Vec<PathBuf>, String> {
    let origin = kustomization.display();
    let fields: BTreeMap<String, Value> = serde_saphyr::from_str(&read_text(kustomization)?)
        .map_err(|error| format!("{origin}: {error}"))?;
    let mut paths = vec![];
    for (field, value) in fields {
        match (&*field, value) {
            // `configurations` only tells other kustomizations where to substitute names.
            ("apiVersion" | "kind" | "configurations", _) | (_, Value::Null) => {}
            (_, Value::Array(items)) if items.is_empty() => {}
            ("resources", Value::Array(items)) => {
                for item in items {
                    let folder = kustomization.parent().zip(item.as_str());
                    let path = folder.map(|(folder, item)| folder.join(item));
                    let missing = || format!("{origin}: {item} is no local file or folder");
                    paths.push(path.filter(|path| path.exists()).ok_or_else(missing)?);
                }
            }
            _ => {
                return Err(format!(
                    "{origin}: kustomize's {field:?} is not supported, only a list of \"resources\""
                ));
            }
        }
    }
    Ok(paths)
}

fn read_text(file: &Path) -> Result<String, String> {
    let bytes = fs::read(file).map_err(|error| unreadable(file, error))?;
    let origin = file.display();
    luthier_env::decode_text(&bytes).map_err(|error| format!("{origin}: {error}"))
}

fn unreadable(path: &Path, error: std::io::Error) -> String {
    if path.as_os_str().as_encoded_bytes().contains(&b'\n') {
        return "expected a path, not text; use apply_yaml for that".to_owned();
    }
    // A relative path is relative to the package under `cargo test`, which is easy to forget.
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    format!("cannot read {}: {error}", path.display())
}
