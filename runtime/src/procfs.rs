//! Process information from `/proc`.

use crate::os;
use std::{fmt::Display, fs, io, ops::Range};

/// Returns the PIDs of all processes.
pub(crate) fn processes() -> impl Iterator<Item = i32> {
    numbered("/proc")
}

/// Returns the thread IDs of a process, main thread first. `/proc` has a directory for each thread,
/// but lists only the main one.
pub(crate) fn threads(pid: i32) -> impl Iterator<Item = i32> {
    numbered(&format!("/proc/{pid}/task"))
}

fn numbered(directory: &str) -> impl Iterator<Item = i32> + use<> {
    let all = fs::read_dir(directory).into_iter().flatten().flatten();
    all.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// A snapshot of `/proc/PID/stat` for a process or thread. Fields are numbered as in
/// proc_pid_stat(5).
#[derive(Debug)]
pub(crate) struct Stat(Vec<u64>);

impl Stat {
    pub(crate) fn read(id: impl Display) -> io::Result<Self> {
        let line = fs::read(format!("/proc/{id}/stat"))?;
        let line = String::from_utf8_lossy(&line);
        // The command name may contain spaces and parentheses
        let after_name = line.rsplit_once(')').map_or("", |(_, rest)| rest);
        let fields = after_name.split_whitespace();
        Ok(Self(fields.map(|f| f.parse().unwrap_or(0)).collect()))
    }

    fn field(&self, number: usize) -> u64 {
        self.0.get(number - 3).copied().unwrap_or(0)
    }

    pub(crate) fn parent(&self) -> u64 {
        self.field(4)
    }

    /// Returns the CPU time in nanoseconds, with that of the children which it has waited for. A
    /// clock tick is 10 ms on Linux.
    pub(crate) fn cpu(&self) -> u64 {
        (14..=17).map(|number| self.field(number)).sum::<u64>() * 10_000_000
    }

    /// Returns the resident set size in bytes.
    pub(crate) fn resident(&self) -> u64 {
        self.field(24) * os::page_bytes()
    }

    /// Returns the addresses of the command line.
    pub(crate) fn arguments(&self) -> Range<u64> {
        self.field(48)..self.field(49)
    }

    /// Returns whether the thread has an address space. Exited and kernel threads have none.
    pub(crate) fn has_memory(&self) -> bool {
        self.field(23) != 0
    }

    /// Returns whether the program is loaded and has no environment variables.
    pub(crate) fn has_empty_environment(&self) -> bool {
        self.field(26) != 0 && self.field(50) == self.field(51)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resident_size_counts_pages_of_the_kernels_size() {
        let maps = fs::read_to_string("/proc/self/smaps").unwrap();
        let size = maps.lines().find_map(|l| l.strip_prefix("KernelPageSize:"));
        let kibibytes = size.unwrap().trim_end_matches("kB").trim();
        let page = kibibytes.parse::<u64>().unwrap() << 10;
        assert_eq!(Stat(vec![3; 22]).resident(), 3 * page);
    }
}
