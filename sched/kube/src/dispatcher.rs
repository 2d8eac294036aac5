//! Combines several profiles into one scheduler, and contains their panics.

use crate::Profiles;
use luthier_cel::allowance;
use luthier_env::lock;
use luthier_sched::{
    Decision, Event, Explanation, ExtenderResponse, NodeId, PluginActivity, PodInfo, PodUid,
    Rejection, Scheduler, Snapshot, Ticket,
};
use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex, MutexGuard},
};

/// The cost of all device selectors in one decision. Other pods wait meanwhile.
const MAX_SELECTOR_COST: u64 = 10_000_000;

/// A scheduler that delegates each pod to the scheduler of its profile. A scheduler that panics is
/// replaced, and [`take_fault`](Self::take_fault) returns the panic.
#[derive(Debug)]
pub(crate) struct Dispatcher {
    profiles: Profiles,
    schedulers: Vec<Box<dyn Scheduler>>,
    /// The profile index of each pod, unless it is 0. The first profile also accounts for the pods
    /// of other schedulers.
    assigned: BTreeMap<PodUid, usize>,
    /// The pod of the last decision, to which an extender response refers.
    last: Option<Arc<PodInfo>>,
    /// Whether extenders are skipped, so that every candidate is accepted.
    offline: bool,
    fault: Option<String>,
    selector_cost: u64,
    progress: Progress,
}

/// The current activity of a [`Dispatcher`], shared with the thread that detects hangs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress(Arc<Mutex<ProgressState>>);

#[derive(Debug, Default)]
struct ProgressState {
    steps: u64,
    pod: Option<PodUid>,
    /// Indexed by profile.
    activities: Vec<PluginActivity>,
}

impl Progress {
    /// Records the start of a step, and the pod that it is for.
    pub(crate) fn step(&self, pod: Option<&PodUid>) {
        let mut state = self.lock();
        state.steps += 1;
        state.pod = pod.cloned();
    }

    pub(crate) fn steps(&self) -> u64 {
        self.lock().steps
    }

    pub(crate) fn pod(&self) -> Option<PodUid> {
        self.lock().pod.clone()
    }

    /// Names the plugin or scheduler that is running, for the start of an error message.
    pub(crate) fn running_plugin(&self) -> String {
        let plugin = self
            .lock()
            .activities
            .iter()
            .find_map(PluginActivity::plugin);
        plugin.map_or("the scheduler".into(), |name| format!("plugin \"{name}\""))
    }

    fn lock(&self) -> MutexGuard<'_, ProgressState> {
        lock(&self.0)
    }
}

impl Dispatcher {
    pub(crate) fn new(profiles: &Profiles) -> Self {
        let schedulers: Vec<_> = profiles.each.iter().map(|p| (p.make)()).collect();
        let progress = Progress::default();
        progress.lock().activities = schedulers.iter().map(|s| s.activity()).collect();
        Self {
            profiles: profiles.clone(),
            schedulers,
            assigned: BTreeMap::new(),
            last: None,
            offline: false,
            fault: None,
            selector_cost: 0,
            progress,
        }
    }

    /// Creates a dispatcher that calls no extender.
    pub(crate) fn offline(profiles: &Profiles) -> Self {
        Self {
            offline: true,
            ..Self::new(profiles)
        }
    }

    pub(crate) fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Records a pod's `schedulerName`, and returns whether a profile has that name.
    pub(crate) fn assign(&mut self, pod: &PodUid, name: &str) -> bool {
        let profile = self.profiles.find(name);
        if let Some(profile @ 1..) = profile {
            self.assigned.insert(pod.clone(), profile);
        }
        profile.is_some()
    }

    pub(crate) fn forget(&mut self, pod: &PodUid) {
        self.assigned.remove(pod);
    }

    pub(crate) fn profile_name(&self, pod: &PodUid) -> &str {
        &self.profiles.each[self.profile(pod)].name
    }

    /// Returns the panic of the latest call, if it had one. A panic never outlives the next call,
    /// so it cannot be blamed on another pod.
    pub(crate) fn take_fault(&mut self) -> Option<String> {
        self.fault.take()
    }

    /// Returns the cost of device selectors since the last call.
    pub(crate) fn take_selector_cost(&mut self) -> u64 {
        std::mem::take(&mut self.selector_cost)
    }

    fn profile(&self, pod: &PodUid) -> usize {
        self.assigned.get(pod).copied().unwrap_or(0)
    }

    fn catch<T>(&self, result: std::thread::Result<T>) -> Result<T, String> {
        result.map_err(|panic| {
            let message = luthier_core::panic_message(&*panic);
            let fault = format!("{} panicked: {message}", self.progress.running_plugin());
            tracing::error!("{fault}");
            fault
        })
    }

    fn call<T>(
        &mut self,
        pod: &PodUid,
        call: impl FnOnce(&mut dyn Scheduler) -> T,
    ) -> Result<T, String> {
        self.fault = None;
        let profile = self.profile(pod);
        let result = catch_unwind(AssertUnwindSafe(|| call(&mut *self.schedulers[profile])));
        self.catch(result).inspect_err(|fault| {
            self.fault = Some(fault.clone());
            // The scheduler's caches may be inconsistent after a panic.
            self.schedulers[profile] = (self.profiles.each[profile].make)();
            self.progress.lock().activities[profile] = self.schedulers[profile].activity();
        })
    }

    /// Calls a scheduler within the budget for selectors. Beyond it they fail, so the result would
    /// not be reliable.
    fn call_bounded<T>(
        &mut self,
        pod: &PodUid,
        call: impl FnOnce(&mut dyn Scheduler) -> T,
    ) -> Result<T, String> {
        let mut remaining = MAX_SELECTOR_COST;
        let result = allowance::within(&mut remaining, || self.call(pod, call))?;
        self.selector_cost += MAX_SELECTOR_COST - remaining;
        if remaining == 0 {
            return Err(format!(
                "the device selectors cost more than {MAX_SELECTOR_COST} in one attempt; \
                 use fewer or simpler expressions"
            ));
        }
        Ok(result)
    }

    fn decide(
        &mut self,
        pod: &Arc<PodInfo>,
        cluster: &Snapshot,
        call: impl FnOnce(&mut dyn Scheduler) -> Decision,
    ) -> Decision {
        self.progress.step(Some(&pod.uid));
        self.last = Some(pod.clone());
        match self.call_bounded(&pod.uid, call) {
            Ok(Decision::Ask { ticket, candidates }) if self.offline => {
                let all = candidates.into_iter().map(|node| (node, 0)).collect();
                self.resume(ticket, ExtenderResponse::Nodes(all), cluster)
            }
            Ok(Decision::AskToPreempt { ticket, rooms }) if self.offline => {
                self.resume(ticket, ExtenderResponse::Rooms(rooms), cluster)
            }
            Ok(decision) => decision,
            Err(fault) => {
                let mut rejection = Rejection::of(cluster.nodes().len());
                // Any event retries a pod after a panic; costly selectors wait for one about devices.
                let plugin = if self.fault.is_some() { FAULT } else { DEVICES };
                rejection.refuse_pod(plugin, fault);
                Decision::Wait(rejection)
            }
        }
    }
}

/// The plugin name reported for a rejection that a panic caused.
const FAULT: &str = "SchedulerError";
/// The plugin name reported for a rejection that the cost of selectors caused.
pub(crate) const DEVICES: &str = "DynamicResources";

impl Scheduler for Dispatcher {
    fn schedule(&mut self, pods: &[Arc<PodInfo>], cluster: &Snapshot) -> Decision {
        self.decide(&pods[0], cluster, |s| s.schedule(pods, cluster))
    }

    fn resume(&mut self, ticket: Ticket, answer: ExtenderResponse, cluster: &Snapshot) -> Decision {
        match self.last.take() {
            Some(pod) => self.decide(&pod, cluster, |s| s.resume(ticket, answer, cluster)),
            None => Decision::Wait(Rejection::default()),
        }
    }

    fn reserve(&mut self, pod: &Arc<PodInfo>, node: NodeId, cluster: &mut Snapshot) {
        self.progress.step(Some(&pod.uid));
        let failed = self
            .call(&pod.uid, |s| s.reserve(pod, node, cluster))
            .is_err();
        if failed && !cluster.pods(node).iter().any(|p| p.uid == pod.uid) {
            cluster.place(pod, node);
        }
    }

    fn release(&mut self, pod: &PodUid, node: NodeId, cluster: &mut Snapshot) {
        if self.call(pod, |s| s.release(pod, node, cluster)).is_err() {
            cluster.remove_pod(pod, node);
        }
    }

    fn may_help(&self, pod: &PodInfo, rejection: &Rejection, event: &Event) -> bool {
        self.progress.step(Some(&pod.uid));
        let scheduler = &self.schedulers[self.profile(&pod.uid)];
        let hint = catch_unwind(AssertUnwindSafe(|| {
            scheduler.may_help(pod, rejection, event)
        }));
        self.catch(hint).unwrap_or(true)
    }

    fn describe(&mut self, pod: &PodInfo, rejection: &Rejection, cluster: &Snapshot) -> String {
        let text = self.call_bounded(&pod.uid, |s| s.describe(pod, rejection, cluster));
        text.unwrap_or_else(|_| rejection.to_string())
    }

    fn explain(&mut self, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Explanation {
        self.call_bounded(&pod.uid, |s| s.explain(pod, cluster))
            .unwrap_or_else(|fault| {
                let mut explanation = Explanation::default();
                explanation.pod = Some((FAULT, fault));
                explanation
            })
    }
}
