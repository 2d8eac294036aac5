//! Converts a definition's OpenAPI schema to the schema form that all kinds share.

use std::collections::BTreeSet;

use super::{BUILTIN, shown};
use crate::limits::{MAX_CAUSES, MAX_PATH_BYTES, abridged};
use crate::schema::{Builder, Field, ListKind, Name, Patch, Rule, Rules, Schema, Shape, TypeId};
use crate::status::{BadValue, FieldError};
use crate::tree::{Kind as Form, NodeId, Tree, hash};

/// A converted schema, with the IDs of the types that callers need.
pub(super) struct Structure {
    pub(super) schema: Schema,
    pub(super) root: TypeId,
    pub(super) metadata: TypeId,
}

/// Reads `openAPIV3Schema`.
pub(super) fn read(definition: &Tree, schema: Option<NodeId>) -> Structure {
    let mut builder = Builder::default();
    let string = builder.unnamed(Shape::String);
    let (builtin, of) = metadata_type();
    let metadata = builder.import(builtin, of);
    let mut reader = Reader {
        builder,
        definition,
        string,
        metadata,
    };
    let root = reader.builder.declare(Name::Borrowed(""));
    match schema {
        Some(at) => reader.define(root, at, true),
        None => {
            let fields = reader.type_fields();
            let shape = reader.builder.structure(fields, false, false);
            reader.builder.define(root, shape);
        }
    }
    Structure {
        schema: reader.builder.build(),
        root,
        metadata,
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

struct Reader<'a> {
    builder: Builder,
    definition: &'a Tree,
    string: TypeId,
    metadata: TypeId,
}

impl Reader<'_> {
    fn text(&self, at: NodeId, name: &str) -> String {
        self.definition
            .field_str(at, name)
            .unwrap_or_default()
            .into_owned()
    }

    fn flag(&self, at: NodeId, name: &str) -> bool {
        self.definition
            .get(at, name)
            .and_then(|at| self.definition.bool(at))
            .unwrap_or(false)
    }

    /// Returns the fields `apiVersion`, `kind` and `metadata`.
    fn type_fields(&self) -> Vec<Field> {
        let of = [
            ("apiVersion", self.string),
            ("kind", self.string),
            ("metadata", self.metadata),
        ];
        of.map(|(name, of)| field(name.into(), of)).into()
    }

    fn of(&mut self, at: NodeId) -> TypeId {
        let id = self.builder.declare(Name::Borrowed(""));
        self.define(id, at, false);
        id
    }

    fn define(&mut self, id: TypeId, at: NodeId, root: bool) {
        let definition = self.definition;
        let open = self.flag(at, "x-kubernetes-preserve-unknown-fields");
        let embedded = self.flag(at, "x-kubernetes-embedded-resource");
        let shape = match &*self.text(at, "type") {
            "array" => {
                let item = match definition.get(at, "items") {
                    Some(items) => self.of(items),
                    None => self.builder.unnamed(Shape::Any),
                };
                Shape::List {
                    item,
                    list: self.list(at),
                }
            }
            "string" if !self.flag(at, "x-kubernetes-int-or-string") => Shape::String,
            "integer" => Shape::Int64,
            "number" => Shape::Double,
            "boolean" => Shape::Bool,
            "object" => self.object(id, at, root, open, embedded),
            _ if root => self.object(id, at, root, open, embedded),
            _ if self.flag(at, "x-kubernetes-int-or-string") => Shape::IntOrString,
            _ => Shape::Any,
        };
        self.builder.define(id, shape);
    }

    fn list(&self, at: NodeId) -> ListKind {
        match &*self.text(at, "x-kubernetes-list-type") {
            "set" => ListKind::Set,
            "map" => {
                let keys = self.definition.get(at, "x-kubernetes-list-map-keys");
                let keys = keys.into_iter().flat_map(|at| self.definition.items(at));
                let keys = keys.filter_map(|at| self.definition.str(at));
                ListKind::Map(keys.map(|key| Name::Owned(key.into_owned())).collect())
            }
            _ => ListKind::Atomic,
        }
    }

    fn object(&mut self, id: TypeId, at: NodeId, root: bool, open: bool, embedded: bool) -> Shape {
        let definition = self.definition;
        let atomic = self.text(at, "x-kubernetes-map-type") == "atomic";
        let properties = definition.get(at, "properties");
        let additional = definition
            .get(at, "additionalProperties")
            .and_then(|at| match definition.kind(at) {
                Form::Object => Some(self.of(at)),
                // Under `false` a field is not pruned either: validation rejects it.
                _ if definition.bool(at) == Some(true) || properties.is_none() => {
                    Some(self.builder.unnamed(Shape::Any))
                }
                _ => None,
            });
        if let (Some(value), None, false, false) = (additional, properties, root, embedded) {
            return Shape::Map { value, atomic };
        }
        let mut fields = if root || embedded {
            self.type_fields()
        } else {
            Vec::new()
        };
        let required = definition
            .get(at, "required")
            .into_iter()
            .flat_map(|at| definition.items(at));
        let required: Vec<_> = required.filter_map(|at| definition.str(at)).collect();
        let mut defaults = Vec::new();
        for (name, at) in properties.into_iter().flat_map(|at| definition.fields(at)) {
            if fields.iter().any(|known| known.name == name) {
                continue;
            }
            let mut new = field(name.to_owned().into(), self.of(at));
            new.required = required.iter().any(|required| required == name);
            if let Some(default) = definition
                .get(at, "default")
                .filter(|at| !definition.is_null(*at))
            {
                let json = String::from_utf8_lossy(&definition.bytes_at(default)).into_owned();
                new.default = Some(json.clone().into());
                let nullable = self.flag(at, "nullable");
                defaults.push(Rule {
                    over_null: !nullable,
                    ..Rule::field(new.name.clone(), json.into())
                });
            }
            new.pointer = self.flag(at, "nullable");
            fields.push(new);
        }
        let additional = match open {
            true => Some(additional.unwrap_or_else(|| self.builder.unnamed(Shape::Any))),
            false => additional,
        };
        let of = self.builder.get(id);
        of.rules = Some(Box::new(Rules {
            additional,
            embedded: embedded && !root,
        }));
        of.defaults = defaults.into();
        self.builder.structure(fields, atomic, open)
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

/// Returns an error for each repeated item in a list of type set or map.
pub(super) fn duplicates(schema: &Schema, root: TypeId, tree: &Tree) -> Vec<FieldError> {
    let mut errors = Vec::new();
    walk(
        schema,
        root,
        tree,
        tree.root(),
        &mut String::new(),
        &mut errors,
    );
    errors
}

fn walk(
    schema: &Schema,
    of: TypeId,
    tree: &Tree,
    at: NodeId,
    path: &mut String,
    errors: &mut Vec<FieldError>,
) {
    let len = path.len();
    match (schema.shape(of), tree.kind(at)) {
        (Shape::Struct { .. } | Shape::Map { .. }, Form::Object) => {
            for (name, child) in tree.fields(at) {
                let inner = match schema.shape(of) {
                    Shape::Map { value, .. } => Some(*value),
                    _ => schema
                        .field(of, name)
                        .map(|field| field.of)
                        .or_else(|| schema.additional(of)),
                };
                if let Some(inner) = inner {
                    path.push_str(if len == 0 { "" } else { "." });
                    path.push_str(name);
                    walk(schema, inner, tree, child, path, errors);
                    path.truncate(len);
                }
            }
        }
        (Shape::List { item, list }, Form::Array) => {
            let mut seen = BTreeSet::new();
            for (i, child) in tree.items(at).enumerate() {
                path.push_str(&format!("[{i}]"));
                let key = match list {
                    ListKind::Plain | ListKind::Atomic => None,
                    ListKind::Set => Some(shown(tree, child)),
                    ListKind::Map(keys) => {
                        let mut keys: Vec<&str> = keys.iter().map(|key| &**key).collect();
                        keys.sort_unstable();
                        let keys = keys
                            .into_iter()
                            .filter_map(|key| Some((key, tree.get(child, key)?)));
                        let keys: Vec<_> = keys
                            .map(|(key, at)| format!("{key:?}:{}", shown(tree, at)))
                            .collect();
                        Some(format!("{{{}}}", keys.join(",")))
                    }
                };
                if let Some(repeated) = key.and_then(|key| seen.replace(key))
                    && errors.len() < MAX_CAUSES
                {
                    let value = BadValue::plain(abridged(&repeated, MAX_PATH_BYTES));
                    errors.push(FieldError::duplicate(abridged(path, MAX_PATH_BYTES), value));
                }
                walk(schema, *item, tree, child, path, errors);
                path.truncate(len);
            }
        }
        _ => {}
    }
}
