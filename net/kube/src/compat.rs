//! Deprecated aliases that keep the former names of renamed items compiling.

#[deprecated(since = "0.1.0", note = "renamed to `SyncKey`")]
#[doc(hidden)]
pub use crate::SyncKey as Feed;

#[cfg(test)]
#[allow(deprecated)]
mod tests {
    #[test]
    fn old_paths_name_the_renamed_items() {
        assert_eq!(crate::Feed, crate::SyncKey);
    }
}
