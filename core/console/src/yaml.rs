//! Objects as YAML: parsing, printing and diffs.

use crate::{
    api::Fields,
    budget::{Charge, estimate},
    error::{Error, Result},
};
use luthier_object::{limits::MAX_VALUES, wire::split_manifests};
use maud::{Markup, html};
use serde::Serialize;
use serde_json::Value;
use similar::{ChangeTag, TextDiff};
use std::{collections::BTreeMap, time::Duration};

const MAX_OBJECTS: usize = 500;
/// The size of all documents as JSON, with their aliases expanded.
pub(crate) const MAX_JSON_BYTES: usize = 8 << 20;
const CONTEXT_LINES: usize = 3;
/// After this time a diff is still correct, but no longer minimal.
const DIFF_TIMEOUT: Duration = Duration::from_millis(200);

/// Parses YAML or JSON documents. Skips empty ones, and replaces a list by its items.
pub(crate) fn parse(memory: &Charge, text: &str) -> Result<Vec<Value>> {
    let documents = split_manifests(text, MAX_VALUES, MAX_JSON_BYTES)
        .map_err(|error| Error::invalid(format!("invalid YAML: {error}")))?;

    let mut objects = Vec::new();
    for (number, json) in (1..).zip(documents) {
        memory.add(estimate::decoded(&json))?;
        let mut document: Value = serde_json::from_slice(&json)
            .map_err(|error| Error::invalid(format!("invalid YAML: document {number}: {error}")))?;
        let is_list = document.text("/kind").ends_with("List");
        match document.get_mut("items") {
            Some(Value::Array(items)) if is_list => objects.append(items),
            _ => objects.push(document),
        }
    }

    if !(1..=MAX_OBJECTS).contains(&objects.len()) {
        let count = objects.len();
        return Err(Error::invalid(format!(
            "expected 1 to {MAX_OBJECTS} objects, found {count}"
        )));
    }
    for (number, object) in (1..).zip(&objects) {
        let has = |pointer| !object.text(pointer).is_empty();
        let has_name = has("/metadata/name") || has("/metadata/generateName");
        if !(has("/apiVersion") && has("/kind") && has_name) {
            let why =
                format!("object {number} needs apiVersion, kind and metadata.name as strings");
            return Err(Error::invalid(why));
        }
    }
    Ok(objects)
}

/// A top-level field of an object, borrowed because a copy would double the page's memory.
#[derive(Serialize)]
#[serde(untagged)]
enum Printed<'a> {
    Whole(&'a Value),
    Metadata(BTreeMap<&'a String, &'a Value>),
}

/// Prints an object without `managedFields` and the given fields, such as `status` or
/// `metadata.uid`. The charge also covers the markup or the diff of the text.
pub(crate) fn print(memory: &Charge, object: &Value, without: &[&str]) -> Result<String> {
    let mut fields = BTreeMap::new();
    for (name, value) in object.as_object().into_iter().flatten() {
        if let ("metadata", Value::Object(metadata)) = (name.as_str(), value) {
            let mut kept = BTreeMap::from_iter(metadata);
            kept.retain(|name, _| {
                *name != "managedFields" && !without.contains(&&*format!("metadata.{name}"))
            });
            memory.add(kept.values().map(|value| estimate::printed(value, 1)).sum())?;
            fields.insert(name, Printed::Metadata(kept));
        } else if !without.contains(&name.as_str()) {
            memory.add(estimate::shown(name) + estimate::printed(value, 0))?;
            fields.insert(name, Printed::Whole(value));
        }
    }

    serde_saphyr::to_string(&fields)
        .or_else(|_| serde_json::to_string_pretty(&fields))
        .map_err(|error| Error::new(500, format!("cannot print the object: {error}")))
}

pub(crate) fn highlighted(text: &str) -> Markup {
    html! {
        pre.code tabindex="0" {
            @for line in text.split_inclusive('\n') {
                @let end = line.find(": ").or(line.find(":\n")).unwrap_or(0);
                @let (key, rest) = line.split_at(end);
                span.key[!key.trim_start_matches([' ', '-']).contains(' ')] { (key) } (rest)
            }
        }
    }
}

pub(crate) fn diff(before: &str, after: &str) -> Markup {
    let diff = TextDiff::configure()
        .timeout(DIFF_TIMEOUT)
        .diff_lines(before, after);
    html! {
        pre.code.diff tabindex="0" {
            @for hunk in diff.grouped_ops(CONTEXT_LINES) {
                span.hunk {
                    @for change in hunk.iter().flat_map(|op| diff.iter_changes(op)) {
                        @match change.tag() {
                            ChangeTag::Equal => { "  " (change.value()) }
                            ChangeTag::Delete => { del { "- " (change.value()) } }
                            ChangeTag::Insert => { ins { "+ " (change.value()) } }
                        }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn parse(text: &str) -> Result<Vec<Value>> {
        super::parse(&Charge::detached(), text)
    }

    #[test]
    fn printed_object_survives_a_text_area() {
        let long = "word  ".repeat(40);
        for text in [
            "",
            "y",
            "on",
            "0644",
            "1e3",
            "1_000",
            "null",
            "~",
            "<<",
            " a\n b\n\n",
            "a\r\nb\n",
            "\n",
            "a\0b",
            "\tx\n",
            "---\na",
            "# b",
            "ü\u{2028}\u{85}",
            ".inf",
            &long,
        ] {
            let spec = json!({ text: [text, 1, 0.5, {}, [], null, i64::MAX] });
            let object = json!({
                "apiVersion": "v1", "kind": "K", "metadata": { "name": "n" }, "spec": spec,
            });
            let submitted = print(&Charge::detached(), &object, &[])
                .unwrap()
                .replace('\n', "\r\n");
            assert_eq!(parse(&submitted).unwrap(), [object], "{submitted}");
        }
    }

    #[test]
    fn documents_are_read_as_kubectl_reads_them() {
        let one = "{apiVersion: v1, kind: K, metadata: {name: a}, mode: 0644, flag: yes}";
        let text = format!("\u{feff}---\n# none\n---\n{one}\n---\nkind: List\nitems: [{one}]\n---");
        let objects = parse(&text).unwrap();
        assert_eq!(objects.len(), 2);
        assert_eq!(objects[1]["mode"], 0o644);
        assert_eq!(objects[1]["flag"], true);
        for invalid in ["", "text", "[1]", "a: [", "kind: K\nmetadata: 1"] {
            assert_eq!(parse(invalid).unwrap_err().code, 400, "{invalid}");
        }
    }
}
