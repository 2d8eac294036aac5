//! The old paths of the modules that are now in `luthier-object`.

#[deprecated(since = "0.1.0", note = "moved to `luthier_object::body`")]
#[doc(hidden)]
pub mod body {
    pub use luthier_object::body::{Validation, read};
}

#[deprecated(since = "0.1.0", note = "moved to `luthier_object::kinds`")]
#[doc(hidden)]
pub mod kinds {
    pub use luthier_object::kinds::{Kind, Strategy, Subresource, Table, Verbs};

    #[deprecated(since = "0.1.0", note = "renamed to `Strategy`")]
    pub type Behaviour = Strategy;
}

#[deprecated(since = "0.1.0", note = "moved to `luthier_object::managed_fields`")]
#[doc(hidden)]
pub mod managed_fields {
    pub use luthier_object::managed_fields::{Manager, Set, apply, apply_request, update};
}

#[deprecated(since = "0.1.0", note = "moved to `luthier_object::managed_fields`")]
#[doc(hidden)]
pub mod owners {
    pub use luthier_object::managed_fields::{Manager, Set, apply, apply_request, update};
}

#[deprecated(since = "0.1.0", note = "moved to `luthier_object::patch`")]
#[doc(hidden)]
pub mod patch {
    pub use luthier_object::patch::{Patch, json, merge, patched, strategic};
}

#[deprecated(since = "0.1.0", note = "moved to `luthier_object::schema`")]
#[doc(hidden)]
pub mod schema {
    pub use luthier_object::schema::{
        Builder, Field, ListKind, Name, Patch, Rules, Schema, Shape, Type, TypeId, decode,
        decode_at, fill,
    };
}

#[deprecated(since = "0.1.0", note = "moved to `luthier_object::status`")]
#[doc(hidden)]
pub mod status {
    pub use luthier_object::status::{
        BadValue, Cause, Details, FieldError, FieldErrorKind, Result, Status, aggregate, go_quote,
        qualified,
    };

    #[deprecated(since = "0.1.0", note = "renamed to `BadValue`")]
    pub type Shown = BadValue;
}

#[deprecated(since = "0.1.0", note = "moved to `luthier_object::tree`")]
#[doc(hidden)]
pub mod tree {
    pub use luthier_object::tree::{
        Kind, MAX_DEPTH, NodeId, SyntaxError, Tree, Value, Value as New, hash, quote,
    };

    #[deprecated(since = "0.1.0", note = "renamed to `NodeId`")]
    pub type At = NodeId;
}

#[deprecated(since = "0.1.0", note = "moved to `luthier_object::wire`")]
#[doc(hidden)]
pub mod wire {
    pub use luthier_object::wire::{
        any_to_protobuf, from_protobuf, from_yaml, is_protobuf, to_protobuf, to_yaml,
    };
}
