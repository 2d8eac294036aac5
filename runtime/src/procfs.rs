//! What `/proc` says of the machine's processes.

use std::{fs, io};

/// The ids of all processes.
pub(crate) fn processes() -> impl Iterator<Item = i32> {
    numbered("/proc")
}

/// The ids of the threads of a process, its own first. `/proc` has a folder for each, though it lists only that one.
pub(crate) fn threads(pid: i32) -> impl Iterator<Item = i32> {
    numbered(&format!("/proc/{pid}/task"))
}

fn numbered(folder: &str) -> impl Iterator<Item = i32> + use<> {
    let all = fs::read_dir(folder).into_iter().flatten().flatten();
    all.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// The state of a process or a thread at one moment. The numbers of the fields are those of proc_pid_stat(5).
#[derive(Debug)]
pub(crate) struct Stat(Vec<u64>);

impl Stat {
    pub(crate) fn read(id: i32) -> io::Result<Self> {
        let line = fs::read(format!("/proc/{id}/stat"))?;
        let line = String::from_utf8_lossy(&line);
        // the name may hold anything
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

    /// Nanoseconds of processor time. A tick is a hundredth of a second on Linux.
    pub(crate) fn cpu(&self) -> u64 {
        (self.field(14) + self.field(15)) * 10_000_000
    }

    /// Bytes in memory.
    pub(crate) fn resident(&self) -> u64 {
        self.field(24) * 4096
    }

    /// False for a thread that has ended, and for one of the kernel.
    pub(crate) fn has_memory(&self) -> bool {
        self.field(23) != 0
    }

    /// Whether its program is loaded and was given no variables.
    pub(crate) fn has_empty_environment(&self) -> bool {
        self.field(26) != 0 && self.field(50) == self.field(51)
    }
}
