//! An object of a scenario, or a part of one, with the place where it is written.

use super::document::Field;
use serde_json::{Value, json};
use std::fmt;

#[derive(Clone, Debug)]
pub(super) struct Object {
    pub(super) place: String,
    pub(super) value: Value,
}

impl Object {
    /// Reads an object, which needs no name.
    pub(super) fn read(field: &Field<'_>) -> Option<Self> {
        if !field.value.is_object() {
            field.refuse("expected an object with apiVersion and kind");
            return None;
        }
        // A scaffolded sample has an empty `spec:`, which a merge patch would take for a removal.
        let mut fields = field.entries();
        fields.retain(|(_, field)| !field.is_blank());

        let metadata = field.get("metadata");
        let mut texts = metadata.entries();
        texts.retain(|(key, _)| ["name", "namespace"].contains(key));
        texts.extend(metadata.get("labels").entries());
        texts.extend(["apiVersion", "kind"].map(|key| (key, field.get(key).required().clone())));
        for (_, text) in texts {
            if !text.value.is_string() && !text.value.is_null() {
                text.refuse(format!("expected a quoted string, not {}", text.value));
            }
        }

        let fields = fields
            .iter()
            .map(|(key, field)| (*key, field.value.clone()));
        Some(Self {
            place: field.place(),
            value: fields.collect(),
        })
    }

    /// Returns a pattern for the objects of a kind that have `metadata`.
    pub(super) fn pattern(place: String, api_version: &str, kind: &str, metadata: Value) -> Self {
        let mut value = json!({ "apiVersion": api_version, "kind": kind });
        value["metadata"] = metadata;
        Self { place, value }
    }

    /// Returns the string at a JSON pointer, or `""`.
    pub(super) fn text(&self, pointer: &str) -> &str {
        let value = self.value.pointer(pointer);
        value.and_then(Value::as_str).unwrap_or_default()
    }

    /// Returns the items of the list at a JSON pointer, if there is one.
    pub(super) fn list(&self, pointer: &str) -> &[Value] {
        let value = self.value.pointer(pointer);
        value.and_then(Value::as_array).map_or(&[], Vec::as_slice)
    }

    pub(super) fn api_version(&self) -> &str {
        self.text("/apiVersion")
    }

    pub(super) fn group(&self) -> &str {
        group_of(&self.value)
    }

    pub(super) fn kind(&self) -> &str {
        self.text("/kind")
    }

    pub(super) fn name(&self) -> &str {
        self.text("/metadata/name")
    }

    pub(super) fn namespace_or<'a>(&'a self, default: &'a str) -> &'a str {
        match self.text("/metadata/namespace") {
            "" => default,
            namespace => namespace,
        }
    }

    pub(super) fn is_definition(&self) -> bool {
        self.kind() == "CustomResourceDefinition"
    }

    /// Returns whether this is the definition of the kind of `object`.
    pub(super) fn defines(&self, object: &Self) -> bool {
        self.is_definition()
            && self.text("/spec/group") == object.group()
            && self.text("/spec/names/kind") == object.kind()
    }

    pub(super) fn has_only_status(&self) -> bool {
        let mut keys = self.value.as_object().into_iter().flat_map(|it| it.keys());
        let has_status = self.value["status"]
            .as_object()
            .is_some_and(|it| !it.is_empty());
        has_status && keys.all(|key| ["apiVersion", "kind", "metadata", "status"].contains(&&**key))
    }

    /// Returns the labels as a selector.
    pub(super) fn selector(&self) -> String {
        let labels = self.value["metadata"]["labels"].as_object();
        let labels = labels.into_iter().flatten();
        let terms = labels.map(|(key, it)| format!("{key}={}", it.as_str().unwrap_or_default()));
        Vec::from_iter(terms).join(",")
    }
}

/// Returns the API group of an object, which is empty for the core group.
pub(super) fn group_of(object: &Value) -> &str {
    let version = object["apiVersion"].as_str().unwrap_or_default();
    version.split_once('/').unwrap_or_default().0
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.kind();
        match (self.namespace_or(""), self.name(), &*self.selector()) {
            (_, "", "") => write!(f, "{kind} of any name"),
            (_, "", labels) => write!(f, "{kind} with {labels}"),
            ("", name, _) => write!(f, "{kind} {name}"),
            (namespace, name, _) => write!(f, "{kind} {namespace}/{name}"),
        }
    }
}
