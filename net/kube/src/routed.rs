//! The service ranges that a node routes, which decide the ClusterIPs that it serves.

use crate::objects::{DEFAULT_SERVICE_CIDR, service_ranges};
use futures::{Stream, stream};
use ipnet::IpNet;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use luthier_core::Delta;
use luthier_env::lock;
use luthier_kube::{Objects, key_of};
use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex},
};
use tokio::sync::Notify;

/// A live view of the service ranges that a node routes, from [`Ranges::routed`](crate::Ranges::routed)
/// for [`Services::with_routed_ranges`](crate::Services::with_routed_ranges).
#[derive(Clone, Debug)]
pub struct RoutedRanges {
    pub(crate) service_cidrs: Objects<ServiceCIDR>,
    pub(crate) ranges: Arc<SharedRanges>,
}

impl RoutedRanges {
    /// Yields an item after each change of the ranges.
    pub(crate) fn changes(&self) -> impl Stream<Item = ()> + Send + use<> {
        let start = (self.ranges.clone(), self.ranges.get());
        stream::unfold(start, |(shared, seen)| async move {
            // Created before the comparison, so that no change is missed.
            let changed = shared.changed.notified();
            if shared.get() == seen {
                changed.await;
            }
            Some(((), (shared.clone(), shared.get())))
        })
    }
}

/// A list of ranges that one loop writes and another follows.
#[derive(Debug, Default)]
pub(crate) struct SharedRanges {
    ranges: Mutex<Vec<IpNet>>,
    changed: Notify,
}

impl SharedRanges {
    pub(crate) fn get(&self) -> Vec<IpNet> {
        lock(&self.ranges).clone()
    }

    /// Replaces the ranges, and returns whether they changed.
    pub(crate) fn set(&self, ranges: Vec<IpNet>) -> bool {
        let old = std::mem::replace(&mut *lock(&self.ranges), ranges.clone());
        if old != ranges {
            self.changed.notify_waiters();
        }
        old != ranges
    }
}

/// The addresses of further ServiceCIDRs that the node does not route, or not yet.
///
/// An address outside all ServiceCIDRs is not among them: a Service keeps its ClusterIP when the
/// cluster's range changes.
#[derive(Debug)]
pub(crate) struct Unrouted {
    routed: Arc<SharedRanges>,
    by_name: BTreeMap<String, Vec<IpNet>>,
    pub(crate) is_synced: bool,
}

impl Unrouted {
    pub(crate) fn new(routed: Arc<SharedRanges>) -> Self {
        Self {
            routed,
            by_name: BTreeMap::new(),
            is_synced: false,
        }
    }

    /// Follows the ServiceCIDRs. Returns whether their ranges changed.
    pub(crate) fn update(&mut self, delta: Delta<ServiceCIDR>) -> bool {
        match delta {
            Delta::Upsert { new, .. } => {
                let name = key_of(&*new).name;
                let ranges = service_ranges(&[new]);
                self.by_name.insert(name, ranges.clone()) != Some(ranges)
            }
            Delta::Delete(old) => self.by_name.remove(&key_of(&*old).name).is_some(),
            Delta::Synced => !std::mem::replace(&mut self.is_synced, true),
            _ => false,
        }
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        let covers = |ranges: &Vec<IpNet>| ranges.iter().any(|range| range.contains(&address));
        !covers(&lock(&self.routed.ranges))
            && !self.by_name.get(DEFAULT_SERVICE_CIDR).is_some_and(covers)
            && self.by_name.values().any(covers)
    }
}
