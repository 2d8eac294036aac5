//! Object keys and accessors for object metadata.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{OwnerReference, Time};
use kube::Resource;
use luthier_env::WallTime;
use std::{
    fmt,
    hash::{DefaultHasher, Hash, Hasher},
};

/// The namespace and name of an object.
///
/// ```
/// use luthier_kube::ObjectKey;
///
/// assert_eq!(ObjectKey::new("default", "web").to_string(), "default/web");
/// assert_eq!(ObjectKey::new("", "node-1").to_string(), "node-1");
/// assert_eq!(format!("{:?}", ObjectKey::new("default", "web")), r#""default/web""#);
/// ```
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectKey {
    /// The object's namespace. Empty for cluster-scoped kinds.
    pub namespace: String,
    /// The object's name.
    pub name: String,
}

impl ObjectKey {
    /// Creates a key from a namespace and a name.
    pub fn new(namespace: impl Into<String>, name: impl Into<String>) -> Self {
        Self {
            namespace: namespace.into(),
            name: name.into(),
        }
    }
}

impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.namespace.is_empty() {
            write!(f, "{}/", self.namespace)?;
        }
        f.write_str(&self.name)
    }
}

/// Quotes `namespace/name`, so that one search finds an object in spans, logs and health checks.
impl fmt::Debug for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("\"")?;
        if !self.namespace.is_empty() {
            write!(f, "{}/", self.namespace.escape_debug())?;
        }
        write!(f, "{}\"", self.name.escape_debug())
    }
}

/// Returns the key of an object.
pub fn key_of(object: &impl Resource) -> ObjectKey {
    let meta = object.meta();
    ObjectKey {
        namespace: meta.namespace.clone().unwrap_or_default(),
        name: meta.name.clone().unwrap_or_default(),
    }
}

/// Returns the object's `resourceVersion` as a number, or 0 if it is missing or not numeric.
pub fn version_of(object: &impl Resource) -> u64 {
    object
        .meta()
        .resource_version
        .as_deref()
        .and_then(|v| v.parse().ok())
        .unwrap_or(0)
}

/// Returns the object's controller owner reference, if any.
pub fn controller_of(object: &impl Resource) -> Option<&OwnerReference> {
    object
        .meta()
        .owner_references
        .iter()
        .flatten()
        .find(|o| o.controller == Some(true))
}

/// Returns a controller owner reference to `parent`, with `blockOwnerDeletion` set.
pub fn owned_by<K: Resource<DynamicType = ()>>(parent: &K) -> OwnerReference {
    OwnerReference {
        api_version: K::api_version(&()).into_owned(),
        kind: K::kind(&()).into_owned(),
        name: parent.meta().name.clone().unwrap_or_default(),
        uid: parent.meta().uid.clone().unwrap_or_default(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

/// Converts a wall-clock time to an API `Time`. Fractional seconds are kept until it is serialized.
pub fn time(wall: WallTime) -> Time {
    Time(Timestamp::from_nanosecond(i128::from(wall.0)).unwrap_or(Timestamp::MAX))
}

/// Returns a hash that stands for a key where a collision does no harm. Each run gets the same.
pub(crate) fn hash_of(key: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}
