use crate::{
    allocating::{Allocating, deallocate},
    ledger::{Ledger, Order},
    pod::PREEMPTED,
    provisioning::provision,
    workloads::Workloads,
};
use async_trait::async_trait;
use futures::StreamExt;
use k8s_openapi::{
    api::{
        core::v1::{
            Binding, Namespace, Node, ObjectReference, PersistentVolume, PersistentVolumeClaim, Pod,
        },
        policy::v1::PodDisruptionBudget,
        storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::{
    Api, Client,
    api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions},
};
use luthier_core::{ControlLoop, Ctx, Delta, Next, Sources};
use luthier_env::{Env, Mono};
use luthier_kube::{ApiError, Informers, ObjectKey, Objects, Recorder, time};
use luthier_sched::{PodInfo, Provision, Scheduler, plugins};
use serde_json::{Value, json};
use std::{
    convert::Infallible,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

/// The one key of [`Scheduling`]: place whoever can be placed.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Cycle;

/// Places pods. Make a new one for each term of leadership.
#[derive(Clone, Debug)]
pub struct Scheduling {
    env: Env,
    pods: Objects<Pod>,
    nodes: Objects<Node>,
    namespaces: Objects<Namespace>,
    budgets: Objects<PodDisruptionBudget>,
    storage: Storage,
    devices: Allocating,
    workloads: Workloads,
    ledger: Arc<Mutex<Ledger>>,
    world: World,
    /// Keeps the caches alive.
    _informers: Informers,
}

/// What limits where pods with volumes go.
#[derive(Clone, Debug)]
struct Storage {
    claims: Objects<PersistentVolumeClaim>,
    volumes: Objects<PersistentVolume>,
    classes: Objects<StorageClass>,
    pools: Objects<CSIStorageCapacity>,
    drivers: Objects<CSIDriver>,
    attachments: Objects<VolumeAttachment>,
    node_drivers: Objects<CSINode>,
}

impl Storage {
    async fn provision(
        &self,
        env: &Env,
        client: &Client,
        provisions: &[Provision],
    ) -> Result<(), String> {
        provision(env, client, &self.claims, &self.volumes, provisions).await
    }
}

/// What calls need.
#[derive(Clone)]
struct World {
    client: Client,
    events: Recorder,
    in_flight: Arc<AtomicUsize>,
}

impl std::fmt::Debug for World {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "World({} in flight)", self.in_flight.load(SeqCst))
    }
}

impl Scheduling {
    /// Calls that may be on their way at the same time.
    pub const IN_FLIGHT: usize = 128;

    /// The `default-scheduler`, with the [plugins of Kubernetes](plugins::kubernetes). Writes with `client`, reads from `informers`.
    pub fn new(env: &Env, client: Client, informers: &Informers) -> Self {
        let name = "default-scheduler";
        Self::with_scheduler(env, client, informers, name, plugins::kubernetes())
    }

    /// Any scheduler, for the pods whose `schedulerName` is `name`.
    pub fn with_scheduler(
        env: &Env,
        client: Client,
        informers: &Informers,
        name: &str,
        scheduler: impl Scheduler,
    ) -> Self {
        Self {
            env: env.clone(),
            _informers: informers.clone(),
            pods: informers.all(),
            nodes: informers.all(),
            namespaces: informers.all(),
            budgets: informers.all(),
            storage: Storage {
                claims: informers.all(),
                volumes: informers.all(),
                classes: informers.all(),
                pools: informers.all(),
                drivers: informers.all(),
                attachments: informers.all(),
                node_drivers: informers.all(),
            },
            devices: Allocating::new(informers),
            workloads: Workloads {
                services: informers.all(),
                controllers: informers.all(),
                replica_sets: informers.all(),
                stateful_sets: informers.all(),
            },
            ledger: Arc::new(Mutex::new(Ledger::new(
                name.to_owned(),
                Box::new(scheduler),
            ))),
            world: World {
                events: Recorder::new(env, client.clone(), name, ""),
                client,
                in_flight: Arc::default(),
            },
        }
    }

    /// Has the changes of a kind told to the ledger, in their order; the key only says that there were some.
    fn tell<T: Send + Sync + 'static>(
        &self,
        sources: &mut Sources<Cycle>,
        objects: &Objects<T>,
        change: fn(&mut Ledger, Mono, Delta<T>),
    ) {
        let (ledger, env) = (self.ledger.clone(), self.env.clone());
        sources.stream(objects.subscribe().map(move |delta| {
            change(&mut lock(&ledger), env.now(), delta);
            vec![Cycle]
        }));
    }

    /// The API's object, unless the pod has gone.
    fn object(&self, pod: &PodInfo) -> Option<Arc<Pod>> {
        let object = self
            .pods
            .get(&ObjectKey::new(&*pod.namespace, &*pod.name))?;
        (object.metadata.uid.as_deref() == Some(&*pod.uid.0)).then_some(object)
    }

    fn carry_out(&self, cx: &Ctx, order: Order) {
        let (world, ledger, env) = (self.world.clone(), self.ledger.clone(), cx.env.clone());
        let pod = match &order {
            Order::Bind { pod, .. } | Order::Tell { pod, .. } | Order::End { pod, .. } => pod,
            Order::Deallocate { pod, .. } => pod,
        };
        let Some(object) = self.object(pod) else {
            return lock(&ledger).unbound(env.now(), &pod.uid); // it has gone meanwhile
        };
        let (verb, uid) = match &order {
            Order::Bind { .. } => ("bind", pod.uid.clone()),
            Order::Tell { .. } => ("tell", pod.uid.clone()),
            Order::End { .. } => ("preempt", pod.uid.clone()),
            Order::Deallocate { .. } => ("deallocate", pod.uid.clone()),
        };
        let mut guard = Some(Counted::new(&world.in_flight));
        let storage = self.storage.clone();
        let devices = self.devices.clone();
        let started = cx.child(format!("{verb} {}", uid.0), async move {
            match order {
                Order::Bind {
                    pod,
                    node,
                    provisions,
                    reservations,
                } => {
                    if !provisions.is_empty() {
                        // That may take minutes, in which others are placed
                        guard = None;
                    }
                    let met = match storage.provision(&env, &world.client, &provisions).await {
                        Ok(()) => devices.reserve(&world.client, &pod, reservations).await,
                        failed => failed,
                    };
                    let bound = match met {
                        Ok(()) => {
                            guard.get_or_insert_with(|| Counted::new(&world.in_flight));
                            let bound = world.bind(&object, &node).await;
                            bound.map_err(|e| format!("binding rejected: {e}"))
                        }
                        Err(why) => Err(why),
                    };
                    if let Err(note) = bound {
                        tracing::warn!(pod = %pod.name, %node, "{note}");
                        world.events.warning(&*object, "FailedScheduling", note);
                        lock(&ledger).unbound(env.now(), &pod.uid);
                    }
                }
                Order::Deallocate { pod, claim } => deallocate(&world.client, &pod, claim).await,
                Order::Tell { why, .. } => world.tell(&env, &object, &why, None).await,
                Order::End {
                    victims, node, why, ..
                } => {
                    world.end(&env, &object, &victims, &node).await;
                    world.tell(&env, &object, &why, Some(&node)).await;
                }
            }
        });
        if !started && verb == "bind" {
            // One of this name is still at it
            lock(&self.ledger).unbound(cx.env.now(), &uid);
        }
    }
}

#[async_trait]
impl ControlLoop for Scheduling {
    type Key = Cycle;
    type Error = Infallible;

    fn name(&self) -> &'static str {
        "scheduling"
    }

    fn sources(&self, sources: &mut Sources<Cycle>) {
        self.tell(sources, &self.nodes, Ledger::node_changed);
        self.tell(sources, &self.namespaces, Ledger::namespace_changed);
        self.tell(sources, &self.budgets, Ledger::budget_changed);
        let storage = &self.storage;
        self.tell(sources, &storage.claims, Ledger::claim_changed);
        self.tell(sources, &storage.volumes, Ledger::volume_changed);
        self.tell(sources, &storage.classes, Ledger::class_changed);
        self.tell(sources, &storage.pools, Ledger::pool_changed);
        self.tell(sources, &storage.drivers, Ledger::driver_changed);
        self.tell(sources, &storage.attachments, Ledger::attachment_changed);
        self.tell(sources, &storage.node_drivers, Ledger::node_drivers_changed);
        self.tell(sources, &self.devices.classes, Ledger::device_class_changed);
        self.tell(sources, &self.devices.slices, Ledger::device_slice_changed);
        self.tell(sources, &self.devices.claims, Ledger::device_claim_changed);
        self.tell(sources, &self.pods, Ledger::pod_changed);
        // These are only read, and must be there before the first decision
        let Workloads {
            services,
            controllers,
            replica_sets,
            stateful_sets,
        } = &self.workloads;
        sources.watch(&**services, |_| vec![]);
        sources.watch(&**controllers, |_| vec![]);
        sources.watch(&**replica_sets, |_| vec![]);
        sources.watch(&**stateful_sets, |_| vec![]);
    }

    async fn reconcile(&self, cx: &Ctx, _: &Cycle) -> Result<Next, Infallible> {
        while self.world.in_flight.load(SeqCst) < Self::IN_FLIGHT {
            let peers = |pod: &PodInfo| {
                let object = self.object(pod);
                object.map(|o| self.workloads.peers(&o)).unwrap_or_default()
            };
            let order = lock(&self.ledger).next(cx.env.now(), peers);
            match order {
                Some(order) => self.carry_out(cx, order),
                None => return Ok(Next::After(lock(&self.ledger).idle(cx.env.now()))),
            }
        }
        Ok(Next::Done) // the end of any call brings the key back
    }
}

impl World {
    async fn bind(&self, pod: &Pod, node: &str) -> Result<(), kube::Error> {
        let binding = Binding {
            metadata: ObjectMeta {
                name: pod.metadata.name.clone(),
                namespace: pod.metadata.namespace.clone(),
                uid: pod.metadata.uid.clone(),
                ..ObjectMeta::default()
            },
            target: ObjectReference {
                kind: Some("Node".into()),
                name: Some(node.into()),
                ..ObjectReference::default()
            },
        };
        let (namespace, name) = names(pod);
        let pods = Api::<Pod>::namespaced(self.client.clone(), namespace);
        let params = PostParams::default();
        let _: Value = pods
            .create_subresource("binding", name, &params, &binding)
            .await?;
        let note = format!("Successfully assigned {namespace}/{name} to {node}");
        self.events.normal(pod, "Scheduled", note);
        Ok(())
    }

    /// Says in the pod's status and by an event why it waits.
    async fn tell(&self, env: &Env, pod: &Pod, why: &str, nominated: Option<&str>) {
        self.events.warning(pod, "FailedScheduling", why);
        let conditions = pod
            .status
            .iter()
            .flat_map(|s| s.conditions.iter().flatten());
        let old = conditions.into_iter().find(|c| c.type_ == "PodScheduled");
        let old =
            old.filter(|c| c.status == "False" && c.reason.as_deref() == Some("Unschedulable"));
        if nominated.is_none() && old.is_some_and(|c| c.message.as_deref() == Some(why)) {
            return;
        }
        let since = old.and_then(|c| c.last_transition_time.clone());
        let condition = json!({
            "type": "PodScheduled",
            "status": "False",
            "reason": "Unschedulable",
            "message": why,
            "observedGeneration": pod.metadata.generation,
            "lastProbeTime": null,
            "lastTransitionTime": since.unwrap_or_else(|| time(env.wall())),
        });
        let (namespace, name) = names(pod);
        let pods = Api::<Pod>::namespaced(self.client.clone(), namespace);
        let mut status = json!({ "conditions": [condition] });
        if let Some(node) = nominated {
            status["nominatedNodeName"] = node.into();
        }
        let uid = &pod.metadata.uid;
        let patch = Patch::Strategic(json!({ "metadata": { "uid": uid }, "status": status }));
        if let Err(e) = pods
            .patch_status(name, &PatchParams::default(), &patch)
            .await
            && !e.is_not_found()
        {
            tracing::warn!(pod = name, "its status was not written: {e}");
        }
    }

    /// Ends pods of lower priority to make room, after saying in their status why.
    async fn end(&self, env: &Env, pod: &Pod, victims: &[Arc<PodInfo>], node: &str) {
        let (namespace, name) = names(pod);
        for victim in victims {
            let pods = Api::<Pod>::namespaced(self.client.clone(), &victim.namespace);
            let uid = victim.uid.0.to_string();
            let condition = json!({
                "type": "DisruptionTarget",
                "status": "True",
                "reason": PREEMPTED,
                "message": format!("{namespace}/{name} is of higher priority and needs the room"),
                "lastTransitionTime": time(env.wall()),
            });
            let patch = Patch::Strategic(json!({
                "metadata": { "uid": uid }, "status": { "conditions": [condition] },
            }));
            let params = DeleteParams::default().preconditions(Preconditions {
                uid: Some(uid),
                resource_version: None,
            });
            let ended = async {
                pods.patch_status(&victim.name, &PatchParams::default(), &patch)
                    .await?;
                pods.delete(&victim.name, &params).await
            };
            match ended.await {
                Ok(_) => {
                    let note = format!("Ended {}/{} on {node}", victim.namespace, victim.name);
                    self.events.normal(pod, "Preempting", note);
                }
                Err(e) if e.is_not_found() || e.is_conflict() => {}
                Err(e) => tracing::warn!(victim = %victim.name, "not ended: {e}"),
            }
        }
    }
}

fn names(pod: &Pod) -> (&str, &str) {
    (
        pod.metadata.namespace.as_deref().unwrap_or_default(),
        pod.metadata.name.as_deref().unwrap_or_default(),
    )
}

/// Counts a call for as long as it is on its way, however it ends.
struct Counted(Arc<AtomicUsize>);

impl Counted {
    fn new(count: &Arc<AtomicUsize>) -> Self {
        count.fetch_add(1, SeqCst);
        Self(count.clone())
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

fn lock(ledger: &Mutex<Ledger>) -> MutexGuard<'_, Ledger> {
    ledger.lock().unwrap_or_else(PoisonError::into_inner)
}
