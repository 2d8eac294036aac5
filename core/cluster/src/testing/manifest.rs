//! Reading objects from YAML and JSON files, as `kubectl apply --recursive` does.

use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];

/// An object with `apiVersion`, `kind` and `metadata`, and the place where it was read.
#[derive(Debug)]
pub(super) struct Manifest {
    pub(super) origin: String,
    pub(super) object: Value,
}

impl Manifest {
    /// Returns the string at a JSON pointer, or `""`.
    pub(super) fn text(&self, pointer: &str) -> &str {
        let value = self.object.pointer(pointer);
        value.and_then(Value::as_str).unwrap_or_default()
    }
}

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

fn has_manifest_extension(path: &Path) -> bool {
    let extension = path.extension().unwrap_or_default();
    EXTENSIONS.iter().any(|e| extension.eq_ignore_ascii_case(e))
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
    decode(&bytes)
        .ok_or_else(|| format!("{origin}: expected UTF-8, or UTF-16 with a byte order mark"))
}

fn unreadable(path: &Path, error: std::io::Error) -> String {
    if path.as_os_str().as_encoded_bytes().contains(&b'\n') {
        return "expected a path, not text; use apply_yaml for that".to_owned();
    }
    // A relative path is relative to the package under `cargo test`, which is easy to forget.
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    format!("cannot read {}: {error}", path.display())
}

fn decode(bytes: &[u8]) -> Option<String> {
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, []) = rest.as_chunks() else {
            return None;
        };
        String::from_utf16(&Vec::from_iter(pairs.iter().copied().map(unit))).ok()
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        _ if bytes.contains(&0) => None,
        _ => String::from_utf8(bytes.to_vec()).ok(),
    }
}

/// Parses YAML documents, or JSON values one after another. Empty documents are skipped, and lists
/// are replaced by their items.
pub(super) fn parse(origin: &str, text: &str) -> Result<Vec<Manifest>, String> {
    let text = text.trim_start_matches('\u{feff}');
    let place = |index: usize| format!("{origin}, document {}", index + 1);
    let json = serde_json::Deserializer::from_str(text).into_iter();
    let documents = match json.collect::<Result<Vec<Value>, _>>() {
        Ok(documents) => documents,
        Err(_) => {
            // Kubernetes reads YAML 1.1, in which `defaultMode: 0644` is octal.
            let options = serde_saphyr::options! { legacy_octal_numbers: true, budget: None };
            let mut bytes = text.as_bytes();
            let documents = serde_saphyr::read_with_options(&mut bytes, options).enumerate();
            let located = |(index, document): (_, Result<Value, _>)| {
                document.map_err(|error| format!("{}: {error}", place(index)))
            };
            documents.map(located).collect::<Result<_, _>>()?
        }
    };
    let mut manifests = vec![];
    for (index, document) in documents.into_iter().enumerate() {
        flatten(place(index), document, &mut manifests)?;
    }
    Ok(manifests)
}

/// Appends `value` to `manifests`, or its items if it is a list.
pub(super) fn flatten(
    origin: String,
    value: Value,
    manifests: &mut Vec<Manifest>,
) -> Result<(), String> {
    let mut manifest = Manifest {
        origin,
        object: value,
    };
    let Some(items) = take_items(&mut manifest) else {
        check(&manifest).map_err(|why| format!("{}: {why}", manifest.origin))?;
        manifests.push(manifest);
        return Ok(());
    };
    for (index, item) in items.into_iter().enumerate() {
        let origin = format!("{}, item {}", manifest.origin, index + 1);
        flatten(origin, item, manifests)?;
    }
    Ok(())
}

fn take_items(manifest: &mut Manifest) -> Option<Vec<Value>> {
    if let Some(items) = manifest.object.as_array_mut() {
        return Some(std::mem::take(items));
    }
    let item_kind = manifest.text("/kind").strip_suffix("List")?.to_owned();
    // A custom kind may end in `List` too, but its objects have names.
    if !item_kind.is_empty() && !manifest.text("/metadata/name").is_empty() {
        return None;
    }
    let version = manifest.text("/apiVersion").to_owned();
    let mut items = match manifest.object.get_mut("items")?.take() {
        Value::Array(items) => items,
        Value::Null => vec![],
        _ => return None,
    };
    // The API omits both from the items of a typed list, such as a PodList.
    let objects = items.iter_mut().filter_map(Value::as_object_mut);
    for item in objects.filter(|_| !item_kind.is_empty()) {
        item.entry("kind").or_insert(item_kind.clone().into());
        item.entry("apiVersion").or_insert(version.clone().into());
    }
    Some(items)
}

fn check(manifest: &Manifest) -> Result<(), String> {
    if !manifest.object.is_object() {
        return Err("expected an object with apiVersion, kind and metadata".to_owned());
    }
    let has = |pointer: &str| {
        manifest
            .object
            .pointer(pointer)
            .is_some_and(|v| !v.is_null())
    };
    let name = match has("/metadata/generateName") && !has("/metadata/name") {
        true => "/metadata/generateName",
        false => "/metadata/name",
    };
    for pointer in ["/apiVersion", "/kind", name] {
        let field = pointer[1..].replace('/', ".");
        match manifest.object.pointer(pointer) {
            Some(Value::String(text)) if !text.is_empty() => {}
            None | Some(Value::Null | Value::String(_)) => {
                return Err(format!("{field} is missing"));
            }
            Some(other) => return Err(format!("{field} is {other}, expected a quoted string")),
        }
    }
    match manifest.object.pointer("/metadata/namespace") {
        None | Some(Value::Null | Value::String(_)) => Ok(()),
        Some(other) => Err(format!(
            "metadata.namespace is {other}, expected a quoted string"
        )),
    }
}
