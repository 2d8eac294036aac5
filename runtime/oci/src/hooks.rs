//! Divides the hooks of CDI devices between libcontainer and the launcher.
//!
//! `prestart`, `createRuntime`, `poststart` and `poststop` run with the node's files in the pod's
//! network, and their mounts do not reach the node. `createContainer` runs in the container's
//! namespaces with the node's files, and `startContainer` in the container, with its user and
//! seccomp filter. A container's `poststop` hooks share the longest timeout equally.

use libcontainer::oci_spec::runtime::Hook;
use luthier_runtime::cdi::{self, HookStage};
use std::collections::BTreeMap;

/// The timeout of a hook that states none.
const DEFAULT_TIMEOUT_SECONDS: u32 = 20;
/// The longest time for which hanging hooks hold up a start or a stop. The shim serves nothing else
/// while it waits for one.
const MAX_TIMEOUT_SECONDS: u32 = 60;

#[derive(Clone, Debug, Default)]
pub(crate) struct Hooks {
    /// The `hooks` of `config.json`, which libcontainer runs.
    pub(crate) in_spec: BTreeMap<&'static str, Vec<Hook>>,
    /// `startContainer`. These are programs of the image, and libcontainer would run them without
    /// the container's seccomp filter.
    pub(crate) start: Vec<Hook>,
    /// `poststop`, which libcontainer leaves to its caller.
    pub(crate) stop: Vec<Hook>,
}

impl Hooks {
    pub(crate) fn new(all: &[cdi::Hook]) -> Self {
        // A start ends at the first timeout. All `poststop` hooks run, so they share the limit.
        let is_stop = |hook: &cdi::Hook| hook.stage == HookStage::Poststop;
        let stops = all.iter().filter(|hook| is_stop(hook)).count();

        let mut hooks = Self::default();
        for hook in all {
            let sharing = if is_stop(hook) { stops } else { 1 };
            let list = match hook.stage {
                HookStage::StartContainer => &mut hooks.start,
                HookStage::Poststop => &mut hooks.stop,
                other => hooks.in_spec.entry(other.name()).or_default(),
            };
            list.push(to_oci(hook, timeout_seconds(hook.timeout_seconds, sharing)));
        }
        hooks
    }
}

/// Returns the timeout of one of `sharing` hooks that have [`MAX_TIMEOUT_SECONDS`] together.
fn timeout_seconds(stated: Option<u32>, sharing: usize) -> u32 {
    let share = MAX_TIMEOUT_SECONDS / u32::try_from(sharing).unwrap_or(u32::MAX);
    stated.unwrap_or(DEFAULT_TIMEOUT_SECONDS).min(share).max(1)
}

fn to_oci(hook: &cdi::Hook, timeout: u32) -> Hook {
    let unless_empty = |list: &[String]| (!list.is_empty()).then(|| list.to_vec());

    let mut oci = Hook::default();
    oci.set_path(hook.path.clone())
        .set_args(unless_empty(&hook.args))
        .set_env(unless_empty(&hook.env))
        .set_timeout(Some(timeout.into()));
    oci
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_is_capped_and_hooks_that_all_run_share_the_cap() {
        for (stated, sharing, expected) in [
            (None, 1, 20),
            (Some(45), 1, 45),
            (Some(u32::MAX), 1, 60),
            (None, 6, 10),
            (Some(5), 6, 5),
            (None, 100, 1),
        ] {
            assert_eq!(timeout_seconds(stated, sharing), expected);
        }
    }
}
