//! Renders schemas in OpenAPI form.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::{
    custom,
    part::{Dialect, Part, Writer},
};
use crate::custom::Version;
use crate::descriptions::Descriptions;
use luthier_object::kinds::{self, Kind, Table};
use luthier_object::schema::{Field, ListKind, Schema, Shape, TypeId};

const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.";
const QUANTITY: &str = "io.k8s.apimachinery.pkg.api.resource.Quantity";

/// Every group and version that Kubernetes has ever had. The options types that they share list
/// them all in the documents of custom resources.
const EVERYWHERE: [(&str, &str); 22] = [
    ("", "v1"),
    ("admissionregistration.k8s.io", "v1 v1alpha1 v1beta1"),
    ("apps", "v1 v1beta1 v1beta2"),
    ("authentication.k8s.io", "v1 v1alpha1 v1beta1"),
    ("authorization.k8s.io", "v1 v1beta1"),
    ("autoscaling", "v1 v2"),
    ("batch", "v1 v1beta1"),
    ("certificates.k8s.io", "v1 v1alpha1 v1beta1"),
    ("coordination.k8s.io", "v1 v1alpha2 v1beta1"),
    ("discovery.k8s.io", "v1 v1beta1"),
    ("events.k8s.io", "v1 v1beta1"),
    ("extensions", "v1beta1"),
    ("flowcontrol.apiserver.k8s.io", "v1 v1beta1 v1beta2 v1beta3"),
    ("internal.apiserver.k8s.io", "v1alpha1"),
    ("networking.k8s.io", "v1 v1beta1"),
    ("node.k8s.io", "v1 v1alpha1 v1beta1"),
    ("policy", "v1 v1beta1"),
    ("rbac.authorization.k8s.io", "v1 v1alpha1 v1beta1"),
    ("resource.k8s.io", "v1 v1alpha3 v1beta1 v1beta2"),
    ("scheduling.k8s.io", "v1 v1alpha2 v1beta1"),
    ("storage.k8s.io", "v1 v1alpha1 v1beta1"),
    ("storagemigration.k8s.io", "v1beta1"),
];

/// Collects the schemas that a document refers to.
pub(super) struct Schemas<'a> {
    kinds: &'a Table,
    prefix: &'static str,
    /// The built-in group and version that the document is of.
    pub(super) of: Option<(&'a str, &'a str)>,
    texts: Descriptions,
    /// The names that were referred to and are not rendered yet.
    pub(super) wanted: BTreeSet<String>,
    pub(super) done: BTreeSet<String>,
}

impl<'a> Schemas<'a> {
    pub(super) fn new(kinds: &'a Table, dialect: Dialect, texts: Descriptions) -> Self {
        let prefix = if dialect.is_v2() {
            "#/definitions/"
        } else {
            "#/components/schemas/"
        };
        Self {
            kinds,
            prefix,
            of: None,
            texts,
            wanted: BTreeSet::new(),
            done: BTreeSet::new(),
        }
    }

    /// Returns a reference to a schema, which will be in the document.
    pub(super) fn reference(&mut self, name: &str) -> Value {
        if !self.done.contains(name) {
            self.wanted.insert(name.to_owned());
        }
        json!({"$ref": format!("{}{name}", self.prefix)})
    }

    /// Returns a reference to one of the types that all kinds share, such as `Status`.
    pub(super) fn shared(&mut self, name: &str) -> Value {
        match name {
            "Info" => self.reference("io.k8s.apimachinery.pkg.version.Info"),
            name => self.reference(&format!("{META}{name}")),
        }
    }

    /// Returns the name of the schema of `parent`, or of the kind of one of its subresources.
    pub(super) fn name_of(
        &self,
        parent: &Kind,
        (group, version, kind): (&str, &str, &str),
    ) -> String {
        if parent.custom && parent.group == group && parent.version == version {
            return schema_name(parent, kind);
        }
        if let Some(entry) = self.kinds.kind(group, version, kind) {
            if entry.custom {
                return schema_name(entry, kind);
            }
            return entry.schema.get(entry.root).name.to_string();
        }
        let package = if group.is_empty() {
            "core"
        } else {
            group.split('.').next().unwrap_or_default()
        };
        format!("io.k8s.api.{package}.{version}.{kind}")
    }

    /// Completes a part with the built-in schemas that were referred to, and those that they refer to.
    pub(super) fn finish(mut self, mut writer: Writer) -> Part {
        let types = kinds::BUILTIN.iter().next().map(|kind| &kind.schema);
        while let Some(name) = self.wanted.pop_first() {
            self.done.insert(name.clone());
            let schema = match types.and_then(|types| Some((types, types.named(&name)?))) {
                Some((types, id)) => self.builtin(&name, types, id),
                None => json!({"type": "object"}),
            };
            writer.add_schema(name, &schema);
        }
        writer.finish(self.wanted)
    }

    fn builtin(&mut self, name: &str, schema: &Schema, id: TypeId) -> Value {
        let mut out = Map::new();
        if let Some(text) = self.texts.of_type(name) {
            out.insert("description".into(), text.into());
        }
        match schema.shape(id) {
            Shape::Struct { atomic, .. } => {
                out.insert("type".into(), "object".into());
                let required: Vec<&str> = schema
                    .fields(id)
                    .iter()
                    .filter(|field| field.required)
                    .map(|field| &*field.name)
                    .collect();
                if !required.is_empty() {
                    out.insert("required".into(), required.into());
                }
                if *atomic {
                    out.insert("x-kubernetes-map-type".into(), "atomic".into());
                }
                let mut fields: Vec<&Field> = schema.fields(id).iter().collect();
                fields.sort_by(|a, b| a.name.cmp(&b.name));
                let properties = fields.into_iter().map(|field| {
                    let mut property = self.property(schema, field);
                    // Bytes are a slice in Go, so they can have a list type.
                    if matches!(schema.shape(field.of), Shape::Bytes)
                        && let Some(list) =
                            kinds::published(&format!("{name}/{}", field.name), "list=")
                    {
                        property["x-kubernetes-list-type"] = list.into();
                    }
                    if let (Some(text), Some(property)) = (
                        self.texts.of_field(name, &field.name),
                        property.as_object_mut(),
                    ) {
                        property.insert("description".into(), text.into());
                    }
                    (field.name.to_string(), property)
                });
                let properties: Map<_, _> = properties.collect();
                if !properties.is_empty() {
                    out.insert("properties".into(), properties.into());
                }
            }
            Shape::Quantity { .. } => {
                out.insert(
                    "oneOf".into(),
                    json!([{"type": "string"}, {"type": "number"}]),
                );
            }
            Shape::IntOrString => {
                out.insert(
                    "oneOf".into(),
                    json!([{"type": "integer"}, {"type": "string"}]),
                );
                out.insert("format".into(), "int-or-string".into());
            }
            Shape::Time | Shape::MicroTime => {
                out.insert("type".into(), "string".into());
                out.insert("format".into(), "date-time".into());
            }
            Shape::Duration => {
                out.insert("type".into(), "string".into());
            }
            Shape::Any | Shape::Either { .. } => {}
            _ => {
                out.insert("type".into(), "object".into());
            }
        }
        if self.is_v2() && out.remove("oneOf").is_some() {
            out.insert("type".into(), "string".into());
        }
        if let Some(unions) =
            kinds::published(name, "unions=").and_then(|json| serde_json::from_str(json).ok())
        {
            out.insert("x-kubernetes-unions".into(), unions);
        }
        if let Some(kinds) = self.kinds_of(name) {
            out.insert("x-kubernetes-group-version-kind".into(), kinds);
        }
        Value::Object(out)
    }

    fn kinds_of(&self, name: &str) -> Option<Value> {
        let published = kinds::published(name, "gvk=")?;
        let mut parts = published.split('/');
        let (group, version, kind) = (parts.next()?, parts.next()?, parts.next()?);
        let one =
            |group: &str, version: &str| json!({"group": group, "version": version, "kind": kind});
        let (own_group, own_version) = self.of.unwrap_or_default();
        // Options and events are the same in all groups.
        let everywhere = matches!(kind, "DeleteOptions" | "WatchEvent");
        if everywhere && self.of.is_none() {
            let all = EVERYWHERE.iter().flat_map(|(group, versions)| {
                let versions = versions.split(' ');
                versions.map(|version| one(group, version))
            });
            return Some(all.collect());
        }
        if everywhere && !own_group.is_empty() {
            return Some(json!([one("", "v1"), one(own_group, own_version)]));
        }
        Some(json!([one(group, version)]))
    }

    fn property(&mut self, schema: &Schema, field: &Field) -> Value {
        let mut out = self.value(schema, field.of);
        let values = Value::from(
            field
                .values
                .iter()
                .map(|value| value.to_string())
                .collect::<Vec<_>>(),
        );
        if !field.values.is_empty() {
            match schema.shape(field.of) {
                Shape::List { .. } => out["items"]["enum"] = values,
                Shape::Map { .. } => out["additionalProperties"]["enum"] = values,
                _ => out["enum"] = values,
            }
        }
        if let Some(default) = field
            .default
            .as_deref()
            .filter(|_| !self.is_v2())
            .and_then(|json| serde_json::from_str(json).ok())
        {
            out["default"] = default;
        }
        if field.granular {
            out["x-kubernetes-map-type"] = "granular".into();
        }
        let patch = &field.patch;
        let strategy = match (patch.merge, patch.retain_keys, patch.replace) {
            (true, true, _) => "merge,retainKeys",
            (true, false, _) => "merge",
            (false, true, _) => "retainKeys",
            (_, _, true) => "replace",
            _ => "",
        };
        if !strategy.is_empty() {
            out["x-kubernetes-patch-strategy"] = strategy.into();
        }
        if let Some(key) = &patch.key {
            out["x-kubernetes-patch-merge-key"] = (&**key).into();
        }
        // Siblings of a `$ref` are ignored unless the reference is wrapped.
        match out.as_object_mut() {
            Some(object) if !self.is_v2() && object.contains_key("$ref") => {
                let reference = object.remove("$ref");
                object.insert("allOf".into(), json!([{"$ref": reference}]));
            }
            _ => {}
        }
        out
    }

    fn value(&mut self, schema: &Schema, id: TypeId) -> Value {
        let of = schema.get(id);
        if let Shape::Quantity { .. } = of.shape {
            return self.reference(QUANTITY);
        }
        if !of.name.is_empty() {
            return self.reference(&of.name.clone());
        }
        match &of.shape {
            Shape::String => json!({"type": "string"}),
            Shape::Bytes => json!({"type": "string", "format": "byte"}),
            Shape::Int32 => json!({"type": "integer", "format": "int32"}),
            Shape::Int64 => json!({"type": "integer", "format": "int64"}),
            Shape::Double => json!({"type": "number", "format": "double"}),
            Shape::Bool => json!({"type": "boolean"}),
            Shape::Map { value, atomic } => {
                let mut out =
                    json!({"type": "object", "additionalProperties": self.value(schema, *value)});
                if *atomic {
                    out["x-kubernetes-map-type"] = "atomic".into();
                }
                out
            }
            Shape::List { item, list } => {
                let mut out = json!({"type": "array", "items": self.value(schema, *item)});
                match list {
                    ListKind::Plain => {}
                    ListKind::Atomic => out["x-kubernetes-list-type"] = "atomic".into(),
                    ListKind::Set => out["x-kubernetes-list-type"] = "set".into(),
                    ListKind::Map(keys) => {
                        out["x-kubernetes-list-type"] = "map".into();
                        out["x-kubernetes-list-map-keys"] =
                            keys.iter().map(|key| &**key).collect::<Vec<_>>().into();
                    }
                }
                out
            }
            _ => json!({"type": "object"}),
        }
    }

    /// Returns the schema of a custom resource or of its list.
    pub(super) fn custom(&mut self, kind: &Kind, is_list: bool) -> Value {
        let kinds =
            |name: &str| json!([{"group": kind.group, "version": kind.version, "kind": name}]);
        let mut out = if !is_list {
            let schema = Version::of(kind)
                .and_then(|version| serde_json::from_slice(&version.schema()?).ok());
            let members = self.resource_members("ObjectMeta", "io.k8s.api.core.v1.ConfigMap");
            let mut out = custom::publish(schema, &members, self.is_v2());
            out["x-kubernetes-group-version-kind"] = kinds(&kind.kind);
            out
        } else {
            let mut members = self.resource_members("ListMeta", &format!("{META}Status"));
            let items = json!({
                "description": format!("List of {}.", kind.plural),
                "type": "array",
                "items": self.reference(&schema_name(kind, &kind.kind)),
            });
            members.insert("items".into(), items);
            json!({
                "description": format!("{} is a list of {}", kind.list_kind, kind.kind),
                "type": "object",
                "required": ["items"],
                "properties": members,
                "x-kubernetes-group-version-kind": kinds(&kind.list_kind),
            })
        };
        let selectable = kind.definition.iter().flat_map(|d| &d.selectable);
        let selectable: Vec<Value> = selectable
            .map(|path| json!({"fieldPath": path.trim_start_matches('.')}))
            .collect();
        if !selectable.is_empty() {
            out["x-kubernetes-selectable-fields"] = selectable.into();
        }
        out
    }

    /// Returns the schemas of `apiVersion`, `kind` and `metadata`, described as in the type `like`.
    fn resource_members(&mut self, metadata: &str, like: &str) -> Map<String, Value> {
        let metadata = match (self.shared(metadata), self.is_v2()) {
            (reference, true) => reference,
            (reference, false) => json!({"allOf": [reference]}),
        };
        let text = json!({"type": "string"});
        let members = [
            ("apiVersion", text.clone()),
            ("kind", text),
            ("metadata", metadata),
        ];
        let described = members.into_iter().map(|(name, mut schema)| {
            if let Some(description) = self.texts.of_field(like, name) {
                schema["description"] = description.into();
            }
            (name.to_owned(), schema)
        });
        described.collect()
    }

    fn is_v2(&self) -> bool {
        self.prefix == "#/definitions/"
    }
}

/// Returns the name of the schema `name` in the group and version of a custom kind.
pub(super) fn schema_name(kind: &Kind, name: &str) -> String {
    format!(
        "{}.{}.{name}",
        Vec::from_iter(kind.group.rsplit('.')).join("."),
        kind.version
    )
}
