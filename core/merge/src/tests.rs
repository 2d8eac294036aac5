//! Edits by types that do not read the field `x`.

mod patches;
mod properties;
mod serde_forms;
mod updates;

use crate::{Edit, Error, reencode};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;
use std::collections::BTreeSet;

#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
struct Tree {
    #[serde(skip_serializing_if = "is_default")]
    m: u8,
    #[serde(alias = "former", skip_serializing_if = "is_default")]
    n: u8,
    #[serde(skip_serializing_if = "is_default")]
    name: u8,
    #[serde(skip_serializing_if = "is_default")]
    one: Option<Box<Tree>>,
    #[serde(skip_serializing_if = "is_default")]
    options: Options,
    #[serde(skip_serializing_if = "is_default")]
    set: BTreeSet<Tree>,
    #[serde(alias = "children", skip_serializing_if = "is_default")]
    sub: Vec<Tree>,
}

#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
struct Options {
    n: u8,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Turns `{n:1}` into JSON.
fn quoted(text: &str) -> String {
    let pieces = text.split_inclusive(['{', ',']);
    pieces
        .map(|piece| match piece.split_once(':') {
            Some((name, rest)) => format!("\"{name}\":{rest}"),
            None => piece.to_owned(),
        })
        .collect()
}

/// Reads `stored` as a `T`, and describes the edit that `change` makes.
fn edit<T: Serialize + DeserializeOwned + 'static>(
    stored: &str,
    change: impl FnOnce(&mut T),
) -> Edit<'static> {
    let mut value: T = serde_json::from_str(stored).unwrap();
    let before = serde_json::to_string(&value).unwrap();
    change(&mut value);
    let after = serde_json::to_string(&value).unwrap();
    Edit::new(stored, &before, &after, &reencode::<T>)
}

fn update<T: Serialize + DeserializeOwned + 'static>(
    stored: &Value,
    change: impl FnOnce(&mut T),
) -> Result<Value, Error> {
    let updated = edit(&stored.to_string(), change).update()?;
    Ok(serde_json::from_str(&updated.json).unwrap())
}

fn patch<T: Serialize + DeserializeOwned + 'static>(
    stored: &Value,
    change: impl FnOnce(&mut T),
) -> Result<Value, Error> {
    let patched = edit(&stored.to_string(), change).patch()?;
    Ok(serde_json::from_str(&patched).unwrap())
}

#[track_caller]
fn assert_ambiguous<T: std::fmt::Debug>(result: Result<T, Error>, expected_path: &str) {
    match result {
        Err(Error::Ambiguous { path, field }) => {
            assert_eq!((&*path, &*field), (expected_path, "x"));
        }
        other => panic!("{other:?}"),
    }
}
