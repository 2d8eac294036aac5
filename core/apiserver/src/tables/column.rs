//! The columns of built-in kinds.

use super::{Heading, Row};
use crate::descriptions::Descriptions;
use luthier_object::{kinds::Table, tree::quote};
use serde_json::Value;
use std::{collections::BTreeSet, sync::Arc};

/// A column, with the function that computes its cells. One without a name has cells but no
/// definition.
#[derive(Clone, Copy)]
#[must_use]
pub(crate) struct Column {
    name: &'static str,
    kind: &'static str,
    format: &'static str,
    description: Description,
    is_wide: bool,
    cell: Cell,
}

#[derive(Clone, Copy)]
enum Description {
    Text(&'static str),
    Field(&'static str),
}

#[derive(Clone, Copy)]
enum Cell {
    String(fn(Row<'_>) -> String),
    Integer(fn(Row<'_>) -> i64),
    Boolean(fn(Row<'_>) -> bool),
    Json(fn(Row<'_>) -> Value),
}

const CREATION: &str = "meta.v1.ObjectMeta.creationTimestamp";

impl Column {
    pub(crate) const NAME: Self = Self::name("Name", |row| row.text("metadata.name"));
    pub(crate) const AGE: Self =
        Self::string("Age", |row| row.age("metadata.creationTimestamp")).like(CREATION);
    pub(crate) const CREATED_AT: Self = Self::json("Created At", |row| {
        row.some("metadata.creationTimestamp").into()
    })
    .declared_as("date")
    .like(CREATION);
    /// The columns of a kind that has none of its own.
    pub(crate) const DEFAULT: &[Self] = &[Self::NAME, Self::CREATED_AT];
    /// The names of the containers in `spec.template`.
    pub(crate) const CONTAINERS: Self = Self::string("Containers", |row| {
        row.each("spec.template.spec.containers", "name").join(",")
    })
    .about("The names of the containers.")
    .wide();
    /// The images of the containers in `spec.template`.
    pub(crate) const IMAGES: Self = Self::string("Images", |row| {
        row.each("spec.template.spec.containers", "image").join(",")
    })
    .about("The images of the containers.")
    .wide();

    pub(crate) const fn string(name: &'static str, cell: fn(Row<'_>) -> String) -> Self {
        Self::new(name, "string", Cell::String(cell))
    }

    /// Creates a column of the format `name`, which kubectl may prefix with the kind.
    pub(crate) const fn name(name: &'static str, cell: fn(Row<'_>) -> String) -> Self {
        Self {
            format: "name",
            ..Self::string(name, cell).like("meta.v1.ObjectMeta.name")
        }
    }

    pub(crate) const fn integer(name: &'static str, cell: fn(Row<'_>) -> i64) -> Self {
        Self::new(name, "integer", Cell::Integer(cell))
    }

    pub(crate) const fn boolean(name: &'static str, cell: fn(Row<'_>) -> bool) -> Self {
        Self::new(name, "boolean", Cell::Boolean(cell))
    }

    /// Creates a column that is declared as `string`, and has cells of several types.
    pub(crate) const fn json(name: &'static str, cell: fn(Row<'_>) -> Value) -> Self {
        Self::new(name, "string", Cell::Json(cell))
    }

    const fn new(name: &'static str, kind: &'static str, cell: Cell) -> Self {
        Self {
            name,
            kind,
            format: "",
            description: Description::Text(""),
            is_wide: false,
            cell,
        }
    }

    /// Declares another type than that of the cells, as Kubernetes does for some columns.
    pub(crate) const fn declared_as(self, kind: &'static str) -> Self {
        Self { kind, ..self }
    }

    /// Sets the description.
    pub(crate) const fn about(mut self, text: &'static str) -> Self {
        self.description = Description::Text(text);
        self
    }

    /// Takes the description of a field, such as `core.v1.PodSpec.nodeName`.
    pub(crate) const fn like(mut self, field: &'static str) -> Self {
        self.description = Description::Field(field);
        self
    }

    /// Shows the column only in wide output.
    pub(crate) const fn wide(mut self) -> Self {
        self.is_wide = true;
        self
    }

    /// Appends one cell as JSON.
    pub(super) fn write(&self, row: Row<'_>, out: &mut Vec<u8>) {
        let json = match self.cell {
            Cell::String(cell) => return quote(&cell(row), out),
            Cell::Integer(cell) => cell(row).to_string(),
            Cell::Boolean(cell) => cell(row).to_string(),
            Cell::Json(cell) => cell(row).to_string(),
        };
        out.extend_from_slice(json.as_bytes());
    }

    /// Returns the API group and version of the field that describes this column.
    fn group_version<'a>(&self, kinds: &'a Table) -> Option<(&'a str, &'a str)> {
        let Description::Field(field) = self.description else {
            return None;
        };
        let mut parts = field.split('.');
        let short = parts.next();
        let version = parts.next()?;
        let kind = kinds
            .iter()
            .find(|kind| kind.group.split('.').next() == short);
        Some((kind.map_or("", |kind| &kind.group), version))
    }

    fn description<'a>(&self, texts: &'a Descriptions) -> Option<&'a str> {
        let (owner, field) = match self.description {
            Description::Text(text) => return Some(text),
            Description::Field(field) => field.rsplit_once('.')?,
        };
        let package = if owner.starts_with("meta.") {
            "apimachinery.pkg.apis"
        } else {
            "api"
        };
        texts.of_field(&format!("io.k8s.{package}.{owner}"), field)
    }
}

/// Renders the `columnDefinitions` of `columns`, followed by `headings`.
pub(super) fn definitions(columns: &[Column], headings: &[Heading]) -> Arc<[u8]> {
    let kinds = Table::builtin();
    let versions = columns
        .iter()
        .filter_map(|column| column.group_version(&kinds));
    let texts = Descriptions::new(BTreeSet::from_iter(versions));
    let mut out = b"[".to_vec();
    let mut write = |values: [&str; 4], priority: i64| {
        out.extend_from_slice(if out.len() > 1 { b",{" } else { b"{" });
        for (key, value) in ["name", "type", "format", "description"]
            .into_iter()
            .zip(values)
        {
            quote(key, &mut out);
            out.push(b':');
            quote(value, &mut out);
            out.push(b',');
        }
        out.extend_from_slice(format!("\"priority\":{priority}}}").as_bytes());
    };
    for column in columns.iter().filter(|column| !column.name.is_empty()) {
        let description = column.description(&texts).unwrap_or_default();
        write(
            [column.name, column.kind, column.format, description],
            column.is_wide.into(),
        );
    }
    for own in headings {
        write(
            [&own.name, &own.kind, &own.format, &own.description],
            own.priority,
        );
    }
    out.push(b']');
    out.into()
}
