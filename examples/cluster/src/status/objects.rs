//! The sections on nodes, workloads and pods. Lists are read in pages, and problems are counted by
//! reason, so that neither memory nor the screen fills up in a large cluster.

use super::screen::Section;
use crate::{Outcome, health::ask};
use k8s_openapi::{
    api::{
        apps::v1::{DaemonSet, Deployment, StatefulSet},
        batch::v1::Job,
        core::v1::{ContainerStatus, Node, Pod, PodStatus},
    },
    jiff::{SignedDuration, Timestamp},
    serde::de::DeserializeOwned,
};
use kube::{Api, Client, Resource, ResourceExt, api::ListParams};
use luthier::{
    env::Env,
    kube::rules::diagnosis::{NOT_READY, Severity, node_problems},
};
use std::{cmp::Reverse, collections::BTreeMap, fmt::Debug};

const PAGE_OBJECTS: u32 = 500;
/// The time after which a pod that is still starting, or still terminating, counts as failing.
const PATIENCE: SignedDuration = SignedDuration::from_mins(5);

pub(super) async fn nodes(env: &Env, client: &Client) -> Outcome<Section> {
    let mut problems = Problems::default();
    let mut notes = Problems::default();
    let mut total = 0;
    let mut cordoned = 0;
    for_each(env, client, |node: Node| {
        total += 1;
        let spec = node.spec.as_ref();
        cordoned += usize::from(spec.and_then(|spec| spec.unschedulable) == Some(true));
        for problem in node_problems(&node) {
            let list = match problem.severity {
                Severity::Note => &mut notes,
                Severity::Warning | Severity::Failure => &mut problems,
            };
            list.add(problem.name, &node.name_any(), &problem.message);
        }
    })
    .await?;

    let ready = total - problems.count(NOT_READY);
    let mut summary = format!("{ready} of {total} ready");
    if cordoned > 0 {
        summary += &format!(", {cordoned} cordoned");
    }
    let mut details = problems.lines();
    details.extend(notes.lines().iter().map(|line| format!("note: {line}")));
    Ok(Section { summary, details })
}

pub(super) async fn workloads(env: &Env, client: &Client) -> Outcome<Section> {
    let mut total = 0;
    // The number of ready pods, and the line.
    let mut failing = Vec::new();
    let mut add = |name: String, ready: Option<i32>, desired: Option<i32>| {
        total += 1;
        let [ready, desired] = [ready, desired].map(Option::unwrap_or_default);
        if ready < desired {
            failing.push((ready, format!("{name}: {ready} of {desired} pods ready")));
        }
    };

    for_each(env, client, |one: Deployment| {
        let name = title(&one);
        let desired = one.spec.and_then(|spec| spec.replicas);
        add(name, one.status.and_then(|s| s.ready_replicas), desired);
    })
    .await?;
    for_each(env, client, |one: StatefulSet| {
        let name = title(&one);
        let desired = one.spec.and_then(|spec| spec.replicas);
        add(name, one.status.and_then(|s| s.ready_replicas), desired);
    })
    .await?;
    for_each(env, client, |one: DaemonSet| {
        let status = one.status.as_ref();
        let desired = status.map(|s| s.desired_number_scheduled);
        add(title(&one), status.map(|s| s.number_ready), desired);
    })
    .await?;
    for_each(env, client, |job: Job| {
        total += 1;
        let name = title(&job);
        let mut conditions = job.status.and_then(|s| s.conditions).into_iter().flatten();
        if let Some(failed) = conditions.find(|c| c.type_ == "Failed" && c.status == "True") {
            let message = failed.message.or(failed.reason).unwrap_or_default();
            failing.push((0, format!("{name}: failed: {message}")));
        }
    })
    .await?;

    // A workload without any ready pod is down, and not only degraded.
    failing.sort_by_key(|(ready, _)| *ready > 0);
    Ok(Section {
        summary: format!("{} of {total} healthy", total - failing.len()),
        details: failing.into_iter().map(|(_, line)| line).collect(),
    })
}

pub(super) async fn pods(env: &Env, client: &Client) -> Outcome<Section> {
    let now = luthier::kube::time(env.wall()).0;
    let mut problems = Problems::default();
    let mut counts = BTreeMap::from([("ready", 0)]);
    for_each(env, client, |pod: Pod| {
        let state = match pod_state(&pod, now) {
            PodState::Fine(state) => state,
            PodState::Failing { reason, message } => {
                let name = format!("{}/{}", pod.namespace().unwrap_or_default(), pod.name_any());
                problems.add(reason, &name, &message);
                "failing"
            }
        };
        *counts.entry(state).or_default() += 1;
    })
    .await?;

    let order = ["ready", "failing", "starting", "terminating", "completed"];
    let part = |state: &&str| Some(format!("{} {state}", counts.get(state)?));
    Ok(Section {
        summary: Vec::from_iter(order.iter().filter_map(part)).join(", "),
        details: problems.lines(),
    })
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum PodState {
    /// The word for the summary.
    Fine(&'static str),
    Failing {
        reason: String,
        message: String,
    },
}

impl PodState {
    fn failing(reason: &str, message: Option<&String>) -> Self {
        Self::Failing {
            reason: reason.to_owned(),
            message: message.cloned().unwrap_or_default(),
        }
    }
}

pub(super) fn pod_state(pod: &Pod, now: Timestamp) -> PodState {
    let no_status = PodStatus::default();
    let status = pod.status.as_ref().unwrap_or(&no_status);
    let condition = |name: &str| status.conditions.iter().flatten().find(|c| c.type_ == name);
    let is_overdue = |since: Timestamp| now.duration_since(since) > PATIENCE;

    let phase = status.phase.as_deref();
    match &pod.metadata.deletion_timestamp {
        Some(due) if is_overdue(due.0) => return PodState::failing("Terminating", None),
        Some(_) => return PodState::Fine("terminating"),
        None if phase == Some("Succeeded") => return PodState::Fine("completed"),
        None => {}
    }
    let ready = condition("Ready");
    if ready.is_some_and(|ready| ready.status == "True") {
        return PodState::Fine("ready");
    }

    // The pod's own reason, such as Evicted, explains why its containers have ended.
    if let Some(reason) = &status.reason {
        return PodState::failing(reason, status.message.as_ref());
    }
    let containers = [&status.init_container_statuses, &status.container_statuses];
    if let Some(state) = containers
        .into_iter()
        .flatten()
        .flatten()
        .find_map(container_fault)
    {
        return state;
    }
    if phase == Some("Failed") {
        return PodState::failing("Failed", status.message.as_ref());
    }
    let scheduled = condition("PodScheduled");
    if let Some(scheduled) = scheduled.filter(|c| c.reason.as_deref() == Some("Unschedulable")) {
        return PodState::failing("Unschedulable", scheduled.message.as_ref());
    }

    let changed = ready.and_then(|ready| ready.last_transition_time.as_ref());
    let since = changed.or(pod.metadata.creation_timestamp.as_ref());
    if since.is_some_and(|since| is_overdue(since.0)) {
        return PodState::failing("NotReady", ready.and_then(|ready| ready.message.as_ref()));
    }
    PodState::Fine("starting")
}

fn container_fault(container: &ContainerStatus) -> Option<PodState> {
    let state = container.state.as_ref()?;
    if let Some(ended) = state.terminated.as_ref().filter(|t| t.exit_code != 0) {
        let message = format!(
            "container {} exited with {}",
            container.name, ended.exit_code
        );
        let reason = ended.reason.as_deref().unwrap_or("Error");
        return Some(PodState::failing(reason, Some(&message)));
    }

    let waiting = state.waiting.as_ref()?;
    match waiting.reason.as_deref()? {
        "ContainerCreating" | "PodInitializing" => None,
        reason => Some(PodState::failing(reason, waiting.message.as_ref())),
    }
}

/// For each reason, the number of objects that have it, and the first of them with its message.
#[derive(Debug, Default)]
struct Problems(BTreeMap<String, (usize, String)>);

impl Problems {
    fn add(&mut self, reason: String, object: &str, message: &str) {
        let example = || match message {
            "" => (0, object.to_owned()),
            message => (0, format!("{object}: {message}")),
        };
        self.0.entry(reason).or_insert_with(example).0 += 1;
    }

    fn count(&self, reason: &str) -> usize {
        self.0.get(reason).map_or(0, |(count, _)| *count)
    }

    /// Returns a line for each reason, the most frequent first.
    fn lines(self) -> Vec<String> {
        let mut all = Vec::from_iter(self.0);
        all.sort_by_key(|(_, (count, _))| Reverse(*count));
        let line = |(reason, (count, example))| match count {
            1 => format!("1 {reason}: {example}"),
            _ => format!("{count} {reason}, such as {example}"),
        };
        all.into_iter().map(line).collect()
    }
}

/// Names an object as in `deployment shop/web`.
pub(super) fn title<K: Resource<DynamicType = ()>>(object: &K) -> String {
    let kind = K::kind(&()).to_lowercase();
    format!(
        "{kind} {}/{}",
        object.namespace().unwrap_or_default(),
        object.name_any()
    )
}

/// Calls `visit` with each object of a kind, in all namespaces.
pub(super) async fn for_each<K>(env: &Env, client: &Client, mut visit: impl FnMut(K)) -> Outcome
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    let api = Api::<K>::all(client.clone());
    let mut params = ListParams::default().limit(PAGE_OBJECTS);
    loop {
        let page = ask(env, api.list(&params)).await?;
        page.items.into_iter().for_each(&mut visit);
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(());
        }
    }
}
