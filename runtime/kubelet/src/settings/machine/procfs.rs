//! The machine's usage, from `/proc`. These reads wait for no device. A missing value is zero.

use super::Host;
use luthier_env::WallTime;
use luthier_runtime::InterfaceStats;
use serde_json::{Map, Value};
use std::fs;

/// The unit of times in `/proc` (`USER_HZ`), which is part of the kernel's ABI.
const NANOS_PER_TICK: u64 = 10_000_000;

/// The machine's memory in bytes.
#[derive(Debug, PartialEq)]
pub(crate) struct Memory {
    /// The kernel's estimate of what can be allocated without swapping.
    pub(crate) level: Level,
    pub(crate) swap: Level,
    pub(crate) usage: u64,
    pub(crate) rss: u64,
    /// An upper bound for the working set of any cgroup, which includes the active page cache.
    pub(crate) max_cgroup_working_set: u64,
}

impl Host {
    pub(crate) fn memory(self) -> Memory {
        parse_memory(&self.read("meminfo"))
    }

    /// Returns the number of processes and threads that can still be created.
    pub(crate) fn pids(self) -> Level {
        let limits = ["sys/kernel/pid_max", "sys/kernel/threads-max"];
        let limit = limits
            .iter()
            .filter_map(|file| numbers(&self.read(file)).next())
            .min();
        let load = self.read("loadavg");
        let tasks = load
            .split_once('/')
            .and_then(|(_, rest)| numbers(rest).next());
        Level::after_using(limit.unwrap_or(0), tasks.unwrap_or(0))
    }

    /// Returns the nanoseconds for which all CPUs were busy, and the boot time.
    pub(crate) fn cpu(self) -> (u64, WallTime) {
        parse_cpu(&self.read("stat"))
    }

    /// Returns the numbers of all page faults and of major ones.
    pub(crate) fn page_faults(self) -> [Option<u64>; 2] {
        let text = self.read("vmstat");
        ["pgfault ", "pgmajfault "].map(|name| field(&text, name))
    }

    /// Returns the Summary API's `PSIStats` for `cpu`, `memory` or `io`, if the kernel has them.
    pub(crate) fn stalls(self, resource: &str) -> Option<Value> {
        let mut all = Map::new();
        for line in self.read(&format!("pressure/{resource}")).lines() {
            let (kind, values) = line.split_once(' ')?;
            let values = values.split(' ').filter_map(|pair| {
                let (name, number) = pair.split_once('=')?;
                Some((name.to_owned(), Value::Number(number.parse().ok()?)))
            });
            all.insert(kind.to_owned(), Value::Object(values.collect()));
        }
        (!all.is_empty()).then_some(Value::Object(all))
    }

    pub(crate) fn interfaces(self) -> Vec<InterfaceStats> {
        InterfaceStats::parse_all(&self.read("thread-self/net/dev"))
    }

    /// Returns the name of the interface of the default route.
    pub(crate) fn default_interface(self) -> Option<String> {
        self.read("thread-self/net/route").lines().find_map(|line| {
            let (name, destination) = line.split_once('\t')?;
            destination.starts_with("00000000").then(|| name.to_owned())
        })
    }

    fn read(self, file: &str) -> String {
        fs::read_to_string(format!("{}/{file}", self.procfs)).unwrap_or_default()
    }
}

fn parse_memory(text: &str) -> Memory {
    let bytes = |name| field(text, name).unwrap_or(0) << 10;
    let capacity = bytes("MemTotal:");
    let usage = capacity.saturating_sub(bytes("MemFree:"));
    let working_set = usage.saturating_sub(bytes("Inactive(file):"));
    let available = field(text, "MemAvailable:").map_or(capacity - working_set, |kib| kib << 10);
    let level = Level {
        available,
        capacity,
    };
    Memory {
        level,
        swap: Level {
            available: bytes("SwapFree:"),
            capacity: bytes("SwapTotal:"),
        },
        usage: usage.max(level.used()),
        rss: bytes("AnonPages:"),
        max_cgroup_working_set: working_set,
    }
}

fn parse_cpu(text: &str) -> (u64, WallTime) {
    let columns = numbers(text.lines().next().unwrap_or_default()).enumerate();
    // User, nice, system, irq and softirq. User time includes that of guests.
    let busy = columns.filter(|(column, _)| [0, 1, 2, 5, 6].contains(column));
    let ticks: u64 = busy.map(|(_, ticks)| ticks).sum();
    let boot = field(text, "btime ").unwrap_or(0);
    (
        ticks.wrapping_mul(NANOS_PER_TICK),
        WallTime(boot * 1_000_000_000),
    )
}

fn numbers(text: &str) -> impl Iterator<Item = u64> {
    text.split_whitespace().filter_map(|word| word.parse().ok())
}

/// Returns the first number of the line that starts with `name`.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines()
        .find_map(|line| numbers(line.strip_prefix(name)?).next())
}

/// The free and the total amount of a resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Level {
    pub(crate) available: u64,
    pub(crate) capacity: u64,
}

impl Level {
    pub(crate) fn after_using(capacity: u64, used: u64) -> Self {
        Self {
            available: capacity.saturating_sub(used),
            capacity,
        }
    }

    pub(crate) fn used(self) -> u64 {
        self.capacity.saturating_sub(self.available)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_iowait_steal_and_guest_time_are_not_counted_as_busy() {
        let text = "cpu  1 2 4 8 16 32 64 128 256 512\ncpu0 9 9\nbtime 7\n";
        assert_eq!(parse_cpu(text), (1_030_000_000, WallTime(7_000_000_000)));
    }

    #[test]
    fn memory_without_the_kernels_estimate_does_not_count_as_exhausted() {
        let memory = parse_memory("MemTotal: 100 kB\nMemFree: 30 kB\nInactive(file): 20 kB\n");
        assert_eq!(memory.level.available, 50 << 10);
    }
}
