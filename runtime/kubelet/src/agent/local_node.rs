//! The agent's own Node.

use k8s_openapi::api::core::v1::Node;
use luthier_env::lock;
use luthier_kube::{ObjectKey, Objects};
use std::sync::{Arc, Mutex};

/// The name of the agent's Node, and the object as it is last known.
#[derive(Clone)]
pub(crate) struct LocalNode {
    pub(crate) name: String,
    watched: Objects<Node>,
    last_read: Arc<Mutex<Arc<Node>>>,
}

impl LocalNode {
    pub(crate) fn new(name: String, watched: Objects<Node>) -> Self {
        Self {
            name,
            watched,
            last_read: Arc::default(),
        }
    }

    /// Returns the watched Node, or the one that was last read while the watch lacks it.
    pub(crate) fn get(&self) -> Arc<Node> {
        self.watched().unwrap_or_else(|| self.last_read())
    }

    /// Returns the Node as the watch last reported it.
    pub(crate) fn watched(&self) -> Option<Arc<Node>> {
        self.watched.get(&ObjectKey::new("", &*self.name))
    }

    /// Returns the cache that has the Node, and may have others.
    pub(crate) fn cache(&self) -> Objects<Node> {
        self.watched.clone()
    }

    /// Returns the Node as last read from the API.
    pub(crate) fn last_read(&self) -> Arc<Node> {
        lock(&self.last_read).clone()
    }

    pub(crate) fn set_last_read(&self, node: Arc<Node>) {
        *lock(&self.last_read) = node;
    }
}
