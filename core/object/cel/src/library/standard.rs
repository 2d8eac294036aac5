//! CEL's standard library, cel-go's extensions, and Kubernetes' functions of lists and patterns.

/// Defines [`Overloads`] by a match on the arguments.
macro_rules! overloads {
    ($name:literal, $signatures:expr, |$meter:pat_param| $($arms:tt)*) => {
        crate::library::Overloads {
            name: $name,
            signatures: $signatures,
            call: |arguments, $meter| Ok(Some(match arguments { $($arms)* _ => return Ok(None) })),
        }
    };
}

mod conversions;
mod format;
mod lists;
mod operators;
mod optionals;
mod patterns;
mod strings;
mod time;

pub(crate) use patterns::constant_pattern;

use super::Overloads;
use crate::{error::Error, value::Value};

type Result<T> = std::result::Result<T, Error>;

/// The memory of one item of a list.
const ITEM_BYTES: u64 = size_of::<Value<'_>>() as u64;

pub(super) const LIBRARIES: &[&[Overloads]] = &[
    operators::FUNCTIONS,
    conversions::FUNCTIONS,
    strings::FUNCTIONS,
    patterns::FUNCTIONS,
    lists::FUNCTIONS,
    optionals::FUNCTIONS,
    time::FUNCTIONS,
];

fn or_fail<T>(value: Option<T>, message: &str) -> Result<T> {
    value.ok_or_else(|| Error::failed(message))
}
