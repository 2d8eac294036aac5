//! Deprecated aliases that keep the old paths of moved and renamed items compiling.

#![allow(deprecated, missing_docs)]

mod auth;
mod core;
mod custom;
mod groups;
#[deprecated(since = "0.1.0", note = "implement the traits in `extend`")]
#[doc(hidden)]
pub mod hooks;
mod object;
#[doc(hidden)]
pub mod server;
mod storage;

pub use self::{auth::*, core::*, custom::*, groups::*, object::*, storage::*};

use crate::{
    api::Builder,
    request::{Identity, Operation, Request, Write},
    storage::encryption::Encryptor,
    validation::{metadata, name},
};
use luthier_object::{kinds::Kind, status::FieldError, tree::Tree};

#[deprecated(since = "0.1.0", note = "renamed to `extend::ApiResponse`")]
#[doc(hidden)]
pub type Answer = crate::response::ApiResponse;

#[deprecated(since = "0.1.0", note = "moved to `request`")]
#[doc(hidden)]
pub type Selector = crate::request::Selector;

#[deprecated(since = "0.1.0", note = "use `Builder::with_service_ranges`")]
#[doc(hidden)]
pub type ServiceRanges = crate::builtin::core::ServiceRanges;

#[deprecated(since = "0.1.0", note = "send the object with a dry run")]
#[doc(hidden)]
pub fn validate(kind: &Kind, subresource: &str, new: &Tree, old: Option<&Tree>) -> Vec<FieldError> {
    let resource =
        builtin_resource(kind).or_else(|| crate::custom::definition_resource().map(Into::into));
    let Some(resource) = resource.filter(|found| !kind.custom && found.kind.kind == kind.kind)
    else {
        return metadata::validate(kind, subresource, name::subdomain, new, old);
    };
    let (info, query, headers) = Default::default();
    let write = Write {
        request: &Request::new(Identity::anonymous(), info, query, headers),
        operation: old.map_or(Operation::Create, |_| Operation::Update),
        kind: &resource.kind,
        subresource,
        namespace: &new.text(new.root(), &["metadata", "namespace"]),
        name: &new.text(new.root(), &["metadata", "name"]),
        old,
    };
    resource.validate(&write, new)
}

impl Builder {
    #[deprecated(since = "0.1.0", note = "renamed to `with_encryptor`")]
    #[doc(hidden)]
    pub fn with_sealer(self, sealer: Encryptor) -> Self {
        self.with_encryptor(sealer)
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        Builder,
        http::Answer,
        kinds::Behaviour,
        owners::Set,
        sealing::Sealer,
        status::Shown,
        tree::{At, New, Tree},
    };

    #[test]
    fn old_paths_name_the_renamed_items() {
        let mut tree = Tree::object();
        let node: At = tree.set(tree.root(), "a", New::Null);
        assert!(tree.is_null(node));
        assert_eq!(Shown::plain("a"), crate::status::BadValue::plain("a"));
        assert_eq!(Behaviour::default(), crate::kinds::Strategy::default());
        assert_eq!(Answer::text(200, "ok").code, 200);
        let _: Option<crate::managed_fields::Set<'_>> = None::<Set<'_>>;
        let _: fn(Builder, Sealer) -> Builder = Builder::with_sealer;
    }
}
