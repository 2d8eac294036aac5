//! The sections on nodes, workloads, pods and claims. Lists are read in pages, and problems are
//! counted by reason, so that neither memory nor the screen fills up in a large cluster.

use super::{
    mounts::{FAILED_MOUNT, FailedMounts},
    screen::Section,
};
use crate::{Outcome, health::ask};
use k8s_openapi::{
    api::{
        apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet},
        batch::v1::Job,
        core::v1::{Node, PersistentVolumeClaim, Pod, ReplicationController},
    },
    serde::de::DeserializeOwned,
};
use kube::{Api, Client, Resource, ResourceExt, api::ListParams, client::Body};
use luthier_env::Env;
use luthier_kube::{
    key_of,
    rules::diagnosis::{Judged, NOT_READY, Severity, Standing, node_problems},
};
use std::{cmp::Reverse, collections::BTreeMap, fmt::Debug};

const PAGE_OBJECTS: u32 = 500;

pub(super) async fn nodes(env: &Env, client: &Client) -> Outcome<Section> {
    let mut problems = Problems::default();
    let mut notes = Problems::default();
    let mut held = Vec::new();
    let mut total = 0;
    let mut cordoned = 0;
    for_each(env, client, |node: Node| {
        total += 1;
        let spec = node.spec.as_ref();
        cordoned += usize::from(spec.and_then(|spec| spec.unschedulable) == Some(true));
        for problem in node_problems(&node) {
            // In several lines, because the screen would cut off the way to end the hold.
            if problem.name == "VolumesHeld" {
                let text = format!("{} {}: {}", problem.name, node.name_any(), problem.message);
                held.extend(crate::output::wrap(&text, super::screen::MAX_COLUMNS - 2));
                continue;
            }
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
    details.extend(held);
    details.extend(notes.lines().iter().map(|line| format!("note: {line}")));
    Ok(Section { summary, details })
}

pub(super) async fn workloads(env: &Env, client: &Client) -> Outcome<Section> {
    let mut all = Workloads::default();
    all.add::<Deployment>(env, client, |_| true).await?;
    all.add::<StatefulSet>(env, client, |_| true).await?;
    all.add::<DaemonSet>(env, client, |_| true).await?;
    all.add::<Job>(env, client, |_| true).await?;
    // A role that was written for the usual kinds may lack these two.
    if may_list::<ReplicaSet>(env, client).await? {
        all.add::<ReplicaSet>(env, client, is_without_deployment)
            .await?;
    }
    if may_list::<ReplicationController>(env, client).await? {
        all.add::<ReplicationController>(env, client, |_| true)
            .await?;
    }

    let details = [all.failing, all.degraded].concat();
    Ok(Section {
        summary: format!("{} of {} healthy", all.total - details.len(), all.total),
        details,
    })
}

/// The number of workloads, and a line for each that has a fault.
#[derive(Debug, Default)]
struct Workloads {
    total: usize,
    failing: Vec<String>,
    degraded: Vec<String>,
}

impl Workloads {
    async fn add<K>(&mut self, env: &Env, client: &Client, is_counted: fn(&K) -> bool) -> Outcome
    where
        K: Judged + Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
    {
        let now = luthier_kube::time(env.wall()).0;
        for_each(env, client, |workload: K| {
            if !is_counted(&workload) {
                return;
            }
            self.total += 1;
            let (lines, fault) = match workload.standing(now) {
                Standing::Failing(fault) => (&mut self.failing, fault),
                Standing::Degraded(fault) => (&mut self.degraded, fault),
                _ => return,
            };
            lines.push(format!("{}: {}", title(&workload), fault.message));
        })
        .await
    }
}

fn is_without_deployment(set: &ReplicaSet) -> bool {
    set.owner_references()
        .iter()
        .all(|owner| owner.kind != "Deployment")
}

pub(super) async fn pods(env: &Env, client: &Client) -> Outcome<Section> {
    let now = luthier_kube::time(env.wall()).0;
    let mut problems = Problems::default();
    let mut counts = BTreeMap::from([("ready", 0)]);
    // The pods are shown even if their events cannot be read.
    let mounts = FailedMounts::read(env, client).await.unwrap_or_default();
    for_each(env, client, |pod: Pod| {
        let state = match pod.standing(now) {
            Standing::Ready => "ready",
            Standing::Starting => "starting",
            Standing::Terminating => "terminating",
            Standing::Finished => "completed",
            Standing::Degraded(fault) | Standing::Failing(fault) => {
                let name = key_of(&pod).to_string();
                match mounts.cause_of(&pod) {
                    Some(cause) => problems.add(FAILED_MOUNT.to_owned(), &name, cause),
                    None => problems.add(fault.reason, &name, &fault.message),
                }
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

/// Returns `None` unless a claim that the user may list is failing.
pub(super) async fn claims(env: &Env, client: &Client) -> Outcome<Option<Section>> {
    if !may_list::<PersistentVolumeClaim>(env, client).await? {
        return Ok(None);
    }

    let now = luthier_kube::time(env.wall()).0;
    let mut problems = Problems::default();
    let mut failing = 0;
    for_each(env, client, |claim: PersistentVolumeClaim| {
        if let Standing::Failing(fault) = claim.standing(now) {
            failing += 1;
            problems.add(fault.reason, &key_of(&claim).to_string(), &fault.message);
        }
    })
    .await?;

    Ok((failing > 0).then(|| Section {
        summary: format!("{failing} failing"),
        details: problems.lines(),
    }))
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
pub(super) async fn for_each<K>(env: &Env, client: &Client, visit: impl FnMut(K)) -> Outcome
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    for_each_listed(env, client, ListParams::default(), visit).await
}

/// As [`for_each`], for the objects that `params` select.
pub(super) async fn for_each_listed<K>(
    env: &Env,
    client: &Client,
    params: ListParams,
    mut visit: impl FnMut(K),
) -> Outcome
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    let api = Api::<K>::all(client.clone());
    let mut params = params.limit(PAGE_OBJECTS);
    loop {
        let page = ask(env, api.list(&params)).await?;
        page.items.into_iter().for_each(&mut visit);
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(());
        }
    }
}

/// Returns whether the API serves a kind, and the user may list it.
pub(super) async fn may_list<K: Resource<DynamicType = ()>>(
    env: &Env,
    client: &Client,
) -> Outcome<bool> {
    let path = format!("{}?limit=1", K::url_path(&(), None));
    let request = http::Request::get(path).body(Body::empty())?;
    let response = ask(env, client.send(request)).await?;
    Ok(!matches!(response.status().as_u16(), 403 | 404))
}
