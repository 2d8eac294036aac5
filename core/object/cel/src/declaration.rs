//! The declared type of a variable, with the sizes from which costs are estimated.
//!
//! Source: `k8s.io/apiserver/pkg/cel/common/schemas.go`.

mod static_type;

pub use static_type::Type;

use luthier_object::{
    limits::MAX_BODY_BYTES,
    tree::{Kind, NodeId, Tree},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The bytes between the quotes or brackets of a value that fills a request.
const MAX_CONTENT_BYTES: u64 = MAX_BODY_BYTES as u64 - 2;
/// The start of the name of an object in a schema. Each such object is a type of its own.
const UNNAMED: &str = "object:";
const RESERVED_WORDS: [&str; 21] = [
    "as",
    "break",
    "const",
    "continue",
    "else",
    "false",
    "for",
    "function",
    "if",
    "import",
    "in",
    "let",
    "loop",
    "namespace",
    "null",
    "package",
    "return",
    "true",
    "var",
    "void",
    "while",
];

/// The type of a variable or of a part of one, and the way in which its JSON is read.
#[derive(Debug)]
pub struct Declaration {
    form: Form,
    /// The type, unless this is an object.
    of: Type,
    name: Box<str>,
    /// The name in JSON and the declaration of each field, by its name in expressions.
    fields: BTreeMap<String, (String, Arc<Self>)>,
    /// The items of a list, or the values of a map.
    members: Option<Arc<Self>>,
    map_keys: Box<[String]>,
    /// The most bytes, items or entries. As in Kubernetes, it is 0 for other types, and for the keys
    /// of a schema's maps.
    pub(crate) max_size: u64,
    pub(crate) max_key_size: u64,
    /// The length of the shortest value in JSON.
    min_bytes: u64,
}

/// The way in which JSON becomes a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    Dyn,
    Bool,
    Int,
    Double,
    String,
    Bytes,
    Duration,
    Date,
    DateTime,
    IntOrString,
    List,
    Set,
    MapList,
    Map,
    Object,
    /// The schema has no type, so expressions cannot name the value.
    Untyped,
}

impl Declaration {
    /// Declares a value of a type.
    pub fn of(of: Type) -> Arc<Self> {
        Self::sized(of, &[])
    }

    /// Declares a value with the largest size of itself, then of a map's keys, then likewise of its
    /// items or values. Sizes that are left out are unbounded.
    pub(crate) fn sized(of: Type, sizes: &[u64]) -> Arc<Self> {
        let size = |index: usize| sizes.get(index).copied().unwrap_or(u64::MAX);
        let members = |of: &Type, from: usize| {
            Some(Self::sized(
                of.clone(),
                sizes.get(from..).unwrap_or_default(),
            ))
        };
        let (form, members, max_size) = match &of {
            Type::Object(declaration) => return declaration.clone(),
            Type::Bool => (Form::Bool, None, 0),
            Type::Int => (Form::Int, None, 0),
            Type::Double => (Form::Double, None, 0),
            Type::String => (Form::String, None, size(0)),
            Type::Bytes => (Form::Bytes, None, size(0)),
            Type::Duration => (Form::Duration, None, 0),
            Type::Timestamp => (Form::DateTime, None, 0),
            Type::List(items) => (Form::List, members(items, 1), size(0)),
            Type::Map(_, values) => (Form::Map, members(values, 2), size(0)),
            _ => (Form::Dyn, None, size(0)),
        };
        Arc::new(Self {
            members,
            max_key_size: size(1),
            ..Self::new(form, of, max_size, 1)
        })
    }

    /// Declares an object. Objects with the same name have the same type.
    pub fn object(name: &str, fields: &[(&str, Type)]) -> Arc<Self> {
        Self::object_of(
            name,
            fields
                .iter()
                .map(|(name, of)| (*name, Self::of(of.clone())))
                .collect(),
        )
    }

    pub(crate) fn object_of(name: &str, fields: Vec<(&str, Arc<Self>)>) -> Arc<Self> {
        let fields = fields
            .into_iter()
            .map(|(name, of)| (name.to_owned(), (name.to_owned(), of)));
        Arc::new(Self {
            name: name.into(),
            fields: fields.collect(),
            ..Self::new(Form::Object, Type::Dyn, 0, 2)
        })
    }

    /// Declares a value that may be absent.
    pub fn optional(inner: &Arc<Self>) -> Arc<Self> {
        let of = Type::Optional(inner.cel_type().into());
        Arc::new(Self {
            members: Some(inner.clone()),
            ..Self::new(Form::Dyn, of, inner.max_size, 1)
        })
    }

    /// Reads a structural OpenAPI schema. A resource has `apiVersion`, `kind`, `metadata.name` and
    /// `metadata.generateName` even if its schema does not.
    pub fn from_openapi(tree: &Tree, at: NodeId, is_resource_root: bool) -> Arc<Self> {
        Arc::new(Schema { tree, at }.declare(is_resource_root))
    }

    /// Returns the type in expressions.
    pub fn cel_type(self: &Arc<Self>) -> Type {
        if self.form == Form::Object {
            Type::Object(self.clone())
        } else {
            self.of.clone()
        }
    }

    /// Returns the name of an object's type.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns a field of an object by its name in JSON, if expressions can name it.
    pub fn property(&self, name: &str) -> Option<&Arc<Self>> {
        let found = self.fields.get(name).filter(|(json, _)| json == name);
        found
            .or_else(|| self.fields.get(&escape(name)?))
            .map(|(_, of)| of)
    }

    /// Returns the items of a list.
    pub fn items(&self) -> Option<&Arc<Self>> {
        self.members
            .as_ref()
            .filter(|_| matches!(self.of, Type::List(_)))
    }

    /// Returns the values of a map.
    pub fn values(&self) -> Option<&Arc<Self>> {
        self.members.as_ref().filter(|_| self.form == Form::Map)
    }

    /// Returns whether the schema, and that of its items or values, has a type.
    pub fn is_typed(&self) -> bool {
        self.form != Form::Untyped
    }

    /// Returns the number of such values that fit into a request.
    pub fn max_cardinality(&self) -> u64 {
        MAX_BODY_BYTES as u64 / (self.min_bytes + 1)
    }

    /// Returns the name in JSON and the declaration of a field, by its name in an expression.
    pub(crate) fn field(&self, name: &str) -> Option<(&str, &Arc<Self>)> {
        let reserved = || {
            self.fields.get(
                &RESERVED_WORDS
                    .contains(&name)
                    .then(|| format!("__{name}__"))?,
            )
        };
        self.fields
            .get(name)
            .or_else(reserved)
            .map(|(json, of)| (&**json, of))
    }

    /// Returns the value of an optional, or else the declaration itself.
    pub(crate) fn unwrapped(&self) -> &Self {
        self.members
            .as_deref()
            .filter(|_| self.form == Form::Dyn)
            .unwrap_or(self)
    }

    pub(crate) fn form(&self) -> Form {
        self.form
    }

    /// Returns the fields that identify an item of a list of type map, by their names in JSON.
    pub(crate) fn map_keys(&self) -> &[String] {
        &self.map_keys
    }

    fn new(form: Form, of: Type, max_size: u64, min_bytes: u64) -> Self {
        Self {
            form,
            of,
            name: Box::default(),
            fields: BTreeMap::new(),
            members: None,
            map_keys: Box::default(),
            max_size,
            max_key_size: 0,
            min_bytes,
        }
    }
}

impl PartialEq for Declaration {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
            || self.form == other.form
                && self.of == other.of
                && self.name == other.name
                && !self.name.starts_with(UNNAMED)
    }
}

#[derive(Clone, Copy)]
struct Schema<'a> {
    tree: &'a Tree,
    at: NodeId,
}

impl Schema<'_> {
    fn declare(self, is_root: bool) -> Declaration {
        let text = |name| self.tree.text(self.at, &[name]);
        let length = self.limit("maxLength");
        // A character has up to four bytes.
        let bytes = length.map(|length| length.saturating_mul(4));
        let new = Declaration::new;
        match (&*text("type"), &*text("format")) {
            _ if self.flag("x-kubernetes-int-or-string") => new(
                Form::IntOrString,
                Type::Dyn,
                bytes.unwrap_or(MAX_CONTENT_BYTES),
                1,
            ),
            ("boolean", _) => new(Form::Bool, Type::Bool, 0, 4),
            ("integer", _) => new(Form::Int, Type::Int, 0, 1),
            ("number", _) => new(Form::Double, Type::Double, 0, 1),
            ("string", "byte") => new(
                Form::Bytes,
                Type::Bytes,
                length.unwrap_or(MAX_CONTENT_BYTES),
                2,
            ),
            ("string", "duration") => new(Form::Duration, Type::Duration, 32, 3),
            ("string", "date") => new(Form::Date, Type::Timestamp, 12, 12),
            ("string", "date-time") => new(Form::DateTime, Type::Timestamp, 32, 21),
            ("string", _) => {
                let longest = || {
                    self.texts("enum")
                        .iter()
                        .map(|value| value.len() as u64)
                        .max()
                };
                new(
                    Form::String,
                    Type::String,
                    bytes.or_else(longest).unwrap_or(MAX_CONTENT_BYTES),
                    2,
                )
            }
            ("array", _) => self.collection(
                "items",
                match &*text("x-kubernetes-list-type") {
                    "set" => Form::Set,
                    "map" => Form::MapList,
                    _ => Form::List,
                },
            ),
            ("object", _) if self.inner("additionalProperties").is_some() => {
                self.collection("additionalProperties", Form::Map)
            }
            ("object", _) => self.object(is_root || self.flag("x-kubernetes-embedded-resource")),
            _ => new(Form::Untyped, Type::Dyn, 0, 1),
        }
    }

    fn collection(self, keyword: &str, form: Form) -> Declaration {
        let members = self
            .inner(keyword)
            .map(|inner| Arc::new(inner.declare(false)));
        let Some(members) = members.filter(|members| members.is_typed()) else {
            return Declaration::new(Form::Untyped, Type::Dyn, 0, 1);
        };
        let (of, limit, separator_bytes) = match form {
            Form::Map => (
                Type::map(Type::String, members.cel_type()),
                "maxProperties",
                6,
            ),
            _ => (Type::list(members.cel_type()), "maxItems", 1),
        };
        let max_size = self
            .limit(limit)
            .unwrap_or(MAX_CONTENT_BYTES / (members.min_bytes + separator_bytes));
        let map_keys = self.texts("x-kubernetes-list-map-keys").into();
        Declaration {
            members: Some(members),
            map_keys,
            ..Declaration::new(form, of, max_size, 2)
        }
    }

    fn object(self, is_resource: bool) -> Declaration {
        let mut object = Declaration {
            name: [UNNAMED, self.tree.key(self.at)].concat().into(),
            ..Declaration::new(Form::Object, Type::Dyn, 0, 2)
        };
        let required = BTreeSet::from_iter(self.texts("required"));
        for (name, at) in self
            .inner("properties")
            .into_iter()
            .flat_map(|all| self.tree.fields(all.at))
        {
            let field = Self { at, ..self }.declare(false);
            if field.is_typed() && required.contains(name) && self.tree.get(at, "default").is_none()
            {
                object.min_bytes += name.len() as u64 + field.min_bytes + 4;
            }
            object
                .fields
                .extend(escape(name).map(|escaped| (escaped, (name.to_owned(), Arc::new(field)))));
        }
        let has = |object: &Declaration, names: [&str; 2]| {
            names.iter().all(|name| object.fields.contains_key(*name))
        };
        let metadata = object.fields.get("metadata");
        if is_resource
            && !(has(&object, ["apiVersion", "kind"])
                && metadata.is_some_and(|(_, own)| has(own, ["name", "generateName"])))
        {
            let string = || Declaration::sized(Type::String, &[MAX_CONTENT_BYTES]);
            let metadata = Declaration::object_of(
                &format!("{UNNAMED}metadata"),
                vec![("name", string()), ("generateName", string())],
            );
            for (name, of) in [
                ("apiVersion", string()),
                ("kind", string()),
                ("metadata", metadata),
            ] {
                object.fields.insert(name.to_owned(), (name.to_owned(), of));
            }
        }
        object
    }

    fn inner(self, name: &str) -> Option<Self> {
        let at = self.tree.get(self.at, name)?;
        (self.tree.kind(at) == Kind::Object).then_some(Self { at, ..self })
    }

    fn flag(self, name: &str) -> bool {
        self.tree
            .get(self.at, name)
            .and_then(|at| self.tree.bool(at))
            == Some(true)
    }

    fn limit(self, name: &str) -> Option<u64> {
        Some(self.tree.i64(self.tree.get(self.at, name)?)?.max(0) as u64)
    }

    fn texts(self, name: &str) -> Vec<String> {
        let items = self
            .tree
            .get(self.at, name)
            .into_iter()
            .flat_map(|at| self.tree.items(at));
        items
            .filter_map(|at| self.tree.str(at))
            .map(String::from)
            .collect()
    }
}

/// Returns the name of a property in expressions; `None` if it has none.
fn escape(name: &str) -> Option<String> {
    if RESERVED_WORDS.contains(&name) {
        return Some(format!("__{name}__"));
    }
    let is_allowed = name
        .bytes()
        .all(|b| b.is_ascii_alphanumeric() || b"_.-/".contains(&b));
    let escapes = [
        ("__", "__underscores__"),
        (".", "__dot__"),
        ("-", "__dash__"),
        ("/", "__slash__"),
    ];
    let escaped = || {
        escapes
            .iter()
            .fold(name.to_owned(), |name, (from, to)| name.replace(from, to))
    };
    (is_allowed && name.starts_with(|c: char| !c.is_ascii_digit())).then(escaped)
}
