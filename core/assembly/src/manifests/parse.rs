//! Parses the objects in YAML and JSON text.

use luthier_object::wire::read_manifests;
use serde_json::Value;
use std::path::Path;

const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];

/// An object with `apiVersion`, `kind` and `metadata`, and the place where it was read.
#[derive(Clone, Debug)]
pub struct Manifest {
    /// The file and the document, for messages.
    pub origin: String,
    /// The object as it was written.
    pub object: Value,
}

impl Manifest {
    /// Returns the string at a JSON pointer, or `""`.
    pub fn text(&self, pointer: &str) -> &str {
        let value = self.object.pointer(pointer);
        value.and_then(Value::as_str).unwrap_or_default()
    }

    /// Returns the message for a failure to apply the object.
    pub fn failure(&self, cause: &str) -> String {
        let (kind, name) = (self.text("/kind"), self.text("/metadata/name"));
        format!("{}: cannot apply {kind} {name:?}: {cause}", self.origin)
    }
}

/// Returns whether `path` is named like a YAML or JSON file.
pub fn has_manifest_extension(path: &Path) -> bool {
    let extension = path.extension().unwrap_or_default();
    EXTENSIONS.iter().any(|e| extension.eq_ignore_ascii_case(e))
}

/// Parses YAML documents, or JSON values one after another. Empty documents are skipped, and lists
/// are replaced by their items.
pub fn parse(origin: &str, text: &str) -> Result<Vec<Manifest>, String> {
    // A list of many objects is one document. The API server limits each object.
    let documents =
        read_manifests(text, usize::MAX).map_err(|error| format!("{origin}, {error}"))?;

    let mut manifests = vec![];
    for (index, document) in documents.into_iter().enumerate() {
        let place = format!("{origin}, document {}", index + 1);
        flatten(place, document, &mut manifests)?;
    }
    Ok(manifests)
}

/// Appends `value` to `manifests`, or its items if it is a list.
pub fn flatten(origin: String, value: Value, manifests: &mut Vec<Manifest>) -> Result<(), String> {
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
    let name = if has("/metadata/generateName") && !has("/metadata/name") {
        "/metadata/generateName"
    } else {
        "/metadata/name"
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
