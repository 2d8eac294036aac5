//! The attach/detach controller: keeps a VolumeAttachment for each CSI volume on each node whose
//! pods use it, and lists the attached ones in the node's `status.volumesAttached`.
//!
//! Sources: `pkg/controller/volume/attachdetach` and `pkg/volume/csi/csi_attacher.go`. Unlike there,
//! the state is not a copy of the world in memory: one reconcile reads all about one volume.

mod actions;
mod departed;
mod events;
mod holders;
mod plan;
mod users;

use super::{claim_key_of, unused_claims::used, volume_named_by};
use crate::{
    error::{Error, Result},
    pod_status,
    source_index::SourceIndex,
    writer::Writer,
};
use departed::Departed;
use events::Warned;
use futures::StreamExt;
use holders::Holders;
use k8s_openapi::api::{
    core::v1::{Node, PersistentVolume, PersistentVolumeClaim},
    storage::v1::{CSIDriver, VolumeAttachment},
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Delta, Next, Sources};
use luthier_env::{MonotonicTime, lock};
use luthier_kube::{
    Informers, ObjectKey, Objects, ObjectsExt, Recorder, TrimmedPod, rules::VolumeId,
};
use luthier_macros::async_impl;
use plan::{MAX_UNMOUNT_WAIT, Placement, Step};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

/// The interval between checks, in the caches, of a volume that waits. Not all that it can wait for
/// enqueues it: a new node, or an attachment whose PersistentVolume is gone.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The number of nodes on which one reconcile acts, so that a volume shared by thousands of nodes
/// leaves workers to the others.
const MAX_ACTIONS: usize = 100;

/// The controller that attaches and detaches CSI volumes.
#[derive(Debug)]
pub(crate) struct AttachDetachController {
    pods: Objects<TrimmedPod>,
    claims: Objects<PersistentVolumeClaim>,
    volumes: Objects<PersistentVolume>,
    /// The PersistentVolumes by unique name. Several may have the same handle.
    volumes_by_id: SourceIndex<PersistentVolume>,
    attachments: Objects<VolumeAttachment>,
    /// The attachments by the name of their PersistentVolume.
    attachments_by_volume: SourceIndex<VolumeAttachment>,
    nodes: Objects<Node>,
    /// The nodes by the unique names in their `status.volumesAttached`.
    nodes_by_volume: SourceIndex<Node>,
    drivers: Objects<CSIDriver>,
    holders: Holders,
    departed: Departed,
    /// The unsettled placements, by volume and node.
    waits: Mutex<BTreeMap<VolumeId, BTreeMap<String, Wait>>>,
    /// The node of each unsettled volume's last action. The next reconcile begins after it, so that
    /// nodes whose actions fail or hang do not starve the others.
    cursors: Mutex<BTreeMap<VolumeId, String>>,
    writer: Writer,
    recorder: Recorder,
}

/// The history of a placement that is not settled. A restart only makes the wait longer.
#[derive(Clone, Debug)]
struct Wait {
    is_wanted: bool,
    since: MonotonicTime,
    warned: Option<Warned>,
}

/// The pods that need a volume attached.
#[derive(Debug, Default)]
struct Demand {
    /// By node: the name of the PersistentVolume through which they use it, and the pods.
    nodes: BTreeMap<String, (String, Vec<Arc<TrimmedPod>>)>,
    is_single_node: bool,
}

#[async_impl]
impl ControlLoop for AttachDetachController {
    type Key = VolumeId;
    type Error = Error;

    fn name(&self) -> &'static str {
        "persistentvolume-attach-detach-controller"
    }

    fn sources(&self, s: &mut Sources<VolumeId>) {
        // If a lookup finds nothing yet, the arrival of the missing object enqueues the volume.
        let volumes = self.volumes.clone();
        let by_name = move |name: Option<&str>| {
            let volume = volumes.get(&ObjectKey::new("", name?))?;
            VolumeId::of(&volume)
        };

        let pods = self.pods.when(|old: &TrimmedPod, new: &TrimmedPod| {
            pod_status::node(old) != pod_status::node(new)
                || users::is_terminated(old) != users::is_terminated(new)
        });
        let claims = self.claims.clone();
        let of_pod = by_name.clone();
        s.watch(&*pods, move |pod: &TrimmedPod| {
            let named = used(pod).into_iter().filter_map(|key| claims.get(&key));
            named
                .filter_map(|claim| of_pod(volume_named_by(&claim)))
                .collect()
        });

        let of_claim = by_name.clone();
        s.watch(&*self.claims, move |claim: &PersistentVolumeClaim| {
            Vec::from_iter(of_claim(volume_named_by(claim)))
        });
        s.deltas(self.volumes_by_id.subscribe(), |v: &PersistentVolume| {
            Vec::from_iter(VolumeId::of(v))
        });
        s.deltas(
            self.attachments_by_volume.subscribe(),
            move |attachment: &VolumeAttachment| {
                let name = attachment.spec.source.persistent_volume_name.as_deref();
                Vec::from_iter(by_name(name))
            },
        );

        let departed = self.departed.clone();
        let node_changes = self.nodes_by_volume.subscribe().map(move |delta| {
            departed.follow(&delta);
            affected_volumes(delta)
        });
        s.deltas(node_changes.boxed(), |ids: &Vec<VolumeId>| ids.clone());

        // `attachRequired` is immutable, so only the creation and deletion of a driver matter.
        let all = self.volumes_by_id.clone();
        s.watch(&*self.drivers.when(|_, _| false), move |d: &CSIDriver| {
            let name = d.name_any();
            let ids = all.values().into_iter();
            ids.filter_map(|id| VolumeId::parse(&id))
                .filter(|id| id.driver == name)
                .collect()
        });
    }

    async fn reconcile(&self, cx: &Ctx, id: &VolumeId) -> Result<Next> {
        let volumes = self.volumes_by_id.get(&id.to_string());
        let demand = self.demand(id, &volumes);
        let mut placements = self.observe(cx, id, &volumes, &demand).await?;
        if let Some(last) = lock(&self.cursors).get(id) {
            let served = placements.partition_point(|placement| placement.node_name <= *last);
            placements.rotate_left(served);
        }
        let mut earlier_waits = lock(&self.waits).get(id).cloned().unwrap_or_default();

        let mut waits = BTreeMap::new();
        let mut delays = Vec::from_iter(self.holders.is_in_doubt(id).then_some(RECHECK_INTERVAL));
        let mut actions = 0;
        let mut result = Ok(());
        for mut placement in placements {
            let now = cx.env.now();
            let is_wanted = placement.is_wanted();
            let earlier = earlier_waits.remove(&placement.node_name);
            let mut wait = earlier
                .filter(|wait| wait.is_wanted == is_wanted)
                .unwrap_or(Wait {
                    is_wanted,
                    since: now,
                    warned: None,
                });
            let waited = now - wait.since;
            let is_blocked =
                demand.is_single_node && self.holders.has_other(id, &placement.node_name);
            let plan = |placement: &Placement| placement.next_step(id, is_blocked, waited);

            let planned = plan(&placement);
            let outcome = if !planned.is_action() {
                Ok(planned)
            } else if actions < MAX_ACTIONS {
                actions += 1;
                lock(&self.cursors).insert(id.clone(), placement.node_name.clone());
                self.confirm_and_act(cx, id, &mut placement, plan).await
            } else {
                delays.push(Duration::ZERO);
                waits.insert(placement.node_name, wait);
                continue;
            };

            match outcome {
                Ok(Step::Settled) => continue,
                Ok(step) => {
                    if step == Step::Attach {
                        wait.since = now;
                    }
                    self.report_step(id, &demand, &placement, step, &mut wait, now);
                    delays.extend(recheck_delay(step, waited));
                }
                // A failure on one node must not hold up the others.
                Err(error) => {
                    self.warn_of_error(&placement, &error, &mut wait, now);
                    result = Err(error);
                }
            }
            waits.insert(placement.node_name, wait);
        }

        if waits.is_empty() {
            lock(&self.waits).remove(id);
            lock(&self.cursors).remove(id);
        } else {
            lock(&self.waits).insert(id.clone(), waits);
        }
        result.map(|()| delays.into_iter().min().map_or(Next::Done, Next::After))
    }
}

impl AttachDetachController {
    pub(crate) fn new(informers: &Informers, writer: Writer, recorder: Recorder) -> Self {
        Self {
            pods: informers.all(),
            claims: informers.all(),
            volumes: informers.all(),
            volumes_by_id: SourceIndex::new(informers.all(), |volume: &PersistentVolume| {
                Vec::from_iter(VolumeId::of(volume).map(|id| id.to_string()))
            }),
            attachments: informers.all(),
            attachments_by_volume: SourceIndex::new(informers.all(), |a: &VolumeAttachment| {
                Vec::from_iter(a.spec.source.persistent_volume_name.clone())
            }),
            nodes: informers.all(),
            nodes_by_volume: SourceIndex::new(informers.all(), |node: &Node| {
                plan::listed(node).map(String::from).collect()
            }),
            drivers: informers.all(),
            holders: Holders::default(),
            departed: Departed::default(),
            waits: Mutex::default(),
            cursors: Mutex::default(),
            writer,
            recorder,
        }
    }

    /// Returns whether a volume's driver attaches. One without a CSIDriver object does.
    fn needs_attachment(&self, id: &VolumeId) -> bool {
        let driver = self.drivers.get(&ObjectKey::new("", &id.driver));
        driver.is_none_or(|driver| driver.spec.attach_required != Some(false))
    }

    fn demand(&self, id: &VolumeId, volumes: &[Arc<PersistentVolume>]) -> Demand {
        let mut demand = Demand::default();
        if !self.needs_attachment(id) {
            return demand;
        }

        for volume in volumes {
            let Some(key) = claim_key_of(volume) else {
                continue;
            };
            let Some(claim) = self.claims.get(&key) else {
                continue;
            };
            for pod in self.pods.by_index("luthier/claim", &key.to_string()) {
                if users::needs(&pod, &claim, volume) {
                    let node = pod_status::node(&pod).unwrap_or_default().to_owned();
                    let entry = demand.nodes.entry(node);
                    let (_, pods) = entry.or_insert_with(|| (volume.name_any(), vec![]));
                    pods.push(pod);
                    demand.is_single_node |= users::is_single_node(volume);
                }
            }
        }
        demand
    }

    /// Returns the state of a volume on each node that needs it, has it or lists it, sorted by
    /// name. It also brings [`Holders`] up to date.
    async fn observe(
        &self,
        cx: &Ctx,
        id: &VolumeId,
        volumes: &[Arc<PersistentVolume>],
        demand: &Demand,
    ) -> Result<Vec<Placement>> {
        self.holders.load(&self.writer, &self.volumes).await?;
        self.holders.expire_doubts(id, cx.env.now());
        let holders = self.holders.nodes(id);

        let mut names = holders.clone();
        names.extend(demand.nodes.keys().cloned());
        let listing = self.nodes_by_volume.get(&id.to_string());
        names.extend(listing.iter().map(|node| node.name_any()));
        for volume in volumes {
            let attachments = self.attachments_by_volume.get(&volume.name_any());
            names.extend(attachments.iter().map(|a| a.spec.node_name.clone()));
        }

        let mut placements = vec![];
        for node_name in names {
            let key = ObjectKey::new("", id.attachment_name(&node_name));
            let mut attachment = self.attachments.get(&key);
            if attachment.is_none() && holders.contains(&node_name) {
                attachment = self.writer.get(None, &key.name).await?.map(Arc::new);
                if attachment.is_none() {
                    self.holders.remove_absent(id, &node_name);
                }
            }
            if attachment.is_some() {
                self.holders.add(id, &node_name);
            }

            let (volume_name, pods) = demand.nodes.get(&node_name).cloned().unwrap_or_default();
            placements.push(Placement {
                node: self.nodes.get(&ObjectKey::new("", &node_name)),
                node_name,
                volume_name,
                pods,
                attachment,
                was_unused_at_deletion: false,
            });
        }

        let unused = self.departed.without_use(id, &self.holders.nodes(id));
        for placement in &mut placements {
            placement.was_unused_at_deletion = unused.contains(&placement.node_name);
        }
        Ok(placements)
    }
}

/// Returns the time after which an unsettled placement is checked again without an event.
fn recheck_delay(step: Step, waited: Duration) -> Option<Duration> {
    match step {
        // Once that time is over, only a change of the node can end the wait.
        Step::AwaitUnmount => {
            (waited < MAX_UNMOUNT_WAIT).then(|| RECHECK_INTERVAL.min(MAX_UNMOUNT_WAIT - waited))
        }
        _ => Some(RECHECK_INTERVAL),
    }
}

/// Turns the change of a node into the volumes whose next step it may change.
fn affected_volumes(delta: Delta<Node>) -> Delta<Vec<VolumeId>> {
    fn all(node: &Node) -> impl Iterator<Item = &str> {
        plan::listed(node).chain(plan::in_use(node))
    }

    let names: BTreeSet<&str> = match &delta {
        Delta::Upsert { old: None, new } => all(new).collect(),
        Delta::Upsert {
            old: Some(old),
            new,
        } if plan::health(old) != plan::health(new) => all(old).chain(all(new)).collect(),
        Delta::Upsert {
            old: Some(old),
            new,
        } => {
            let listed =
                &BTreeSet::from_iter(plan::listed(old)) ^ &BTreeSet::from_iter(plan::listed(new));
            let in_use =
                &BTreeSet::from_iter(plan::in_use(old)) ^ &BTreeSet::from_iter(plan::in_use(new));
            &listed | &in_use
        }
        Delta::Delete(old) => all(old).collect(),
        _ => return Delta::Synced,
    };
    Delta::Upsert {
        old: None,
        new: Arc::new(names.into_iter().filter_map(VolumeId::parse).collect()),
    }
}
