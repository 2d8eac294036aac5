//! The CPU time and memory of another process, from `/proc`.

use luthier_lab::Outcome;
use std::{fs, time::Duration};

/// The unit of times in `/proc` (`USER_HZ`), which is part of the kernel's ABI.
const TICK: Duration = Duration::from_millis(10);

#[derive(Copy, Clone)]
pub(crate) struct Usage {
    /// The time of all threads, in user and kernel mode.
    pub(crate) cpu: Duration,
    /// The bytes in RAM.
    pub(crate) resident: u64,
    /// The most bytes that have been in RAM.
    pub(crate) peak: u64,
}

impl Usage {
    pub(crate) fn of(pid: u32) -> Outcome<Self> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        let (_, fields) = stat
            .rsplit_once(") ")
            .ok_or("cannot parse /proc/PID/stat")?;
        let ticks = fields.split(' ').skip(11).take(2).map(str::parse::<u32>);

        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        Ok(Self {
            cpu: TICK * ticks.sum::<Result<u32, _>>()?,
            resident: bytes(&status, "VmRSS:")?,
            peak: bytes(&status, "VmHWM:")?,
        })
    }
}

pub(crate) fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}

fn bytes(status: &str, field: &str) -> Outcome<u64> {
    let value = status.lines().find_map(|line| line.strip_prefix(field));
    let value = value.ok_or("the process has exited")?;
    Ok(value.trim().trim_end_matches(" kB").parse::<u64>()? << 10)
}
