//! The state of the node that its loops publish to admission, the Node's status and the metrics.

use super::counters::Counters;
use crate::{
    settings::thresholds::Pressure,
    spec::{is_critical, rejection::Rejection},
};
use k8s_openapi::api::core::v1::{ContainerImage, Pod, Taint};
use luthier_core::MetricRecorder;
use luthier_env::{MonotonicTime, lock};
use luthier_kube::rules::{QosClass, qos_class, tolerates};
use luthier_runtime::RuntimeStatus;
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
    pub(crate) counters: Counters,
    /// Disabled on a simulated node.
    pub(crate) metrics: MetricRecorder,
    /// Notified, for one waiter, when the Node's status needs to be written.
    pub(crate) changed: Notify,
    /// Notified, for all waiters, when it has been written.
    pub(crate) written: Notify,
}

impl NodeState {
    pub(crate) fn new(metrics: MetricRecorder) -> Self {
        Self {
            metrics,
            ..Self::default()
        }
    }

    /// Rejects a new pod if the node is shutting down or under pressure.
    pub(crate) fn admit(&self, pod: &Pod) -> Result<(), Rejection> {
        admit(&self.pressure(), pod)?;
        if self.is_shutting_down() {
            Err(Rejection {
                reason: "NodeShutdown".to_owned(),
                message: "Pod was rejected as the node is shutting down.".to_owned(),
            })
        } else {
            Ok(())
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

pub(crate) const EVICTED: &str = "Evicted";

/// Rejects a new pod that the node's conditions leave no room for.
pub(crate) fn admit(conditions: &BTreeSet<Pressure>, pod: &Pod) -> Result<(), Rejection> {
    let tolerates_memory_pressure = || {
        let taint = Taint {
            key: "node.kubernetes.io/memory-pressure".to_owned(),
            effect: "NoSchedule".to_owned(),
            ..Taint::default()
        };
        let mut tolerations = pod.spec.iter().flat_map(|s| s.tolerations.iter().flatten());
        qos_class(pod) != QosClass::BestEffort || tolerations.any(|t| tolerates(t, &taint))
    };
    let tolerated = |c: &Pressure| *c == Pressure::Memory && tolerates_memory_pressure();
    if conditions.iter().all(tolerated) || is_critical(pod) {
        return Ok(());
    }
    let types: Vec<_> = conditions.iter().map(|c| c.condition_type()).collect();
    Err(Rejection {
        reason: EVICTED.to_owned(),
        message: format!("The node had condition: [{}]. ", types.join(" ")),
    })
}

/// The history of the node's images since the agent started.
#[derive(Debug, Default)]
pub(crate) struct ImageRecords {
    /// By the index of the image service, and the image's ID.
    pub(crate) seen: BTreeMap<(usize, String), Record>,
    /// The number of removed images by reason: `age` or `space`.
    pub(crate) removed: BTreeMap<&'static str, u64>,
}

/// The times of one image. The smallest record is removed first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Record {
    pub(crate) last_used: Option<MonotonicTime>,
    pub(crate) first_seen: MonotonicTime,
}

/// The last known state of the runtime.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RuntimeHealth {
    /// The last status in which the runtime was ready.
    pub(crate) status: RuntimeStatus,
    /// The reason why it is not ready now.
    pub(crate) fault: Option<String>,
    pub(crate) images: Option<Vec<ContainerImage>>,
}

pub(crate) const NOT_READY_MESSAGE: &str = "node is shutting down";
