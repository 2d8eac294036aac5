//! Limits on what a request may send and store. `docs/limits.md` lists them all.

use crate::{
    authorization::Rule,
    kinds::Kind,
    status::{Result, Status},
    tree::{Measure, Tree},
};

/// The largest request body, as in Kubernetes.
pub(crate) const MAX_BODY_BYTES: usize = 3 << 20;
/// The largest stored object, with its defaults and `managedFields`.
pub(crate) const MAX_OBJECT_BYTES: usize = 3 << 20;
/// The deepest stored object. serde_json reads 127 levels, and a Table in a watch event adds four.
pub(crate) const MAX_OBJECT_DEPTH: usize = 120;
/// The maximum number of JSON values in an object or a patch. A value costs far more memory than
/// its text.
pub(crate) const MAX_VALUES: usize = 250_000;
/// The longest list in an object of a built-in kind. Validation compares items with each other.
pub(crate) const MAX_LIST_ITEMS: usize = 20_000;
/// The maximum number of entries in a map of labels, annotations or the like. Selectors compare two
/// such maps.
pub(crate) const MAX_MAP_ENTRIES: usize = 10_000;
/// The maximum number of entries in a map of quantities, such as a container's limits.
pub(crate) const MAX_RESOURCES: usize = 1_000;
/// The maximum number of entries of `managedFields`.
pub(crate) const MAX_MANAGERS: usize = 1_000;
/// The longest name. Some kinds allow any, but it must fit a URL, with every byte escaped.
pub(crate) const MAX_NAME_BYTES: usize = 16 << 10;
/// The maximum number of unknown or duplicate fields that are reported, as in Kubernetes.
pub(crate) const MAX_PROBLEMS: usize = 100;
/// The longest path of a field in a warning or an error.
pub(crate) const MAX_PATH_BYTES: usize = 512;
/// The maximum number of errors that validation collects, and the most causes in a Status.
pub(crate) const MAX_CAUSES: usize = 256;
/// The maximum number of warnings in a response.
pub(crate) const MAX_WARNINGS: usize = 100;
/// The maximum number of combinations of group, resource, verb and name in a role whose writer is
/// checked for escalation. The check builds each of them.
const MAX_RULE_COMBINATIONS: usize = 200_000;
/// The maximum number of attempts of one compare-and-swap loop. Each of many concurrent writers of
/// one object may lose to all the others, so this is above the number of writes in flight.
const MAX_ATTEMPTS: u32 = 4_096;

/// Counts the attempts of a compare-and-swap loop.
#[derive(Debug, Default)]
pub(crate) struct Attempts(u32);

impl Attempts {
    /// Counts one attempt. Fails with 409 once there were too many.
    pub(crate) fn count(&mut self) -> Result<()> {
        self.0 += 1;
        if self.0 <= MAX_ATTEMPTS {
            return Ok(());
        }
        let message = format!(
            "the write lost to concurrent changes too often: limit is {MAX_ATTEMPTS} attempts"
        );
        Err(Status::new(409, "Conflict", message).with_retry_after(1))
    }
}

/// Returns the size up to which a response with `json_bytes` of compact JSON is indented. A value
/// at the greatest depth would take over a hundred times its size.
pub(crate) fn max_indented_bytes(json_bytes: usize) -> usize {
    8 * json_bytes + (1 << 20)
}

/// Returns a 413 that starts with Kubernetes' words.
pub(crate) fn too_large(detail: impl std::fmt::Display) -> Status {
    let message = format!("Request entity too large: {detail}");
    Status::new(413, "RequestEntityTooLarge", message)
}

/// Returns `text`, or its start and end if it is longer than `max_bytes`.
pub(crate) fn abridged(text: &str, max_bytes: usize) -> std::borrow::Cow<'_, str> {
    const GAP: &str = "...";
    if text.len() <= max_bytes {
        return text.into();
    }
    let half = max_bytes.saturating_sub(GAP.len()) / 2;
    let end = (0..=half).rfind(|at| text.is_char_boundary(*at));
    let start = (text.len() - half..=text.len()).find(|at| text.is_char_boundary(*at));
    let (head, tail) = (end.unwrap_or(0), start.unwrap_or(text.len()));
    [&text[..head], GAP, &text[tail..]].concat().into()
}

/// Rejects a document with too many values, list items or managers. An object that is already past
/// a limit (`old`) may stay as large as it is.
pub(crate) fn check_counts(kind: &Kind, new: &Tree, old: Option<&Tree>) -> Result<()> {
    if new.node_count() <= MAX_MANAGERS {
        return Ok(());
    }
    let counts = |tree: &Tree| {
        let (values, longest_list) = tree.count_values();
        let managers = tree.path(&["metadata", "managedFields"]);
        [values, longest_list, managers.map_or(0, |at| tree.len(at))]
    };
    let max_items = match kind.custom {
        true => MAX_VALUES,
        false => MAX_LIST_ITEMS,
    };
    let limits = [
        ("JSON values", MAX_VALUES),
        ("items in one list", max_items),
        ("entries in metadata.managedFields", MAX_MANAGERS),
    ];
    for (index, (count, (what, limit))) in counts(new).into_iter().zip(limits).enumerate() {
        if count > limit && old.is_none_or(|old| count > counts(old)[index]) {
            return Err(too_large(format!("{count} {what}, limit is {limit}")));
        }
    }
    Ok(())
}

/// Rejects the text of an object that is too large or that some reader could not decode. An object
/// that is already past a limit (`old`) may stay as large and as deep as it is.
pub(crate) fn check_stored(text: &[u8], old: Option<&[u8]>) -> Result<()> {
    let size = text.len();
    if size > MAX_OBJECT_BYTES && old.is_none_or(|old| size > old.len()) {
        return Err(too_large(format!(
            "the object has {size} bytes with its defaults and managedFields, limit is {MAX_OBJECT_BYTES}"
        )));
    }
    let (new, old) = (Measure::of(text), || old.map(Measure::of));
    let depth = new.depth;
    if depth > MAX_OBJECT_DEPTH && old().is_none_or(|old| depth > old.depth) {
        return Err(Status::bad_request(format!(
            "exceeded max depth: the object has {depth} levels with its managedFields, limit is {MAX_OBJECT_DEPTH}"
        )));
    }
    if let Some(number) = new.number_out_of_range {
        return Err(Status::bad_request(out_of_range(number)));
    }
    match new.reserved_key {
        Some(key) if old().is_none_or(|old| old.reserved_key.is_none()) => Err(
            Status::bad_request(format!("the key {key:?} is reserved by JSON decoders")),
        ),
        _ => Ok(()),
    }
}

/// Returns an error message if a role has too many rules to check for escalation.
pub(crate) fn too_many_combinations(rules: &[Rule]) -> Option<String> {
    // Each combination has copies of its strings, so a long one counts as several.
    let count = |list: &[String]| list.iter().map(|text| 1 + text.len() / 128).sum::<usize>();
    let combinations = rules.iter().map(|rule| {
        let objects = count(&rule.groups).saturating_mul(count(&rule.resources));
        let objects = objects.saturating_mul(count(&rule.names).max(1));
        let targets = objects.saturating_add(count(&rule.paths));
        targets.saturating_mul(count(&rule.verbs).max(1))
    });
    let total = combinations.fold(0, usize::saturating_add);
    (total > MAX_RULE_COMBINATIONS).then(|| {
        format!(
            "the rules have {total} combinations of group, resource, verb and name, limit is {MAX_RULE_COMBINATIONS} without the verb escalate or bind"
        )
    })
}

/// Returns Go's error for a number that no `float64` holds.
pub(crate) fn out_of_range(number: &str) -> String {
    let number = abridged(number, 64);
    format!("json: cannot unmarshal number {number} into Go value of type float64")
}
