//! A node without containers: it registers, renews its Lease, and reports and removes its pods.
//!
//! The periods are the defaults of Kubernetes' kubelet (`pkg/kubelet/apis/config/v1beta1`). A node
//! sends no request that a kubelet would not, and fewer: a kubelet gets a pod before each patch of
//! its status, and also reports that it is pending and that it has stopped (`pkg/kubelet/status`).

use super::{
    client::{Client, Request, Response},
    latencies::Verb,
    manifests::{self, PodStatus},
    mounts::{self, Mounts},
    object::Object,
    observed::{Change, PROBE_PREFIX},
    watch,
};
use crate::Outcome;
use futures::future::try_join3;
use http::StatusCode;
use k8s_openapi::jiff::Timestamp;
use serde_json::json;
use std::{
    collections::BTreeMap,
    net::Ipv4Addr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const LEASE_PERIOD: Duration = Duration::from_secs(10);
/// The status is posted every five minutes.
const RENEWALS_PER_STATUS: u32 = 30;

const FIRST_NODE_IP: Ipv4Addr = Ipv4Addr::new(10, 64, 0, 1);
const FIRST_POD_IP: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 1);
const POD_IPS_PER_NODE: u32 = 254;

/// The responses to a write of a pod that is gone, or was replaced by one of the same name.
/// NodeRestriction rejects a write with 403 if the name now belongs to a pod of another node.
const POD_IS_GONE: &[StatusCode] = &[
    StatusCode::FORBIDDEN,
    StatusCode::NOT_FOUND,
    StatusCode::CONFLICT,
];

pub(super) struct Node {
    client: Arc<Client>,
    index: u32,
    name: String,
    /// The pods that are bound to the node, by UID.
    pods: Mutex<BTreeMap<String, Pod>>,
    mounts: Mutex<Mounts>,
}

struct Pod {
    stage: Stage,
    /// Whether the pod is in `Observed::pods`.
    is_counted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Its status is about to be reported, or the watch has not yet shown the report.
    Starting,
    Started,
    Removing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Start,
    Remove,
}

/// Returns the next stage of a pod that has changed, and the action that takes it there.
fn advance(stage: Option<Stage>, pod: &Object) -> (Stage, Option<Action>) {
    let is_reported = pod.is_ready() || pod.has_succeeded();
    match (pod.metadata.deletion_grace_period_seconds, stage) {
        // Without a grace period, the pod waits only for its finalizers.
        (Some(0), _) | (_, Some(Stage::Removing)) => (Stage::Removing, None),
        (Some(_), _) => (Stage::Removing, Some(Action::Remove)),
        (None, _) if is_reported => (Stage::Started, None),
        (None, Some(Stage::Starting)) => (Stage::Starting, None),
        // A started pod loses its readiness when its node is marked NotReady.
        (None, None | Some(Stage::Started)) => (Stage::Starting, Some(Action::Start)),
    }
}

pub(super) fn name(index: usize) -> String {
    format!("node-{index}")
}

impl Node {
    /// Registers a node with its Lease, and keeps it running in the background.
    pub(super) async fn start(client: Arc<Client>, index: usize) -> Outcome {
        let node = Self {
            client: client.clone(),
            index: index.try_into()?,
            name: name(index),
            pods: Mutex::default(),
            mounts: Mutex::default(),
        };

        let manifest = manifests::node(&node.name, node.address(), &node.now(0)?);
        let create = Request::create("nodes", "/api/v1/nodes", manifest);
        let path = format!("/api/v1/nodes/{}", node.name);
        let uid = node.write(create, "nodes", path).await?.metadata.uid;

        let lease = manifests::lease(&node.name, &uid, "", &node.now(6)?);
        let create = Request::create("leases", LEASES, lease);
        let lease = node.write(create, "leases", node.lease_path()).await?;

        client.spawn(&name(index), async move {
            let (queue, actions) = mpsc::unbounded_channel();
            let selector = format!("fieldSelector=spec.nodeName%3D{}", node.name);
            let handle = |change| node.pod_changed(change, &queue);
            try_join3(
                watch::follow(
                    &node.client,
                    "a node's pods",
                    "/api/v1/pods",
                    &selector,
                    handle,
                ),
                node.act(actions),
                node.send_heartbeats(&uid, lease.metadata.resource_version),
            )
            .await
            .map(drop)
        });
        Ok(())
    }

    async fn call(&self, request: Request) -> Outcome<Response> {
        self.client.call(request.in_protobuf()?).await
    }

    /// Sends a write that tolerates a conflict, and returns the object as it is stored.
    async fn write(&self, write: Request, resource: &'static str, path: String) -> Outcome<Object> {
        let response = self.call(write).await?;
        if response.code.is_success() {
            return response.decode();
        }
        let read = Request::new(Verb::Get, resource, path);
        self.call(read).await?.decode()
    }

    async fn send_heartbeats(&self, uid: &str, mut lease_version: String) -> Outcome {
        // Nodes register within seconds, but their heartbeats should be spread evenly.
        let env = &self.client.env;
        let mut due = env.now() + LEASE_PERIOD.mul_f64(self.client.random_unit());
        let mut renewals = self.index;
        loop {
            env.sleep_until(due).await;
            due = env.now() + LEASE_PERIOD;
            renewals += 1;

            let lease = manifests::lease(&self.name, uid, &lease_version, &self.now(6)?);
            let renew = Request::new(Verb::Update, "leases", self.lease_path());
            let renew = renew.with_body(lease).tolerating(&[StatusCode::CONFLICT]);
            let lease = self.write(renew, "leases", self.lease_path()).await?;
            lease_version = lease.metadata.resource_version;

            if self.is_status_due(renewals) {
                let conditions = manifests::node_conditions(&self.now(0)?);
                let path = format!("/api/v1/nodes/{}/status", self.name);
                let patch = Request::new(Verb::Patch, "nodes/status", path);
                let patch = patch.with_body(json!({ "status": { "conditions": conditions } }));
                self.call(patch).await?;
            }
        }
    }

    fn is_status_due(&self, renewals: u32) -> bool {
        let observed = self.client.observed.lock();
        let is_periodic = renewals.is_multiple_of(RENEWALS_PER_STATUS);
        (is_periodic && !observed.is_node_status_paused)
            || observed.not_ready_nodes.contains(&self.name)
    }

    fn pod_changed(&self, change: Change, queue: &UnboundedSender<(Action, Box<Object>)>) {
        let mut pods = self.pods();
        let mut observed = self.client.observed.lock();
        let pod = match change {
            Change::Applied(pod) => pod,
            Change::Deleted { uid } => {
                let was_counted = pods.remove(&uid).is_some_and(|pod| pod.is_counted);
                observed.pods -= usize::from(was_counted);
                self.mounts().remove(&uid);
                return;
            }
        };

        let former = pods.get(&pod.metadata.uid).map(|known| known.stage);
        let is_counted = !pod.runs_once();
        if former.is_none() {
            observed.pods += usize::from(is_counted);
            if pod.metadata.name.starts_with(PROBE_PREFIX) {
                let now = self.client.env.now();
                observed.bound_probes.insert(pod.metadata.name.clone(), now);
            }
        }

        let (stage, action) = advance(former, &pod);
        pods.insert(pod.metadata.uid.clone(), Pod { stage, is_counted });
        if let Some(action) = action {
            // The receiver lives as long as the watch.
            let _ = queue.send((action, pod));
        }
    }

    /// Performs one action at a time, as the kubelet's status manager does.
    async fn act(&self, mut actions: UnboundedReceiver<(Action, Box<Object>)>) -> Outcome {
        let mut started_pods = 0;
        // A pod keeps its address when it is reported again, after its node was NotReady.
        let mut ip_offsets = BTreeMap::new();
        while let Some((action, pod)) = actions.recv().await {
            match action {
                Action::Start => {
                    let entry = ip_offsets.entry(pod.metadata.uid.clone());
                    let ip_offset = *entry.or_insert(started_pods % POD_IPS_PER_NODE);
                    self.start_pod(&pod, ip_offset).await?;
                    self.read_mounts(&pod);
                    started_pods += 1;
                }
                Action::Remove => {
                    ip_offsets.remove(&pod.metadata.uid);
                    self.remove_pod(&pod).await?;
                }
            }
        }
        Ok(())
    }

    async fn start_pod(&self, pod: &Object, ip_offset: u32) -> Outcome {
        if self.stage(pod) != Some(Stage::Starting) {
            return Ok(());
        }

        let status = PodStatus {
            uid: &pod.metadata.uid,
            has_succeeded: pod.runs_once(),
            host_ip: self.address(),
            pod_ip: (FIRST_POD_IP.to_bits() + (self.index << 8) + ip_offset).into(),
            now: &self.now(0)?,
        };
        let path = format!("{}/status", pod_path(pod));
        let patch = Request::new(Verb::Patch, "pods/status", path).with_body(status.patch());
        let patch = patch.tolerating(POD_IS_GONE).discarding_response();
        self.call(patch).await.map(drop)
    }

    /// Starts the reads that a pod needs. Its status does not wait for them, so that a back-off
    /// does not add idle time to a phase. They follow the status, which lets the Node authorizer
    /// catch up.
    fn read_mounts(&self, pod: &Object) {
        if matches!(self.stage(pod), None | Some(Stage::Removing)) {
            return;
        }
        for mount in self.mounts().add(pod) {
            let read = mounts::read(self.client.clone(), mount);
            self.client.spawn(&self.name, read);
        }
    }

    async fn remove_pod(&self, pod: &Object) -> Outcome {
        let options = manifests::pod_removal(&pod.metadata.uid);
        let delete = Request::new(Verb::Delete, "pods", pod_path(pod)).with_body(options);
        let delete = delete.tolerating(POD_IS_GONE).discarding_response();
        self.call(delete).await.map(drop)
    }

    fn stage(&self, pod: &Object) -> Option<Stage> {
        self.pods().get(&pod.metadata.uid).map(|known| known.stage)
    }

    fn mounts(&self) -> MutexGuard<'_, Mounts> {
        self.mounts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn pods(&self) -> MutexGuard<'_, BTreeMap<String, Pod>> {
        self.pods.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn address(&self) -> Ipv4Addr {
        (FIRST_NODE_IP.to_bits() + self.index).into()
    }

    fn lease_path(&self) -> String {
        format!("{LEASES}/{}", self.name)
    }

    /// Returns the time in RFC 3339. A `Time` has no decimals, and a `MicroTime` has six.
    fn now(&self, decimals: usize) -> Outcome<String> {
        let now = Timestamp::from_nanosecond(self.client.env.wall().0.into())?;
        Ok(format!("{now:.decimals$}"))
    }
}

fn pod_path(pod: &Object) -> String {
    let namespace = &pod.metadata.namespace;
    format!("/api/v1/namespaces/{namespace}/pods/{}", pod.metadata.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_is_reported_once_for_each_loss_of_readiness_and_removed_once() {
        let status = PodStatus {
            uid: "a",
            has_succeeded: false,
            host_ip: FIRST_NODE_IP,
            pod_ip: FIRST_POD_IP,
            now: "2026-01-01T00:00:00Z",
        };
        let ready = status.patch();
        let deleted = r#"{"metadata":{"deletionGracePeriodSeconds":1}}"#;

        let mut stage = None;
        for (text, expected) in [
            ("{}", Some(Action::Start)),
            ("{}", None),
            (&ready, None),
            ("{}", Some(Action::Start)),
            (deleted, Some(Action::Remove)),
            (deleted, None),
        ] {
            let (next, action) = advance(stage, &serde_json::from_str(text).unwrap());
            assert_eq!(action, expected, "{text} in {stage:?}");
            stage = Some(next);
        }
    }
}
