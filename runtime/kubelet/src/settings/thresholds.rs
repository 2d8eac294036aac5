//! Eviction signals and thresholds, and the state machine that decides which are met.
//!
//! Source: `ParseThresholdConfig` in `pkg/kubelet/eviction/helpers.go`.

use crate::settings::machine::procfs::Level;
use luthier_env::MonotonicTime;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// A measurement that a threshold applies to. Earlier variants are reclaimed first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Signal {
    Memory,
    /// The memory that pods leave of the limit for all pods.
    AllocatableMemory,
    NodeFs,
    NodeFsInodes,
    ImageFs,
    ImageFsInodes,
    Pids,
}

impl Signal {
    pub(crate) const ALL: [Self; 7] = [
        Self::Memory,
        Self::AllocatableMemory,
        Self::NodeFs,
        Self::NodeFsInodes,
        Self::ImageFs,
        Self::ImageFsInodes,
        Self::Pids,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory.available",
            Self::AllocatableMemory => "allocatableMemory.available",
            Self::NodeFs => "nodefs.available",
            Self::NodeFsInodes => "nodefs.inodesFree",
            Self::ImageFs => "imagefs.available",
            Self::ImageFsInodes => "imagefs.inodesFree",
            Self::Pids => "pid.available",
        }
    }

    /// Returns the resource's name in requests and messages.
    pub(crate) fn resource(self) -> &'static str {
        match self {
            Self::Memory | Self::AllocatableMemory => "memory",
            Self::NodeFs | Self::ImageFs => "ephemeral-storage",
            Self::NodeFsInodes | Self::ImageFsInodes => "inodes",
            Self::Pids => "pids",
        }
    }

    pub(crate) fn pressure(self) -> Pressure {
        match self {
            Self::Memory | Self::AllocatableMemory => Pressure::Memory,
            Self::NodeFs | Self::NodeFsInodes | Self::ImageFs | Self::ImageFsInodes => {
                Pressure::Disk
            }
            Self::Pids => Pressure::Pids,
        }
    }

    pub(crate) fn is_in_bytes(self) -> bool {
        !matches!(self, Self::NodeFsInodes | Self::ImageFsInodes | Self::Pids)
    }

    pub(crate) fn is_of_images(self) -> bool {
        matches!(self, Self::ImageFs | Self::ImageFsInodes)
    }
}

/// A pressure condition of the Node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pressure {
    Memory,
    Disk,
    Pids,
}

impl Pressure {
    pub(crate) fn condition_type(self) -> &'static str {
        match self {
            Self::Memory => "MemoryPressure",
            Self::Disk => "DiskPressure",
            Self::Pids => "PIDPressure",
        }
    }
}

/// An amount of a resource, absolute or relative to its capacity.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Amount {
    Units(u64),
    Percent(f64),
}

impl Amount {
    pub(crate) fn of(self, capacity: u64) -> u64 {
        match self {
            Self::Units(units) => units,
            Self::Percent(percent) => (capacity as f64 * percent / 100.0) as u64,
        }
    }
}

/// The values of the `eviction-*` flags.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct EvictionPolicy {
    pub(crate) hard: BTreeMap<Signal, Amount>,
    pub(crate) soft: BTreeMap<Signal, Amount>,
    pub(crate) soft_grace: BTreeMap<Signal, Duration>,
    pub(crate) minimum_reclaim: BTreeMap<Signal, Amount>,
    /// The limit of a pod's grace period in a soft eviction.
    pub(crate) max_pod_grace: Option<Duration>,
    pub(crate) transition_period: Duration,
}

impl Default for EvictionPolicy {
    /// Disks have k3s's 5 %, since Kubernetes' 10 and 15 % would make many workstations unusable.
    fn default() -> Self {
        let disks = Signal::ALL
            .into_iter()
            .filter(|s| s.pressure() == Pressure::Disk);
        let disks = disks.map(|signal| (signal, Amount::Percent(5.0)));
        Self {
            hard: disks
                .chain([(Signal::Memory, Amount::Units(100 << 20))])
                .collect(),
            soft: BTreeMap::new(),
            soft_grace: BTreeMap::new(),
            minimum_reclaim: BTreeMap::new(),
            max_pod_grace: Some(Duration::ZERO),
            transition_period: Duration::from_secs(300),
        }
    }
}

/// The current level of each signal that could be measured.
pub(crate) type Observations = BTreeMap<Signal, Level>;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Threshold {
    pub(crate) signal: Signal,
    pub(crate) amount: Amount,
    /// Zero for a hard threshold.
    pub(crate) grace: Duration,
    minimum_reclaim: Option<Amount>,
    met_since: Option<MonotonicTime>,
    /// Whether it has been met for its grace period. It then stays met until the minimum is
    /// reclaimed.
    is_due: bool,
}

impl Threshold {
    fn is_met(&self, level: Level) -> bool {
        let extra = self.minimum_reclaim.filter(|_| self.is_due);
        let extra = extra.map_or(0, |extra| extra.of(level.capacity));
        level.available < self.amount.of(level.capacity).saturating_add(extra)
    }
}

/// The thresholds of a node, with the times at which they were met.
#[derive(Debug)]
pub(crate) struct Thresholds {
    /// In the order in which they are acted on.
    all: Vec<Threshold>,
    transition_period: Duration,
    last_observed: BTreeMap<Pressure, MonotonicTime>,
}

impl Thresholds {
    pub(crate) fn new(policy: &EvictionPolicy) -> Self {
        let hard = policy.hard.iter().map(|entry| (entry, None));
        let soft = policy
            .soft
            .iter()
            .map(|entry| (entry, policy.soft_grace.get(entry.0)));
        let mut all = Vec::new();
        for ((signal, amount), grace) in hard.chain(soft) {
            let threshold = Threshold {
                signal: *signal,
                amount: *amount,
                grace: grace.copied().unwrap_or_default(),
                minimum_reclaim: policy.minimum_reclaim.get(signal).copied(),
                met_since: None,
                is_due: false,
            };
            all.push(threshold);
            if *signal == Signal::Memory && threshold.grace.is_zero() {
                all.push(Threshold {
                    signal: Signal::AllocatableMemory,
                    ..threshold
                });
            }
        }
        all.sort_by_key(|t| (t.signal.pressure(), t.grace, t.signal));
        Self {
            all,
            transition_period: policy.transition_period,
            last_observed: BTreeMap::new(),
        }
    }

    /// Returns whether the signal would meet a threshold at this level.
    pub(crate) fn would_meet(&self, signal: Signal, level: Level) -> bool {
        self.all
            .iter()
            .any(|t| t.signal == signal && t.is_met(level))
    }

    /// Records observations. Returns the threshold to reclaim for, if any, with its signal's level.
    pub(crate) fn update(
        &mut self,
        observed: &Observations,
        now: MonotonicTime,
    ) -> Option<(Threshold, Level)> {
        self.last_observed
            .retain(|_, at| now - *at < self.transition_period);
        let mut first = None;
        for threshold in &mut self.all {
            let level = observed.get(&threshold.signal).copied();
            let Some(level) = level.filter(|level| threshold.is_met(*level)) else {
                (threshold.met_since, threshold.is_due) = (None, false);
                continue;
            };
            self.last_observed.insert(threshold.signal.pressure(), now);
            threshold.is_due = now - *threshold.met_since.get_or_insert(now) >= threshold.grace;
            first = first.or(threshold.is_due.then_some((*threshold, level)));
        }
        first
    }

    /// Returns the conditions that were observed within the transition period.
    pub(crate) fn conditions(&self) -> BTreeSet<Pressure> {
        self.last_observed.keys().copied().collect()
    }
}
