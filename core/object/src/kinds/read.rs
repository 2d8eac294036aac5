//! Parses the file that `cargo xtask kinds` generates.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Kind, Subresource, Table, Verbs, derived, strategy};
use crate::schema::{Builder, Field, ListKind, Name, Patch, Rule, Schema, Shape, TypeId};
use crate::tree::hash;

/// Lists and maps that are invalid when present but empty, so decoding must preserve their
/// presence.
const NEVER_EMPTY: [(&str, &str); 2] = [
    ("autoscaling.v2.HPAScalingRules", "policies"),
    ("core.v1.PersistentVolumeSpec", "capacity"),
];

/// Returns the table that the texts describe: kinds and types, and the rows of defaults.
pub(super) fn table(text: &'static str, defaults: &'static str) -> Table {
    let mut types = Types::default();
    let names = text
        .lines()
        .filter_map(|line| line.strip_prefix("T "))
        .map(first_word);
    for name in names {
        types.declare(name);
    }
    let mut open: Option<(&str, Vec<Field>)> = None;
    for line in text.lines().chain(["T "]) {
        if let Some(field) = line.strip_prefix(' ') {
            if let Some((of, fields)) = &mut open {
                let mut field = types.field(field);
                field.pointer |= NEVER_EMPTY.contains(&(first_word(of), &*field.name));
                fields.push(field);
            }
        } else if let Some(next) = line.strip_prefix("T ")
            && let Some((head, fields)) = open.replace((next, Vec::new()))
        {
            types.define(head, fields);
        }
    }
    for row in defaults
        .lines()
        .filter(|row| !row.is_empty() && !row.starts_with('#'))
    {
        let (name, rest) = row.split_once(' ').unwrap_or((row, ""));
        types.fill(name, derived::rules(rest));
    }
    let Types { builder, names } = types;
    let mut schema = builder.build();
    schema.is_builtin = true;
    let schema = Arc::new(schema);
    let mut table = Table::default();
    let mut last: Option<Kind> = None;
    for line in text.lines() {
        if let Some(line) = line.strip_prefix("K ") {
            last.replace(kind(line, &schema, &names))
                .into_iter()
                .for_each(|kind| table.insert(Arc::new(kind)));
        } else if let (Some(line), Some(kind)) = (line.strip_prefix("S "), &mut last) {
            kind.subresources.extend(subresource(line));
        }
    }
    last.into_iter()
        .for_each(|kind| table.insert(Arc::new(kind)));
    table
}

/// Returns an attribute of a type that only documents need, such as `gvk=`: it is looked up in the
/// text.
pub(super) fn published(text: &'static str, name: &str, key: &str) -> Option<&'static str> {
    let (name, field) = name.split_once('/').unwrap_or((name, ""));
    let mut lines = text.lines();
    let head = lines
        .by_ref()
        .filter_map(|line| line.strip_prefix("T "))
        .find(|line| name.ends_with(first_word(line)) && full_name(first_word(line)) == name)?;
    if field.is_empty() {
        return attribute(head, key);
    }
    let mut fields = lines.map_while(|line| line.strip_prefix(' '));
    attribute(fields.find(|line| first_word(line) == field)?, key)
}

/// Returns the attribute `gvk` of each type that has one, and the type's full name.
pub(super) fn published_kinds(text: &'static str) -> impl Iterator<Item = (&'static str, String)> {
    let types = text.lines().filter_map(|line| line.strip_prefix("T "));
    types.filter_map(|line| Some((attribute(line, "gvk=")?, full_name(first_word(line)))))
}

#[derive(Default)]
struct Types {
    builder: Builder,
    names: BTreeMap<&'static str, TypeId>,
}

impl Types {
    fn declare(&mut self, name: &'static str) -> TypeId {
        if let Some(known) = self.names.get(name) {
            return *known;
        }
        let id = self.builder.declare(Name::Owned(full_name(name)));
        self.names.insert(name, id);
        id
    }

    fn define(&mut self, head: &'static str, fields: Vec<Field>) {
        let id = self.names[first_word(head)];
        let atomic = attribute(head, "map=") == Some("atomic");
        // A published default that equals the zero value has no effect.
        let news = |field: &&Field| {
            field.pointer
                || !matches!(
                    field.default.as_deref(),
                    Some("\"\"" | "0" | "false" | "{}")
                )
        };
        let published = fields
            .iter()
            .filter(news)
            .filter_map(|field| Some(Rule::field(field.name.clone(), field.default.clone()?)));
        self.builder.get(id).defaults = published.collect();
        let shape = self.builder.structure(fields, atomic, false);
        self.builder.define(id, shape);
    }

    /// Adds rows of defaults to a type, after those it has.
    fn fill(&mut self, name: &str, rows: Vec<Rule>) {
        let of = self.builder.get(self.names[name]);
        of.defaults = std::mem::take(&mut of.defaults)
            .into_iter()
            .chain(rows)
            .collect();
    }

    fn field(&mut self, line: &'static str) -> Field {
        let mut words = line.splitn(3, ' ');
        let (name, kind, rest) = (
            words.next().unwrap_or(""),
            words.next().unwrap_or(""),
            words.next().unwrap_or(""),
        );
        let flag = |flag: &str| {
            rest.split(' ')
                .take_while(|word| word.len() == 1)
                .any(|word| word == flag)
        };
        let list = match attribute(rest, "keys=") {
            Some(keys) => ListKind::Map(keys.split(',').map(Name::Borrowed).collect()),
            None => attribute(rest, "list=").map_or(ListKind::Plain, ListKind::from),
        };
        let atomic = attribute(rest, "map=") == Some("atomic");
        let of = if attribute(rest, "go=") == Some("v1.ResourceList") {
            // Rounding is a default, and the group of RuntimeClass has no defaults.
            let thousandths = name != "podFixed";
            let value = self.builder.unnamed(Shape::Quantity { thousandths });
            self.builder.unnamed(Shape::Map { value, atomic })
        } else {
            self.of(kind, &list, atomic)
        };
        let patch = attribute(rest, "patch=").unwrap_or("");
        let number = |key| {
            attribute(rest, key)
                .and_then(|n| n.parse().ok())
                .unwrap_or(0)
        };
        Field {
            hash: hash(name.as_bytes()),
            name: Name::Borrowed(name),
            of,
            always: flag("a"),
            pointer: flag("p"),
            required: flag("!"),
            granular: attribute(rest, "map=") == Some("granular"),
            patch: Patch {
                merge: patch.starts_with("merge"),
                retain_keys: patch.ends_with("retainKeys"),
                replace: patch == "replace",
                key: attribute(rest, "merge=").map(Name::Borrowed),
            },
            default: attribute(rest, "default=").map(Name::Borrowed),
            go: attribute(rest, "go=").map(Name::Borrowed),
            values: attribute(rest, "enum=").map(values).unwrap_or_default(),
            number: number("n="),
            within: attribute(rest, "in=").map_or(0, message_path),
        }
    }

    fn of(&mut self, kind: &'static str, list: &ListKind, atomic: bool) -> TypeId {
        if let Some(item) = kind.strip_prefix("[]") {
            let item = self.of(item, &ListKind::Plain, false);
            return self.builder.unnamed(Shape::List {
                item,
                list: list.clone(),
            });
        }
        if let Some(value) = kind.strip_prefix("{}") {
            let value = self.of(value, &ListKind::Plain, false);
            return self.builder.unnamed(Shape::Map { value, atomic });
        }
        let shape = match kind {
            "string" => Shape::String,
            "bytes" => Shape::Bytes,
            "int32" => Shape::Int32,
            "int64" => Shape::Int64,
            "double" => Shape::Double,
            "bool" => Shape::Bool,
            _ => return self.named(kind),
        };
        self.builder.unnamed(shape)
    }

    /// Returns a type by name: a struct, or one of the few types with a custom JSON form.
    fn named(&mut self, name: &'static str) -> TypeId {
        if let Some(known) = self.names.get(name) {
            return *known;
        }
        let shape = match name.rsplit('.').next().unwrap_or_default() {
            "Quantity" => Shape::Quantity { thousandths: false },
            "IntOrString" => Shape::IntOrString,
            "Time" => Shape::Time,
            "MicroTime" => Shape::MicroTime,
            "Duration" => Shape::Duration,
            "JSON"
            | "JSONSchemaPropsOrArray"
            | "JSONSchemaPropsOrBool"
            | "JSONSchemaPropsOrStringArray" => Shape::Any,
            _ => Shape::Raw,
        };
        let id = self.declare(name);
        self.builder.define(id, shape);
        id
    }
}

fn kind(line: &'static str, schema: &Arc<Schema>, names: &BTreeMap<&str, TypeId>) -> Kind {
    let mut words = line.split(' ');
    let mut word = || words.next().unwrap_or_default();
    let (group, version, kind) = (word(), word(), word());
    let (plural, singular, scope) = (word(), word(), word());
    let group = if group == "core" { "" } else { group };
    let list = |key| {
        attribute(line, key)
            .into_iter()
            .flat_map(|all| all.split(','))
            .map(Name::Borrowed)
            .collect()
    };
    Kind {
        group: group.into(),
        version: version.into(),
        kind: kind.into(),
        list_kind: format!("{kind}List").into(),
        plural: plural.into(),
        singular: singular.into(),
        short_names: list("short="),
        categories: list("categories="),
        namespaced: scope == "namespaced",
        verbs: verbs(attribute(line, "verbs=").unwrap_or("")),
        subresources: Vec::new(),
        storage_hash: attribute(line, "hash=").unwrap_or("").into(),
        schema: schema.clone(),
        root: names[attribute(line, "type=").unwrap_or("")],
        behaviour: strategy::of(group, plural),
        custom: false,
        attachment: None,
        definition: None,
    }
}

fn subresource(line: &'static str) -> Option<Subresource> {
    let mut words = line.split(' ');
    let (name, of, all) = (words.next()?, words.next()?, words.next()?);
    let mut of = of.split('/');
    Some(Subresource {
        name: name.into(),
        group: of.next()?.into(),
        version: of.next()?.into(),
        kind: of.next()?.into(),
        verbs: verbs(all),
    })
}

/// Packs `OUTER` or `OUTER,INNER` as [`Field::within`] has them.
fn message_path(numbers: &str) -> u16 {
    let mut numbers = numbers.split(',').map(|n| n.parse().unwrap_or(0));
    u16::from_le_bytes([(); 2].map(|()| numbers.next().unwrap_or(0)))
}

/// Parses the values of an enumeration, in which `~` stands for a space.
fn values(all: &'static str) -> Box<[Name]> {
    let value = |value: &'static str| {
        if value.contains('~') {
            Name::Owned(value.replace('~', " "))
        } else {
            Name::Borrowed(value)
        }
    };
    all.split('|').map(value).collect()
}

fn verbs(all: &str) -> Verbs {
    Verbs::new(all.split(','))
}

fn first_word(line: &str) -> &str {
    line.split(' ').next().unwrap_or_default()
}

/// Returns the rest of the word that begins with `key`.
fn attribute<'a>(line: &'a str, key: &str) -> Option<&'a str> {
    line.split(' ').find_map(|word| word.strip_prefix(key))
}

/// Returns the name of a type in OpenAPI.
fn full_name(short: &str) -> String {
    let shared = [
        "apimachinery.",
        "apiextensions-apiserver.",
        "kube-aggregator.",
    ];
    let api = if shared.iter().any(|prefix| short.starts_with(prefix)) {
        ""
    } else {
        "api."
    };
    format!("io.k8s.{api}{short}")
}
