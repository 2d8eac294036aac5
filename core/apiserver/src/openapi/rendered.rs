//! The OpenAPI v2 document as bytes. The built-in kinds are most of it and never change, so their
//! part is rendered once, at the first request, and the custom kinds are added for each request.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use serde_json::{Map, Value, json};

use super::{Source, protobuf, v2::part};

/// The members of the document that custom kinds add to.
const SECTIONS: [&str; 2] = ["paths", "definitions"];

/// Renders the v2 document of one server.
#[derive(Debug, Default)]
pub(crate) struct RenderedV2(OnceLock<Builtin>);

#[derive(Debug)]
struct Builtin {
    /// JSON objects: the document without its sections, and each of these.
    head: String,
    sections: [String; 2],
    protobuf: Vec<u8>,
    definitions: BTreeSet<String>,
}

impl RenderedV2 {
    pub(super) fn json(&self, source: Source<'_>) -> String {
        let (builtin, custom) = self.parts(source);
        let mut out = format!("{{{}", members(&builtin.head));
        for (name, first) in SECTIONS.iter().zip(&builtin.sections) {
            let second = custom[name].to_string();
            let (first, second) = (members(first), members(&second));
            let comma = if first.is_empty() || second.is_empty() {
                ""
            } else {
                ","
            };
            out.extend([",\"", name, "\":{", first, comma, second, "}"]);
        }
        out + "}"
    }

    pub(super) fn protobuf(&self, source: Source<'_>) -> Vec<u8> {
        let (builtin, custom) = self.parts(source);
        // protobuf decodes two concatenated messages as their merger.
        [&builtin.protobuf[..], &protobuf::document(&custom)].concat()
    }

    fn parts(&self, source: Source<'_>) -> (&Builtin, Value) {
        let builtin = self.0.get_or_init(|| {
            let mut document = part(source, |kind| !kind.custom);
            let protobuf = protobuf::document(&document);
            let sections = SECTIONS.map(|name| take(&mut document, name));
            Builtin {
                head: document.to_string(),
                definitions: sections[1].keys().cloned().collect(),
                sections: sections.map(|section| Value::from(section).to_string()),
                protobuf,
            }
        });
        let mut custom = part(source, |kind| kind.custom);
        let [paths, mut definitions] = SECTIONS.map(|name| take(&mut custom, name));
        definitions.retain(|name, _| !builtin.definitions.contains(name));
        (builtin, json!({"paths": paths, "definitions": definitions}))
    }
}

fn take(document: &mut Value, section: &str) -> Map<String, Value> {
    match document
        .as_object_mut()
        .and_then(|members| members.remove(section))
    {
        Some(Value::Object(members)) => members,
        _ => Map::new(),
    }
}

/// Returns the text of a JSON object without its braces.
fn members(object: &str) -> &str {
    &object[1..object.len() - 1]
}
