//! The policies for image garbage collection, node shutdown, restarts and swap.
//!
//! Sources: `pkg/kubelet/images/image_gc_manager.go` and
//! `pkg/kubelet/nodeshutdown/nodeshutdown_manager.go`.

use crate::spec::containers::MAX_BACK_OFF;
use luthier_runtime::FsUsage;
use std::{collections::BTreeMap, fmt, str::FromStr, time::Duration};

/// The values of the flags for image collection.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ImageGcPolicy {
    pub(crate) high_percent: u8,
    pub(crate) low_percent: u8,
    pub(crate) min_age: Duration,
    /// Zero for no limit.
    pub(crate) max_age: Duration,
}

impl Default for ImageGcPolicy {
    fn default() -> Self {
        Self {
            high_percent: 85,
            low_percent: 80,
            min_age: Duration::from_secs(120),
            max_age: Duration::ZERO,
        }
    }
}

impl ImageGcPolicy {
    pub(crate) fn bytes_to_free(&self, fs: &FsUsage) -> u64 {
        let share = |percent: u8| (u128::from(fs.capacity) * u128::from(percent) / 100) as u64;
        let used = fs.capacity.saturating_sub(fs.available);
        if self.high_percent < 100 && used >= share(self.high_percent) {
            used.saturating_sub(share(self.low_percent))
        } else {
            0
        }
    }
}

/// The priority of the class `system-cluster-critical`.
const CRITICAL_PRIORITY: i32 = 2_000_000_000;

/// Grace periods by the lowest pod priority that each applies to. The first also applies below.
pub(crate) type Periods = BTreeMap<i32, Duration>;

/// The values of the `shutdown-*` flags.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ShutdownPolicy {
    pub(crate) total: Duration,
    pub(crate) critical: Duration,
    pub(crate) by_priority: Periods,
}

impl ShutdownPolicy {
    pub(crate) fn is_set(&self) -> bool {
        *self != Self::default()
    }

    /// Returns the configured periods, or else 20 s for regular and 10 s for critical pods.
    pub(crate) fn periods(&self) -> Periods {
        if !self.by_priority.is_empty() {
            return self.by_priority.clone();
        }
        let (regular, critical) = if self.is_set() {
            (self.total.saturating_sub(self.critical), self.critical)
        } else {
            (Duration::from_secs(20), Duration::from_secs(10))
        };
        [(0, regular), (CRITICAL_PRIORITY, critical)].into()
    }
}

/// The back-off of containers that exit (Kubernetes: `crashLoopBackOff`).
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct CrashLoopPolicy {
    pub(crate) max_back_off: Duration,
}

impl Default for CrashLoopPolicy {
    fn default() -> Self {
        Self {
            max_back_off: MAX_BACK_OFF,
        }
    }
}

/// The use of swap by containers (Kubernetes: `memorySwap.swapBehavior`).
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum SwapBehavior {
    /// No container swaps.
    #[default]
    NoSwap,
    /// A container of a Burstable pod gets the fraction of the node's swap that its memory request
    /// is of the node's memory. It gets none if its request equals its limit, if its pod is
    /// critical, or if the runtime lacks [`Feature::Swap`](luthier_runtime::Feature).
    LimitedSwap,
}

impl FromStr for SwapBehavior {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "" | "NoSwap" => Ok(Self::NoSwap),
            "LimitedSwap" => Ok(Self::LimitedSwap),
            _ => Err(format!(
                "unknown swap behavior {text:?}: expected NoSwap or LimitedSwap"
            )),
        }
    }
}

impl fmt::Display for SwapBehavior {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}
