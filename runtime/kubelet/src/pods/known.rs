use super::{admit::Admission, resize::Resize};
pub(super) use crate::locks::lock;
use crate::{
    actions::{Memory, Waiting},
    agent::Agent,
    fetch::Fetched,
    probe::{Asking, Question},
};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use luthier_env::{Check, Impact, Mono};
use luthier_runtime::ContainerId;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};
use tokio::sync::Notify;

/// What is remembered of a pod between two looks. An agent that was restarted begins without it, and nothing is lost but
/// back-offs of images and what probes were about to say.
#[derive(Debug, Default)]
pub(super) struct Known {
    /// As the API last had it.
    pub(super) pod: Option<Arc<Pod>>,
    pub(super) admission: Admission,
    /// The generation whose spec this agent admitted.
    pub(super) admitted_generation: Option<i64>,
    /// Why this agent fails the pod: a rejection or an eviction.
    pub(super) verdict: Option<Waiting>,
    pub(super) resize: Resize,
    pub(super) memory: Memory,
    /// By container, how many of the runtime's notices became events.
    pub(super) notices: BTreeMap<ContainerId, usize>,
    /// The health checks that the pod is failing, by name.
    failing: BTreeMap<&'static str, Check>,
    /// Those of its last sandbox that had a network. They stay in the status after its end.
    pub(super) addresses: Option<Vec<IpAddr>>,
    /// When everything must have ended, for a pod that goes.
    pub(super) deadline: Option<Mono>,
    /// Containers that were told to end, and by when.
    pub(super) stopping: BTreeMap<ContainerId, Mono>,
    /// By container name, the attempt whose postStart hook has not succeeded.
    pub(super) post_start_pending: BTreeMap<String, u32>,
    pub(super) asking: BTreeMap<(ContainerId, Question), Asking>,
    /// What ended containers said.
    pub(super) messages: BTreeMap<ContainerId, String>,
    /// Containers whose back-off was told as an event.
    pub(super) told: BTreeSet<ContainerId>,
    /// The status that was last written.
    pub(super) sent: Option<PodStatus>,
    /// Since when the API has an older status.
    pub(super) stale: Option<Mono>,
    /// The objects from which containers last got their environment.
    pub(super) environment: Option<Arc<Fetched>>,
    /// Whether this agent has set up all volumes.
    pub(super) mounted: bool,
    /// `None` until this agent has written the files of the volumes.
    pub(super) refreshed: Option<Refreshed>,
    /// Notified when mounted files may be out of date.
    pub(super) files_changed: Arc<Notify>,
    /// Whether the event that refuses the pod was sent.
    pub(super) refused: bool,
    /// Sandbox, network or volumes failed: not again before this, and how long was waited.
    pub(super) trouble: Option<(Mono, Duration)>,
    /// Nothing of it is left on disk.
    pub(super) clean: bool,
}

/// The inputs of the last update of a pod's volumes.
#[derive(Debug)]
pub(super) struct Refreshed {
    pub(super) fetched: Arc<Fetched>,
    pub(super) generation: Option<i64>,
    pub(super) labels: Option<BTreeMap<String, String>>,
    pub(super) annotations: Option<BTreeMap<String, String>>,
}

impl Known {
    /// Records the outcome of an activity. One that keeps failing is logged, and fails the node's
    /// advisory health check `name`.
    pub(super) fn record(&mut self, agent: &Agent, name: &'static str, failure: Option<&str>) {
        let Some(cause) = failure else {
            return self.failing.remove(name).iter().for_each(Check::passed);
        };
        let check = self.failing.entry(name).or_insert_with(|| {
            let subject = self.pod.as_deref().map(crate::actions::described);
            agent
                .env
                .check(name, subject.unwrap_or_default(), Impact::Advisory)
        });
        check.failed(cause);
    }

    /// Withdraws the failures of activities that end with the pod.
    pub(super) fn withdraw_failures(&mut self) {
        self.failing
            .retain(|name, _| ["pod-status", "pod-teardown"].contains(name));
    }

    /// Notes a failure that concerns the whole pod: 1 s, doubled up to 30 s.
    pub(super) fn failed(&mut self, now: Mono) {
        let wait = self.trouble.map_or(Duration::from_secs(1), |(_, w)| {
            (w * 2).min(Duration::from_secs(30))
        });
        self.trouble = Some((now + wait, wait));
    }
}
