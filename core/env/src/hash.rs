#![allow(
    clippy::disallowed_types,
    reason = "these aliases supply a fixed hasher"
)]

use std::hash::{BuildHasherDefault, DefaultHasher};

/// A `HashMap` with a fixed hasher, for deterministic runs.
///
/// Use it only where keys are trusted and iteration order is not observable.
pub type HashMap<K, V> = std::collections::HashMap<K, V, BuildHasherDefault<DefaultHasher>>;
/// A `HashSet` with a fixed hasher. The caveats of [`HashMap`] apply.
pub type HashSet<K> = std::collections::HashSet<K, BuildHasherDefault<DefaultHasher>>;
