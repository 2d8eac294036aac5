//! The node's own object: its registration, status and lease.

use crate::{
    agent::Agent,
    error::{Error, ErrorKind},
    locks::lock,
    machine::{Machine, Pressure},
    status::time,
};
use k8s_openapi::{
    api::{
        coordination::v1::{Lease, LeaseSpec},
        core::v1::{
            ContainerImage, DaemonEndpoint, Node, NodeAddress, NodeCondition, NodeDaemonEndpoints,
            NodeFeatures, NodeRuntimeHandler, NodeRuntimeHandlerFeatures, NodeSpec, NodeStatus,
            Taint,
        },
    },
    apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, OwnerReference},
};
use kube::{
    Api,
    api::{GetParams, Patch, PatchParams, PostParams},
};
use luthier_core::error_chain;
use luthier_env::{Cancel, Check, Impact, Mono};
use luthier_kube::ApiError;
use luthier_runtime::Feature;
use serde_json::json;
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// Where nodes' leases live.
const LEASES: &str = "kube-node-lease";
/// For how many seconds a lease holds unless the cluster makes it shorter. It is renewed four times as often.
const HOLDS: i32 = 40;
/// A new lease is renewed after these times, to learn soon whether it was made shorter.
const FIRST: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(2)];
/// A status that does not change is written again after this time.
const REPORT: Duration = Duration::from_secs(300);
/// The most images that a status names.
const IMAGES: usize = 50;
/// Who has claimed the node's name.
const AGENT: &str = "luthier/agent";
/// The Kubernetes that this agent behaves like.
const VERSION: &str = concat!("v1.36.0+luthier.", env!("CARGO_PKG_VERSION"));

/// Keeps the node's object true.
#[derive(Debug)]
pub(crate) struct NodeKeeper {
    pub(crate) agent: Arc<Agent>,
    pub(crate) machine: Machine,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) taints: Vec<Taint>,
    /// Tells this agent from another one that wants the same name.
    pub(crate) identity: String,
    /// Where the API server reaches this agent.
    pub(crate) port: Option<u16>,
}

impl NodeKeeper {
    /// Claims the name and writes the first status, which it returns with the node. Waits as long
    /// as the API does not answer.
    ///
    /// # Errors
    /// [`ErrorKind::NameTaken`], or a refusal that will not change.
    pub(crate) async fn register(&self) -> Result<(Node, NodeStatus), Error> {
        let mut wait = Duration::from_millis(50);
        let check = self.check("registration", Impact::Unready);
        loop {
            match self.claim().await {
                Ok(claimed) => return Ok(claimed),
                Err(Refusal::Final(e)) => return Err(e),
                Err(Refusal::ForNow(e)) => {
                    check.failed(e);
                    self.agent.env.sleep(wait).await;
                    wait = (wait * 2).min(Duration::from_secs(5));
                }
            }
        }
    }

    fn check(&self, name: &'static str, impact: Impact) -> Check {
        self.agent.env.check(name, &*self.agent.name, impact)
    }

    async fn claim(&self) -> Result<(Node, NodeStatus), Refusal> {
        let api = Api::<Node>::all(self.agent.client.clone());
        let name = &self.agent.name;
        let fails = |e: kube::Error| {
            let told = Error::new(ErrorKind::Refused, "register", name).because(e);
            match told.api_status() {
                Some(400 | 401 | 403 | 422) => Refusal::Final(told),
                _ => Refusal::ForNow(told),
            }
        };
        let agent = &self.agent;
        let mut node = match agent.call(api.get_opt(name)).await.map_err(fails)? {
            Some(node) => node,
            None => match agent
                .call(api.create(&PostParams::default(), &self.fresh()))
                .await
            {
                Ok(node) => node,
                Err(e) if e.is_already_exists() => {
                    agent.call(api.get(name)).await.map_err(fails)?
                }
                Err(e) => return Err(fails(e)),
            },
        };
        let annotations = node.metadata.annotations.as_ref();
        let holder = annotations.and_then(|a| a.get(AGENT));
        if holder.is_some_and(|h| *h != self.identity) {
            let e = Error::new(ErrorKind::NameTaken, "register", name);
            return Err(Refusal::Final(e));
        }
        let labels = self.all_labels();
        let has_all = |there: Option<&BTreeMap<String, String>>| {
            let there = there.cloned().unwrap_or_default();
            labels.iter().all(|(k, v)| there.get(k) == Some(v))
        };
        if holder.is_none() || !has_all(node.metadata.labels.as_ref()) {
            let claim = json!({"metadata": {
                "resourceVersion": node.metadata.resource_version, // so that of two claims one fails
                "annotations": {AGENT: self.identity}, "labels": labels
            }});
            let (params, claim) = (PatchParams::default(), Patch::Merge(claim));
            node = agent
                .call(api.patch(name, &params, &claim))
                .await
                .map_err(fails)?;
        }
        let status = self.status().await;
        self.write(&status, node.status.as_ref())
            .await
            .map_err(fails)?;
        *lock(&agent.last_node) = Arc::new(node.clone());
        Ok((node, status))
    }

    fn fresh(&self) -> Node {
        Node {
            metadata: ObjectMeta {
                name: Some(self.agent.name.clone()),
                labels: Some(self.all_labels()),
                annotations: Some([(AGENT.to_owned(), self.identity.clone())].into()),
                ..ObjectMeta::default()
            },
            spec: Some(NodeSpec {
                taints: Some(self.taints.clone()).filter(|t| !t.is_empty()),
                ..NodeSpec::default()
            }),
            status: None,
        }
    }

    fn all_labels(&self) -> BTreeMap<String, String> {
        let info = &self.machine.info;
        let mut labels: BTreeMap<String, String> = [
            ("kubernetes.io/hostname", &self.agent.name),
            ("kubernetes.io/os", &info.operating_system),
            ("kubernetes.io/arch", &info.architecture),
        ]
        .map(|(k, v)| (k.to_owned(), v.clone()))
        .into();
        labels.extend(self.labels.clone());
        labels
    }

    /// Renews the lease, every 10 s unless the cluster wants to hear of its nodes more often, and writes the status when it changes, at the
    /// latest after 5 minutes. A Node that was deleted is registered again.
    pub(crate) async fn keep(self, node: Node, mut written: NodeStatus, cancel: Cancel) {
        let mut at = self.agent.env.now();
        let heartbeat = self.check("heartbeat", Impact::Unhealthy);
        let reported = self.check("node-status", Impact::Unhealthy);
        let mut owner = OwnerReference {
            api_version: "v1".to_owned(),
            kind: "Node".to_owned(),
            name: self.agent.name.clone(),
            uid: node.metadata.uid.clone().unwrap_or_default(),
            ..OwnerReference::default()
        };
        let rounds = async {
            let mut first = FIRST.into_iter();
            loop {
                let begun = self.agent.env.now();
                let holds = self.renew(&owner, &heartbeat).await;
                let next = begun + first.next().unwrap_or(holds / 4);
                loop {
                    match self.report(&mut written, &mut at, &mut owner).await {
                        Ok(()) => reported.passed(),
                        Err(cause) => reported.failed(cause),
                    }
                    luthier_env::select! {
                        () = self.agent.env.sleep_until(next) => break,
                        () = self.agent.network.status_changed() => {}
                    }
                }
            }
        };
        luthier_env::select! { () = rounds => {}, () = cancel.cancelled() => {} }
    }

    async fn report(
        &self,
        written: &mut NodeStatus,
        at: &mut Mono,
        owner: &mut OwnerReference,
    ) -> Result<(), String> {
        let agent = &self.agent;
        let now = agent.env.now();
        let status = self.status().await;
        // A node that was silent is doubted, and believed again only when it speaks
        let api = Api::<Node>::all(agent.client.clone());
        let node = match agent
            .call(api.get_with(&agent.name, &GetParams::any()))
            .await
        {
            Ok(node) => Arc::new(node),
            Err(e) if e.is_not_found() => {
                tracing::warn!(
                    node = agent.name,
                    "the Node was deleted: registering it again"
                );
                let claimed = self.claim().await;
                let (node, status) =
                    claimed.map_err(|(Refusal::Final(e) | Refusal::ForNow(e))| e.to_string())?;
                (*written, *at) = (status, now);
                owner.uid = node.metadata.uid.unwrap_or_default();
                return Ok(());
            }
            Err(e) => return Err(error_chain(&e)),
        };
        owner.uid = node.metadata.uid.clone().unwrap_or_default();
        *lock(&agent.last_node) = node.clone();
        let there = &node.status;
        let doubted = |s: &NodeStatus| {
            let mut all = s.conditions.iter().flatten();
            all.any(|c| c.type_ == "Ready" && c.status == "Unknown")
        };
        if status == *written && now - *at < REPORT && !there.as_ref().is_some_and(doubted) {
            return Ok(());
        }
        let done = self.write(&status, there.as_ref().or(Some(written))).await;
        done.map_err(|e| error_chain(&e))?;
        (*written, *at) = (status, now);
        Ok(())
    }

    /// Returns how long the lease holds.
    async fn renew(&self, owner: &OwnerReference, check: &Check) -> Duration {
        let api = Api::<Lease>::namespaced(self.agent.client.clone(), LEASES);
        let name = &self.agent.name;
        let now = MicroTime(luthier_kube::time(self.agent.env.wall()).0);
        let renewed = json!({"spec": {"renewTime": now, "holderIdentity": name}});
        let (params, renewed) = (PatchParams::default(), Patch::Merge(renewed));
        let done = match self.agent.call(api.patch(name, &params, &renewed)).await {
            Err(e) if e.is_not_found() => {
                let lease = Lease {
                    metadata: ObjectMeta {
                        name: Some(name.clone()),
                        namespace: Some(LEASES.to_owned()),
                        owner_references: Some(vec![owner.clone()]),
                        ..ObjectMeta::default()
                    },
                    spec: Some(LeaseSpec {
                        holder_identity: Some(name.clone()),
                        lease_duration_seconds: Some(HOLDS),
                        renew_time: Some(now),
                        ..LeaseSpec::default()
                    }),
                };
                self.agent
                    .call(api.create(&PostParams::default(), &lease))
                    .await
            }
            other => other,
        };
        match &done {
            Ok(_) => check.passed(),
            Err(e) => check.failed(error_chain(e)),
        }
        let holds = done.ok().and_then(|l| l.spec?.lease_duration_seconds);
        Duration::from_secs(holds.unwrap_or(HOLDS).clamp(1, HOLDS) as u64)
    }

    /// Everything but the times of its conditions, so that two can be compared.
    async fn status(&self) -> NodeStatus {
        let agent = &self.agent;
        let runtime = agent.runtime.status().await;
        let (version, limits) = match &runtime {
            Ok(s) => (s.version.clone(), s.limitations.join("; ")),
            Err(_) => Default::default(),
        };
        let mut trouble = match runtime {
            Ok(s) if s.ready => Vec::new(),
            Ok(s) => vec![format!("container runtime is not ready: {}", s.message)],
            Err(e) => vec![format!("container runtime is down: {e}")],
        };
        if crate::sandbox::agent_connects(agent)
            && let Err(e) = agent.network.status(&agent.env).await
        {
            trouble.push(format!("container runtime network not ready: {e}"));
        }
        let mut info = self.machine.info.clone();
        let runtime = &agent.runtime.capabilities().name;
        info.container_runtime_version = format!("{runtime}://{version}");
        info.kubelet_version = VERSION.to_owned();
        let mut addresses: Vec<_> = agent
            .addresses
            .iter()
            .map(|ip| address("InternalIP", ip.to_string()))
            .collect();
        addresses.push(address("Hostname", agent.name.clone()));
        let supports = |feature| Some(agent.runtime.capabilities().supports("", feature));
        NodeStatus {
            features: Some(NodeFeatures {
                supplemental_groups_policy: supports(Feature::StrictGroups),
            }),
            runtime_handlers: Some(vec![NodeRuntimeHandler {
                name: Some(String::new()),
                features: Some(NodeRuntimeHandlerFeatures {
                    recursive_read_only_mounts: supports(Feature::RecursiveReadOnly),
                    user_namespaces: supports(Feature::UserNamespace),
                }),
            }]),
            addresses: Some(addresses),
            allocatable: Some(self.machine.allocatable()),
            capacity: Some(self.machine.capacity()),
            conditions: Some(self.conditions(&trouble, limits).await),
            daemon_endpoints: self.port.map(|port| NodeDaemonEndpoints {
                kubelet_endpoint: Some(DaemonEndpoint {
                    port: i32::from(port),
                }),
            }),
            declared_features: Some(vec!["ExtendWebSocketsToKubelet".to_owned()]),
            images: self.images().await,
            node_info: Some(info),
            ..NodeStatus::default()
        }
    }

    async fn conditions(&self, trouble: &[String], limits: String) -> Vec<NodeCondition> {
        let pressure = match self.agent.root.clone() {
            Some(root) => {
                let look = self.agent.env.blocking(move || Pressure::here(&root));
                look.await.unwrap_or_default()
            }
            None => Pressure::default(),
        };
        let condition = |type_: &str, status: bool, reason: &str, message: &str| NodeCondition {
            type_: type_.to_owned(),
            status: if status { "True" } else { "False" }.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            ..NodeCondition::default()
        };
        let short = |type_: &str, is: bool, few: &str, enough: &str, what: &str| match is {
            true => condition(
                type_,
                true,
                few,
                &format!("kubelet has {what} left to give"),
            ),
            false => condition(type_, false, enough, &format!("kubelet has enough {what}")),
        };
        let mut all = vec![
            short(
                "MemoryPressure",
                pressure.memory,
                "KubeletHasInsufficientMemory",
                "KubeletHasSufficientMemory",
                "memory",
            ),
            short(
                "DiskPressure",
                pressure.disk,
                "KubeletHasDiskPressure",
                "KubeletHasNoDiskPressure",
                "disk space",
            ),
            short(
                "PIDPressure",
                pressure.pids,
                "KubeletHasInsufficientPID",
                "KubeletHasSufficientPID",
                "process ids",
            ),
        ];
        if !limits.is_empty() {
            all.push(condition("RuntimeLimited", true, "MachineRefuses", &limits));
        }
        all.push(match trouble {
            [] => condition(
                "Ready",
                true,
                "KubeletReady",
                "kubelet is posting ready status",
            ),
            trouble => condition("Ready", false, "KubeletNotReady", &trouble.join(", ")),
        });
        all
    }

    /// The largest ones, which matter most when a place for a pod is chosen.
    async fn images(&self) -> Option<Vec<ContainerImage>> {
        let mut images = self.agent.runtime.images()?.list().await.ok()?;
        images.sort_by(|a, b| b.size.cmp(&a.size).then_with(|| a.id.cmp(&b.id)));
        images.truncate(IMAGES);
        let images = images.into_iter().map(|i| ContainerImage {
            names: Some([i.digests, i.tags].concat()),
            size_bytes: Some(i.size as i64),
        });
        Some(images.collect())
    }

    async fn write(
        &self,
        status: &NodeStatus,
        before: Option<&NodeStatus>,
    ) -> Result<Node, kube::Error> {
        let now = time(self.agent.env.wall());
        let old = |type_: &str| {
            let mut all = before?.conditions.iter().flatten();
            all.find(|c| c.type_ == type_).map(|c| c.status.clone())
        };
        let mut new = json!(status);
        for c in new["conditions"].as_array_mut().into_iter().flatten() {
            c["lastHeartbeatTime"] = json!(now);
            let type_ = c["type"].as_str().unwrap_or_default();
            if old(type_) != c["status"].as_str().map(ToOwned::to_owned) {
                c["lastTransitionTime"] = json!(now);
            }
        }
        // Merged by type, two addresses of one type would become one. A list that is not there takes no such word.
        let there = before.is_some_and(|b| b.addresses.is_some());
        if let Some(addresses) = new["addresses"].as_array_mut().filter(|_| there) {
            addresses.insert(0, json!({"$patch": "replace"}));
        }
        let api = Api::<Node>::all(self.agent.client.clone());
        let patch = Patch::Strategic(json!({"status": new}));
        let name = &self.agent.name;
        let params = PatchParams::default();
        self.agent
            .call(api.patch_status(name, &params, &patch))
            .await
    }
}

enum Refusal {
    Final(Error),
    ForNow(Error),
}

fn address(type_: &str, address: String) -> NodeAddress {
    NodeAddress {
        type_: type_.to_owned(),
        address,
    }
}
