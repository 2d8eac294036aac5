//! The names of resources and objects, in the cache and in the store.

use luthier_object::kinds::Kind;

/// The key prefix of all objects in the store.
pub(super) const ROOT: &str = "/registry/";

/// Returns the version-independent name of a resource in the cache: `GROUP/PLURAL`.
pub fn resource_of(kind: &Kind) -> String {
    match (&*kind.group, &*kind.plural) {
        // Both groups share one set of stored Events.
        ("events.k8s.io", "events") => "/events".into(),
        (group, plural) => [group, "/", plural].concat(),
    }
}

/// Returns an object's key within its resource: `NAMESPACE/NAME` or `NAME`.
pub fn key_of(namespace: &str, name: &str) -> String {
    match namespace {
        "" => name.to_owned(),
        ns => [ns, "/", name].concat(),
    }
}

/// Returns an object's key in the store.
pub fn store_key(resource: &str, key: &str) -> String {
    let core = if resource.starts_with('/') {
        "core"
    } else {
        ""
    };
    [ROOT, core, resource, "/", key].concat()
}

/// Returns the resource and the key of which [`store_key`] made `stored`.
pub(super) fn split(stored: &[u8]) -> Option<(&str, &str)> {
    let path = str::from_utf8(stored).ok()?.strip_prefix(ROOT)?;
    let core = path
        .strip_prefix("core")
        .filter(|rest| rest.starts_with('/'));
    let path = core.unwrap_or(path);
    let (end, _) = path.match_indices('/').nth(1)?;
    Some((&path[..end], &path[end + 1..]))
}
