//! The traits by which a program adds rules and kinds to the API server.
//!
//! | Trait | Decides | Added with |
//! |---|---|---|
//! | [`Authenticator`] | who sent a request | [`add_authenticator`](crate::Builder::add_authenticator) |
//! | [`Authorizer`] | whether that user may send it | [`add_authorizer`](crate::Builder::add_authorizer) |
//! | [`Admission`] | changes to a write, and its acceptance | [`add_admission`](crate::Builder::add_admission) |
//! | [`Strategy`] | the defaults and validity of one kind | [`Resource::stored`] |
//! | [`Converter`] | an object's form in another version | [`Resource::with_storage`] |
//! | [`Handler`] | the response, where nothing is stored | [`Resource::computed`], [`Subresource::Action`] |
//!
//! The built-in kinds and plugins implement the same traits. `docs/sdk/api-server.md` has an
//! example, and the order in which a write passes them.

mod access;
mod admission;
mod catalog;
mod context;
mod decoded;
mod extensions;
mod handler;
mod mask;
mod resource;
mod strategy;
mod typed;

pub use crate::{
    request::{DeleteOptions, Info, Operation, Policy, Query, Request, Write},
    response::{ApiResponse, Body},
    storage::Claims,
};
pub use access::{Attributes, Authenticator, Authorizer, Credentials, Decision};
pub use admission::{Admission, Position, Reinvocation, Review};
pub use async_trait::async_trait;
pub(crate) use catalog::Catalog;
pub use context::Context;
pub(crate) use decoded::Decoded;
pub(crate) use extensions::Extensions;
pub use handler::{Handler, Input, Outcome};
pub use luthier_object::{
    kinds::Kind,
    status::{FieldError, Result, Status},
    tree::Tree,
};
pub use mask::FieldMask;
pub(crate) use mask::restore;
pub(crate) use resource::{Backend, Redaction, is_changed_outside};
pub use resource::{Converter, Projection, Resource, Subresource};
pub use strategy::{Deletion, Strategy};
pub use typed::{action, converter};
