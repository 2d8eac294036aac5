use luthier_store::{KeyRange, RangeRequest, Result, Store};
use std::hash::{DefaultHasher, Hash, Hasher};

/// Returns a hash of a store's keys, values and revisions, to compare the outcomes of two runs.
/// Deleted and overwritten values are not included.
///
/// # Errors
/// Returns the error of [`Store::range`].
pub async fn digest(store: &dyn Store) -> Result<u64> {
    let all = store.range(RangeRequest::new(KeyRange::all())).await?;
    let mut hasher = DefaultHasher::new();
    for kv in &all.kvs {
        (&kv.key, &kv.value, kv.modified.0, kv.version).hash(&mut hasher);
    }
    all.revision.0.hash(&mut hasher);
    Ok(hasher.finish())
}
