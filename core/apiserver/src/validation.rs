//! The tools with which kinds are validated, and the formats that several API groups share.
//!
//! A rule is a plain function over a `Field` that records what it finds in `Errors`. Rules run on
//! decoded and defaulted objects, so types are correct and defaults are present. The field paths and
//! error types are those of Kubernetes, even where it names a field that the API does not have.

pub(crate) mod address;
pub(crate) mod condition;
mod constraint;
mod equality;
mod errors;
mod field;
pub(crate) mod metadata;
pub(crate) mod reference;
pub(crate) mod selector;

#[allow(deprecated)]
pub use crate::compat::validate;
pub(crate) use errors::Errors;
pub(crate) use field::{Field, Seen};
pub(crate) use luthier_cel::formats::name;
