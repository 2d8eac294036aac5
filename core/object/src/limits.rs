//! Checks of the limits on what a request may send and store.

use crate::{
    kinds::Kind,
    status::{Result, Status},
    tree::{Measure, Tree},
};

pub use crate::limit_values::*;

/// The maximum number of attempts of one compare-and-swap loop. Each of many concurrent writers of
/// one object may lose to all the others, so this is above the number of writes in flight.
const MAX_ATTEMPTS: u32 = 4_096;

/// Counts the attempts of a compare-and-swap loop.
#[derive(Debug, Default)]
pub struct Attempts(u32);

impl Attempts {
    /// Counts one attempt. Fails with 409 once there were too many.
    pub fn count(&mut self) -> Result<()> {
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

/// Returns a 413 that starts with Kubernetes' words.
pub fn too_large(detail: impl std::fmt::Display) -> Status {
    let message = format!("Request entity too large: {detail}");
    Status::new(413, "RequestEntityTooLarge", message)
}

/// Rejects a document with too many values, list items or managers. An object that is already past
/// a limit (`old`) may stay as large as it is.
pub fn check_counts(kind: &Kind, new: &Tree, old: Option<&Tree>) -> Result<()> {
    if new.node_count() <= MAX_MANAGERS {
        return Ok(());
    }
    let counts = |tree: &Tree| {
        let (values, longest_list) = tree.count_values();
        let managers = tree.path(&["metadata", "managedFields"]);
        [values, longest_list, managers.map_or(0, |at| tree.len(at))]
    };
    let max_items = if kind.custom {
        MAX_VALUES
    } else {
        MAX_LIST_ITEMS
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
pub fn check_stored(text: &[u8], old: Option<&[u8]>) -> Result<()> {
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

/// Runs [`check_stored`] on the text that was written from `tree`, which usually shows that there
/// is no need to read it.
pub fn check_encoded(tree: &Tree, text: &[u8], old: Option<&[u8]>) -> Result<()> {
    if text.len() <= MAX_OBJECT_BYTES && tree.is_surely_decodable(text, MAX_OBJECT_DEPTH) {
        Ok(())
    } else {
        check_stored(text, old)
    }
}

/// Returns Go's error for a number that no `float64` holds.
pub fn out_of_range(number: &str) -> String {
    let number = abridged(number, 64);
    format!("json: cannot unmarshal number {number} into Go value of type float64")
}
