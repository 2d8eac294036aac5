//! The identifier of a pod.

use std::sync::Arc;

/// The unique ID of a pod. A pod that is deleted and recreated with the same name gets a new one.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PodUid(pub Arc<str>);
