//! The API's Table output, read in chunks and searched, sorted and paged on the way.

use crate::{
    budget::{Charge, estimate},
    context::Context,
    error::Result,
    request::url,
    state::{self, Rule, State},
};
use k8s_openapi::jiff::Timestamp;
use luthier_apimachinery::quantity;
use serde::Deserialize;
use serde_json::{Value, json};
use std::{borrow::Cow, cmp::Reverse};

const TABLE: &str = "application/json;as=Table;g=meta.k8s.io;v=v1";
const CHUNK_ROWS: usize = 500;

#[derive(Default)]
pub(crate) struct Table {
    pub(crate) columns: Vec<Column>,
    pub(crate) rows: Vec<Row>,
    /// The number of matching objects, including those outside the page.
    pub(crate) total: usize,
}

impl Table {
    /// Returns whether the rows have a state.
    pub(crate) fn has_state(&self) -> bool {
        let mut names = self.columns.iter().map(|column| &*column.name);
        names.any(|name| matches!(name, "Status" | "Phase" | "Ready"))
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Column {
    pub(crate) name: String,
    /// 0 for a column that kubectl shows without `-o wide`.
    pub(crate) priority: i64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Row {
    cells: Vec<Value>,
    object: Partial,
    #[serde(skip)]
    pub(crate) state: State,
}

/// The parts of an object that a list shows or that a [`Rule`] reads.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Partial {
    metadata: Metadata,
    spec: Option<Spec>,
    status: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Spec {
    replicas: Value,
    unschedulable: Value,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub(crate) name: String,
    pub(crate) namespace: String,
    pub(crate) uid: String,
    pub(crate) owner_references: Vec<Owner>,
    creation_timestamp: Option<String>,
    deletion_timestamp: Option<String>,
}

#[derive(Deserialize)]
pub(crate) struct Owner {
    pub(crate) uid: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Chunk {
    metadata: Value,
    column_definitions: Option<Vec<Column>>,
    rows: Option<Vec<Row>>,
}

impl Row {
    pub(crate) fn metadata(&self) -> &Metadata {
        &self.object.metadata
    }

    pub(crate) fn cell(&self, index: usize) -> Cow<'_, str> {
        match self.cells.get(index) {
            None | Some(Value::Null) => "".into(),
            Some(Value::String(text)) => text.into(),
            Some(other) => other.to_string().into(),
        }
    }

    /// Returns the cell in the column `name`, or nothing.
    pub(crate) fn named(&self, columns: &[Column], name: &str) -> Cow<'_, str> {
        let index = columns.iter().position(|column| column.name == name);
        index.map(|index| self.cell(index)).unwrap_or_default()
    }

    /// Returns the memory for keeping the row.
    pub(crate) fn bytes(&self) -> usize {
        let cells = (0..self.cells.len()).map(|index| self.cell(index).len());
        let owners = self.metadata().owner_references.iter();
        let texts = cells.chain(owners.map(|owner| owner.uid.len()));
        size_of::<Self>() + texts.map(|bytes| bytes + size_of::<Value>()).sum::<usize>()
    }

    /// Sets the state, and drops the parts of the object that only its rule needs.
    fn judge(&mut self, rule: Option<Rule>, columns: &[Column], now: Timestamp) {
        let metadata = &mut self.object.metadata;
        let spec = self.object.spec.take().unwrap_or_default();
        let status = self.object.status.take();
        let judged = rule.and_then(|rule| {
            let mut object = json!({
                "metadata": {
                    "creationTimestamp": metadata.creation_timestamp.take(),
                    "deletionTimestamp": metadata.deletion_timestamp.take(),
                },
                "spec": { "replicas": spec.replicas, "unschedulable": spec.unschedulable },
            });
            object["status"] = status;
            rule(&object, now)
        });
        self.state = judged.map_or_else(|| self.state_of_cells(columns), |(state, _)| state);
    }

    fn state_of_cells(&self, columns: &[Column]) -> State {
        let cell = |name| self.named(columns, name);
        let status = Some(cell("Status")).filter(|status| !status.is_empty());
        let status = status.unwrap_or_else(|| cell("Phase"));
        State::of_cells(&status, &cell("Ready"), &cell("Desired"))
    }

    fn contains(&self, word: &str) -> bool {
        self.metadata().namespace.contains(word)
            || (0..self.cells.len()).any(|i| self.cell(i).to_lowercase().contains(word))
    }
}

/// A position in one consistent list.
#[derive(Default)]
pub(crate) struct Cursor {
    collection: String,
    /// The `continue` token, which is empty at the start and `None` at the end.
    token: Option<String>,
    chunk_rows: usize,
    /// The memory of the last chunk.
    charge: Option<Charge>,
    remaining: Option<usize>,
    version: String,
    pub(crate) columns: Vec<Column>,
}

impl Cursor {
    pub(crate) fn new(collection: &str) -> Self {
        Self {
            collection: collection.into(),
            token: Some(String::new()),
            chunk_rows: CHUNK_ROWS,
            ..Self::default()
        }
    }

    pub(crate) async fn next(&mut self, cx: &Context) -> Result<Option<Vec<Row>>> {
        let Some(token) = self.token.take() else {
            return Ok(None);
        };
        self.charge = None;
        let rule = state::rule_of(&self.collection);
        let included = if rule.is_some() { "Object" } else { "" };
        let collection = url(&self.collection, &[("includeObject", included)]);
        let mut limit = self.chunk_rows;
        let read = cx
            .api
            .chunk::<Chunk>(&collection, TABLE, &token, &mut limit);
        let (chunk, charge) = read.await?;
        self.charge = Some(charge);
        // A limit that was lowered stays so, but the first may have been just one page.
        let was_page = token.is_empty() && limit == self.chunk_rows;
        self.chunk_rows = if was_page { CHUNK_ROWS } else { limit };

        let text = |name| chunk.metadata[name].as_str().unwrap_or("").to_owned();
        self.token = Some(text("continue")).filter(|token| !token.is_empty());
        self.remaining = chunk.metadata["remainingItemCount"]
            .as_u64()
            .map(|n| n as usize);
        if token.is_empty() {
            self.version = text("resourceVersion");
            self.columns = chunk.column_definitions.unwrap_or_default();
        }

        let now = cx.now();
        let mut rows = chunk.rows.unwrap_or_default();
        for row in &mut rows {
            row.judge(rule, &self.columns, now);
        }
        Ok(Some(rows))
    }

    /// Makes the page depend on this list.
    pub(crate) fn watch(&self, cx: &Context) {
        cx.depend_on(&self.collection, &self.version);
    }
}

/// A test that a row must pass.
pub(crate) type Filter = Box<dyn Fn(&Row) -> bool + Send + Sync>;

/// A choice of rows.
#[derive(Default)]
pub(crate) struct Query {
    /// Lowercase words, all of which a row must contain.
    pub(crate) words: Vec<String>,
    pub(crate) filter: Option<Filter>,
    /// A column's name, after `-` for descending order. Empty for the API's order.
    pub(crate) sort: String,
    pub(crate) skip: usize,
    pub(crate) take: usize,
}

impl Query {
    pub(crate) fn first(take: usize) -> Self {
        Self {
            take,
            ..Self::default()
        }
    }

    /// Reads no further than the page requires, and keeps no row that comes after it.
    pub(crate) async fn run(&self, cx: &Context, collection: &str) -> Result<Table> {
        let mut table = Table::default();
        let mut cursor = Cursor::new(collection);
        let end = self.skip.saturating_add(self.take);
        let needs_all = !self.words.is_empty() || self.filter.is_some() || !self.sort.is_empty();
        cursor.chunk_rows = end.clamp(1, CHUNK_ROWS);

        let kept = cx.memory.share.charge();
        let mut kept_bytes = 0;
        while let Some(mut rows) = cursor.next(cx).await? {
            rows.retain(|row| self.words.iter().all(|word| row.contains(word)));
            if let Some(passes) = &self.filter {
                rows.retain(|row| passes(row));
            }
            kept_bytes += rows.iter().map(Row::bytes).sum::<usize>();
            kept.grow_to(kept_bytes)?;
            table.total += rows.len();
            table.rows.append(&mut rows);
            if table.rows.len() / 2 >= end {
                self.keep_first(end, &cursor.columns, &mut table.rows);
                kept_bytes = table.rows.iter().map(Row::bytes).sum();
            }
            if let Some(remaining) = cursor
                .remaining
                .filter(|_| !needs_all && table.total >= end)
            {
                table.total += remaining;
                break;
            }
        }
        self.keep_first(end, &cursor.columns, &mut table.rows);
        table.rows.drain(..self.skip.min(table.rows.len()));
        for row in &table.rows {
            let cells = (0..row.cells.len()).map(|index| estimate::shown(&row.cell(index)));
            cx.memory.add(row.bytes() + cells.sum::<usize>())?;
        }

        cursor.watch(cx);
        table.columns = cursor.columns;
        Ok(table)
    }

    fn keep_first(&self, count: usize, columns: &[Column], rows: &mut Vec<Row>) {
        let column = self.sort.trim_start_matches('-');
        let key = |row: &Row| sort_key(&row.named(columns, column));
        match self.sort.chars().next() {
            Some('-') => rows.sort_by_cached_key(|row| Reverse(key(row))),
            Some(_) => rows.sort_by_cached_key(key),
            None => {}
        }
        rows.truncate(count);
    }
}

/// Orders ages, numbers and quantities by value, and before other text.
fn sort_key(cell: &str) -> (i128, String) {
    let word = cell.split([' ', '/']).next().unwrap_or_default();
    let value = age_seconds(word).or_else(|| quantity::parse(word)?.checked_nano());
    (value.unwrap_or(i128::MAX), cell.to_owned())
}

/// Parses an age as Tables print it, such as `2d3h`.
fn age_seconds(age: &str) -> Option<i128> {
    const UNITS: [(char, i128); 5] = [
        ('s', 1),
        ('m', 60),
        ('h', 3600),
        ('d', 86_400),
        ('y', 365 * 86_400),
    ];
    let seconds = |part: &str| {
        let (number, unit) = UNITS
            .iter()
            .find_map(|(c, unit)| Some((part.strip_suffix(*c)?, unit)))?;
        Some(i128::from(number.parse::<u32>().ok()?) * unit)
    };
    age.split_inclusive(char::is_alphabetic).map(seconds).sum()
}

#[cfg(test)]
mod tests {
    #[test]
    fn cells_sort_by_value() {
        for cells in [
            ["119s", "2m30s", "3h", "2d2h", "<unknown>"],
            ["0", "2 (5m ago)", "10 (1s ago)", "a", "b"],
            ["1Ki", "900Mi", "1Gi", "10Gi", "1Ti"],
        ] {
            assert!(cells.map(super::sort_key).is_sorted(), "{cells:?}");
        }
    }
}
