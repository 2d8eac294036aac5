//! Slices and scopes, by way of `systemctl` and `systemd-run`, which need no D-Bus daemon.
//!
//! A slice's limits are also set as properties of its unit, so that they survive a reload. systemd
//! stores a CPU limit in whole percents, so a reload may raise one by less than 10 millicores.

use super::limits::{DEFAULT_PERIOD_MICROS, positive_or, swap_limit, weight};
use crate::Resources;
use luthier_env::Rights;
use std::{
    fs,
    io::{self, Read, Write},
    os::unix::fs::MetadataExt,
    path::Path,
    process::{Command, Output, Stdio},
};

const UNITS: &str = "/run/systemd/system";
/// The directory in which `systemctl set-property --runtime` keeps drop-ins (systemd.unit(5)).
const DROP_INS: &str = "/run/systemd/system.control";

/// Returns whether systemd manages this machine (sd_booted(3)).
pub(crate) fn is_booted() -> bool {
    Path::new(UNITS).is_dir()
}

/// Returns whether this process may command systemd. The root of a user namespace may do so only
/// if systemd runs in that namespace; another has no owner there.
pub(crate) fn is_at_our_command() -> bool {
    Rights::probe().is_root()
        && fs::metadata(UNITS).is_ok_and(|units| units.is_dir() && units.uid() == 0)
}

/// Replaces the characters that are invalid in a unit's name, and the `-` that nests slices.
pub(crate) fn escape(name: &str) -> String {
    name.replace(|c: char| !c.is_ascii_alphanumeric(), "_")
}

pub(crate) fn is_active(unit: &str) -> bool {
    systemctl(&["is-active", unit]).is_ok()
}

pub(super) fn start(unit: &str) -> io::Result<()> {
    systemctl(&["start", unit])
}

/// Stops a unit, which kills its processes, and deletes the properties that were set on it.
pub(crate) fn remove(unit: &str) -> io::Result<()> {
    // Stopping a scope fails if it has ended by itself
    if let Err(e) = systemctl(&["stop", unit])
        && is_active(unit)
    {
        return Err(e);
    }
    // `systemctl revert` would reload all units
    luthier_fstree::remove(Path::new(DROP_INS).join(format!("{unit}.d")))
}

/// Records `resources` in a unit. systemd resets its cgroup to the recorded values at each reload.
pub(crate) fn set_properties(unit: &str, resources: &Resources, v2: bool) -> io::Result<()> {
    let properties = properties(resources, v2);
    if properties.is_empty() {
        return Ok(());
    }
    let mut args = vec!["set-property", "--runtime", unit];
    args.extend(properties.iter().map(String::as_str));
    systemctl(&args)
}

/// Starts a delegated scope in the root slice. It ends with its last process, so `populate` must
/// move one into it.
pub(crate) fn start_scope(unit: &str, populate: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let mut placeholder = Command::new("systemd-run")
        .args([
            "--scope",
            "--quiet",
            "--collect",
            "--slice=-.slice",
            "--unit",
            unit,
        ])
        .args(["--description=Luthier pods", "--property=Delegate=yes"])
        .args([
            "--property=TasksMax=infinity",
            "--property=TimeoutStopSec=30",
            "cat",
        ])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|e| io::Error::other(format!("run systemd-run: {e}")))?;
    // The echo shows that the scope has started
    let echoed = match (&mut placeholder.stdin, &mut placeholder.stdout) {
        (Some(input), Some(output)) => input
            .write_all(b"\n")
            .and_then(|()| output.read_exact(&mut [0])),
        _ => Err(io::ErrorKind::BrokenPipe.into()),
    };
    let populated = echoed.and_then(|()| populate());
    check("systemd-run", placeholder.wait_with_output()).and(populated)
}

fn properties(resources: &Resources, v2: bool) -> Vec<String> {
    let period = resources.cpu_period.unwrap_or(DEFAULT_PERIOD_MICROS).max(1);
    let shares = resources.cpu_shares.map(|shares| shares.clamp(2, 262_144));
    let all = [
        shares.map(|shares| {
            if v2 {
                format!("CPUWeight={}", weight(shares))
            } else {
                format!("CPUShares={shares}")
            }
        }),
        // systemd stores whole percents. Rounding down would put a pod below its containers.
        resources.cpu_quota.map(|quota| match u64::try_from(quota) {
            Ok(quota @ 1..) => format!("CPUQuota={}%", quota.saturating_mul(100).div_ceil(period)),
            _ => "CPUQuota=".into(),
        }),
        resources
            .cpu_period
            .map(|period| format!("CPUQuotaPeriodSec={period}us")),
        resources
            .memory_limit
            .map(|bytes| format!("MemoryMax={}", positive_or(bytes, "infinity"))),
        swap_limit(resources)
            .filter(|_| v2)
            .map(|bytes| format!("MemorySwapMax={bytes}")),
        resources
            .pids_limit
            .map(|pids| format!("TasksMax={}", positive_or(pids, "infinity"))),
    ];
    all.into_iter().flatten().collect()
}

fn systemctl(args: &[&str]) -> io::Result<()> {
    let output = Command::new("systemctl")
        .arg("--no-ask-password")
        .args(args)
        .output();
    check(&format!("systemctl {}", args.join(" ")), output)
}

fn check(command: &str, output: io::Result<Output>) -> io::Result<()> {
    let why = match output {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => format!(
            "{} ({})",
            String::from_utf8_lossy(&output.stderr).trim(),
            output.status
        ),
        Err(e) => e.to_string(),
    };
    Err(io::Error::other(format!("{command}: {why}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn properties_round_the_quota_up_and_lift_limits_that_are_not_positive() {
        let resources = Resources {
            cpu_shares: Some(1024),
            cpu_quota: Some(12_100),
            memory_limit: Some(4096),
            pids_limit: Some(-1),
            ..Resources::default()
        };
        assert_eq!(
            properties(&resources, true).join(" "),
            "CPUWeight=100 CPUQuota=13% MemoryMax=4096 MemorySwapMax=0 TasksMax=infinity"
        );
        assert_eq!(
            properties(&resources, false).join(" "),
            "CPUShares=1024 CPUQuota=13% MemoryMax=4096 TasksMax=infinity"
        );
    }
}
