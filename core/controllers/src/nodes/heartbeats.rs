//! The time since each node's last heartbeat (its silence), measured on the controller's monotonic
//! clock.
//!
//! Timestamps that nodes write are only compared for equality, so a node's clock does not matter.
//!
//! Source: `tryUpdateNodeHealth` in `pkg/controller/nodelifecycle/node_lifecycle_controller.go`.

use crate::conditions;
use jiff::Timestamp;
use k8s_openapi::api::{coordination::v1::Lease, core::v1::Node};
use kube::ResourceExt;
use luthier_env::MonotonicTime;
use luthier_kube::version_of;
use std::{collections::BTreeMap, time::Duration};

/// The silence, in grace periods, after which the return of other nodes no longer excuses a node.
const MAX_EXCUSED_GRACE_PERIODS: u32 = 4;
/// The precision with which the beginnings of two silences are compared.
const SLOTS_PER_GRACE_PERIOD: u32 = 16;

#[derive(Debug)]
pub(super) struct Heartbeats {
    grace: Duration,
    nodes: BTreeMap<String, Record>,
    /// The last time at which the controller was known to run.
    last_tick: MonotonicTime,
    /// The end of the last pause of the controller or the API. Silence before it does not count.
    resumed: MonotonicTime,
    /// The latest renewal that ended a silence of half a grace period or more, by the slot in which
    /// that silence began.
    returns: BTreeMap<u128, MonotonicTime>,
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
    /// Returns the time of the previous heartbeat, if the lease was renewed.
    fn observe_lease(&mut self, lease: &Lease, now: MonotonicTime) -> Option<MonotonicTime> {
        // A cached lease may be older than one that was read from the API.
        let version = version_of(lease);
        if version <= self.lease_version {
            return None;
        }
        self.lease_version = version;

        let renewed = lease.spec.as_ref().and_then(|s| s.renew_time.as_ref());
        let renewed = renewed.map(|time| time.0);
        if renewed == self.renewed {
            return None;
        }
        self.renewed = renewed;
        Some(std::mem::replace(&mut self.last_seen, now))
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
    pub(super) fn new(grace: Duration) -> Self {
        Self {
            grace,
            nodes: BTreeMap::new(),
            last_tick: MonotonicTime::default(),
            resumed: MonotonicTime::default(),
            returns: BTreeMap::new(),
            checks: BTreeMap::new(),
        }
    }

    /// Records that the controller runs. After a gap of more than `max_gap` it was paused, perhaps
    /// with the API server, and every node gets a new grace period.
    pub(super) fn record_tick(&mut self, now: MonotonicTime, max_gap: Duration) {
        if now - self.last_tick > max_gap {
            self.resumed = now;
        }
        self.last_tick = now;
    }

    /// Records that the API is unavailable. Every node gets a new grace period.
    pub(super) fn record_outage(&mut self, now: MonotonicTime) {
        self.resumed = now;
    }

    /// Returns one of the nodes that are in the second half of their grace period.
    pub(super) fn any_overdue(&self, now: MonotonicTime) -> Option<String> {
        let overdue = self.grace / 2..self.grace;
        let mut nodes = self.nodes.iter();
        let (name, _) = nodes.find(|(_, record)| overdue.contains(&(now - self.since(record))))?;
        Some(name.clone())
    }

    /// Returns how much longer to wait for a node whose grace period is over.
    ///
    /// After a restart or an outage, a server may need longer than that to take all nodes back. The
    /// sign is that nodes which fell silent at about the same time as this one are still returning.
    pub(super) fn reprieve(&self, name: &str, now: MonotonicTime) -> Option<Duration> {
        let since = self.since(self.nodes.get(name)?);
        let half = self.grace / 2;
        let earliest = MonotonicTime(since.0.saturating_sub(half));
        let together = self.slot(earliest)..=self.slot(since + half);
        let last_return = self.returns.range(together).map(|(_, at)| *at).max()?;

        let end = (last_return + half).min(since + self.max_excused());
        (now < end).then(|| end - now)
    }

    /// Records a renewal by a node whose `previous` heartbeat may be long ago.
    fn record_renewal(&mut self, previous: MonotonicTime, now: MonotonicTime) {
        let since = previous.max(self.resumed);
        if now - since < self.grace / 2 {
            return;
        }
        self.returns.insert(self.slot(since), now);

        let horizon = self.max_excused().saturating_add(self.grace);
        let oldest = self.slot(MonotonicTime(now.0.saturating_sub(horizon)));
        self.returns.retain(|slot, _| *slot >= oldest);
    }

    /// Returns the time from which a node's silence counts.
    fn since(&self, record: &Record) -> MonotonicTime {
        record.last_seen.max(self.resumed)
    }

    fn slot(&self, at: MonotonicTime) -> u128 {
        at.0.as_nanos() / (self.grace / SLOTS_PER_GRACE_PERIOD).as_nanos().max(1)
    }

    fn max_excused(&self) -> Duration {
        self.grace.saturating_mul(MAX_EXCUSED_GRACE_PERIODS)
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
        let previous = lease.and_then(|lease| record.observe_lease(lease, now));
        if record.uid != node.metadata.uid || record.heartbeat != heartbeat(node) {
            (record.uid, record.heartbeat) = (node.uid(), heartbeat(node));
            record.last_seen = now;
        }
        let silence = now - record.last_seen.max(self.resumed);

        if let Some(previous) = previous {
            self.record_renewal(previous, now);
        }
        silence
    }

    /// Records the lease of a node that has passed its check. Returns `false` for any other node.
    pub(super) fn note_renewal(&mut self, lease: &Lease, now: MonotonicTime) -> bool {
        let name = lease.metadata.name.as_deref().unwrap_or_default();
        let has_passed = self.checks.get(name) == Some(&Check::Passed);
        let Some(record) = self.nodes.get_mut(name).filter(|_| has_passed) else {
            return false;
        };
        if let Some(previous) = record.observe_lease(lease, now) {
            self.record_renewal(previous, now);
        }
        true
    }

    /// Returns how long a node that has passed its check has been silent.
    pub(super) fn silence_if_passed(&self, name: &str, now: MonotonicTime) -> Option<Duration> {
        let record = self.nodes.get(name)?;
        let has_passed = self.checks.get(name) == Some(&Check::Passed);
        has_passed.then(|| now - self.since(record))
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

    const GRACE: Duration = Duration::from_secs(50);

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
        let mut all = Heartbeats::new(GRACE);
        let node = Node::default();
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
        let mut all = Heartbeats::new(GRACE);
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

    /// Records a renewal of the node `name` at the second `now`.
    fn renew(all: &mut Heartbeats, name: &str, now: u64) {
        let mut node = Node::default();
        node.metadata.name = Some(name.to_owned());
        let lease = lease(now + 1, now.try_into().unwrap());
        all.observe(&node, Some(&lease), second(now));
    }

    #[test]
    fn only_the_return_of_a_node_that_fell_silent_at_the_same_time_excuses_another() {
        let mut all = Heartbeats::new(GRACE);
        renew(&mut all, "long gone", 0);
        renew(&mut all, "dead", 100);
        renew(&mut all, "flapping", 105);
        for now in [100, 110, 120, 130, 140] {
            renew(&mut all, "healthy", now);
        }
        renew(&mut all, "long gone", 140);
        assert_eq!(all.reprieve("dead", second(150)), None);

        renew(&mut all, "flapping", 150);
        let wait = all.reprieve("dead", second(150));
        assert_eq!(wait, Some(Duration::from_secs(25)));
        renew(&mut all, "flapping", 175);
        assert_eq!(all.reprieve("dead", second(175)), None);
    }

    #[test]
    fn returning_nodes_excuse_another_for_at_most_four_grace_periods() {
        let mut all = Heartbeats::new(GRACE);
        let returns = Vec::from_iter((40..=200).step_by(20));
        renew(&mut all, "dead", 0);
        for at in &returns {
            renew(&mut all, &at.to_string(), 0);
        }

        for at in returns {
            renew(&mut all, &at.to_string(), at);
            assert_eq!(all.reprieve("dead", second(at)).is_some(), at < 200, "{at}");
        }
    }

    #[test]
    fn pause_of_the_controller_does_not_count_as_silence() {
        let mut all = Heartbeats::new(GRACE);
        let node = Node::default();
        for (now, silence) in [(0, 0), (5, 5), (10, 10), (100, 0), (105, 5)] {
            all.record_tick(second(now), Duration::from_secs(10));
            assert_eq!(all.observe(&node, None, second(now)).as_secs(), silence);
        }
    }
}
