//! Reads the daemon's sandboxes and containers into the cache.

use crate::{
    api::{
        self, one,
        record::{self, ContainerRecord, POD_UID_LABEL, SandboxRecord},
    },
    cache::{Container, Pod, Sandbox},
    client::found,
    node::Node,
};
use futures::{StreamExt, future::try_join, stream};
use luthier_env::WallTime;
use luthier_runtime::{
    ContainerId, ContainerStatus, ContainerUser, Exit, Result, SandboxId, SandboxNetwork,
    SandboxStatus, State,
};
use serde_json::Value;
use std::{collections::BTreeSet, path::PathBuf};

const MAX_CONCURRENT_REFRESHES: usize = 8;
const KILLED_EXIT_CODE: i32 = 137;
const UNKNOWN_REASON: &str = "ContainerStatusUnknown";

impl Node {
    /// Lists everything, and refreshes the pods that differ from the cache.
    pub(crate) async fn relist(&self) -> Result<()> {
        let (sandboxes, containers) = self.list(None).await?;
        let changed = self.changed_pods(&sandboxes, &containers);
        let refreshes =
            stream::iter(changed).map(|uid: String| async move { self.refresh(&uid).await });
        let results: Vec<_> = refreshes
            .buffer_unordered(MAX_CONCURRENT_REFRESHES)
            .collect()
            .await;
        results.into_iter().collect()
    }

    fn changed_pods(
        &self,
        sandboxes: &[api::Sandbox],
        containers: &[api::Container],
    ) -> BTreeSet<String> {
        let sandboxes = sandboxes.iter().map(|s| (&s.labels, &s.id, s.state));
        let all = sandboxes.chain(containers.iter().map(|c| (&c.labels, &c.id, c.state)));
        let listed =
            all.filter_map(|(labels, id, state)| Some((labels.get(POD_UID_LABEL)?, id, state)));
        let pods = self.cache.pods();
        let mut cached = BTreeSet::new();
        for pod in &pods {
            cached.extend(
                pod.sandboxes
                    .iter()
                    .map(|s| (&pod.uid, &s.status.id.0, s.reported)),
            );
            cached.extend(
                pod.containers
                    .iter()
                    .map(|c| (&pod.uid, &c.status.id.0, c.reported)),
            );
        }
        let changed = &BTreeSet::from_iter(listed) ^ &cached;
        changed.into_iter().map(|(uid, ..)| uid.clone()).collect()
    }

    /// Brings one pod up to date. Only objects whose state has changed are inspected.
    pub(crate) async fn refresh(&self, uid: &str) -> Result<()> {
        let _turn = self.refreshes.acquire(uid).await;
        let known = self.cache.pod(uid);
        let (sandboxes, containers) = self.list(Some(uid)).await?;
        let mut pod = Pod {
            uid: uid.to_owned(),
            generation: known.generation,
            ..Pod::default()
        };
        for listed in sandboxes {
            let state = listed.state;
            let sandbox = match known.sandbox(&listed.id) {
                Some(sandbox) => Some(sandbox.clone()),
                None => found(self.inspect_sandbox(listed).await)?,
            };
            if let Some(mut sandbox) = sandbox {
                sandbox.reported = state;
                sandbox.status.ready &= state == api::SANDBOX_READY;
                pod.sandboxes.push(sandbox);
            }
        }
        for listed in containers {
            let state = listed.state;
            let cached = known.container(&listed.id).cloned();
            let mut container = cached.unwrap_or_else(|| created_container(listed));
            if container.reported != state && found(self.advance(&mut container).await)?.is_none() {
                continue;
            }
            let status = &mut container.status;
            let is_stranded = pod
                .sandbox(&status.sandbox.0)
                .is_some_and(|s| !s.status.ready);
            if status.state == State::Created && is_stranded {
                status.state = never_started(self.env.wall());
            }
            pod.containers.push(container);
        }
        pod.sandboxes.sort_by_key(|s| s.status.attempt);
        pod.containers
            .sort_by_key(|c| (c.status.created, c.status.id.clone()));
        if pod != *known {
            self.cache.replace(pod);
        }
        Ok(())
    }

    /// Marks a container as exited unless it has started. CRI cannot stop such a container.
    pub(crate) async fn abandon(&self, uid: &str, id: &ContainerId) {
        let _turn = self.refreshes.acquire(uid).await;
        let mut pod = Pod::clone(&self.cache.pod(uid));
        let mut all = pod.containers.iter_mut().map(|c| &mut c.status);
        if let Some(status) = all.find(|c| c.id == *id && c.state == State::Created) {
            status.state = never_started(self.env.wall());
            self.cache.replace(pod);
        }
    }

    async fn list(&self, uid: Option<&str>) -> Result<(Vec<api::Sandbox>, Vec<api::Container>)> {
        let call = |method| self.client.runtime(method, uid.unwrap_or("of all pods"));
        let labels = self.selector(uid);
        let sandboxes = call("ListPodSandbox").send(one(api::LabelFilter { labels }));
        let labels = self.selector(uid);
        let containers = call("ListContainers").send(one(api::ContainerFilter { labels }));
        let (api::List { items: sandboxes }, api::List { items }) =
            try_join(sandboxes, containers).await?;
        Ok((sandboxes, items))
    }

    async fn inspect_sandbox(&self, mut listed: api::Sandbox) -> Result<Sandbox> {
        let record: Option<SandboxRecord> =
            record::take(&mut listed.labels, &mut listed.annotations);
        // Without the record no container can be added, so the caller has to replace the sandbox.
        let ready = listed.state == api::SANDBOX_READY && record.is_some();
        let record = record.unwrap_or_default();
        let mut details = api::Verbose::<api::SandboxStatus>::default();
        if ready && !record.uses_host_network() {
            let request = api::InspectSandbox {
                id: listed.id.clone(),
                verbose: true,
            };
            details = self
                .client
                .runtime("PodSandboxStatus", &listed.id)
                .send(request)
                .await?;
        }
        let network_namespace = network_namespace(&api::json(&details.info, "info"));
        let network = if record.uses_host_network() {
            SandboxNetwork::Host
        } else if record.is_attached_by_agent {
            SandboxNetwork::AttachTo(network_namespace.clone().unwrap_or_default())
        } else {
            let addresses = details.value.and_then(|s| s.addresses).unwrap_or_default();
            let all = [addresses.primary].into_iter().chain(addresses.others);
            SandboxNetwork::Done(all.filter_map(|text| text.parse().ok()).collect())
        };
        let id = SandboxId(listed.id);
        let metadata = listed.metadata.unwrap_or_default();
        let mut status = SandboxStatus::new(id, metadata.attempt, network, time(listed.created));
        (status.namespace, status.name, status.ready) = (metadata.namespace, metadata.name, ready);
        (status.labels, status.annotations) = (listed.labels, listed.annotations);
        Ok(Sandbox {
            status,
            record,
            reported: listed.state,
            network_namespace,
        })
    }

    async fn advance(&self, container: &mut Container) -> Result<()> {
        let id = container.status.id.0.clone();
        let call = self.client.runtime("ContainerStatus", &id);
        let response: api::One<api::ContainerStatus> = call.send(id.clone()).await?;
        let reported = response.value.unwrap_or_default();
        container.reported = reported.state;
        let status = &mut container.status;
        status.user = user(&reported).or(status.user.take());
        let started = (reported.started > 0).then(|| time(reported.started));
        match (&status.state, reported.state) {
            (State::Exited(_), _) | (_, api::CONTAINER_CREATED) => {}
            (_, api::CONTAINER_EXITED) => status.state = State::Exited(exit(reported, started)),
            // A container in an unknown state may be running, so it must not be replaced yet.
            _ => {
                status.state = State::Running {
                    started: started.unwrap_or(status.created),
                }
            }
        }
        Ok(())
    }
}

pub(crate) fn time(nanoseconds: i64) -> WallTime {
    WallTime(nanoseconds.try_into().unwrap_or(0))
}

fn created_container(mut listed: api::Container) -> Container {
    let record = record::take(&mut listed.labels, &mut listed.annotations);
    let record: ContainerRecord = record.unwrap_or_default();
    let api::ContainerMetadata { name, attempt } = listed.metadata.unwrap_or_default();
    let id = ContainerId(listed.id);
    let sandbox = SandboxId(listed.sandbox_id);
    let mut status = ContainerStatus::new(id, sandbox, name, attempt, time(listed.created));
    (status.image, status.image_id) = (record.image.clone(), record.image_id.clone());
    (status.labels, status.annotations) = (listed.labels, listed.annotations);
    Container {
        status,
        record,
        reported: api::CONTAINER_CREATED,
    }
}

/// Returns the identity of the first process. Daemons without `StrictGroups` report none.
fn user(reported: &api::ContainerStatus) -> Option<ContainerUser> {
    let user = reported.user.as_ref()?.linux.as_ref()?;
    let id = |id: &i64| u32::try_from(*id).ok();
    let groups: Option<Vec<_>> = user.supplemental_groups.iter().map(id).collect();
    Some(ContainerUser::new(id(&user.uid)?, id(&user.gid)?, groups?))
}

fn exit(reported: api::ContainerStatus, started: Option<WallTime>) -> Exit {
    let code = reported.exit_code;
    let finished = time(reported.finished);
    // containerd takes the start time after the start, when a short program has already exited.
    let mut exit = Exit::new(code, started.map(|at| at.min(finished)), finished);
    // CRI has no field for the signal.
    exit.signal = (129..=192).contains(&code).then(|| code - 128);
    exit.message = reported.message;
    match &*reported.reason {
        "OOMKilled" => return exit.with_oom(),
        "StartError" => exit.reason = reported.reason,
        "Unknown" => exit.reason = UNKNOWN_REASON.into(),
        _ => {}
    }
    exit
}

fn never_started(now: WallTime) -> State {
    let why = "the container was stopped before it started";
    State::Exited(Exit::new(KILLED_EXIT_CODE, None, now).with_reason(UNKNOWN_REASON, why))
}

/// Finds the path in a verbose status. The OCI configuration has none if runc created the namespace.
fn network_namespace(info: &Value) -> Option<PathBuf> {
    let mut all = info["runtimeSpec"]["linux"]["namespaces"]
        .as_array()
        .into_iter()
        .flatten();
    let pinned = all
        .find(|n| n["type"] == "network")
        .and_then(|n| n["path"].as_str());
    let pid = info["pid"].as_u64().filter(|pid| *pid > 0);
    pinned
        .map(PathBuf::from)
        .or(pid.map(|pid| format!("/proc/{pid}/ns/net").into()))
}
