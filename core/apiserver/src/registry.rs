//! The verbs of the API, for any [`Resource`](crate::extend::Resource).
//!
//! This layer knows no kind by name and no encoding of a response. Every create and update passes
//! the one sequence of stages in `pipeline`.

mod action;
mod admission;
mod call;
mod create;
mod decode;
mod delete;
mod list;
mod metadata;
mod pipeline;
mod projection;
mod ratchet;
mod read;
mod repairable;
mod reply;
mod scale;
mod update;
mod versions;
mod watch;

#[allow(deprecated)]
pub use crate::compat::{Selector, ServiceRanges};
pub(crate) use admission::{admit, mutate};
pub(crate) use call::Call;
pub(crate) use create::already_exists;
pub(crate) use decode::{check_patch, decode, own_fields, patch};
pub(crate) use metadata::{metadata, text};
pub(crate) use projection::view_of;
pub(crate) use reply::*;
pub(crate) use scale::Scale;
pub(crate) use update::{Change, Given};
