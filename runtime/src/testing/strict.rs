//! The tests that the strict level adds. Each names a caller that relies on it.

use super::{
    CaseResult, EarlyExit, Fixture, Script, machine::has_own_root, running, sandbox,
    sandbox_config, test_cases::ended,
};
use crate::{
    ContainerConfig, ContainerId, ContainerStats, ContainerStatus, Exit, NetworkOwner, PullRequest,
    SandboxConfig, SandboxId, SandboxNetwork, State,
};
use futures::future::try_join3;
use luthier_env::WallTime;
use std::{collections::BTreeMap, time::Duration};

/// The error that a reported time may have, so that whole seconds are precise enough.
const TIME_TOLERANCE: Duration = Duration::from_secs(1);
const GRACE: Duration = Duration::from_secs(60);
/// The CPU time that a busy container must get within `MAX_SAMPLES`.
const MIN_CPU_TIME: Duration = Duration::from_millis(50);
const MAX_SAMPLES: u32 = 160;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

macro_rules! ensure_eq {
    ($found:expr, $expected:expr) => {{
        let (found, expected) = (&$found, &$expected);
        let name = stringify!($found);
        ensure!(found == expected, "{name} is {found:?}, not {expected:?}");
    }};
}

/// A node is Ready only with its runtime, and admits pods by the capabilities.
pub(super) async fn declarations(f: &dyn Fixture) -> CaseResult {
    let runtime = f.runtime();
    let status = runtime.status().await?;
    ensure!(status.ready, "the runtime is not ready: {}", status.message);
    ensure_eq!(status.network_not_ready, None);

    let capabilities = runtime.capabilities();
    ensure!(!capabilities.name.is_empty(), "the runtime has no name");
    let image = f.container("main", Script::Serve).image;
    let is_accepted = capabilities.images.iter().any(|p| image.starts_with(p));
    ensure!(is_accepted, "no declared prefix matches the image {image}");
    let has_exec = f.program(Script::Speak).is_some();
    ensure!(capabilities.exec || !has_exec, "exec is not declared");

    let handler = runtime
        .handler("")
        .ok_or_else(|| missing("the default handler"))?;
    ensure_eq!(handler.images.is_some(), runtime.images().is_some());
    Ok(())
}

/// A fleet recognizes its sandboxes by the namespace. The kubelet finds logs by namespace and name,
/// and keeps the pod's handler in an annotation.
pub(super) async fn sandbox_status(f: &dyn Fixture) -> CaseResult {
    let runtime = f.runtime();
    let config = sandbox_config(f, "p", 2)
        .with_namespace("shop")
        .with_name("web")
        .with_labels(entry("app", "web"))
        .with_annotations(entry("example.org/note", "a, \"b\""));
    let before = f.env().wall();
    let created = runtime.create_sandbox(&config).await?;

    let pod = runtime.view("p").await?;
    let sandbox = pod.sandbox().ok_or_else(|| missing("the sandbox"))?;
    ensure_eq!(pod.pod_uid, "p");
    ensure_eq!(sandbox.id, created.id);
    ensure_eq!(sandbox.network, created.network);
    ensure_eq!(sandbox.attempt, config.attempt);
    ensure_eq!(sandbox.namespace, config.namespace);
    ensure_eq!(sandbox.name, config.name);
    ensure_contains("labels", &sandbox.labels, &config.labels)?;
    ensure_contains("annotations", &sandbox.annotations, &config.annotations)?;
    ensure_since(f, before, "the creation", sandbox.created)?;
    ensure!(sandbox.ready, "a new sandbox is not ready");

    // The kubelet cleans up by the UID in the status, even in an empty one.
    runtime.remove_sandbox(&created.id).await?;
    let removed = runtime.view("p").await?;
    ensure_eq!(removed.pod_uid, "p");
    Ok(())
}

/// An agent attaches a sandbox, or reports its addresses, by the variant of its network.
pub(super) async fn network(f: &dyn Fixture) -> CaseResult {
    let runtime = f.runtime();
    let own = runtime.create_sandbox(&sandbox_config(f, "a", 0)).await?;
    let owner = match &own.network {
        SandboxNetwork::Host => NetworkOwner::Host,
        SandboxNetwork::Done(addresses) if addresses.is_empty() => {
            return Err(missing("the sandbox's address"));
        }
        SandboxNetwork::Done(_) => NetworkOwner::Runtime,
        SandboxNetwork::AttachTo(_) | SandboxNetwork::Simulated(_) => NetworkOwner::Agent,
    };
    ensure_eq!(owner, runtime.capabilities().network);
    runtime.remove_sandbox(&own.id).await?;

    let config = sandbox_config(f, "b", 0).with_host_network(true);
    let on_host = runtime.create_sandbox(&config).await?;
    ensure_eq!(on_host.network, SandboxNetwork::Host);
    Ok(runtime.remove_sandbox(&on_host.id).await?)
}

/// The kubelet counts restarts by the attempt, keeps the back-off in an annotation, and replaces a
/// container whose image or sandbox is not the pod's.
pub(super) async fn container_status(f: &dyn Fixture) -> CaseResult {
    let runtime = f.runtime();
    let sandbox = sandbox(f, "p").await?;
    let config = f
        .container("main", Script::Exit(3))
        .with_attempt(4u32)
        .with_labels(entry("app", "web"))
        .with_annotations(entry("example.org/back-off", "20"));
    let before = f.env().wall();
    let id = runtime.create(&sandbox, &config).await?;
    let created = status_of(f, "p", &id).await?;
    ensure_eq!(created.state, State::Created);
    runtime.start(&id).await?;
    ended(f, "p", &id).await?;

    for container in [created, status_of(f, "p", &id).await?] {
        ensure_eq!(container.sandbox, sandbox);
        ensure_eq!(container.name, config.name);
        ensure_eq!(container.attempt, config.attempt);
        ensure_eq!(container.image, config.image);
        ensure_contains("labels", &container.labels, &config.labels)?;
        ensure_contains("annotations", &container.annotations, &config.annotations)?;
        ensure_since(f, before, "the creation", container.created)?;
    }
    Ok(runtime.remove_sandbox(&sandbox).await?)
}

/// Probes count from the start, and the back-off from the exit. A fleet repeats `start` when it
/// adopts a run, which must not run a finished job again.
pub(super) async fn exit(f: &dyn Fixture) -> CaseResult {
    let runtime = f.runtime();
    let before = f.env().wall();
    let (sandbox, id) = running(f, "p", Script::Serve).await?;
    let container = status_of(f, "p", &id).await?;
    let State::Running { started } = container.state else {
        return Err(missing("the state Running"));
    };
    ensure_since(f, before, "the start", started)?;
    ensure!(!container.unready, "a serving container is unready");

    f.env().sleep(TIME_TOLERANCE * 5 / 4).await;
    let before = f.env().wall();
    runtime.stop(&id, GRACE).await?;
    let exit = ended(f, "p", &id).await?;
    ensure_since(f, before, "the exit", exit.finished)?;
    let moved = Duration::from_nanos(exit.started.unwrap_or_default().0.abs_diff(started.0));
    ensure!(moved <= TIME_TOLERANCE, "the start has moved by {moved:?}");
    ensure_eq!(exit.reason, "Completed");
    ensure!(!exit.oom, "a graceful exit counts as an OOM kill");

    runtime.start(&id).await?;
    runtime.stop(&id, Duration::ZERO).await?;
    runtime.stop_sandbox(&sandbox).await?;
    let later = status_of(f, "p", &id).await?;
    ensure_eq!(later.state, State::Exited(exit));
    ensure_eq!(later.created, container.created);
    Ok(runtime.remove_sandbox(&sandbox).await?)
}

/// The kubelet restarts a container in the same sandbox, reports the attempt before as its last
/// state, and removes older ones.
pub(super) async fn attempts(f: &dyn Fixture) -> CaseResult {
    let runtime = f.runtime();
    let mut sandboxes = vec![];
    let mut containers = vec![];
    for (attempt, runs) in [(0, 0..1u32), (1, 1..3)] {
        if let Some(previous) = sandboxes.last() {
            runtime.stop_sandbox(previous).await?;
        }
        let config = sandbox_config(f, "p", attempt);
        let sandbox = runtime.create_sandbox(&config).await?.id;
        for run in runs {
            let config = f.container("main", Script::Exit(3)).with_attempt(run);
            let id = start(f, &sandbox, &config).await?;
            ended(f, "p", &id).await?;
            containers.push(id);
        }
        sandboxes.push(sandbox);
    }
    let pod = runtime.view("p").await?;
    let readiness = Vec::from_iter(pod.sandboxes.iter().map(|s| s.ready));
    ensure_eq!(readiness, [false, true]);

    ensure_listed(f, &sandboxes, &containers).await?;
    runtime.remove_sandbox(&sandboxes[0]).await?;
    ensure_listed(f, &sandboxes[1..], &containers[1..]).await?;
    runtime.remove(&containers[1]).await?;
    ensure_listed(f, &sandboxes[1..], &containers[2..]).await?;
    runtime.remove_sandbox(&sandboxes[1]).await?;
    ensure_listed(f, &[], &[]).await
}

/// Pods have containers of the same name, and a sidecar outlives the container beside it.
pub(super) async fn independence(f: &dyn Fixture) -> CaseResult {
    let runtime = f.runtime();
    let (a, main) = running(f, "a", Script::Serve).await?;
    let (b, namesake) = running(f, "b", Script::Serve).await?;
    let sidecar = start(f, &a, &f.container("sidecar", Script::Serve)).await?;
    ensure!(a != b && main != namesake, "two pods share an ID");

    runtime.stop(&main, Duration::ZERO).await?;
    ended(f, "a", &main).await?;
    let state = status_of(f, "a", &sidecar).await?.state;
    ensure!(state.is_running(), "the container beside it is {state:?}");

    runtime.stop_sandbox(&a).await?;
    let state = status_of(f, "a", &sidecar).await?.state;
    ensure!(!state.is_running(), "a container has outlived its sandbox");
    runtime.remove_sandbox(&a).await?;
    let state = status_of(f, "b", &namesake).await?.state;
    ensure!(state.is_running(), "the other pod's container is {state:?}");
    Ok(runtime.remove_sandbox(&b).await?)
}

/// A fleet reads every state from `views`, and creates a sandbox again under the same attempt. Both
/// agents free the addresses of what is not listed.
pub(super) async fn list(f: &dyn Fixture) -> CaseResult {
    let runtime = f.runtime();
    let config = sandbox_config(f, "p", 0)
        .with_namespace("shop")
        .with_labels(entry("app", "web"))
        .with_annotations(entry("example.org/note", "a"));
    let removed = runtime.create_sandbox(&config).await?.id;
    runtime.remove_sandbox(&removed).await?;
    let pods = runtime.views().await?;
    ensure!(pods.is_empty(), "a removed pod is listed: {pods:?}");

    let sandbox = runtime.create_sandbox(&config).await?.id;
    let container = f.container("main", Script::Serve);
    start(f, &sandbox, &container.with_annotations(config.annotations)).await?;
    f.begun("p", "main").await;
    for is_stopped in [false, true] {
        if is_stopped {
            runtime.stop_sandbox(&sandbox).await?;
        }
        let pod = runtime.view("p").await?;
        let listed = runtime
            .views()
            .await?
            .pop()
            .ok_or_else(|| missing("the pod"))?;
        ensure_eq!(listed.sandboxes, pod.sandboxes);
        ensure_eq!(listed.containers, pod.containers);
    }
    Ok(runtime.remove_sandbox(&sandbox).await?)
}

/// The kubelet subscribes several times, and does not poll for exits.
pub(super) async fn subscribers(f: &dyn Fixture) -> CaseResult {
    let (sandbox, id) = running(f, "p", Script::Stubborn).await?;
    // The exit comes after the call has returned, so a hint for the call itself is not enough.
    let stop = async { Ok(f.runtime().stop(&id, Duration::from_secs(1)).await?) };
    let all = try_join3(ended(f, "p", &id), ended(f, "p", &id), stop);
    let notified = f.env().timeout(GRACE, all).await;
    notified.map_err(|_| missing("the hint of one subscriber"))??;
    Ok(f.runtime().remove_sandbox(&sandbox).await?)
}

/// Eviction ranks pods by the stats of all, and CPU rates come from the times of two samples.
pub(super) async fn stats(f: &dyn Fixture) -> CaseResult {
    let runtime = f.runtime();
    let before = f.env().wall();
    let (a, _) = running(f, "a", Script::Serve).await?;
    let (b, id) = running(f, "b", Script::Serve).await?;

    for (filter, expected) in [(None, &["a", "b"][..]), (Some("b"), &["b"])] {
        let mut pods = runtime.stats(filter).await?;
        pods.sort_by(|a, b| a.pod_uid.cmp(&b.pod_uid));
        let uids = Vec::from_iter(pods.iter().map(|pod| &*pod.pod_uid));
        ensure_eq!(uids, expected);

        let stats = pods.last().and_then(|pod| pod.containers.first());
        let stats = stats.ok_or_else(|| missing("the container's sample"))?;
        ensure_eq!(stats.id, id);
        ensure_eq!(stats.name, "main");
        ensure_since(f, before, "the sample", stats.at)?;
    }
    runtime.remove_sandbox(&a).await?;
    Ok(runtime.remove_sandbox(&b).await?)
}

/// Both agents pass on the `args` and `env` of a spec.
pub(super) async fn arguments(f: &dyn Fixture) -> CaseResult {
    let mut config = f.shell("main", "exit $CODE").ok_or(EarlyExit::NotClaimed)?;
    config.env.push(("CODE".into(), "42".into()));
    if config.args.is_empty() && config.command.len() > 1 {
        config.args = config.command.split_off(1);
    }

    let exit = run_to_exit(f, &sandbox_config(f, "p", 0), &config).await?;
    ensure_eq!(exit.code, 42);
    Ok(())
}

/// Both agents create a container from the ID that they resolved. The kubelet keeps the images that
/// containers report from garbage collection.
pub(super) async fn image(f: &dyn Fixture) -> CaseResult {
    let runtime = f.runtime();
    let images = runtime.images().ok_or(EarlyExit::NotClaimed)?;
    let config = f.container("main", Script::Exit(3));
    let image_id = match images.status(&config.image).await? {
        Some(present) => present.id,
        None => images.pull(&PullRequest::new(&config.image)).await?,
    };
    for name in [&config.image, &image_id] {
        let image = images.status(name).await?.ok_or_else(|| missing(name))?;
        ensure_eq!(image.id, image_id);
    }

    let config = config.with_image_id(&image_id);
    let sandbox = sandbox(f, "p").await?;
    let id = start(f, &sandbox, &config).await?;
    let exit = ended(f, "p", &id).await?;
    ensure_eq!(exit.code, 3);
    let container = status_of(f, "p", &id).await?;
    ensure_eq!(container.image, config.image);
    let reported = images.status(&container.image_id).await?;
    ensure_eq!(reported.map(|image| image.id), Some(image_id));
    Ok(runtime.remove_sandbox(&sandbox).await?)
}

/// A fleet runs a job again if the reason of its exit is `ContainerStatusUnknown`.
pub(super) async fn failure(f: &dyn Fixture) -> CaseResult {
    for (uid, script) in [("a", Script::Exit(3)), ("b", Script::Stubborn)] {
        let (sandbox, id) = running(f, uid, script).await?;
        if script == Script::Stubborn {
            f.runtime().stop(&id, Duration::ZERO).await?;
        }
        let exit = ended(f, uid, &id).await?;
        ensure!(exit.reason == "Error" && !exit.oom, "{script:?}: {exit:?}");
        f.runtime().remove_sandbox(&sandbox).await?;
    }
    Ok(())
}

/// The pods of a StatefulSet learn their identity from the hostname.
pub(super) async fn hostname(f: &dyn Fixture) -> CaseResult {
    let script = if has_own_root(f) {
        "grep -qx web-0 /proc/sys/kernel/hostname"
    } else {
        r#"test "$HOSTNAME" = web-0"#
    };
    let container = f.shell("main", script).ok_or(EarlyExit::NotClaimed)?;
    let config = sandbox_config(f, "p", 0).with_hostname("web-0");
    let exit = run_to_exit(f, &config, &container).await?;
    ensure!(exit.code == 0, "`{script}` ended with {}", exit.code);
    Ok(())
}

/// The kubelet derives the rate that autoscalers read from the difference of two samples.
pub(super) async fn cpu_usage(f: &dyn Fixture) -> CaseResult {
    let busy = f
        .shell("main", "while :; do :; done")
        .ok_or(EarlyExit::NotClaimed)?;
    let sandbox = sandbox(f, "p").await?;
    start(f, &sandbox, &busy).await?;

    let first = next_sample(f).await?;
    for _ in 0..MAX_SAMPLES {
        let last = next_sample(f).await?;
        ensure!(last.cpu_usage >= first.cpu_usage, "the CPU time has fallen");
        let used = Duration::from_nanos(last.cpu_usage - first.cpu_usage);
        let passed = Duration::from_nanos(last.at.0.saturating_sub(first.at.0));
        ensure!(
            used <= passed + TIME_TOLERANCE,
            "one thread used {used:?} in {passed:?}"
        );
        if used >= MIN_CPU_TIME {
            return Ok(f.runtime().remove_sandbox(&sandbox).await?);
        }
    }
    Err(missing("the CPU time of a busy container"))
}

async fn next_sample(f: &dyn Fixture) -> Result<ContainerStats, EarlyExit> {
    f.env().sleep(SAMPLE_INTERVAL).await;
    let pod = f.runtime().stats(Some("p")).await?.pop();
    let sample = pod.and_then(|mut pod| pod.containers.pop());
    sample.ok_or_else(|| missing("the container's sample"))
}

/// Runs a container in a new sandbox, and removes both.
pub(super) async fn run_to_exit(
    f: &dyn Fixture,
    config: &SandboxConfig,
    container: &ContainerConfig,
) -> Result<Exit, EarlyExit> {
    let sandbox = f.runtime().create_sandbox(config).await?.id;
    let id = start(f, &sandbox, container).await?;
    let exit = ended(f, &config.pod_uid, &id).await?;
    f.runtime().remove_sandbox(&sandbox).await?;
    Ok(exit)
}

pub(super) async fn start(
    f: &dyn Fixture,
    sandbox: &SandboxId,
    config: &ContainerConfig,
) -> Result<ContainerId, EarlyExit> {
    let id = f.runtime().create(sandbox, config).await?;
    f.runtime().start(&id).await?;
    Ok(id)
}

async fn status_of(
    f: &dyn Fixture,
    uid: &str,
    id: &ContainerId,
) -> Result<ContainerStatus, EarlyExit> {
    let pod = f.runtime().view(uid).await?;
    pod.by_id(id)
        .cloned()
        .ok_or_else(|| missing("the container"))
}

async fn ensure_listed(
    f: &dyn Fixture,
    sandboxes: &[SandboxId],
    containers: &[ContainerId],
) -> CaseResult {
    let pod = f.runtime().view("p").await?;
    let sandbox_ids = Vec::from_iter(pod.sandboxes.into_iter().map(|s| s.id));
    let container_ids = Vec::from_iter(pod.containers.into_iter().map(|c| c.id));
    ensure_eq!(sandbox_ids, sandboxes);
    ensure_eq!(container_ids, containers);
    Ok(())
}

/// Checks that `time` lies between `before` and now.
fn ensure_since(f: &dyn Fixture, before: WallTime, event: &str, time: WallTime) -> CaseResult {
    let tolerance = TIME_TOLERANCE.as_nanos() as u64;
    let range = before.0.saturating_sub(tolerance)..=f.env().wall().0 + tolerance;
    ensure!(
        range.contains(&time.0),
        "the time of {event} is {time:?}, outside of {range:?}"
    );
    Ok(())
}

/// Checks for the entries of `given`. A runtime may add its own.
fn ensure_contains(
    field: &str,
    found: &BTreeMap<String, String>,
    given: &BTreeMap<String, String>,
) -> CaseResult {
    let has_all = given
        .iter()
        .all(|(key, value)| found.get(key) == Some(value));
    ensure!(has_all, "the {field} {found:?} lack {given:?}");
    Ok(())
}

fn entry(key: &str, value: &str) -> BTreeMap<String, String> {
    [(key.to_owned(), value.to_owned())].into()
}

fn missing(what: &str) -> EarlyExit {
    EarlyExit::Failed(format!("{what} is missing"))
}
