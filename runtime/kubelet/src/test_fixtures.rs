//! A compact notation for the pods, runtime statuses and sync states of table-driven tests.

use crate::{
    lifecycle::actions::{PodSyncState, ProbeResults},
    spec::containers::BACK_OFF_ANNOTATION,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::WallTime;
use luthier_runtime::{
    ContainerId, ContainerStatus, Exit, PodStatus, SandboxId, SandboxNetwork, SandboxStatus, State,
};
use serde_json::{Value, json};

/// The current time of the tests, in seconds.
pub(crate) const NOW: u64 = 100_000;

pub(crate) fn seconds(s: u64) -> WallTime {
    WallTime(s * 1_000_000_000)
}

/// Builds a pod in the namespace `ns`. `containers` has words such as `a`, `a:OnFailure` (its
/// restart policy) or `a+startup` (a probe), optionally prefixed with `init/`, `sidecar/` or
/// `debug/`.
pub(crate) fn pod(policy: &str, containers: &str) -> Pod {
    let (mut init, mut main, mut debug) = (vec![], vec![], vec![]);
    for word in containers.split_whitespace() {
        let (to, word) = match word.split_once('/') {
            Some(("debug", w)) => (&mut debug, w),
            Some((_, w)) => (&mut init, w),
            None => (&mut main, word),
        };
        let mut parts = word.split('+');
        let (name, own) = match parts.next().unwrap().split_once(':') {
            Some((name, own)) => (name, Some(own)),
            None => (word.split('+').next().unwrap(), None),
        };
        let mut c = json!({"name": name, "image": "i"});
        if let Some(own) = own {
            c["restartPolicy"] = json!(own);
        }
        if containers.contains(&format!("sidecar/{name}")) {
            c["restartPolicy"] = json!("Always");
        }
        for probe in parts {
            c[format!("{probe}Probe")] = json!({"exec": {"command": ["true"]}});
        }
        to.push(c);
    }
    serde_json::from_value(json!({
        "metadata": {"name": "p", "namespace": "ns", "uid": "u", "generation": 1},
        "spec": {"restartPolicy": policy, "initContainers": init, "containers": main, "ephemeralContainers": debug}
    }))
    .unwrap()
}

/// Builds a runtime status from these words:
///
/// | word | meaning |
/// |---|---|
/// | `a` | container `a` is running in sandbox 0 |
/// | `a#1` | its second attempt |
/// | `a=3` | it has just exited with code 3 |
/// | `a=3@50` | it exited 50 s ago |
/// | `a=0~700` | it exited after running for 700 s |
/// | `a!10` | it is annotated with a back-off of 10 s |
/// | `a?` | it was created but not started |
/// | `a^1` | it is in sandbox 1 |
/// | `box0`, `-box0` | sandbox 0 is ready, or not ready |
pub(crate) fn view(words: &str) -> PodStatus {
    let mut view = PodStatus::new("u");
    for word in words.split_whitespace() {
        if let Some(n) = word.strip_prefix("box").or(word.strip_prefix("-box")) {
            let n: u32 = n.parse().unwrap();
            let id = SandboxId(format!("box{n}"));
            let mut sandbox = SandboxStatus::new(id, n, SandboxNetwork::Host, seconds(0));
            sandbox.ready = !word.starts_with('-');
            view.sandboxes.push(sandbox);
            continue;
        }
        let end = word
            .find(|c: char| !c.is_alphanumeric())
            .unwrap_or(word.len());
        let name = &word[..end];
        let number = |mark: char| -> Option<u64> {
            let rest = &word[word.find(mark)? + 1..];
            let len = rest
                .find(|c: char| !c.is_ascii_digit())
                .unwrap_or(rest.len());
            rest[..len].parse().ok()
        };
        let attempt = number('#').unwrap_or(0) as u32;
        let ended = NOW - number('@').unwrap_or(0);
        let started = seconds(ended - number('~').unwrap_or(1));
        let sandbox = SandboxId(format!("box{}", number('^').unwrap_or(0)));
        let id = ContainerId(format!("{name}{attempt}"));
        let mut c = ContainerStatus::new(id, sandbox, name, attempt, started);
        c.image = "i".into();
        c.state = if let Some(code) = number('=') {
            State::Exited(Exit::new(code as i32, Some(started), seconds(ended)))
        } else if word.contains('?') {
            State::Created
        } else {
            State::Running { started }
        };
        if let Some(carried) = number('!') {
            c.annotations
                .insert(BACK_OFF_ANNOTATION.into(), carried.to_string());
        }
        view.containers.push(c);
    }
    view
}

/// Builds a sync state. `a0:startup=false` is a probe result of container `a`, attempt 0, and a
/// bare `a0` marks that container as killed for a restart.
pub(crate) fn sync_state(words: &str) -> PodSyncState {
    let mut sync_state = PodSyncState::default();
    for word in words.split_whitespace() {
        let Some((id, probe)) = word.split_once(':') else {
            sync_state.replaced.insert(ContainerId(word.into()));
            continue;
        };
        let (probe, result) = probe.split_once('=').unwrap();
        let result = Some(result == "true");
        let results: &mut ProbeResults =
            sync_state.probes.entry(ContainerId(id.into())).or_default();
        *match probe {
            "startup" => &mut results.startup,
            "liveness" => &mut results.liveness,
            _ => &mut results.readiness,
        } = result;
    }
    sync_state
}

/// Returns the pod with the given status.
pub(crate) fn with_status(mut pod: Pod, status: Value) -> Pod {
    pod.status = Some(serde_json::from_value(status).unwrap());
    pod
}
