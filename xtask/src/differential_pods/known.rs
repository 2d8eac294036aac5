//! The differences that are known, each with its reason and its source in Kubernetes.

use super::{
    compare::Difference,
    observation::{Observation, statuses, text},
    processes::Process,
    steps::Step,
};

pub(super) struct Known {
    pub(super) name: &'static str,
    pub(super) reason: &'static str,
    pub(super) source: &'static str,
    /// The last minor version of the kubelet that has the difference.
    last_minor: u64,
    /// Whether the pod's lives part here, so that nothing later can be compared.
    pub(super) is_final: bool,
    explains: fn(&Case<'_>) -> bool,
}

/// A difference, with what led to it.
pub(super) struct Case<'a> {
    pub(super) difference: &'a Difference,
    pub(super) theirs: &'a Observation,
    pub(super) steps: &'a [Step],
}

pub(super) const ALL: &[Known] = &[
    Known {
        name: "init container with its own policy",
        reason: "In a pod with the policy Never, kube-apiserver 1.34 rejects every status after the \
            restart of an init container",
        source: "ValidateInitContainerStateTransition in pkg/apis/core/validation/validation.go",
        last_minor: 34,
        is_final: true,
        explains: is_init_restart_rejected,
    },
    Known {
        name: "removed last state",
        reason: "The kubelet 1.34 drops `lastState` when it removes the exited container",
        source: "convertToAPIContainerStatuses in pkg/kubelet/kubelet_pods.go",
        last_minor: 34,
        is_final: false,
        explains: is_last_state_removed,
    },
    Known {
        name: "initialized no longer",
        reason: "The kubelet 1.34 takes `Initialized` back while a sidecar starts again and every \
            main container waits",
        source: "GeneratePodInitializedCondition in pkg/kubelet/status/generate.go",
        last_minor: 34,
        is_final: false,
        explains: is_initialized_no_longer,
    },
    Known {
        name: "unreported exit",
        reason: "The kubelet writes no status between a kill and the failed postStart hook of the \
            next run. Luthier reports both exits",
        source: "SyncPod in pkg/kubelet/kuberuntime/kuberuntime_manager.go",
        last_minor: 36,
        is_final: false,
        explains: is_unreported_exit,
    },
    Known {
        name: "last container fails a probe",
        reason: "If its policy is Never, the kubelet kills the whole pod before it knows the exit \
            code. Luthier stops the container, and then applies its restart rules or ends the pod",
        source: "computePodActions in pkg/kubelet/kuberuntime/kuberuntime_manager.go",
        last_minor: 36,
        is_final: true,
        explains: has_last_container_failed_a_probe,
    },
    Known {
        name: "restart of all containers",
        reason: "The kubelet replaces the reason RestartingAllContainers in its next sync. Luthier \
            keeps it until the container's turn",
        source: "convertToAPIContainerStatuses in pkg/kubelet/kubelet_pods.go",
        last_minor: 36,
        is_final: true,
        explains: has_restarted_all,
    },
];

/// Returns the entry that explains a difference from the kubelet 1.`minor`.
pub(super) fn find(case: &Case<'_>, minor: u64) -> Option<&'static Known> {
    let mut applicable = ALL.iter().filter(|known| minor <= known.last_minor);
    applicable.find(|known| (known.explains)(case))
}

fn is_init_restart_rejected(case: &Case<'_>) -> bool {
    let pod = case.theirs.pod();
    let is_stale = |process: &Process| {
        let state = &case.theirs.status(&process.container)["state"];
        process.container.starts_with("init") && !state["terminated"].is_null()
    };
    pod["spec"]["restartPolicy"] == "Never" && case.theirs.live().any(is_stale)
}

fn is_last_state_removed(case: &Case<'_>) -> bool {
    let difference = case.difference;
    difference.aspect == "lastState"
        && difference.theirs == ["none"]
        && case.theirs.status(&difference.subject)["restartCount"] != 0
}

fn is_initialized_no_longer(case: &Case<'_>) -> bool {
    let difference = case.difference;
    let named = |prefix: &'static str| {
        statuses(case.theirs.pod()).filter(move |status| text(&status["name"]).starts_with(prefix))
    };
    named("sidecar").any(|status| status["started"] != true)
        && named("main").all(|status| !status["state"]["waiting"].is_null())
        && named("main").any(|status| !status["lastState"]["terminated"].is_null())
        && difference.aspect == "Initialized"
        && difference.theirs == ["False ContainersNotInitialized"]
        && difference.ours == ["True"]
}

fn is_unreported_exit(case: &Case<'_>) -> bool {
    let difference = case.difference;
    let failed_hooks = case.steps.iter().filter(|step| {
        matches!(step, Step::Exit { container, kind, code }
            if *container == difference.subject && kind == "postStart" && *code != 0)
    });
    let mut ours = difference.ours.iter();
    difference.aspect == "exits"
        && difference.ours.len() <= difference.theirs.len() + failed_hooks.count()
        && (difference.theirs.iter()).all(|exit| ours.any(|own| own == exit))
}

fn has_last_container_failed_a_probe(case: &Case<'_>) -> bool {
    let theirs = case.theirs;
    let of_pod = text(&theirs.pod()["spec"]["restartPolicy"]);
    let mut steps = case.steps.iter();
    // The exits after the probe's failure are those of the stop.
    match steps.rfind(|step| !matches!(step, Step::Exit { .. })) {
        Some(Step::Probe {
            container,
            probe,
            is_ok: false,
        }) if *probe != "readinessProbe" => {
            let policy = theirs.spec(container)["restartPolicy"].as_str();
            container.starts_with("main")
                && policy.unwrap_or(of_pod) == "Never"
                && live_mains(theirs).all(|name| name == container)
        }
        _ => false,
    }
}

fn has_restarted_all(case: &Case<'_>) -> bool {
    let mut all = case.theirs.versions.iter().flat_map(|pod| statuses(pod));
    all.any(|status| status["lastState"]["terminated"]["reason"] == "RestartingAllContainers")
}

fn live_mains(observation: &Observation) -> impl Iterator<Item = &str> {
    let names = observation.live().map(|process| process.container.as_str());
    names.filter(|name| name.starts_with("main"))
}
