//! Accounting of the resources and host ports of a node's pods.
//!
//! A pod is rejected only because of pods that are known to stay. If it lacks room because of pods
//! that are terminating, were not yet inspected after a restart, or are older and still undecided,
//! it waits. So pods are admitted in creation order, whatever the order of their reconciles.
//!
//! Source: `pkg/kubelet/lifecycle/predicate.go`.

use crate::spec::{host_ports, is_terminal, quantity::ResourceList, rejection::Rejection, uid_of};
use k8s_openapi::api::core::v1::{Node, Pod};
use luthier_env::{Backoff, MonotonicTime};
use luthier_kube::{
    ObjectKey, ParsedQuantity, controller_of, key_of,
    rules::{QosClass, Side, Totals, pod_totals, qos_class},
    version_of,
};
use luthier_net::HostPort;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// The number of one controller's pods that are rejected without delay.
const MAX_UNDELAYED_REJECTIONS: u32 = 10;
const MAX_REJECTION_DELAY: Duration = Duration::from_secs(300);

/// Amounts by resource name: millicores for `cpu`, else whole units.
pub(crate) type Units = BTreeMap<String, i128>;

/// The order of deferred resizes: by priority, then Guaranteed pods first, then by their time.
type ResizeRank = (Reverse<i32>, bool, MonotonicTime);

/// The resources and host ports of the node's admitted and pending pods.
#[derive(Debug, Default)]
pub(crate) struct ResourceTracker {
    /// The entries, by pod UID.
    entries: BTreeMap<String, Box<Entry>>,
    /// The sum of all entries. A node that has room for it needs no scan.
    total: Units,
    /// By controller UID, the count of its rejected pods and the time of the last.
    rejections: BTreeMap<String, (u32, MonotonicTime)>,
    /// The rank and the desired requests of deferred resizes, by pod UID.
    deferred: BTreeMap<String, (ResizeRank, Units)>,
}

#[derive(Debug)]
struct Entry {
    key: ObjectKey,
    /// Creation time in seconds, then resourceVersion.
    order: (i64, u64),
    /// A list, because the smallest map has room for eleven entries.
    requests: Box<[(String, i128)]>,
    ports: Vec<HostPort>,
    state: AdmissionState,
}

impl Entry {
    fn requests(&self) -> impl Iterator<Item = (&String, &i128)> {
        self.requests.iter().map(|(name, units)| (name, units))
    }
}

/// The admission state of a tracked pod.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum AdmissionState {
    Undecided,
    /// Admitted, but possibly about to free its resources.
    Terminating,
    Active,
}

/// The result of a capacity check. `Later` means that the pod fits once other pods have freed their
/// resources.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Fit {
    Yes,
    Later,
    No(Rejection),
    Short(Shortfall),
}

/// The resources that a pod lacks because of pods that stay.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Shortfall {
    pub(crate) rejection: Rejection,
    pub(crate) missing: Units,
    /// The UIDs of those pods.
    pub(crate) holders: BTreeSet<String>,
}

impl ResourceTracker {
    /// Adds a pod, unless it is already tracked or terminal.
    pub(crate) fn observe(&mut self, pod: &Pod) {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        if self.entries.contains_key(uid) || is_terminal(pod) {
            return;
        }
        let created = pod.metadata.creation_timestamp.as_ref();
        let entry = Entry {
            key: key_of(pod),
            order: (created.map_or(0, |t| t.0.as_second()), version_of(pod)),
            requests: requests(pod).into_iter().collect(),
            ports: host_ports(pod).into_iter().collect(),
            state: if was_admitted(pod) {
                AdmissionState::Terminating
            } else {
                AdmissionState::Undecided
            },
        };
        add(&mut self.total, entry.requests(), 1);
        self.entries.insert(uid.to_owned(), Box::new(entry));
    }

    pub(crate) fn set_state(&mut self, uid: &str, state: AdmissionState) {
        if let Some(entry) = self.entries.get_mut(uid) {
            entry.state = state;
        }
    }

    pub(crate) fn set_requests(&mut self, uid: &str, requests: Units) {
        if let Some(entry) = self.entries.get_mut(uid) {
            add(&mut self.total, entry.requests(), -1);
            add(&mut self.total, &requests, 1);
            entry.requests = requests.into_iter().collect();
        }
    }

    pub(crate) fn release(&mut self, uid: &str) {
        self.withdraw_resize(uid);
        if let Some(entry) = self.entries.remove(uid) {
            add(&mut self.total, entry.requests(), -1);
        }
    }

    /// Checks whether the pod fits, and reserves its resources if so. `current` returns the newest
    /// version of another pod, which may be newer than that pod's last sync.
    pub(crate) fn admit(
        &mut self,
        pod: &Pod,
        allocatable: &Units,
        current: impl Fn(&ObjectKey, &str) -> Option<Arc<Pod>>,
    ) -> Fit {
        self.observe(pod);
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let wanted = requests(pod);
        self.set_requests(uid, wanted.clone());
        let Some(own) = self.entries.get(uid) else {
            return Fit::Later;
        };
        let mut others = self.total.clone();
        add(&mut others, &wanted, -1);
        if !own.ports.is_empty() || shortage(&wanted, &others, allocatable).is_some() {
            let (mut staying, mut all) = (Units::new(), Units::new());
            let mut port_frees_later = false;
            let mut holders = BTreeSet::new();
            for (other_uid, other) in &self.entries {
                let is_younger = (other.order, other_uid.as_str()) > (own.order, uid);
                if other_uid == uid || (other.state == AdmissionState::Undecided && is_younger) {
                    continue;
                }
                let Some(live) = current(&other.key, other_uid).filter(|p| !is_terminal(p)) else {
                    continue;
                };
                let stays = other.state == AdmissionState::Active
                    && live.metadata.deletion_timestamp.is_none();
                let taken = |port: &&HostPort| other.ports.iter().any(|o| conflict(port, o));
                match own.ports.iter().find(taken) {
                    Some(port) if stays => return Fit::No(port_in_use(port)),
                    taken => port_frees_later |= taken.is_some(),
                }
                add(&mut all, other.requests(), 1);
                add(&mut staying, other.requests(), i128::from(stays));
                holders.extend(stays.then(|| other_uid.clone()));
            }
            if let Some(rejection) = shortage(&wanted, &staying, allocatable) {
                let missing = wanted.iter().filter_map(|(name, requested)| {
                    let used = staying.get(name).unwrap_or(&0);
                    let excess = used + requested - capacity_of(name, allocatable)?;
                    (*requested > 0 && excess > 0).then(|| (name.clone(), excess))
                });
                return Fit::Short(Shortfall {
                    rejection,
                    missing: missing.collect(),
                    holders,
                });
            }
            if port_frees_later || shortage(&wanted, &all, allocatable).is_some() {
                return Fit::Later;
            }
        }
        self.set_state(uid, AdmissionState::Active);
        Fit::Yes
    }

    /// Reserves new requests for an admitted pod. Deferred resizes of a higher rank that fit go
    /// first.
    ///
    /// # Errors
    /// The reason and message of the condition `PodResizePending`.
    pub(crate) fn resize(
        &mut self,
        pod: &Pod,
        allocatable: &Units,
        now: MonotonicTime,
    ) -> Result<(), Rejection> {
        let (uid, requests, none) = (uid_of(pod), requests(pod), Units::new());
        let held = |uid: &str| -> Units {
            let entry = self.entries.get(uid);
            entry
                .into_iter()
                .flat_map(|entry| entry.requests.to_vec())
                .collect()
        };
        let growing = |uid: &str, requests: &Units| {
            let held = held(uid);
            let mut growing = requests.clone();
            growing.retain(|name, units| held.get(name) < Some(units));
            growing
        };
        if let Some(short) = shortage(&growing(uid, &requests), &none, allocatable) {
            return Err(Rejection::new("Infeasible", short.message));
        }
        let mut used = Units::new();
        for entry in self
            .entries
            .values()
            .filter(|e| e.state != AdmissionState::Undecided)
        {
            add(&mut used, entry.requests(), 1);
        }
        let priority = pod.spec.as_ref().and_then(|s| s.priority).unwrap_or(0);
        let since = self.deferred.get(uid).map_or(now, |(rank, _)| rank.2);
        let rank = (
            Reverse(priority),
            qos_class(pod) != QosClass::Guaranteed,
            since,
        );
        let mut ahead: Vec<_> = self
            .deferred
            .iter()
            .filter(|(_, (other, _))| *other < rank)
            .collect();
        ahead.sort_by_key(|(_, (rank, _))| *rank);
        for (other, (_, wanted)) in ahead {
            let mut after = held(other);
            add(&mut used, &after, -1);
            if shortage(&growing(other, wanted), &used, allocatable).is_none() {
                after.extend(growing(other, wanted));
            }
            add(&mut used, &after, 1);
        }
        if self
            .entries
            .get(uid)
            .is_some_and(|own| own.state != AdmissionState::Undecided)
        {
            add(&mut used, &held(uid), -1);
        }
        if let Some(short) = shortage(&growing(uid, &requests), &used, allocatable) {
            self.deferred.insert(uid.to_owned(), (rank, requests));
            return Err(Rejection::new("Deferred", short.message));
        }
        self.set_requests(uid, requests);
        Ok(())
    }

    /// Forgets a pod's deferred resize.
    pub(crate) fn withdraw_resize(&mut self, uid: &str) {
        self.deferred.remove(uid);
    }

    /// Counts a rejection and returns how long the pod stays Pending first. A controller replaces a
    /// failed pod at once, so without a delay it would fill the API with failed pods.
    pub(crate) fn rejection_delay(&mut self, pod: &Pod, now: MonotonicTime) -> Duration {
        let Some(owner) = controller_of(pod) else {
            return Duration::ZERO;
        };
        self.rejections
            .retain(|_, (_, last)| now - *last < 2 * MAX_REJECTION_DELAY);
        let (count, last) = self.rejections.entry(owner.uid.clone()).or_insert((0, now));
        (*count, *last) = (count.saturating_add(1), now);
        match count.checked_sub(MAX_UNDELAYED_REJECTIONS + 1) {
            None => Duration::ZERO,
            Some(doublings) => {
                Backoff::new(Duration::from_secs(1), MAX_REJECTION_DELAY).nth(doublings)
            }
        }
    }
}

/// Returns whether an agent has reported on the pod, which it does only after admitting it.
pub(crate) fn was_admitted(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(|s| s.start_time.is_some())
}

/// Returns the machine's resources, and the extended ones that were added to its Node.
pub(crate) fn allocatable(machine: &ResourceList, node: &Node) -> Units {
    let of_node = node.status.iter().flat_map(|s| {
        let all = s.allocatable.iter().chain(&s.capacity);
        all.flatten().filter(|(name, _)| is_extended(name))
    });
    let all = machine.iter().chain(of_node);
    all.filter_map(|(name, q)| Some((name.clone(), units(name, ParsedQuantity::of(q)?))))
        .collect()
}

/// Returns the pod's peak requests, including its overhead.
pub(crate) fn requests(pod: &Pod) -> Units {
    let all = pod_totals(pod, Totals::SPEC, Side::Requests)
        .into_iter()
        .map(|(name, sum)| (name.to_owned(), units(name, sum)));
    all.chain([("pods".to_owned(), 1)]).collect()
}

fn units(name: &str, amount: ParsedQuantity) -> i128 {
    i128::from(match name {
        "cpu" => amount.to_milli().max(0),
        _ => amount.to_whole().max(0),
    })
}

pub(crate) fn is_extended(name: &str) -> bool {
    name.contains('/')
}

fn add<'a>(sum: &mut Units, units: impl IntoIterator<Item = (&'a String, &'a i128)>, factor: i128) {
    for (name, units) in units {
        match sum.get_mut(name) {
            Some(sum) => *sum += units * factor,
            None => drop(sum.insert(name.clone(), units * factor)),
        }
    }
    sum.retain(|_, units| *units != 0);
}

/// Returns a rejection for the first resource that does not fit. As in Kubernetes, an extended
/// resource that the Node does not list is not counted.
fn shortage(requests: &Units, used: &Units, allocatable: &Units) -> Option<Rejection> {
    requests.iter().find_map(|(name, &requested)| {
        let capacity = capacity_of(name, allocatable)?;
        let used = used.get(name).copied().unwrap_or(0);
        (requested > 0 && used + requested > capacity).then(|| {
            let message = format!(
                "Node didn't have enough resource: {name}, requested: {requested}, used: {used}, \
                 capacity: {capacity}"
            );
            Rejection::new(format!("OutOf{name}"), message)
        })
    })
}

fn capacity_of(name: &str, allocatable: &Units) -> Option<i128> {
    allocatable
        .get(name)
        .copied()
        .or((!is_extended(name)).then_some(0))
}

fn conflict(a: &HostPort, b: &HostPort) -> bool {
    (a.protocol, a.host) == (b.protocol, b.host)
        && (a.address.is_none() || b.address.is_none() || a.address == b.address)
}

fn port_in_use(port: &HostPort) -> Rejection {
    let message = format!(
        "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports \
         (hostPort {})",
        port.host
    );
    Rejection::new("NodePorts", message)
}
