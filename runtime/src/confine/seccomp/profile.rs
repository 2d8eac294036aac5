//! Parses profiles in the JSON form of the OCI runtime specification (config-linux.md, "Seccomp"),
//! with the additions of Docker and Podman. An unknown field is an error: it may be a restriction.

use super::{Abi, Action, CapabilitySet, Policy, Rule, Syscall};
use nix::libc;
use seccompiler::{SeccompAction, SeccompCmpOp};
use serde::{Deserialize, de::IgnoredAny};
use std::collections::BTreeSet;

/// As in runc. Without it, kernels before 5.16 slow a filtered process with Spectre mitigations.
pub(super) const DEFAULT_FLAGS: u32 = libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW as u32;

/// The maximum number of rules after expanding each entry's names.
const MAX_RULES: usize = 8192;

/// Go writes an empty list as `null`.
type List<T> = Option<Vec<T>>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Profile {
    default_action: String,
    default_errno_ret: Option<u16>,
    default_errno: Option<String>,
    architectures: List<String>,
    arch_map: List<ArchMap>,
    flags: List<String>,
    listener_path: Option<String>,
    #[serde(rename = "listenerMetadata")]
    _listener_metadata: Option<IgnoredAny>,
    syscalls: List<Entry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct ArchMap {
    architecture: String,
    sub_architectures: List<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Entry {
    name: Option<String>,
    names: List<String>,
    action: String,
    errno_ret: Option<u16>,
    errno: Option<String>,
    args: List<Argument>,
    includes: Option<Selector>,
    excludes: Option<Selector>,
    #[serde(rename = "comment")]
    _comment: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Argument {
    #[serde(default)]
    index: u8,
    #[serde(default)]
    value: u64,
    #[serde(default)]
    value_two: u64,
    op: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Selector {
    arches: List<String>,
    caps: List<String>,
    min_kernel: Option<String>,
}

/// Returns the rules that apply to a container with the `granted` capabilities on this machine.
pub(super) fn parse(
    text: &[u8],
    native: Abi,
    granted: CapabilitySet,
    kernel: Option<(u32, u32)>,
) -> Result<Policy, String> {
    let profile: Profile = serde_json::from_slice(text).map_err(|e| e.to_string())?;
    if profile.listener_path.iter().any(|path| !path.is_empty()) {
        return Err("listenerPath is not supported".into());
    }
    let errno = (profile.default_errno_ret, profile.default_errno.as_deref());
    let default = action(&profile.default_action, errno)?;
    let mut rules = Vec::new();
    for entry in profile.syscalls.iter().flatten() {
        let matches = |selector: &Option<Selector>| match selector {
            Some(selector) => selector.matches(native, granted, kernel),
            None => Ok(Vec::new()),
        };
        let (includes, excludes) = (matches(&entry.includes)?, matches(&entry.excludes)?);
        if !includes.contains(&false) && !excludes.contains(&true) {
            entry.expand(default, &mut rules)?;
        }
    }
    Ok(Policy {
        default,
        abis: profile.abis(native),
        rules,
        flags: profile.flags()?,
    })
}

impl Profile {
    fn abis(&self, native: Abi) -> Vec<Abi> {
        let maps = self.arch_map.iter().flatten();
        let ours = maps.filter(|map| map.architecture == native.name());
        let mapped = ours.flat_map(|map| map.sub_architectures.iter().flatten());
        let mut listed = self.architectures.iter().flatten().chain(mapped);
        if listed.any(|name| name == native.compat().name()) {
            vec![native, native.compat()]
        } else {
            vec![native]
        }
    }

    fn flags(&self) -> Result<u32, String> {
        let Some(names) = &self.flags else {
            return Ok(DEFAULT_FLAGS);
        };
        names.iter().try_fold(0, |flags, name| match &**name {
            // The process has one thread when the filter is installed
            "SECCOMP_FILTER_FLAG_TSYNC" => Ok(flags),
            "SECCOMP_FILTER_FLAG_LOG" => Ok(flags | libc::SECCOMP_FILTER_FLAG_LOG as u32),
            "SECCOMP_FILTER_FLAG_SPEC_ALLOW" => Ok(flags | DEFAULT_FLAGS),
            _ => Err(format!("the flag {name} is not supported")),
        })
    }
}

impl Entry {
    fn expand(&self, default: Action, rules: &mut Vec<Rule>) -> Result<(), String> {
        let action = action(&self.action, (self.errno_ret, self.errno.as_deref()))?;
        let conditions = self.args.iter().flatten().map(Argument::condition);
        let conditions = conditions.collect::<Result<Vec<_>, _>>()?;
        // As in runc, conditions are alternatives once two of them name the same argument
        let indexes: BTreeSet<_> = conditions.iter().map(|(index, ..)| *index).collect();
        let alternatives = if indexes.len() == conditions.len() {
            vec![conditions]
        } else {
            conditions.into_iter().map(|one| vec![one]).collect()
        };
        for name in self.name.iter().chain(self.names.iter().flatten()) {
            let Some(syscall) = Syscall::named(name) else {
                // Profiles name the calls of other architectures too. The default action gets them.
                if action.denies() && !default.denies() {
                    return Err(format!("cannot deny the unknown system call {name}"));
                }
                continue;
            };
            rules.extend(alternatives.iter().map(|conditions| Rule {
                syscall,
                conditions: conditions.clone(),
                action,
            }));
            if rules.len() > MAX_RULES {
                return Err(format!("it has more than {MAX_RULES} rules"));
            }
        }
        Ok(())
    }
}

impl Argument {
    fn condition(&self) -> Result<(u8, SeccompCmpOp, u64), String> {
        let (op, value) = match &*self.op {
            "SCMP_CMP_EQ" => (SeccompCmpOp::Eq, self.value),
            "SCMP_CMP_NE" => (SeccompCmpOp::Ne, self.value),
            "SCMP_CMP_LT" => (SeccompCmpOp::Lt, self.value),
            "SCMP_CMP_LE" => (SeccompCmpOp::Le, self.value),
            "SCMP_CMP_GT" => (SeccompCmpOp::Gt, self.value),
            "SCMP_CMP_GE" => (SeccompCmpOp::Ge, self.value),
            "SCMP_CMP_MASKED_EQ" => (SeccompCmpOp::MaskedEq(self.value), self.value_two),
            other => return Err(format!("the operator {other} is unknown")),
        };
        match self.index {
            0..=5 => Ok((self.index, op, value)),
            index => Err(format!("the argument index {index} is not in 0 to 5")),
        }
    }
}

impl Selector {
    /// Returns whether each of its criteria holds.
    fn matches(
        &self,
        native: Abi,
        granted: CapabilitySet,
        kernel: Option<(u32, u32)>,
    ) -> Result<Vec<bool>, String> {
        let has = |name: &String| granted.contains(name.trim_start_matches("CAP_"));
        let mut results: Vec<_> = self.caps.iter().flatten().map(has).collect();
        if let Some(arches) = self.arches.as_ref().filter(|all| !all.is_empty()) {
            results.push(arches.iter().any(|name| name == native.docker_name()));
        }
        if let Some(text) = self.min_kernel.as_ref().filter(|text| !text.is_empty()) {
            let least = version(text).ok_or(format!("minKernel {text} is not MAJOR.MINOR"))?;
            results.push(kernel.ok_or("the kernel's version is unknown")? >= least);
        }
        Ok(results)
    }
}

/// Parses the first two numbers of a version such as `6.1.0-13-amd64`.
pub(super) fn version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.split(|c: char| !c.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

fn action(name: &str, errno: (Option<u16>, Option<&str>)) -> Result<Action, String> {
    let number = || match errno {
        (Some(number), _) => Ok(number.into()),
        (None, None | Some("" | "EPERM")) => Ok(libc::EPERM as u32),
        (None, Some("ENOSYS")) => Ok(libc::ENOSYS as u32),
        (None, Some(other)) => Err(format!("errno {other} needs its number in errnoRet")),
    };
    let action = match name {
        "SCMP_ACT_ALLOW" => SeccompAction::Allow,
        "SCMP_ACT_LOG" => SeccompAction::Log,
        "SCMP_ACT_TRACE" => SeccompAction::Trace(number()?),
        "SCMP_ACT_ERRNO" => SeccompAction::Errno(number()?),
        "SCMP_ACT_TRAP" => SeccompAction::Trap,
        "SCMP_ACT_KILL" | "SCMP_ACT_KILL_THREAD" => SeccompAction::KillThread,
        "SCMP_ACT_KILL_PROCESS" => SeccompAction::KillProcess,
        _ => return Err(format!("the action {name} is not supported")),
    };
    Ok(Action(action.into()))
}
