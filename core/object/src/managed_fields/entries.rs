//! The entries of `metadata.managedFields`.
//!
//! Source: `k8s.io/apimachinery/pkg/util/managedfields/internal/managedfields.go`.

use std::borrow::Cow;

use super::{TypedValue, set::Set};
use crate::kinds::Kind;
use crate::status::go_quote;
use crate::tree::{Tree, escape_into};

/// The maximum number of `Update` entries that are kept.
const MAX_UPDATERS: usize = 10;
/// The manager that inherits the fields of the `Update` entries beyond that.
const ANCIENT: &str = "ancient-changes";
/// The longest name of a manager.
const MAX_NAME_BYTES: usize = 128;

/// A field manager: the identity under which a writer owns fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manager {
    /// The client's `fieldManager`, or its user agent up to the `/`.
    pub name: String,
    /// Whether the operation is `Apply` rather than `Update`.
    pub applies: bool,
    /// The API version of the write.
    pub api_version: String,
    /// The subresource, such as `status`; empty for the object itself.
    pub subresource: String,
}

/// The parts of a request that identify its [`Manager`].
pub trait Writer {
    /// Returns a query parameter.
    fn parameter(&self, name: &str) -> Option<&str>;
    /// Returns the User-Agent header; empty if there is none.
    fn user_agent(&self) -> &str;
    /// Returns the subresource; empty for the object itself.
    fn subresource(&self) -> &str;
}

impl Manager {
    /// Returns the manager of a request, named by the parameter `fieldManager` or by the user
    /// agent.
    pub fn of(request: &impl Writer, kind: &Kind, applies: bool) -> Self {
        let agent = || request.user_agent();
        let name = request
            .parameter("fieldManager")
            .filter(|name| !name.is_empty());
        let name = name.unwrap_or_else(|| agent().split('/').next().unwrap_or_default());
        let mut name: String = name.chars().filter(|c| !c.is_control()).collect();
        name.truncate(name.floor_char_boundary(MAX_NAME_BYTES));
        Self {
            name: if name.is_empty() {
                "unknown".to_owned()
            } else {
                name
            },
            applies,
            api_version: kind.api_version(),
            subresource: request.subresource().to_owned(),
        }
    }
}

/// An entry of `managedFields`: a manager and the fields that it owns.
#[derive(Debug)]
pub(super) struct Entry<'a> {
    pub(super) name: Cow<'a, str>,
    pub(super) applies: bool,
    pub(super) api_version: Cow<'a, str>,
    subresource: Cow<'a, str>,
    /// The time of its last change; empty for an applier that never changed anything.
    pub(super) time: Cow<'a, str>,
    /// Its `fieldsV1`, until that is parsed into `set`.
    text: Option<&'a str>,
    set: Set<'a>,
}

impl<'a> Entry<'a> {
    pub(super) fn new(manager: &'a Manager, time: impl Into<Cow<'a, str>>, set: Set<'a>) -> Self {
        Self {
            name: Cow::from(&manager.name),
            applies: manager.applies,
            api_version: Cow::from(&manager.api_version),
            subresource: Cow::from(&manager.subresource),
            time: time.into(),
            text: None,
            set,
        }
    }

    /// Reads an entry without its fields.
    fn header(entry: TypedValue<'a>) -> Self {
        let text = |name| entry.tree.field_str(entry.at, name).unwrap_or_default();
        Self {
            name: text("manager"),
            applies: text("operation") == "Apply",
            api_version: text("apiVersion"),
            subresource: text("subresource"),
            time: text("time"),
            text: None,
            set: Set::default(),
        }
    }

    /// Returns the key of the entry. An applier is the same in every version.
    pub(super) fn identity(&self) -> (&str, bool, &str, &str) {
        let version = if self.applies { "" } else { &*self.api_version };
        (&self.name, !self.applies, version, &self.subresource)
    }

    pub(super) fn set(&mut self) -> &mut Set<'a> {
        if let Some(text) = self.text.take() {
            self.set = Set::parse(text).unwrap_or_default();
        }
        &mut self.set
    }

    /// Returns the entry's set, unless it is known to have none of these paths.
    pub(super) fn set_near(&mut self, paths: &Set<'_>) -> Option<&mut Set<'a>> {
        let is_near = !paths.is_empty() && self.text.is_none_or(|text| paths.may_overlap(text));
        is_near.then(|| self.set())
    }

    /// Formats the manager for a message: `"m" with subresource "scale" using v1`.
    pub(super) fn shown(&self) -> String {
        let mut shown = go_quote(&self.name);
        if !self.subresource.is_empty() {
            shown += &format!(" with subresource {}", go_quote(&self.subresource));
        }
        if !self.applies {
            shown += &format!(" using {}", self.api_version);
        }
        shown
    }

    fn order(&self) -> (bool, &str, &str, &str, &str) {
        (
            !self.applies,
            self.written_time(),
            &self.name,
            &self.api_version,
            &self.subresource,
        )
    }

    /// Kubernetes drops the time of a write to the scale subresource.
    fn written_time(&self) -> &str {
        if self.subresource == "scale" {
            ""
        } else {
            &self.time
        }
    }

    fn write(&self, out: &mut String) {
        let field = |before: &str, value: &str, after: &str, out: &mut String| {
            if !value.is_empty() {
                out.push_str(before);
                escape_into(value, out);
                out.push_str(after);
            }
        };
        out.push('{');
        field("\"manager\":\"", &self.name, "\",", out);
        out.push_str(if self.applies {
            r#""operation":"Apply","#
        } else {
            r#""operation":"Update","#
        });
        field("\"apiVersion\":\"", &self.api_version, "\",", out);
        field("\"time\":\"", self.written_time(), "\",", out);
        out.push_str(r#""fieldsType":"FieldsV1","fieldsV1":"#);
        match self.text {
            Some(text) => out.push_str(text),
            None => self.set.write(out),
        }
        field(",\"subresource\":\"", &self.subresource, "\"", out);
        out.push('}');
    }
}

/// Returns `metadata.managedFields`, unless it is empty.
pub(super) fn list(object: &Tree) -> Option<TypedValue<'_>> {
    let list = TypedValue::root(object)
        .get("metadata")?
        .get("managedFields");
    list.filter(|list| !list.is_empty())
}

/// Returns the entries of a stored object.
pub(super) fn stored(list: Option<TypedValue<'_>>) -> Vec<Entry<'_>> {
    let mut entries = Vec::new();
    for entry in list.into_iter().flat_map(TypedValue::items) {
        let text = entry
            .get("fieldsV1")
            .and_then(|fields| fields.tree.raw_str(fields.at));
        let set = if text.is_none() {
            checked_set(entry)
        } else {
            None
        };
        entries.push(Entry {
            text,
            set: set.unwrap_or_default(),
            ..Entry::header(entry)
        });
    }
    entries
}

/// Returns the entries that a client has written, or `None` if one is malformed.
pub(super) fn sent(list: TypedValue<'_>) -> Option<Vec<Entry<'_>>> {
    let mut entries = Vec::new();
    for entry in list.items() {
        let text = |name| entry.tree.field_str(entry.at, name).unwrap_or_default();
        if !matches!(&*text("operation"), "Apply" | "Update")
            || text("apiVersion").is_empty()
            || text("fieldsType") != "FieldsV1"
        {
            return None;
        }
        entries.push(Entry {
            set: checked_set(entry)?,
            ..Entry::header(entry)
        });
    }
    // The last entry of a manager wins.
    entries.reverse();
    entries.sort_by(|a, b| a.identity().cmp(&b.identity()));
    entries.dedup_by(|a, b| a.identity() == b.identity());
    Some(entries)
}

fn checked_set(entry: TypedValue<'_>) -> Option<Set<'static>> {
    match entry.get("fieldsV1") {
        Some(fields) => Set::parse(&fields.tree.string_at(fields.at))?.normalized(),
        None => Some(Set::default()),
    }
}

/// Adds the fields of `new` to its manager's entry.
pub(super) fn add<'a>(entries: &mut Vec<Entry<'a>>, mut new: Entry<'a>) {
    match entries
        .iter_mut()
        .find(|entry| entry.identity() == new.identity())
    {
        _ if new.set().is_empty() => {}
        Some(entry) => {
            entry.set().unite(&new.set);
            entry.time = new.time;
        }
        None => entries.push(new),
    }
}

/// Serializes the entries in their canonical order. Returns `None` if there are none to write.
pub(super) fn write(mut entries: Vec<Entry<'_>>) -> Option<String> {
    entries.retain(|entry| {
        entry
            .text
            .map_or(!entry.set.is_empty(), |text| text != "{}")
    });
    sort(&mut entries);
    let updaters = entries.iter().filter(|entry| !entry.applies).count();
    if updaters > MAX_UPDATERS {
        entries = merge_oldest(entries, updaters - MAX_UPDATERS);
        sort(&mut entries);
    }
    let unparsed: usize = entries
        .iter()
        .filter_map(|entry| entry.text)
        .map(str::len)
        .sum();
    let mut out = String::with_capacity(unparsed + 4096);
    for entry in &entries {
        out.push(if out.is_empty() { '[' } else { ',' });
        entry.write(&mut out);
    }
    (!out.is_empty()).then(|| out + "]")
}

fn sort(entries: &mut [Entry<'_>]) {
    entries.sort_by(|a, b| a.order().cmp(&b.order()));
}

/// Merges the oldest `Update` entries of each version into one, until there are `excess` fewer.
fn merge_oldest(sorted: Vec<Entry<'_>>, mut excess: usize) -> Vec<Entry<'_>> {
    let mut kept: Vec<Entry<'_>> = Vec::new();
    for mut entry in sorted {
        let oldest = kept
            .iter_mut()
            .find(|kept| !kept.applies && kept.api_version == entry.api_version);
        if let Some(oldest) = oldest.filter(|_| excess > 0) {
            for merged in [oldest, &mut entry] {
                (merged.name, merged.subresource) = (ANCIENT.into(), "".into());
            }
            excess -= 1;
        }
        add(&mut kept, entry);
    }
    kept
}

/// Sets `metadata.managedFields` to the result of [`write`].
pub(super) fn put(object: &mut Tree, text: Option<String>) {
    let metadata = object.object_at(object.root(), "metadata");
    match text {
        // It fails only for a depth at which the object itself is rejected.
        Some(text) => _ = object.set_entries(metadata, &text),
        None => _ = object.remove(metadata, "managedFields"),
    }
}
