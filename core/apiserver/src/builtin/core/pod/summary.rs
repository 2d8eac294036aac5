//! Summarizes a pod's state as `kubectl get pods` does.
//!
//! Source: `printPod` in `pkg/printers/internalversion/printers.go`.

use jiff::Timestamp;

use crate::tables::{Row, since};
use luthier_object::{
    kinds::is_sidecar,
    tree::{NodeId, Tree},
};

/// The values of a pod's columns.
pub(super) struct Summary {
    pub(super) ready: String,
    pub(super) status: String,
    pub(super) restarts: String,
}

/// One container's status.
#[derive(Clone, Copy)]
struct Status<'a> {
    pod: &'a Tree,
    at: NodeId,
}

impl<'a> Status<'a> {
    fn state(self, state: &str) -> Option<NodeId> {
        self.pod.path_from(self.at, &["state", state])
    }

    fn flag(self, name: &str) -> bool {
        self.pod
            .get(self.at, name)
            .and_then(|at| self.pod.bool(at))
            .unwrap_or(false)
    }

    fn restarts(self) -> i64 {
        self.pod
            .get(self.at, "restartCount")
            .and_then(|at| self.pod.i64(at))
            .unwrap_or(0)
    }

    fn last_end(self) -> Option<String> {
        let ended = self
            .pod
            .path_from(self.at, &["lastState", "terminated", "finishedAt"])?;
        self.pod.str(ended).map(|time| time.into_owned())
    }

    fn reason(self, state: NodeId) -> Option<String> {
        self.pod
            .field_str(state, "reason")
            .filter(|reason| !reason.is_empty())
            .map(|reason| reason.into_owned())
    }

    fn code(self, state: NodeId, name: &str) -> i64 {
        self.pod
            .get(state, name)
            .and_then(|at| self.pod.i64(at))
            .unwrap_or(0)
    }

    /// Describes a terminated container by its reason, signal or exit code.
    fn end(self, state: NodeId) -> String {
        self.reason(state)
            .unwrap_or_else(|| match self.code(state, "signal") {
                0 => format!("ExitCode:{}", self.code(state, "exitCode")),
                signal => format!("Signal:{signal}"),
            })
    }
}

/// The number of restarts, and the time of the last one.
#[derive(Default)]
struct Restarts(i64, Option<String>);

impl Restarts {
    fn add(&mut self, status: Status<'_>) {
        self.0 += status.restarts();
        // Times in one form and zone sort as text.
        self.1 = self.1.take().max(status.last_end());
    }
}

pub(super) fn summary(pod: &Tree, now: Timestamp) -> Summary {
    let text = |path: &[&str]| {
        pod.path(path)
            .and_then(|at| pod.str(at))
            .unwrap_or_default()
            .into_owned()
    };
    let list = |path: &[&str]| {
        pod.path(path)
            .map(|at| pod.items(at).collect::<Vec<_>>())
            .unwrap_or_default()
    };
    let phase = text(&["status", "phase"]);
    let cause = text(&["status", "reason"]);
    let mut status = if cause.is_empty() {
        phase.clone()
    } else {
        cause.clone()
    };
    let conditions = list(&["status", "conditions"]);
    let condition = |kind: &str, key: &str, value: &str| {
        let is =
            |at: &NodeId, key: &str, value: &str| pod.field_str(*at, key).as_deref() == Some(value);
        conditions
            .iter()
            .any(|at| is(at, "type", kind) && is(at, key, value))
    };
    if condition("PodScheduled", "reason", "SchedulingGated") {
        status = "SchedulingGated".to_owned();
    }

    // Sidecar init containers count as regular containers.
    let init = list(&["spec", "initContainers"]);
    let sidecars: Vec<_> = init
        .iter()
        .filter(|at| is_sidecar(pod, **at))
        .filter_map(|at| pod.field_str(*at, "name"))
        .collect();
    let total = list(&["spec", "containers"]).len() + sidecars.len();
    let (mut ready, mut initializing) = (0, false);
    let (mut restarts, mut sidecar_restarts) = (Restarts::default(), Restarts::default());
    for (i, at) in list(&["status", "initContainerStatuses"])
        .into_iter()
        .enumerate()
    {
        let container = Status { pod, at };
        restarts.add(container);
        let name = pod.field_str(at, "name").unwrap_or_default();
        let beside = sidecars.contains(&name);
        if beside {
            sidecar_restarts.add(container);
        }
        let ended = container.state("terminated");
        let waiting = container
            .state("waiting")
            .and_then(|state| container.reason(state));
        if ended.is_some_and(|state| container.code(state, "exitCode") == 0) {
            continue;
        }
        if beside && container.flag("started") {
            ready += usize::from(container.flag("ready"));
            continue;
        }
        status = match (ended, waiting.filter(|reason| reason != "PodInitializing")) {
            (Some(state), _) => format!("Init:{}", container.end(state)),
            (None, Some(reason)) => format!("Init:{reason}"),
            (None, None) => format!("Init:{i}/{}", init.len()),
        };
        initializing = true;
        break;
    }
    if !initializing || condition("Initialized", "status", "True") {
        restarts = sidecar_restarts;
        let (mut running, mut error) = (false, None);
        for at in list(&["status", "containerStatuses"]).into_iter().rev() {
            let container = Status { pod, at };
            restarts.add(container);
            if let Some(reason) = container
                .state("waiting")
                .and_then(|state| container.reason(state))
            {
                status = reason;
            } else if let Some(state) = container.state("terminated") {
                status = container.end(state);
                if container.code(state, "exitCode") != 0 {
                    error = Some(status.clone());
                }
            } else if container.flag("ready") && container.state("running").is_some() {
                running = true;
                ready += 1;
            }
        }
        if status == "Completed" {
            status = match (running, error) {
                (true, _) if condition("Ready", "status", "True") => "Running".to_owned(),
                (_, Some(error)) => error,
                (true, None) => "NotReady".to_owned(),
                (false, None) => status,
            };
        }
    }
    if pod.path(&["metadata", "deletionTimestamp"]).is_some() {
        if cause == "NodeLost" {
            status = "Unknown".to_owned();
        } else if phase != "Succeeded" && phase != "Failed" {
            status = "Terminating".to_owned();
        }
    }
    let restarts = match restarts {
        Restarts(0, _) => "0".to_owned(),
        Restarts(count, None) => count.to_string(),
        Restarts(count, last) => format!("{count} ({} ago)", since(last.as_deref(), now)),
    };
    Summary {
        ready: format!("{ready}/{total}"),
        status,
        restarts,
    }
}

/// Formats the number of readiness gates that are satisfied.
pub(super) fn gates(pod: &Tree) -> String {
    let list = |path: &[&str]| {
        pod.path(path)
            .map(|at| pod.items(at).collect::<Vec<_>>())
            .unwrap_or_default()
    };
    let gates = list(&["spec", "readinessGates"]);
    if gates.is_empty() {
        return "<none>".to_owned();
    }
    let conditions = list(&["status", "conditions"]);
    let open = gates.iter().filter(|gate| {
        let wanted = pod.field_str(**gate, "conditionType");
        let found = conditions
            .iter()
            .find(|at| pod.field_str(**at, "type") == wanted);
        found.is_some_and(|at| pod.field_str(*at, "status").as_deref() == Some("True"))
    });
    format!("{}/{}", open.count(), gates.len())
}

/// Returns the conditions of a pod's row, by which clients hide finished pods.
pub(super) fn conditions(pod: Row<'_>) -> Option<String> {
    let phase = pod.text("status.phase");
    let message = match &*phase {
        "Succeeded" => "The pod has completed successfully.",
        "Failed" => "The pod failed.",
        _ => return None,
    };
    Some(format!(
        r#"[{{"type":"Completed","status":"True","reason":"{phase}","message":"{message}"}}]"#
    ))
}
