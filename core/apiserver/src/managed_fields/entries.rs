//! The entries of `metadata.managedFields`.

use super::set::Set;
use crate::kinds::Kind;
use crate::request::Request;
use crate::tree::{Tree, quote};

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

impl Manager {
    /// Returns the manager of a request, named by the parameter `fieldManager` or by the user
    /// agent.
    pub fn of(request: &Request, kind: &Kind, applies: bool) -> Self {
        let agent = || request.header(http::header::USER_AGENT).unwrap_or_default();
        let name = request.query.some("fieldManager");
        let name = name.unwrap_or_else(|| agent().split('/').next().unwrap_or_default());
        let name = if name.is_empty() { "unknown" } else { name };
        Self {
            name: name.chars().take(128).collect(),
            applies,
            api_version: kind.api_version(),
            subresource: request.info.subresource.clone(),
        }
    }

    /// Returns whether both are the same manager. An applier is the same in every version.
    pub(super) fn same(&self, other: &Self) -> bool {
        self.name == other.name
            && self.applies == other.applies
            && self.subresource == other.subresource
            && (self.applies || self.api_version == other.api_version)
    }

    /// Formats the manager for a message: `"m" with subresource "scale" using v1`.
    pub(super) fn shown(&self) -> String {
        let mut shown = crate::status::go_quote(&self.name);
        if !self.subresource.is_empty() {
            shown += &format!(
                " with subresource {}",
                crate::status::go_quote(&self.subresource)
            );
        }
        if !self.applies {
            shown += &format!(" using {}", self.api_version);
        }
        shown
    }
}

/// An entry of `managedFields`: a manager and the fields that it owns.
#[derive(Debug, Clone)]
pub(super) struct Entry<'a> {
    pub(super) manager: Manager,
    /// The time of its last change; `None` for an applier that never changed anything.
    pub(super) time: Option<String>,
    pub(super) set: Set<'a>,
}

/// Parses the `fieldsV1` of all entries. Entries borrow from the returned trees.
pub(super) fn parse(object: &Tree) -> Vec<Tree> {
    let Some(entries) = object.path(&["metadata", "managedFields"]) else {
        return Vec::new();
    };
    let sets = object.items(entries).map(|entry| {
        let fields = object.get(entry, "fieldsV1");
        let text = fields.map(|fields| {
            object
                .raw(fields)
                .map_or_else(|| object.bytes_at(fields), <[u8]>::to_vec)
        });
        Tree::parse(text.unwrap_or_default().into()).unwrap_or_else(|_| Tree::object())
    });
    sets.collect()
}

/// Returns the entries of an object whose sets are parsed.
pub(super) fn read<'a>(object: &Tree, sets: &'a [Tree]) -> Vec<Entry<'a>> {
    let Some(entries) = object.path(&["metadata", "managedFields"]) else {
        return Vec::new();
    };
    let entries = object.items(entries).zip(sets).map(|(entry, set)| {
        let text = |name: &str| object.field_str(entry, name).map(|text| text.into_owned());
        Entry {
            manager: Manager {
                name: text("manager").unwrap_or_default(),
                applies: text("operation").as_deref() == Some("Apply"),
                api_version: text("apiVersion").unwrap_or_default(),
                subresource: text("subresource").unwrap_or_default(),
            },
            time: text("time"),
            set: Set::read(set, set.root()),
        }
    });
    entries.collect()
}

/// The maximum number of `Update` entries that are kept.
const MAX_UPDATERS: usize = 10;

/// Serializes the entries in their canonical order. Returns `None` if there are none to write.
pub(super) fn write(mut entries: Vec<Entry<'_>>) -> Option<Vec<u8>> {
    entries.retain(|entry| !entry.set.is_empty());
    let order = |entry: &Entry<'_>| {
        let Manager {
            name,
            applies,
            api_version,
            subresource,
        } = entry.manager.clone();
        (!applies, entry.time.clone(), name, api_version, subresource)
    };
    entries.sort_by_cached_key(order);
    let updaters = entries
        .iter()
        .filter(|entry| !entry.manager.applies)
        .count();
    if updaters > MAX_UPDATERS {
        forget_oldest(&mut entries, updaters - MAX_UPDATERS);
        entries.sort_by_cached_key(order);
    }
    if entries.is_empty() {
        return None;
    }
    let mut out = b"[".to_vec();
    for (i, entry) in entries.iter().enumerate() {
        out.extend_from_slice(if i == 0 { b"{" } else { b",{" });
        let operation = if entry.manager.applies {
            "Apply"
        } else {
            "Update"
        };
        for (name, value) in [
            ("manager", Some(&*entry.manager.name)),
            ("operation", Some(operation)),
            ("apiVersion", Some(&*entry.manager.api_version)),
            // Kubernetes drops the time of a write to the scale subresource.
            (
                "time",
                (entry.manager.subresource != "scale")
                    .then_some(entry.time.as_deref())
                    .flatten(),
            ),
        ] {
            if let Some(value) = value.filter(|value| !value.is_empty()) {
                out.extend_from_slice(format!("\"{name}\":").as_bytes());
                quote(value, &mut out);
                out.push(b',');
            }
        }
        out.extend_from_slice(b"\"fieldsType\":\"FieldsV1\",\"fieldsV1\":");
        entry.set.write(&mut out);
        if !entry.manager.subresource.is_empty() {
            out.extend_from_slice(b",\"subresource\":");
            quote(&entry.manager.subresource, &mut out);
        }
        out.push(b'}');
    }
    out.push(b']');
    Some(out)
}

/// Merges the oldest `Update` entries of each version into one.
fn forget_oldest(entries: &mut Vec<Entry<'_>>, mut too_many: usize) {
    const ANCIENT: &str = "ancient-changes";
    let first = entries
        .iter()
        .position(|entry| !entry.manager.applies)
        .unwrap_or_default();
    let mut at = first;
    let mut ancient: Vec<Entry<'_>> = Vec::new();
    while at < entries.len() && too_many > 0 {
        let entry = entries.remove(at);
        let known = ancient
            .iter_mut()
            .find(|known| known.manager.api_version == entry.manager.api_version);
        match known {
            Some(known) => {
                known.set.unite(&entry.set);
                known.time = known.time.take().max(entry.time);
                too_many -= 1;
            }
            None => {
                let manager = Manager {
                    name: ANCIENT.to_owned(),
                    subresource: String::new(),
                    ..entry.manager
                };
                ancient.push(Entry { manager, ..entry });
            }
        }
    }
    at = first;
    for entry in ancient {
        entries.insert(at, entry);
        at += 1;
    }
}
