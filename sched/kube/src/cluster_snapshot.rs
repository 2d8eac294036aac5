use crate::{
    DEFAULT_SCHEDULER, Profiles, affinity::budget, devices, dispatcher::Dispatcher, node_info,
    pod_info, storage, workloads::Workloads,
};
use futures::{future::BoxFuture, try_join};
use k8s_openapi::api::{
    apps::v1::{ReplicaSet, StatefulSet},
    core::v1::{
        Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, ReplicationController,
        Service,
    },
    policy::v1::PodDisruptionBudget,
    storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment},
};
use kube::{Api, Client, Resource, ResourceExt, api::ListParams};
use luthier_kube::{ApiError, ObjectKey, Objects, key_of};
use luthier_macros::compiled_once;
use luthier_sched::{NodeId, PodInfo, PodUid, Scheduler, Snapshot};
use serde::de::DeserializeOwned;
use std::{collections::BTreeMap, fmt::Debug, sync::Arc};

/// A point-in-time copy of a cluster's scheduling state, read from any API server. Use it to
/// explain or simulate decisions without changing the cluster.
///
/// ```no_run
/// use luthier_sched::{SimulatedChange, plugins, simulate};
/// use luthier_sched_kube::ClusterSnapshot;
///
/// # async fn ask(client: kube::Client) -> Result<(), kube::Error> {
/// let snapshot = ClusterSnapshot::take(&client).await?;
/// let drained = [SimulatedChange::Drained("node-1".into())];
/// let got = simulate(&mut plugins::kubernetes(), snapshot.cluster(), drained);
/// println!("{} pods would move, {} would wait", got.placed.len(), got.pending.len());
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct ClusterSnapshot {
    cluster: Snapshot,
    /// Each pod, with the node that it is bound to.
    pods: BTreeMap<ObjectKey, (Arc<PodInfo>, Option<NodeId>)>,
    /// The `schedulerName` of each pod that does not use the default.
    scheduler_names: BTreeMap<PodUid, String>,
}

/// The listed API objects that affect scheduling.
#[derive(Debug, Default)]
pub(crate) struct Lists {
    pub(crate) nodes: Vec<Node>,
    pub(crate) namespaces: Vec<Namespace>,
    pub(crate) pods: Vec<Pod>,
    pub(crate) budgets: Vec<PodDisruptionBudget>,
    pub(crate) claims: Vec<PersistentVolumeClaim>,
    pub(crate) volumes: Vec<PersistentVolume>,
    pub(crate) classes: Vec<StorageClass>,
    pub(crate) drivers: Vec<CSIDriver>,
    pub(crate) pools: Vec<CSIStorageCapacity>,
    pub(crate) attachments: Vec<VolumeAttachment>,
    pub(crate) node_drivers: Vec<CSINode>,
    pub(crate) devices: devices::DeviceLists,
}

/// Lists all objects of a kind. The list is empty if the server does not serve the kind.
pub(crate) async fn list<K>(client: &Client) -> Result<Vec<K>, kube::Error>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    let listed = Api::<K>::all(client.clone())
        .list(&ListParams::default())
        .await;
    match listed {
        Ok(list) => Ok(list.items),
        Err(e) if e.is_not_found() => Ok(vec![]),
        Err(e) => Err(e),
    }
}

pub(crate) fn cache<K>(objects: Vec<K>) -> Objects<K>
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + Sync + 'static,
{
    let cache = luthier_kube::indexed::<K>();
    cache.set_synced();
    for object in objects {
        cache.put(key_of(&object), object);
    }
    Arc::new(cache)
}

impl ClusterSnapshot {
    /// Takes a snapshot like [`take`](Self::take) if the given pod exists. Otherwise returns `None`
    /// without listing anything.
    ///
    /// # Errors
    /// As [`take`](Self::take).
    #[compiled_once(Self)]
    pub async fn take_for(
        client: &Client,
        namespace: &str,
        pod: &str,
    ) -> Result<Option<Self>, kube::Error> {
        let pods = Api::<Pod>::namespaced(client.clone(), namespace);
        match pods.get_opt(pod).await? {
            Some(_) => Self::take(client).await.map(Some),
            None => Ok(None),
        }
    }

    /// Takes a snapshot by listing every kind that affects scheduling.
    ///
    /// # Errors
    /// If a request fails, or the client is not allowed to list one of the kinds.
    #[compiled_once(Self)]
    pub async fn take(client: &Client) -> Result<Self, kube::Error> {
        Self::read_boxed(client).await
    }

    /// Boxes the future so that it is compiled only here, and not in each crate that awaits it.
    #[inline(never)]
    fn read_boxed(client: &Client) -> BoxFuture<'_, Result<Self, kube::Error>> {
        Box::pin(async move {
            let (lists, workloads) = Lists::read(client).await?;
            Ok(lists.snapshot(|pod| pod_info(pod).with_peers(workloads.peers(pod))))
        })
    }

    /// Returns the scheduler's view of the nodes, pods, storage and devices.
    pub fn cluster(&self) -> &Snapshot {
        &self.cluster
    }

    #[cfg(feature = "golden")]
    pub(crate) fn into_cluster(self) -> Snapshot {
        self.cluster
    }

    /// Returns a scheduler that evaluates each pod with its own profile, or with the first profile
    /// if its `schedulerName` is unknown. It calls no extender.
    pub fn scheduler(&self, profiles: &Profiles) -> impl Scheduler + use<> {
        self.dispatcher(profiles)
    }

    pub(crate) fn dispatcher(&self, profiles: &Profiles) -> Dispatcher {
        let mut dispatcher = Dispatcher::offline(profiles);
        for (pod, _) in self.pods.values() {
            dispatcher.assign(&pod.uid, self.scheduler_name(&pod.uid));
        }
        dispatcher
    }

    pub(crate) fn scheduler_name(&self, pod: &PodUid) -> &str {
        self.scheduler_names
            .get(pod)
            .map_or(DEFAULT_SCHEDULER, |name| name)
    }

    /// Returns a pod, and the node that it is bound to.
    pub fn pod(&self, namespace: &str, name: &str) -> Option<(&Arc<PodInfo>, Option<NodeId>)> {
        let (pod, node) = self.pods.get(&ObjectKey::new(namespace, name))?;
        Some((pod, *node))
    }
}

impl Lists {
    pub(crate) async fn read(client: &Client) -> Result<(Self, Workloads), kube::Error> {
        let (nodes, namespaces, pods, budgets) =
            try_join!(list(client), list(client), list(client), list(client))?;
        let (claims, volumes, classes, drivers) =
            try_join!(list(client), list(client), list(client), list(client))?;
        let (pools, attachments, node_drivers) =
            try_join!(list(client), list(client), list(client))?;
        let (services, controllers, replica_sets, stateful_sets) = try_join!(
            list::<Service>(client),
            list::<ReplicationController>(client),
            list::<ReplicaSet>(client),
            list::<StatefulSet>(client)
        )?;
        let workloads = Workloads {
            services: cache(services),
            controllers: cache(controllers),
            replica_sets: cache(replica_sets),
            stateful_sets: cache(stateful_sets),
        };
        let lists = Self {
            nodes,
            namespaces,
            pods,
            budgets,
            claims,
            volumes,
            classes,
            drivers,
            pools,
            attachments,
            node_drivers,
            devices: try_join!(list(client), list(client), list(client))?,
        };
        Ok((lists, workloads))
    }

    /// Builds a snapshot, converting each pod with `info`.
    pub(crate) fn snapshot(&self, info: impl Fn(&Pod) -> PodInfo) -> ClusterSnapshot {
        let mut cluster = Snapshot::default();
        let drivers = self.node_drivers.iter().map(|d| (&d.metadata.name, d));
        let drivers: BTreeMap<_, _> = drivers.collect();
        for node in &self.nodes {
            let info = node_info(node);
            cluster.set_node(match drivers.get(&node.metadata.name) {
                Some(drivers) => storage::with_drivers(info, drivers),
                None => info,
            });
        }
        for namespace in &self.namespaces {
            let labels = namespace.metadata.labels.iter().flatten();
            cluster.set_namespace(namespace.name_any(), Some(labels.map(text).collect()));
        }
        for pdb in &self.budgets {
            cluster.set_budget(key_of(pdb).to_string(), Some(budget(pdb)));
        }
        self.store(&mut cluster);
        devices::store(&self.devices, &mut cluster);
        let (mut pods, mut scheduler_names) = (BTreeMap::new(), BTreeMap::new());
        for pod in &self.pods {
            let phase = pod.status.as_ref().and_then(|s| s.phase.as_deref());
            if matches!(phase, Some("Succeeded" | "Failed")) {
                continue;
            }
            let info = Arc::new(info(pod));
            let node = info.node_name.as_ref().map(|name| cluster.slot(name));
            if let Some(node) = node {
                cluster.place(&info, node);
            } else if let Some(node) = &info.nominated {
                let node = cluster.slot(node);
                cluster.nominate(&info, Some(node));
            }
            let scheduler = pod.spec.as_ref().and_then(|s| s.scheduler_name.as_deref());
            if let Some(name) = scheduler.filter(|name| *name != DEFAULT_SCHEDULER) {
                scheduler_names.insert(info.uid.clone(), name.to_owned());
            }
            pods.insert(key_of(pod), (info, node));
        }
        ClusterSnapshot {
            cluster,
            pods,
            scheduler_names,
        }
    }

    fn store(&self, cluster: &mut Snapshot) {
        for claim in self.claims.iter().map(storage::claim) {
            cluster.set_claim(claim.namespace.clone(), claim.name.clone(), Some(claim));
        }
        for volume in self.volumes.iter().map(storage::volume) {
            cluster.set_volume(volume.name.clone(), Some(volume));
        }
        for class in self.classes.iter().map(storage::class) {
            cluster.set_storage_class(class.name.clone(), Some(class));
        }
        for driver in &self.drivers {
            let measured = driver.spec.storage_capacity == Some(true);
            cluster.set_capacity_tracking(driver.name_any(), measured);
        }
        for pool in &self.pools {
            cluster.set_storage_capacity(key_of(pool).to_string(), Some(storage::pool(pool)));
        }
        for attachment in &self.attachments {
            if let Some(of) = storage::attachment(attachment) {
                cluster.attach(attachment.name_any(), of);
            }
        }
    }
}

fn text<'a>((key, value): (&'a String, &'a String)) -> (&'a str, &'a str) {
    (key, value)
}
