//! What the scheduler reads of the API.

use super::session::{Feed, News};
use crate::{allocating::Allocating, ledger::Ledger, workloads::Workloads};
use futures::{StreamExt, stream::BoxStream};
use k8s_openapi::api::{
    core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod},
    scheduling::v1alpha2::PodGroup,
};
use luthier_core::Delta;
use luthier_env::Mono;
use luthier_kube::{Informers, ObjectKey, Objects};
use luthier_sched::PodInfo;
use std::sync::Arc;

#[derive(Debug)]
pub(crate) struct Caches {
    pub(crate) pods: Objects<Pod>,
    pub(crate) nodes: Objects<Node>,
    pub(crate) claims: Objects<PersistentVolumeClaim>,
    pub(crate) volumes: Objects<PersistentVolume>,
    pub(crate) groups: Option<Objects<PodGroup>>,
    pub(crate) devices: Allocating,
    pub(crate) workloads: Workloads,
    informers: Informers,
}

impl Caches {
    pub(super) fn new(informers: &Informers, pod_groups: bool) -> Self {
        Self {
            pods: informers.all(),
            nodes: informers.all(),
            claims: informers.all(),
            volumes: informers.all(),
            groups: pod_groups.then(|| informers.optional()),
            devices: Allocating::new(informers),
            workloads: Workloads {
                services: informers.all(),
                controllers: informers.all(),
                replica_sets: informers.all(),
                stateful_sets: informers.all(),
            },
            informers: informers.clone(),
        }
    }

    /// All there is, and then each change.
    pub(super) fn feed(&self) -> Feed {
        let informers = &self.informers;
        let kinds = [
            news(&self.nodes, Ledger::node_changed),
            news(&informers.all(), Ledger::namespace_changed),
            news(&informers.all(), Ledger::budget_changed),
            news(&self.claims, Ledger::claim_changed),
            news(&self.volumes, Ledger::volume_changed),
            news(&informers.all(), Ledger::class_changed),
            news(&informers.all(), Ledger::pool_changed),
            news(&informers.all(), Ledger::driver_changed),
            news(&informers.all(), Ledger::attachment_changed),
            news(&informers.all(), Ledger::node_drivers_changed),
            news(&self.devices.classes, Ledger::device_class_changed),
            news(&self.devices.slices, Ledger::device_slice_changed),
            news(&self.devices.claims, Ledger::device_claim_changed),
            news(&self.pods, Ledger::pod_changed),
        ];
        let groups = self
            .groups
            .iter()
            .map(|groups| news(groups, Ledger::group_changed));
        kinds.into_iter().chain(groups).collect()
    }

    /// The API's object, unless the pod has gone.
    pub(crate) fn pod(&self, pod: &PodInfo) -> Option<Arc<Pod>> {
        let object = self
            .pods
            .get(&ObjectKey::new(&*pod.namespace, &*pod.name))?;
        (object.metadata.uid.as_deref() == Some(&*pod.uid.0)).then_some(object)
    }
}

fn news<T: Send + Sync + 'static>(
    objects: &Objects<T>,
    tell: fn(&mut Ledger, Mono, Delta<T>),
) -> BoxStream<'static, News> {
    let news = move |delta| -> News { Box::new(move |ledger, now| tell(ledger, now, delta)) };
    objects.subscribe().map(news).boxed()
}
