//! The state of the node that its loops publish to admission, the Node's status and the metrics.

use crate::{
    admission::Rejection,
    eviction::{self, Pressure},
    image_gc::ImageRecords,
    locks::lock,
    node::RuntimeHealth,
};
use k8s_openapi::api::core::v1::Pod;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
};
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(crate) struct NodeState {
    pressure: Mutex<BTreeSet<Pressure>>,
    shutting_down: Mutex<bool>,
    runtime: Mutex<RuntimeHealth>,
    pub(crate) images: Mutex<ImageRecords>,
    /// The number of evictions by signal.
    pub(crate) evictions: Mutex<BTreeMap<&'static str, u64>>,
    /// Notified, for one waiter, when the Node's status needs to be written.
    pub(crate) changed: Notify,
    /// Notified, for all waiters, when it has been written.
    pub(crate) written: Notify,
}

impl NodeState {
    /// Rejects a new pod if the node is shutting down or under pressure.
    pub(crate) fn admit(&self, pod: &Pod) -> Result<(), Rejection> {
        eviction::admit(&self.pressure(), pod)?;
        match self.is_shutting_down() {
            false => Ok(()),
            true => Err(Rejection {
                reason: "NodeShutdown".to_owned(),
                message: "Pod was rejected as the node is shutting down.".to_owned(),
            }),
        }
    }

    pub(crate) fn pressure(&self) -> BTreeSet<Pressure> {
        lock(&self.pressure).clone()
    }

    pub(crate) fn set_pressure(&self, conditions: BTreeSet<Pressure>) {
        self.publish(&self.pressure, conditions);
    }

    pub(crate) fn is_shutting_down(&self) -> bool {
        *lock(&self.shutting_down)
    }

    pub(crate) fn set_shutting_down(&self, shutting_down: bool) {
        self.publish(&self.shutting_down, shutting_down);
    }

    pub(crate) fn runtime(&self) -> RuntimeHealth {
        lock(&self.runtime).clone()
    }

    pub(crate) fn set_runtime(&self, health: RuntimeHealth) {
        self.publish(&self.runtime, health);
    }

    /// Returns why a runtime that sets up pod networks itself cannot do so.
    pub(crate) fn network_not_ready(&self) -> Option<String> {
        lock(&self.runtime).status.network_not_ready.clone()
    }

    fn publish<T: PartialEq>(&self, field: &Mutex<T>, value: T) {
        let mut field = lock(field);
        if *field != value {
            *field = value;
            self.changed.notify_one();
        }
    }
}
