//! Table responses for `kubectl get`: the columns of each kind and the cells of each object.
//!
//! Columns are defined in `columns.txt`. A cell that is more than one field is computed by a named
//! function. Custom resources define their own columns as JSON paths.

mod age;
mod cells;
mod jsonpath;
mod pod;

pub(crate) use jsonpath::JsonPath;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};

use jiff::Timestamp;

use crate::descriptions::Descriptions;
use crate::kinds::Kind;
use crate::tree::{Tree, quote};

/// A column of a Table.
#[derive(Debug, Clone)]
pub(crate) struct Column {
    pub(crate) name: String,
    /// `string`, `integer`, `boolean`, `number` or `date`.
    pub(crate) kind: String,
    pub(crate) format: String,
    pub(crate) description: Description,
    /// The priority: 0 is always shown, others only in wide output.
    pub(crate) priority: i64,
    pub(crate) cell: Cell,
}

#[derive(Debug, Clone)]
pub(crate) enum Description {
    Text(String),
    /// The description of a field, by the type's short name and the field's name.
    Field(&'static str, &'static str),
}

/// The way a cell is computed.
#[derive(Debug, Clone)]
pub(crate) enum Cell {
    /// The value of a field, or this text if it is absent.
    Path(Vec<&'static str>, &'static str),
    /// The age of the timestamp at this path.
    Age(Vec<&'static str>),
    /// The number of items or fields at this path.
    Count(Vec<&'static str>),
    /// The result of the named function, with an optional path or word as its argument.
    Made(&'static str, &'static str),
    /// The first match of a custom resource's JSON path.
    Custom(JsonPath),
}

static COLUMNS: LazyLock<BTreeMap<(&str, &str), Vec<Column>>> = LazyLock::new(|| {
    let mut all = BTreeMap::new();
    let mut open: Option<&mut Vec<Column>> = None;
    for line in include_str!("tables/columns.txt")
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        match line
            .strip_prefix("= ")
            .and_then(|head| head.split_once(' '))
        {
            Some((group, plural)) => {
                let group = if group == "core" { "" } else { group };
                open = Some(all.entry((group, plural)).or_default());
            }
            None => open
                .iter_mut()
                .for_each(|columns| columns.extend(column(line))),
        }
    }
    all
});

/// The default columns, for kinds that define none.
static PLAIN: LazyLock<Vec<Column>> = LazyLock::new(|| {
    let created = "Created At; date; metadata.creationTimestamp; @meta.creationTimestamp";
    ["Name; name; metadata.name; @meta.name", created]
        .into_iter()
        .filter_map(column)
        .collect()
});

fn column(line: &'static str) -> Option<Column> {
    let mut parts = line.splitn(4, ';').map(str::trim);
    let (name, kind, cell, description) =
        (parts.next()?, parts.next()?, parts.next()?, parts.next()?);
    let path = |path: &'static str| path.split('.').collect::<Vec<_>>();
    let cell = match cell.split_once(' ') {
        Some(("age", of)) => Cell::Age(path(of)),
        Some(("count", of)) => Cell::Count(path(of)),
        Some((function, of)) => Cell::Made(function.strip_prefix('$')?, of),
        None => match (cell.strip_prefix('$'), cell.split_once('|')) {
            (Some(function), _) => Cell::Made(function, ""),
            (None, Some((of, other))) => Cell::Path(path(of), other),
            (None, None) => Cell::Path(path(cell), ""),
        },
    };
    let description = match description
        .strip_prefix('@')
        .and_then(|field| field.rsplit_once('.'))
    {
        Some((of, field)) => Description::Field(of, field),
        None => Description::Text(description.to_owned()),
    };
    let (kind, format) = if kind == "name" {
        ("string", "name")
    } else {
        (kind, "")
    };
    Some(Column {
        name: name.trim_start_matches('+').to_owned(),
        kind: kind.to_owned(),
        format: format.to_owned(),
        description,
        priority: i64::from(name.starts_with('+')),
        cell,
    })
}

fn columns_of(kind: &Kind) -> &[Column] {
    if !kind.columns.is_empty() {
        return &kind.columns;
    }
    let group = if kind.group == "events.k8s.io" {
        ""
    } else {
        &*kind.group
    };
    let plural = if kind.kind == "Scale" {
        "scales"
    } else {
        &*kind.plural
    };
    COLUMNS.get(&(group, plural)).unwrap_or(&PLAIN)
}

/// Returns the `columnDefinitions` of a kind's Table, as JSON.
pub fn columns(kind: &Kind) -> Arc<[u8]> {
    /// The columns of built-in kinds never change. They are cached on first use, because their
    /// descriptions take a millisecond to load.
    static MADE: Mutex<BTreeMap<(String, String), Arc<[u8]>>> = Mutex::new(BTreeMap::new());
    if kind.custom {
        return definitions(kind);
    }
    let key = (kind.api_version(), kind.kind.to_string());
    let made = MADE
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .get(&key)
        .cloned();
    made.unwrap_or_else(|| {
        let new = definitions(kind);
        MADE.lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(key, new.clone());
        new
    })
}

fn definitions(kind: &Kind) -> Arc<[u8]> {
    let columns = columns_of(kind);
    let types = columns
        .iter()
        .filter_map(|column| match column.description {
            Description::Field(of, _) => Some(of),
            Description::Text(_) => None,
        });
    let versions: BTreeSet<_> = types
        .filter_map(group_version)
        .chain([("", "v1")])
        .collect();
    let texts = Descriptions::new(versions);
    let mut out = b"[".to_vec();
    for column in columns.iter().filter(|column| column.name != "-") {
        if out.len() > 1 {
            out.push(b',');
        }
        let description = match &column.description {
            Description::Text(text) => text,
            Description::Field("meta", field) => texts
                .of_field("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta", field)
                .unwrap_or_default(),
            Description::Field(of, field) => texts
                .of_field(&format!("io.k8s.api.{of}"), field)
                .unwrap_or_default(),
        };
        for (key, value) in [
            ("{\"name\":", &*column.name),
            (",\"type\":", &column.kind),
            (",\"format\":", &column.format),
            (",\"description\":", description),
        ] {
            out.extend_from_slice(key.as_bytes());
            quote(value, &mut out);
        }
        out.extend_from_slice(format!(",\"priority\":{}}}", column.priority).as_bytes());
    }
    out.push(b']');
    out.into()
}

/// Returns the API group and version of a type's short name, `core.v1.Pod`.
fn group_version(of: &'static str) -> Option<(&'static str, &'static str)> {
    let mut parts = of.split('.');
    let (group, version) = (parts.next()?, parts.next()?);
    let kinds = BUILTIN_GROUPS
        .iter()
        .find(|name| name.split('.').next() == Some(group));
    Some((kinds.copied().unwrap_or_default(), version))
}

/// The groups that the types in `columns.txt` belong to. Unlisted ones are in the core group.
const BUILTIN_GROUPS: [&str; 15] = [
    "apps",
    "autoscaling",
    "batch",
    "certificates.k8s.io",
    "coordination.k8s.io",
    "discovery.k8s.io",
    "flowcontrol.apiserver.k8s.io",
    "networking.k8s.io",
    "node.k8s.io",
    "policy",
    "rbac.authorization.k8s.io",
    "resource.k8s.io",
    "scheduling.k8s.io",
    "storage.k8s.io",
    "admissionregistration.k8s.io",
];

/// Returns the cells of an object's row, as a JSON array. `object` is in the version of `kind`.
pub fn cells(kind: &Kind, object: &Tree, now: Timestamp) -> Vec<u8> {
    let mut out = b"[".to_vec();
    for column in columns_of(kind) {
        if out.len() > 1 {
            out.push(b',');
        }
        cells::write(column, object, now, &mut out);
    }
    out.push(b']');
    out
}

#[cfg(test)]
mod tests;
