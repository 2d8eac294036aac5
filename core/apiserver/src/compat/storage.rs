//! The old paths of the cache and of encryption.

#[deprecated(
    since = "0.1.0",
    note = "internal; read objects with `ApiServer::client` or `extend::Context::find`"
)]
#[doc(hidden)]
pub mod cache {
    pub use crate::storage::{
        Cache, Change, Collection, Lagged, Object, Scope, View, Watcher, cache::check_selectable,
        encode,
    };
}

#[deprecated(since = "0.1.0", note = "renamed to `encryption`")]
#[doc(hidden)]
pub mod sealing {
    #[deprecated(since = "0.1.0", note = "renamed to `encryption::Encryptor`")]
    pub type Sealer = crate::storage::encryption::Encryptor;
}
