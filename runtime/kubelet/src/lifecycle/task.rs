//! The child tasks of a pod's worker.

use super::probe_schedule::ProbeType;
use luthier_runtime::ContainerId;
use std::borrow::Cow;

/// A slow operation of one pod. At most one of each runs, and its end triggers a sync.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Task {
    /// Reads the Node before a pod is rejected because of it.
    ReadNode,
    /// Reads the RuntimeClass, and sets up devices, sandbox, network, volumes and containers.
    SetUp,
    /// Applies allocated resources to the sandbox and containers. It never runs beside `SetUp`.
    Resize,
    PostStart,
    /// Runs a probe, and reports each change of its result.
    Probe(ContainerId, ProbeType),
    /// Keeps mounted files up to date.
    RefreshFiles,
    /// Lets added plugins refresh their volumes.
    RefreshVolumes,
    /// Measures disk usage until a limit is exceeded.
    MeasureStorage,
    /// Writes the status, and waits until the cache has the write.
    WriteStatus,
    /// Runs the preStop hook of a container, or sends its stop signal.
    Stop(ContainerId),
    RetireCheckpoint,
    /// Releases network, mounts, devices and sandbox once no container runs.
    TearDown,
    /// Frees the storage of an evicted pod.
    Reclaim,
    /// Deletes the pod from the API.
    Delete,
    /// Removes what is left of a pod that is not in its source.
    Remove,
}

impl Task {
    /// The tasks that are cancelled when the pod begins to end.
    pub(crate) const OF_LIVE_POD: [Self; 6] = [
        Self::SetUp,
        Self::PostStart,
        Self::RefreshFiles,
        Self::Resize,
        Self::MeasureStorage,
        Self::RefreshVolumes,
    ];

    /// Returns the name that the task has in the control loop and in logs.
    pub(crate) fn name(&self) -> Cow<'static, str> {
        match self {
            Self::ReadNode => "node".into(),
            Self::SetUp => "work".into(),
            Self::Resize => "resize".into(),
            Self::PostStart => "post-start".into(),
            Self::Probe(id, probe_type) => format!("probe {probe_type} {id}").into(),
            Self::RefreshFiles => "refresh".into(),
            Self::RefreshVolumes => "volumes".into(),
            Self::MeasureStorage => "storage".into(),
            Self::WriteStatus => "status".into(),
            Self::Stop(id) => format!("stop {id}").into(),
            Self::RetireCheckpoint => "checkpoint".into(),
            Self::TearDown => "sandbox".into(),
            Self::Reclaim => "reclaim".into(),
            Self::Delete => "delete".into(),
            Self::Remove => "remove".into(),
        }
    }
}
