//! Converts a definition's OpenAPI schema to the schema form that all kinds share.
//!
//! Generated schemas repeat selectors, containers and the like many times. Equal parts become one
//! type.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/apiserver/schema/convert.go`.

use super::json::{Json, canonical};
use luthier_object::{
    kinds::BUILTIN,
    schema::{
        Builder, Condition, Field, ListKind, Name, Patch, Rule, Rules, Schema, Shape, TypeId,
    },
    tree::hash,
};
use ring::digest::{self, Digest, SHA256};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const PRESERVES: &str = "x-kubernetes-preserve-unknown-fields";
pub(super) const EMBEDDED: &str = "x-kubernetes-embedded-resource";
pub(super) const INT_OR_STRING: &str = "x-kubernetes-int-or-string";
pub(super) const LIST_TYPE: &str = "x-kubernetes-list-type";
pub(super) const LIST_KEYS: &str = "x-kubernetes-list-map-keys";
pub(super) const MAP_TYPE: &str = "x-kubernetes-map-type";
pub(super) const RULES: &str = "x-kubernetes-validations";
/// The fields that every resource has, whatever its schema declares.
pub(super) const IMPLIED: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// A converted schema.
pub(super) struct Structure {
    pub(super) schema: Schema,
    pub(super) root: TypeId,
    pub(super) metadata: TypeId,
    /// The map and list types whose members are not nullable, with the members' default.
    pub(super) nulls: BTreeMap<TypeId, Option<Name>>,
    /// A hash of all of the above.
    pub(super) digest: Digest,
}

/// Reads `openAPIV3Schema`.
pub(super) fn read(schema: Option<Json<'_>>) -> Structure {
    let mut builder = Builder::default();
    let (builtin, of) = metadata_type();
    let metadata = builder.import(builtin, of);
    let mut reader = Reader {
        builder,
        metadata,
        known: BTreeMap::new(),
        nulls: BTreeMap::new(),
        digest: digest::Context::new(&SHA256),
    };
    let empty = luthier_object::tree::Tree::object();
    let root = reader.object(schema.unwrap_or(Json::root(&empty)), true, false);
    Structure {
        schema: reader.builder.build(),
        root,
        metadata,
        nulls: reader.nulls,
        digest: reader.digest.finish(),
    }
}

/// Returns the type ObjectMeta.
pub(super) fn metadata_type() -> (&'static Schema, TypeId) {
    let config_maps = BUILTIN
        .resource("", "v1", "configmaps")
        .expect("the core group has ConfigMaps");
    let field = config_maps.schema.field(config_maps.root, "metadata");
    (
        &config_maps.schema,
        field.expect("all kinds have metadata").of,
    )
}

pub(super) fn list_kind(schema: Json<'_>) -> ListKind {
    match &*schema.text(LIST_TYPE) {
        "set" => ListKind::Set,
        "map" => ListKind::Map(
            schema
                .texts(LIST_KEYS)
                .into_iter()
                .map(Name::Owned)
                .collect(),
        ),
        _ => ListKind::Atomic,
    }
}

struct Reader {
    builder: Builder,
    metadata: TypeId,
    /// The types so far, by a text that determines them.
    known: BTreeMap<String, TypeId>,
    nulls: BTreeMap<TypeId, Option<Name>>,
    digest: digest::Context,
}

impl Reader {
    /// Returns the type of a schema. `in_open_list` is whether it describes the items of a list that
    /// preserves unknown fields.
    fn value(&mut self, schema: Json<'_>, in_open_list: bool) -> TypeId {
        let shape = match &*schema.text("type") {
            _ if schema.flag(INT_OR_STRING) => Shape::IntOrString,
            "array" => {
                let items = schema.object("items");
                let item = self.member(items, in_open_list || schema.flag(PRESERVES));
                return self.shape(
                    Shape::List {
                        item,
                        list: list_kind(schema),
                    },
                    items,
                );
            }
            "object" => return self.object(schema, false, in_open_list),
            "" if schema.get("properties").is_some() => return self.object(schema, false, true),
            "string" => Shape::String,
            "integer" => Shape::Int64,
            "number" => Shape::Double,
            "boolean" => Shape::Bool,
            _ => Shape::Any,
        };
        self.shape(shape, None)
    }

    fn member(&mut self, schema: Option<Json<'_>>, in_open_list: bool) -> TypeId {
        match schema {
            Some(schema) => self.value(schema, in_open_list),
            None => self.shape(Shape::Any, None),
        }
    }

    /// Returns the type of a shape. `members` is the schema of a list's items or a map's values.
    fn shape(&mut self, shape: Shape, members: Option<Json<'_>>) -> TypeId {
        let null = members
            .filter(|schema| !schema.flag("nullable"))
            .map(default_of);
        self.intern(format!("{shape:?}{null:?}"))
            .unwrap_or_else(|id| {
                self.builder.define(id, shape);
                self.nulls.extend(null.map(|default| (id, default)));
                id
            })
    }

    /// Returns the type that has this key, or else as the error a new one to be defined.
    fn intern(&mut self, key: String) -> Result<TypeId, TypeId> {
        if let Some(id) = self.known.get(&key) {
            return Ok(*id);
        }
        let id = self.builder.declare(Name::Borrowed(""));
        self.digest.update(key.as_bytes());
        self.known.insert(key, id);
        Err(id)
    }

    fn object(&mut self, schema: Json<'_>, is_root: bool, in_open_list: bool) -> TypeId {
        let open = in_open_list || schema.flag(PRESERVES);
        let embedded = schema.flag(EMBEDDED) && !is_root;
        let atomic = schema.text(MAP_TYPE) == "atomic";
        let is_resource = is_root || embedded;
        let values = schema.object("additionalProperties");
        // Under `additionalProperties: false` a field is not pruned either: validation rejects it.
        let is_map = schema.get("additionalProperties").is_some();
        let additional = (open || is_map).then(|| self.member(values, false));
        if let Some(value) =
            additional.filter(|_| is_map && !is_resource && schema.get("properties").is_none())
        {
            return self.shape(Shape::Map { value, atomic }, values);
        }
        let (mut fields, mut defaults) = (Vec::new(), Vec::new());
        if is_resource {
            let string = self.shape(Shape::String, None);
            let types = [string, string, self.metadata];
            fields.extend(
                IMPLIED
                    .into_iter()
                    .zip(types)
                    .map(|(name, of)| field(name.into(), of)),
            );
        }
        let required = BTreeSet::from_iter(schema.texts("required"));
        for property in schema.children("properties") {
            let name = property.key();
            let is_implied = is_resource && IMPLIED.contains(&name);
            add_defaults(property, &[], is_implied, &mut defaults);
            if !is_implied {
                fields.push(Field {
                    required: required.contains(name),
                    default: default_of(property),
                    pointer: property.flag("nullable"),
                    ..field(name.to_owned().into(), self.value(property, false))
                });
            }
        }
        let members = Vec::from_iter(
            fields
                .iter()
                .map(|field| (&field.name, field.of, field.required, field.pointer)),
        );
        let key = format!(
            "{:?}",
            (members, &defaults, additional, open, embedded, atomic)
        );
        self.intern(key).unwrap_or_else(|id| {
            let shape = self.builder.structure(fields, atomic, open);
            let of = self.builder.get(id);
            of.shape = shape;
            of.rules = Some(Box::new(Rules {
                additional,
                embedded,
            }));
            of.defaults = defaults.into();
            id
        })
    }
}

fn default_of(schema: Json<'_>) -> Option<Name> {
    let mut default = schema.get("default")?.to_tree();
    // A number that is out of range cannot be stored in a definition.
    let _ = default.normalise_numbers();
    Some(canonical(&default, default.root()).into())
}

/// Adds the default of a property. All metadata has one type, so the defaults within an embedded
/// resource's (`descends`) become rules of the resource.
fn add_defaults(property: Json<'_>, parents: &[Name], descends: bool, rules: &mut Vec<Rule>) {
    let path = || [parents, &[Name::Owned(property.key().to_owned())]].concat();
    if let Some(json) = default_of(property) {
        let mut rule = Rule::field(Name::Borrowed(""), json);
        (rule.path, rule.over_null) = (path(), !property.flag("nullable"));
        if !parents.is_empty() {
            rule.when.push(Condition::Present(parents.to_vec()));
        }
        rules.push(rule);
    }
    if descends {
        for inner in property.children("properties") {
            add_defaults(inner, &path(), true, rules);
        }
    }
}

fn field(name: Name, of: TypeId) -> Field {
    Field {
        hash: hash(name.as_bytes()),
        name,
        of,
        always: false,
        pointer: false,
        required: false,
        granular: false,
        patch: Patch::default(),
        default: None,
        go: None,
        values: Box::default(),
        number: 0,
        within: 0,
    }
}
