//! The time since each node's last heartbeat (its silence), measured on the controller's monotonic
//! clock.
//!
//! Timestamps that nodes write are only compared for equality, so a node's clock does not matter.

use crate::conditions;
use jiff::Timestamp;
use k8s_openapi::api::{coordination::v1::Lease, core::v1::Node};
use kube::ResourceExt;
use luthier_env::MonotonicTime;
use luthier_kube::version_of;
use std::{collections::BTreeMap, time::Duration};

#[derive(Debug, Default)]
pub(super) struct Heartbeats {
    nodes: BTreeMap<String, Record>,
    /// The last time at which the controller was known to run.
    last_tick: MonotonicTime,
    /// The end of the controller's last pause. Silence before it does not count.
    resumed: MonotonicTime,
    /// The nodes that have not changed since their latest reconcile began.
    checks: BTreeMap<String, Check>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    Begun,
    /// The node is ready, and needs no reconcile as long as it renews its lease.
    Passed,
}

#[derive(Debug)]
struct Record {
    uid: Option<String>,
    heartbeat: Option<Timestamp>,
    renewed: Option<Timestamp>,
    lease_version: u64,
    last_seen: MonotonicTime,
}

impl Record {
    fn observe_lease(&mut self, lease: &Lease, now: MonotonicTime) {
        // A cached lease may be older than one that was read from the API.
        let version = version_of(lease);
        if version <= self.lease_version {
            return;
        }

        let renewed = lease.spec.as_ref().and_then(|s| s.renew_time.as_ref());
        let renewed = renewed.map(|time| time.0);
        if renewed != self.renewed {
            self.last_seen = now;
        }
        self.renewed = renewed;
        self.lease_version = version;
    }
}

/// Returns the time at which a node last posted its status.
pub(super) fn heartbeat(node: &Node) -> Option<Timestamp> {
    let all = node.status.as_ref()?.conditions.as_deref()?;
    Some(
        conditions::find(all, "Ready")?
            .last_heartbeat_time
            .as_ref()?
            .0,
    )
}

impl Heartbeats {
    /// Records that the controller runs. After a gap of more than `max_gap` it was paused, perhaps
    /// with the API server, and every node gets a new grace period.
    pub(super) fn record_tick(&mut self, now: MonotonicTime, max_gap: Duration) {
        if now - self.last_tick > max_gap {
            self.resumed = now;
        }
        self.last_tick = now;
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.nodes.contains_key(name)
    }

    /// Records a node's state and returns how long it has been silent.
    pub(super) fn observe(
        &mut self,
        node: &Node,
        lease: Option<&Lease>,
        now: MonotonicTime,
    ) -> Duration {
        let record = self.nodes.entry(node.name_any()).or_insert(Record {
            uid: None,
            heartbeat: None,
            renewed: None,
            lease_version: 0,
            last_seen: now,
        });
        if record.uid != node.metadata.uid || record.heartbeat != heartbeat(node) {
            (record.uid, record.heartbeat) = (node.uid(), heartbeat(node));
            record.last_seen = now;
        }
        if let Some(lease) = lease {
            record.observe_lease(lease, now);
        }
        now - record.last_seen.max(self.resumed)
    }

    /// Records the lease of a node that has passed its check. Returns `false` for any other node.
    pub(super) fn note_renewal(&mut self, lease: &Lease, now: MonotonicTime) -> bool {
        let name = lease.metadata.name.as_deref().unwrap_or_default();
        let has_passed = self.checks.get(name) == Some(&Check::Passed);
        let Some(record) = self.nodes.get_mut(name).filter(|_| has_passed) else {
            return false;
        };
        record.observe_lease(lease, now);
        true
    }

    /// Returns how long a node that has passed its check has been silent.
    pub(super) fn silence_if_passed(&self, name: &str, now: MonotonicTime) -> Option<Duration> {
        let record = self.nodes.get(name)?;
        let has_passed = self.checks.get(name) == Some(&Check::Passed);
        has_passed.then(|| now - record.last_seen.max(self.resumed))
    }

    /// Begins the check of a node. Call it before reading the node.
    pub(super) fn begin_check(&mut self, name: &str) {
        self.checks.insert(name.to_owned(), Check::Begun);
    }

    /// Records that a node is ready and needs no write, unless it has changed during the check.
    pub(super) fn pass_check(&mut self, name: &str) {
        if let Some(check) = self.checks.get_mut(name) {
            *check = Check::Passed;
        }
    }

    /// Records a change that calls for a new check of the node.
    pub(super) fn require_check(&mut self, name: &str) {
        self.checks.remove(name);
    }

    /// Restarts a node's grace period.
    pub(super) fn restart_grace_period(&mut self, name: &str, now: MonotonicTime) {
        if let Some(record) = self.nodes.get_mut(name) {
            record.last_seen = now;
        }
    }

    pub(super) fn forget(&mut self, name: &str) {
        self.nodes.remove(name);
        self.checks.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::at;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;

    fn second(n: u64) -> MonotonicTime {
        MonotonicTime(Duration::from_secs(n))
    }

    fn lease(version: u64, renewed: i64) -> Lease {
        let mut lease = Lease::default();
        lease.metadata.resource_version = Some(version.to_string());
        lease.spec.get_or_insert_default().renew_time = Some(MicroTime(at(renewed)));
        lease
    }

    #[test]
    fn silence_counts_from_the_last_renewal_whatever_time_it_carries() {
        let (mut all, node) = (Heartbeats::default(), Node::default());
        for (now, version, renewed, silence) in [
            (5, 1, 3, 0),
            (20, 1, 3, 15),
            (30, 2, -3600, 0),
            (40, 3, -3600, 10),
            (50, 1, 3, 20),
            (60, 4, 3600, 0),
        ] {
            let silent = all.observe(&node, Some(&lease(version, renewed)), second(now));
            assert_eq!(silent.as_secs(), silence, "at second {now}");
        }
    }

    #[test]
    fn renewal_is_only_noted_for_a_node_that_is_unchanged_since_its_check_began() {
        let mut all = Heartbeats::default();
        all.begin_check("");
        all.observe(&Node::default(), None, second(0));
        all.require_check("");
        all.pass_check("");
        assert!(!all.note_renewal(&lease(1, 1), second(10)));
        assert_eq!(all.silence_if_passed("", second(10)), None);

        all.begin_check("");
        all.pass_check("");
        assert!(all.note_renewal(&lease(2, 2), second(20)));
        assert_eq!(
            all.silence_if_passed("", second(25)),
            Some(Duration::from_secs(5))
        );
    }

    #[test]
    fn pause_of_the_controller_does_not_count_as_silence() {
        let (mut all, node) = (Heartbeats::default(), Node::default());
        for (now, silence) in [(0, 0), (5, 5), (10, 10), (100, 0), (105, 5)] {
            all.record_tick(second(now), Duration::from_secs(10));
            assert_eq!(all.observe(&node, None, second(now)).as_secs(), silence);
        }
    }
}
