//! JSON patch, RFC 6902.

use super::budget::Budget;
use crate::limits::{MAX_BODY_BYTES, MAX_PATH_BYTES, MAX_PROBLEMS, abridged};
use crate::status::{Result, Status, go_quote};
use crate::tree::{Cursor, Kind, MAX_DEPTH, NodeId, Tree};

/// The maximum number of operations in a patch.
const MAX_OPERATIONS: usize = 10_000;
/// The maximum number of bytes that all `copy` operations of a patch may add, as in Kubernetes.
const MAX_COPIED_BYTES: usize = MAX_BODY_BYTES;
/// Measuring the depth of a value costs about this many steps for each value in it.
const DEPTH_STEPS: usize = 32;

/// Applies a JSON patch.
///
/// ```
/// use luthier_object::{patch, tree::Tree};
///
/// let mut object = Tree::parse(r#"{"a":1}"#.into()).unwrap();
/// let operations = Tree::parse(r#"[{"op":"replace","path":"/a","value":2}]"#.into()).unwrap();
/// patch::json(&mut object, &operations).unwrap();
/// assert_eq!(object.to_string(), r#"{"a":2}"#);
/// ```
///
/// It deviates from the RFC where Kubernetes' library does: replacing a missing field adds it,
/// copying one yields `null`, testing one against `null` passes, negative indexes count from the
/// end, and text before the first `/` of a path is ignored.
///
/// # Errors
/// 413 for too many operations or too much work. 422 if an operation cannot be done, or if the
/// copies are too large or the result too deep.
pub fn json(object: &mut Tree, patch: &Tree) -> Result<()> {
    let passed = apply_all(object, patch, |_, status| status)?;
    passed.then_some(()).ok_or_else(rejected)
}

/// Applies a JSON patch to a copy of the object. Returns `None` if a `test` finds another value.
///
/// ```
/// use luthier_object::{patch, tree::Tree};
///
/// let object = Tree::parse(r#"{"a":1}"#.into()).unwrap();
/// let unequal = Tree::parse(r#"[{"op":"test","path":"/a","value":2}]"#.into()).unwrap();
/// assert!(patch::conditional_json(&object, &unequal).unwrap().is_none());
/// let no_parent = Tree::parse(r#"[{"op":"test","path":"/b/c","value":2}]"#.into()).unwrap();
/// assert!(patch::conditional_json(&object, &no_parent).is_err());
/// ```
///
/// # Errors
/// Those of [`json()`], but the message names an operation that cannot be done. That includes a
/// `test` whose path has no parent or is past the end of a list.
pub fn conditional_json(object: &Tree, patch: &Tree) -> Result<Option<Tree>> {
    let mut patched = object.clone();
    let passed = apply_all(&mut patched, patch, |operation, status| {
        if status != rejected() {
            return status;
        }
        let [op, path] = ["op", "path"].map(|name| go_quote(&patch.text(operation, &[name])));
        invalid(format!("the operation {op} does not apply to {path}"))
    })?;
    Ok(passed.then_some(patched))
}

/// Applies the operations until a `test` fails, and returns whether all passed. `describe` maps
/// the error of an operation.
fn apply_all(
    object: &mut Tree,
    patch: &Tree,
    describe: impl Fn(NodeId, Status) -> Status,
) -> Result<bool> {
    let operations = patch.len(patch.root());
    if operations > MAX_OPERATIONS {
        return Err(Status::new(
            413,
            "RequestEntityTooLarge",
            format!(
                "Request entity too large: The allowed maximum operations in a JSON patch is {MAX_OPERATIONS}, got {operations}"
            ),
        ));
    }
    let enters_fields = |operation| {
        ["path", "from"]
            .iter()
            .any(|name| patch.text(operation, &[name]).contains("/fieldsV1/"))
    };
    if patch.items(patch.root()).any(enters_fields) {
        parse_raw_values(object)?;
    }
    let mut run = Run {
        object,
        patch,
        budget: Budget::default(),
        copied_bytes: 0,
    };
    for operation in patch.items(patch.root()) {
        let passed = run.apply(operation);
        if !passed.map_err(|status| describe(operation, status))? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Takes each `fieldsV1` apart, so that a path can lead into it.
fn parse_raw_values(object: &mut Tree) -> Result<()> {
    let raw = |(at, _)| Some((at, object.raw(at)?.to_vec()));
    for (at, text) in Vec::from_iter(object.descendants(object.root()).filter_map(raw)) {
        object
            .replace_json(at, &text)
            .map_err(|error| invalid(error.to_string()))?;
    }
    Ok(())
}

/// Returns the unknown and duplicate fields of the operations, or the first one of a wrong type.
pub(super) fn problems(patch: &Tree) -> std::result::Result<Vec<String>, String> {
    let mut problems = Vec::new();
    for (index, operation) in patch.items(patch.root()).enumerate() {
        for (name, at) in patch.fields(operation) {
            match (name, patch.kind(at)) {
                ("value", _) | ("op" | "path" | "from", Kind::String | Kind::Null) => {}
                ("op" | "path" | "from", found) => {
                    let found = crate::schema::word(found);
                    return Err(format!(
                        "json: cannot unmarshal {found} into Go struct field jsonPatchOp.{name} of type string"
                    ));
                }
                _ if problems.len() >= MAX_PROBLEMS => {}
                _ => problems.push(format!(
                    "json patch unknown field \"[{index}].{}\"",
                    abridged(name, MAX_PATH_BYTES)
                )),
            }
        }
    }
    let duplicates = patch.duplicates().iter();
    problems.extend(duplicates.map(|path| format!("json patch duplicate field \"{path}\"")));
    Ok(problems)
}

/// Returns the error for an operation that cannot be done. Kubernetes gives no reason.
pub(super) fn rejected() -> Status {
    invalid("the server rejected our request due to an error in our request".to_owned())
}

fn invalid(message: String) -> Status {
    Status::new(422, "Invalid", message).with_empty_details()
}

struct Run<'a> {
    object: &'a mut Tree,
    patch: &'a Tree,
    budget: Budget,
    copied_bytes: usize,
}

/// The object or array that a path leads into, and the last part of the path.
struct Location {
    parent: NodeId,
    key: String,
    /// Levels of nesting down to and with `parent`.
    depth: usize,
}

impl Run<'_> {
    /// Applies an operation. Returns `false` for a `test` that finds another value.
    fn apply(&mut self, operation: NodeId) -> Result<bool> {
        let patch = self.patch;
        let text = |name| patch.field_str(operation, name).ok_or_else(rejected);
        let value = patch.get(operation, "value");
        if text("path")?.is_empty() {
            return match (&*text("op")?, value) {
                (op, Some(value)) => self.apply_to_root(op, value),
                ("test", None) => Ok(false),
                _ => Err(rejected()),
            };
        }
        let place = self.locate(&text("path")?)?;
        match &*text("op")? {
            op @ ("add" | "replace") => {
                if let Some(value) = value {
                    self.check_depth(&place, patch, value)?;
                }
                let at = match (op, self.object.kind(place.parent)) {
                    ("replace", Kind::Array) => {
                        self.child(place.parent, &place.key)?.ok_or_else(rejected)?
                    }
                    _ => self.insert(&place)?,
                };
                match value {
                    Some(value) => self.object.replace_with(at, patch, value),
                    None => self.object.replace(at, ()),
                }
            }
            "remove" => drop(self.remove(&place)?),
            "test" => {
                let found = self.child(place.parent, &place.key)?;
                let found = found.filter(|at| !self.object.is_null(*at));
                match (found, value.filter(|at| !patch.is_null(*at))) {
                    (None, None) => {}
                    (Some(found), Some(wanted)) if self.object.equal(found, patch, wanted) => {
                        // A number can equal one that is written with far fewer digits.
                        self.budget.spend(self.object.bytes_at(found).len())?;
                    }
                    _ => return Ok(false),
                }
            }
            "move" => {
                let from = self.locate(&text("from")?)?;
                let moved = self.remove(&from)?;
                let place = self.locate(&text("path")?)?;
                if place.depth > from.depth {
                    self.check_depth(&place, self.object, moved)?;
                }
                let at = self.insert(&place)?;
                self.budget.spend(self.object.len(moved))?;
                self.object.take_value(at, moved);
            }
            "copy" => self.copy(&self.locate(&text("from")?)?, &place)?,
            _ => return Err(rejected()),
        }
        Ok(true)
    }

    fn apply_to_root(&mut self, op: &str, value: NodeId) -> Result<bool> {
        let root = self.object.root();
        let patch = self.patch;
        match op {
            "replace" if patch.kind(value) == Kind::Object => {
                self.object.replace_with(root, patch, value);
            }
            "test" if self.object.equal(root, patch, value) => {
                self.budget.spend(self.object.bytes().len())?;
            }
            "test" => return Ok(false),
            _ => return Err(rejected()),
        }
        Ok(true)
    }

    fn copy(&mut self, from: &Location, to: &Location) -> Result<()> {
        let mut text = b"null".to_vec();
        if let Some(found) = self.child(from.parent, &from.key)? {
            self.check_depth(to, self.object, found)?;
            text = self.object.bytes_at(found);
        }
        self.copied_bytes += text.len();
        if self.copied_bytes > MAX_COPIED_BYTES {
            return Err(invalid(format!(
                "the copy operations of the JSON patch add {} bytes, limit is {MAX_COPIED_BYTES}",
                self.copied_bytes
            )));
        }
        let at = self.insert(to)?;
        let done = self.object.replace_json(at, &text);
        done.map_err(|error| invalid(error.to_string()))
    }

    /// Keeps the object shallow enough for recursion after every operation.
    fn check_depth(&self, place: &Location, tree: &Tree, value: NodeId) -> Result<()> {
        let (depth, values) = tree.depth(value);
        if depth > 0 && place.depth + depth > MAX_DEPTH {
            return Err(invalid(format!(
                "exceeded max depth: the JSON patch nests {} levels, limit is {MAX_DEPTH}",
                place.depth + depth
            )));
        }
        self.budget.spend(values * DEPTH_STEPS)
    }

    fn locate(&self, path: &str) -> Result<Location> {
        let unescape = |part: &str| part.replace("~1", "/").replace("~0", "~");
        let (parents, last) = path.rsplit_once('/').ok_or_else(rejected)?;
        let mut parent = self.object.root();
        let mut depth = 1;
        for part in parents.split('/').skip(1) {
            parent = self.child(parent, &unescape(part))?.ok_or_else(rejected)?;
            depth += 1;
        }
        if !matches!(self.object.kind(parent), Kind::Object | Kind::Array) {
            return Err(rejected());
        }
        let key = unescape(last);
        Ok(Location { parent, key, depth })
    }

    /// Returns an item, which must exist, or a field, which may be missing.
    fn child(&self, parent: NodeId, key: &str) -> Result<Option<NodeId>> {
        Ok(self.seek(parent, key)?.node())
    }

    /// Returns the position of [`child`](Self::child).
    fn seek(&self, parent: NodeId, key: &str) -> Result<Cursor> {
        if self.object.kind(parent) == Kind::Array {
            let item = self.seek_index(parent, key, 0)?;
            return item.node().map(|_| item).ok_or_else(rejected);
        }
        self.charge(self.object.seek_field(parent, key))
    }

    /// Returns the position of an index, which may be the end. A negative one counts back from
    /// `past_end` places after the last item.
    fn seek_index(&self, array: NodeId, text: &str, past_end: usize) -> Result<Cursor> {
        let index: isize = text.parse().map_err(|_| rejected())?;
        let index = match usize::try_from(index) {
            Ok(index) => index,
            Err(_) => {
                let len = self.charge(self.object.seek_item(array, usize::MAX))?.steps;
                let index = (len + past_end).checked_add_signed(index);
                index.ok_or_else(rejected)?
            }
        };
        let found = self.charge(self.object.seek_item(array, index))?;
        (found.steps == index).then_some(found).ok_or_else(rejected)
    }

    fn charge(&self, walked: Cursor) -> Result<Cursor> {
        self.budget.spend(walked.steps).map(|()| walked)
    }

    /// Returns the node for an added value: a new item, or the field of that name.
    fn insert(&mut self, Location { parent, key, .. }: &Location) -> Result<NodeId> {
        Ok(match self.object.kind(*parent) {
            Kind::Array if key == "-" => self.object.push(*parent, ()),
            Kind::Array => {
                let at = self.seek_index(*parent, key, 1)?;
                self.object.insert_item(at)
            }
            _ => match self.child(*parent, key)? {
                Some(field) => field,
                None => self.object.append_field(*parent, key),
            },
        })
    }

    fn remove(&mut self, place: &Location) -> Result<NodeId> {
        let at = self.seek(place.parent, &place.key)?;
        self.object.unlink_at(at).ok_or_else(rejected)
    }
}
