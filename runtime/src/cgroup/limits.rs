//! The limits and weights of a cgroup.

use super::{Cgroup, set};
use crate::{Feature, Resources};
use std::{collections::BTreeSet, fs, io, path::Path};

pub(super) const DEFAULT_PERIOD_MICROS: u64 = 100_000;

impl Cgroup {
    /// Returns the limits that can be set on this cgroup, which must exist.
    pub fn enforceable(&self) -> BTreeSet<Feature> {
        let has = |controller, v1, v2| self.read(controller, v1, v2).is_some();
        let has_huge_pages = self.directory("hugetlb").is_ok_and(|(dir, _)| {
            let mut files = fs::read_dir(dir).into_iter().flatten().flatten();
            files.any(|file| file.file_name().to_string_lossy().starts_with("hugetlb."))
        });
        let all = [
            (
                Feature::MemoryLimit,
                has("memory", "memory.limit_in_bytes", "memory.max"),
            ),
            (Feature::CpuLimit, has("cpu", "cpu.cfs_quota_us", "cpu.max")),
            (Feature::PidsLimit, has("pids", "pids.max", "pids.max")),
            (Feature::HugepageLimits, has_huge_pages),
            // cgroup v1 limits only the sum of memory and swap
            (Feature::Swap, has("memory", "", "memory.swap.max")),
        ];
        all.into_iter()
            .filter_map(|(feature, has)| has.then_some(feature))
            .collect()
    }

    /// Creates a child for a moment, and returns the limits that it offers.
    pub(crate) fn probe(&self) -> io::Result<BTreeSet<Feature>> {
        let group = self.child("probe");
        group.create()?;
        let limits = group.enforceable();
        group.remove()?;
        group.remove_empty_parents(|_| false);
        Ok(limits)
    }

    /// Sets the fields of `resources` that are not `None`. A memory, CPU or pids limit that is not
    /// positive is lifted. Returns a notice if the CPU weight could not be set.
    ///
    /// # Errors
    /// A limit could not be set.
    pub fn limit(&self, resources: &Resources) -> io::Result<Option<String>> {
        let check = |feature: Feature, result: io::Result<()>| match result {
            // Without its controller, there is no limit to lift
            Err(e)
                if e.kind() == io::ErrorKind::Unsupported
                    && !resources.features().contains(&feature) =>
            {
                Ok(())
            }
            other => {
                other.map_err(|e| io::Error::new(e.kind(), format!("{feature} cannot be set: {e}")))
            }
        };
        if let Some(bytes) = resources.memory_limit {
            check(Feature::MemoryLimit, self.limit_memory(bytes))?;
        }
        if let Some(bytes) = swap_limit(resources) {
            check(Feature::Swap, self.limit_swap(bytes))?;
        }
        if let Some(quota) = resources.cpu_quota {
            let period = resources.cpu_period.unwrap_or(DEFAULT_PERIOD_MICROS);
            check(Feature::CpuLimit, self.limit_cpu(quota, period))?;
        }
        if let Some(pids) = resources.pids_limit {
            let dir = self.directory("pids");
            check(
                Feature::PidsLimit,
                dir.and_then(|(dir, _)| set(&dir, "pids.max", positive_or(pids, "max"))),
            )?;
        }
        for (page_bytes, bytes) in &resources.hugepage_limits {
            check(
                Feature::HugepageLimits,
                self.limit_huge_pages(*page_bytes, *bytes),
            )?;
        }
        if let (true, Ok((dir, true))) = (resources.oom_group, self.directory("memory")) {
            set_if_present(&dir, "memory.oom.group", 1)?;
        }
        let weight_result = resources
            .cpu_shares
            .map(|shares| self.set_cpu_weight(shares));
        let refused = weight_result.and_then(Result::err);
        Ok(refused.map(|e| format!("the CPU weight is not set: {e}")))
    }

    fn limit_memory(&self, bytes: u64) -> io::Result<()> {
        let (dir, v2) = self.directory("memory")?;
        if v2 {
            return set(&dir, "memory.max", positive_or(bytes, "max"));
        }
        // The memory+swap limit must never be below the memory limit, so it is raised first and
        // lowered last
        let bytes = positive_or(bytes, "-1");
        let with_swap = || set_if_present(&dir, "memory.memsw.limit_in_bytes", &bytes);
        let raised = with_swap();
        set(&dir, "memory.limit_in_bytes", &bytes)?;
        raised.or_else(|_| with_swap()).map(drop)
    }

    fn limit_swap(&self, bytes: u64) -> io::Result<()> {
        let (dir, _) = self.directory("memory")?;
        if set_if_present(&dir, "memory.swap.max", bytes)? || bytes == 0 {
            Ok(())
        } else {
            Err(io::Error::other("it needs cgroup v2 with swap accounting"))
        }
    }

    fn limit_cpu(&self, quota: i64, period: u64) -> io::Result<()> {
        match self.directory("cpu")? {
            (dir, true) => set(
                &dir,
                "cpu.max",
                format!("{} {period}", positive_or(quota, "max")),
            ),
            (dir, false) => {
                set(&dir, "cpu.cfs_period_us", period)?;
                set(&dir, "cpu.cfs_quota_us", positive_or(quota, "-1"))
            }
        }
    }

    fn limit_huge_pages(&self, page_bytes: u64, bytes: u64) -> io::Result<()> {
        let (dir, v2) = self.directory("hugetlb")?;
        let size = page_size_name(page_bytes);
        let limit = if v2 { "max" } else { "limit_in_bytes" };
        // With a limit on reservations, mmap fails. Without one, the first access gets SIGBUS.
        set_if_present(&dir, &format!("hugetlb.{size}.rsvd.{limit}"), bytes)?;
        if set_if_present(&dir, &format!("hugetlb.{size}.{limit}"), bytes)? || bytes == 0 {
            Ok(())
        } else {
            Err(io::Error::other(format!(
                "this machine has no huge pages of {size}"
            )))
        }
    }

    fn set_cpu_weight(&self, shares: u64) -> io::Result<()> {
        let shares = shares.clamp(2, 262_144);
        match self.directory("cpu")? {
            (dir, true) => set(&dir, "cpu.weight", weight(shares)),
            (dir, false) => set(&dir, "cpu.shares", shares),
        }
    }
}

/// Returns the name that the kernel and CRI give to a size of huge pages, such as `2MB`.
pub fn page_size_name(bytes: u64) -> String {
    match (bytes >> 30, bytes >> 20) {
        (0, 0) => format!("{}KB", bytes >> 10),
        (0, mebibytes) => format!("{mebibytes}MB"),
        (gibibytes, _) => format!("{gibibytes}GB"),
    }
}

/// Returns the swap limit to set. Swap adds to a memory limit only on request.
pub(super) fn swap_limit(resources: &Resources) -> Option<u64> {
    let is_limited = resources.memory_limit > Some(0);
    resources.swap_limit.or(is_limited.then_some(0))
}

pub(super) fn positive_or(limit: impl Into<i128>, unlimited: &str) -> String {
    match limit.into() {
        limit @ 1.. => limit.to_string(),
        _ => unlimited.into(),
    }
}

/// Writes a file that not every kernel has, and returns whether it exists.
fn set_if_present(dir: &Path, file: &str, value: impl ToString) -> io::Result<bool> {
    if dir.join(file).exists() {
        set(dir, file, value).map(|()| true)
    } else {
        Ok(false)
    }
}

/// Converts shares to a weight of version 2 as runc and Kubernetes do. The curve passes through the
/// minimum, the default and the maximum of both scales.
pub(super) fn weight(shares: u64) -> u64 {
    let log = (shares as f64).log2();
    let exponent = (log - 1.0) * (log + 126.0) / 612.0;
    (10f64.powf(exponent).ceil() as u64).clamp(1, 10_000)
}
