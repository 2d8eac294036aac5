//! Table responses for `kubectl get`. Each kind declares its columns beside its strategy.

mod age;
mod column;
mod jsonpath;
mod row;

#[allow(deprecated)]
pub use crate::compat::{table_cells as cells, table_columns as columns};
pub(crate) use age::{human, since};
pub(crate) use column::Column;
pub(crate) use jsonpath::JsonPath;
pub(crate) use row::{Row, or_none, with_more};

use jiff::Timestamp;
use luthier_object::tree::Tree;
use std::sync::{Arc, OnceLock};

type Cells = dyn Fn(&Tree, Timestamp) -> Vec<u8> + Send + Sync;

/// The columns of one kind. The default has the name and the time of creation.
#[derive(Clone)]
pub(crate) struct Printer {
    source: Source,
    conditions: fn(Row<'_>) -> Option<String>,
    /// The path of an integer by which the rows of a page are sorted before their names.
    pub(crate) sorted_by: Option<&'static str>,
    /// Rendered on first use, because the descriptions take a millisecond to load.
    definitions: OnceLock<Arc<[u8]>>,
}

#[derive(Clone)]
enum Source {
    Builtin(&'static [Column]),
    Custom(Vec<Heading>, Arc<Cells>),
}

/// The definition of a custom resource's column.
#[derive(Clone, Debug)]
pub(crate) struct Heading {
    pub(crate) name: String,
    /// `string`, `integer`, `boolean`, `number` or `date`.
    pub(crate) kind: String,
    pub(crate) format: String,
    pub(crate) description: String,
    /// 0 is always shown, others only in wide output.
    pub(crate) priority: i64,
}

const SCALE: &[Column] = &[
    // In Kubernetes, this column lacks the format `name`, unlike that of a custom resource's Scale.
    Column::string("Name", |row| row.text("metadata.name")).like("meta.v1.ObjectMeta.name"),
    Column::integer("Desired", |row| row.number("spec.replicas"))
        .like("autoscaling.v1.ScaleSpec.replicas"),
    Column::integer("Available", |row| row.number("status.replicas"))
        .like("autoscaling.v1.ScaleStatus.replicas"),
    Column::AGE,
];

impl Printer {
    pub(crate) fn new(columns: &'static [Column]) -> Self {
        Self {
            source: Source::Builtin(columns),
            conditions: |_| None,
            sorted_by: None,
            definitions: OnceLock::new(),
        }
    }

    /// Creates a printer of the name and `headings`. `cells` returns a whole row as a JSON array.
    pub(crate) fn custom(headings: Vec<Heading>, cells: Arc<Cells>) -> Self {
        Self {
            source: Source::Custom(headings, cells),
            ..Self::default()
        }
    }

    /// Returns the printer of the subresource `scale`.
    pub(crate) fn scale() -> Self {
        Self::new(SCALE)
    }

    pub(crate) fn with_conditions(self, conditions: fn(Row<'_>) -> Option<String>) -> Self {
        Self { conditions, ..self }
    }

    /// Returns the `columnDefinitions` of a Table, as JSON.
    pub(crate) fn columns(&self) -> Arc<[u8]> {
        let render = || match &self.source {
            Source::Builtin(columns) => column::definitions(columns, &[]),
            Source::Custom(headings, _) => column::definitions(&[Column::NAME], headings),
        };
        self.definitions.get_or_init(render).clone()
    }

    /// Returns the `cells` of an object's row, as a JSON array.
    pub(crate) fn cells(&self, object: &Tree, now: Timestamp) -> Vec<u8> {
        let columns = match &self.source {
            Source::Builtin(columns) => *columns,
            Source::Custom(_, cells) => return cells(object, now),
        };
        let mut out = b"[".to_vec();
        for column in columns {
            if out.len() > 1 {
                out.push(b',');
            }
            column.write(Row::new(object, now), &mut out);
        }
        out.push(b']');
        out
    }

    /// Returns the `conditions` of an object's row, as a JSON array.
    pub(crate) fn conditions(&self, object: &Tree) -> Option<String> {
        (self.conditions)(Row::new(object, Timestamp::UNIX_EPOCH))
    }
}

impl Default for Printer {
    fn default() -> Self {
        Self::new(Column::DEFAULT)
    }
}

#[cfg(test)]
mod tests {
    use super::Printer;
    use serde_json::Value;

    #[test]
    fn name_column_of_a_scale_has_a_format_only_for_custom_resources() {
        for (printer, format) in [
            (Printer::scale(), ""),
            (crate::custom::scale_printer(), "name"),
        ] {
            let columns: Value = serde_json::from_slice(&printer.columns()).unwrap();
            assert_eq!(columns[0]["format"], format);
        }
    }
}
