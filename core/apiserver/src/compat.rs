//! Deprecated aliases that keep the old paths of renamed items compiling.

#![allow(deprecated)]

use crate::{Builder, encryption::Encryptor};

#[deprecated(note = "renamed to `Strategy`")]
#[doc(hidden)]
pub type Behaviour = crate::kinds::Strategy;

#[deprecated(note = "renamed to `NodeId`")]
#[doc(hidden)]
pub type At = crate::tree::NodeId;

#[deprecated(note = "renamed to `BadValue`")]
#[doc(hidden)]
pub type Shown = crate::status::BadValue;

#[deprecated(note = "renamed to `ApiResponse`")]
#[doc(hidden)]
pub type Answer = crate::http::ApiResponse;

#[deprecated(note = "renamed to `Value`")]
#[doc(hidden)]
pub use crate::tree::Value as New;

#[deprecated(note = "renamed to `managed_fields`")]
#[doc(hidden)]
pub mod owners {
    pub use crate::managed_fields::{Manager, Set, apply, apply_request, update};
}

#[deprecated(note = "renamed to `encryption`")]
#[doc(hidden)]
pub mod sealing {
    #[deprecated(note = "renamed to `encryption::Encryptor`")]
    pub type Sealer = crate::encryption::Encryptor;
}

impl Builder {
    #[deprecated(note = "renamed to `with_encryptor`")]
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
