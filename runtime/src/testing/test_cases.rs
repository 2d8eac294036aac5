//! The list of contract tests, and the tests of the lifecycle, exec and streams.

use super::{
    CaseResult, EarlyExit, Fault, Fixture, Script, TestCase, isolation, logs, machine, resources,
    running, sandbox, strict,
};
use crate::{
    ContainerId, ContainerRuntime, ContainerRuntimeExt, ErrorKind, Exit, Hint, PullRequest,
    SandboxConfig, SandboxId, State, StreamRequest,
};
use futures::{FutureExt, StreamExt};
use std::{sync::Arc, time::Duration};

const LONG_GRACE: Duration = Duration::from_secs(100_000);
const SECOND: Duration = Duration::from_secs(1);

macro_rules! test_cases {
    ($($level:literal $name:literal $lie:ident $run:path;)*) => {
        &[$(TestCase {
            name: $name,
            level: $level,
            lie: Fault::$lie,
            run: |f| async move { $run(&*f).await }.boxed(),
        }),*]
    };
}

/// Returns the tests that [`verify`](super::verify) runs.
pub fn test_cases() -> Vec<TestCase> {
    BASIC.to_vec()
}

/// Returns the tests that [`verify_strict`](super::verify_strict) runs, which begin with
/// [`test_cases()`].
pub fn strict_test_cases() -> Vec<TestCase> {
    [BASIC, STRICT].concat()
}

const BASIC: &[TestCase] = test_cases! {
    "core" "create_sandbox is idempotent" SandboxTwice sandbox_once;
    "core" "create is idempotent" ContainerTwice container_once;
    "core" "start is idempotent" StartsAgain start_once;
    "core" "the status reports the exit code" WrongCode exit_code;
    "core" "a missing executable fails the start with exit code 128" HidesFailure cannot_run;
    "core" "stop allows a graceful exit" KillsAtOnce stop_gracefully;
    "core" "a stop kills after the grace period, not before" NeverKills stop_kills;
    "core" "a second stop can only shorten the grace period" FirstStopOnly stop_shorter;
    "core" "a container that never started can be stopped" NeverEndsUnstarted stop_unstarted;
    "core" "stop_sandbox kills containers and keeps their statuses" SandboxRunsOn stop_sandbox;
    "core" "a container that never started ends with its sandbox" SandboxRunsOn stranded;
    "core" "stop and remove succeed on removed objects" ComplainsOfGone remove_twice;
    "core" "hints start with a resync and signal an exit" Silent hints;
    "core" "the generation increases with each change" SameGeneration generation;
    "core" "an unknown pod has an empty status" UnknownIsError unknown_pod;
    "core" "an unknown extension is rejected" TakesAnything extension;
    "core" "all pods are listed" HidesPods all_pods;
    "core" "a running container has stats" NoStats stats;
    "core" "listed handlers exist, and an unknown one is rejected" AnyHandler resources::handlers;
    "exec" "exec returns the exit code and output" ExecLies exec;
    "exec" "exec times out" ExecUnlimited exec_limit;
    "exec" "exec in an exited container is rejected" ExecAnywhere exec_ended;
    "streams" "a session carries data, a half-close and the exit code" Deaf session;
    "streams" "attach returns the container's output and exit code" DeafAttached attach;
    "logs" "a container's output is logged" NoLog logs::log;
    "logs" "reopen_log starts a new file" OldLog logs::log_reopened;
    "restart" "running and exited containers survive an agent restart" Forgetful adopt;
    "restart" "no log line is lost or doubled by an agent restart" TruncatesLog logs::across_restart;
    "images" "an image that does not exist is an image error" AnyImage missing_image;
    "images" "an image is mounted once and read-only, or rejected" MountsNothing resources::image_mount;
    "isolation" "no_new_privileges is enforced or rejected" AllowsEscalation isolation::no_new_privileges;
    "isolation" "dropped capabilities are gone or rejected" KeepsCapabilities isolation::dropped_capabilities;
    "isolation" "the default seccomp profile is enforced or rejected" IgnoresSeccomp isolation::default_seccomp;
    "isolation" "a seccomp profile in a file is enforced or rejected" IgnoresSeccomp isolation::seccomp_from_file;
    "isolation" "a missing seccomp profile is rejected" IgnoresSeccomp isolation::missing_seccomp_profile;
    "isolation" "a missing AppArmor profile is rejected" IgnoresAppArmor isolation::missing_app_armor_profile;
    "isolation" "a read-only root is enforced or rejected" WritableRoot isolation::read_only_root;
    "isolation" "a read-only mount is enforced or rejected" WritableMounts isolation::read_only_mount;
    "isolation" "a recursively read-only mount is enforced or rejected" WritableSubmounts isolation::recursive_read_only_mount;
    "isolation" "a device outside /dev is usable or rejected" IgnoresDevices isolation::device_outside_dev;
    "isolation" "an unknown CDI device is rejected" IgnoresDevices isolation::unknown_cdi_device;
    "isolation" "a memory limit is enforced or rejected" IgnoresLimits isolation::memory_limit;
    "isolation" "a CPU limit is enforced or rejected" IgnoresLimits isolation::cpu_limit;
    "isolation" "a pids limit is enforced or rejected" IgnoresLimits isolation::pids_limit;
    "isolation" "a pod's memory limit is enforced or rejected" IgnoresPodLimits isolation::pod_memory_limit;
    "isolation" "a hugepage limit is enforced or rejected" IgnoresLimits isolation::hugepage_limit;
    "isolation" "a swap limit is enforced or rejected" IgnoresLimits isolation::swap_limit;
    "isolation" "an update of a container is enforced or rejected" IgnoresUpdates resources::container_update;
    "isolation" "an update of a pod is enforced or rejected" IgnoresUpdates resources::sandbox_update;
    "isolation" "an update of a QoS class is enforced or rejected" IgnoresUpdates resources::parent_update;
};

const STRICT: &[TestCase] = test_cases! {
    "core" "the runtime is ready and declares what it does" NeverReady strict::declarations;
    "core" "a sandbox's status repeats its configuration" NoNamespace strict::sandbox_status;
    "core" "a sandbox has the declared network, or the host's if it asks" IgnoresHostNetwork strict::network;
    "core" "a container's status repeats its configuration" NoAnnotations strict::container_status;
    "core" "an exit has its times and reason, and is final" NoFinishTime strict::exit;
    "core" "attempts are listed in order and removed one by one" NewestFirst strict::attempts;
    "core" "a stop affects only its target" SandboxRunsOn strict::independence;
    "core" "the list has each pod's whole status until it is removed" HidesPods strict::list;
    "core" "every subscriber gets the hint of a later exit" Silent strict::subscribers;
    "core" "stats name their pod, container and time" NoStats strict::stats;
    "exec" "a container gets its arguments and environment" NoEnvironment strict::arguments;
    "images" "a present image runs by its ID and keeps its name" NoImageName strict::image;
    "core" "a failure or a kill has the reason Error" UnknownReason strict::failure;
    "exec" "a container has its sandbox's hostname" NoHostname strict::hostname;
    "exec" "CPU usage is a total in nanoseconds" NoCpuUsage strict::cpu_usage;
    "machine" "a container has its sandbox's DNS settings" NoDns machine::dns;
    "machine" "a sandbox's ports are published" NoPorts machine::ports;
    "machine" "an OOM kill is reported" HidesOom machine::oom;
    "machine" "a container that a reboot ended is absent or unknown" HidesLoss machine::loss;
    "machine" "a private image needs its credentials" NoCredentials machine::credentials;
};

pub(super) async fn ended(f: &dyn Fixture, uid: &str, id: &ContainerId) -> Result<Exit, EarlyExit> {
    let exit = f
        .runtime()
        .until(uid, |pod| pod.by_id(id)?.state.exit().cloned())
        .await?;
    Ok(exit)
}

async fn sandbox_once(f: &dyn Fixture) -> CaseResult {
    let (runtime, config) = (f.runtime(), SandboxConfig::new("p", 1u32));
    let (a, b) = (
        runtime.create_sandbox(&config).await?,
        runtime.create_sandbox(&config).await?,
    );
    ensure!(a == b, "two sandboxes were created: {a:?} and {b:?}");
    let count = runtime.view("p").await?.sandboxes.len();
    ensure!(count == 1, "expected 1 sandbox, found {count}");
    runtime.remove_sandbox(&a.id).await?;
    Ok(())
}

async fn container_once(f: &dyn Fixture) -> CaseResult {
    let (runtime, sandbox) = (f.runtime(), sandbox(f, "p").await?);
    let config = f.container("main", Script::Serve);
    let a = runtime.create(&sandbox, &config).await?;
    let b = runtime.create(&sandbox, &config).await?;
    ensure!(a == b, "two containers were created: {a} and {b}");
    let next = config.with_attempt(1u32);
    let c = runtime.create(&sandbox, &next).await?;
    ensure!(a != c, "another attempt is the same container {a}");
    runtime.remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn start_once(f: &dyn Fixture) -> CaseResult {
    let (runtime, (sandbox, id)) = (f.runtime(), running(f, "p", Script::Serve).await?);
    let before = runtime.view("p").await?;
    runtime.start(&id).await?;
    let after = runtime.view("p").await?;
    let state = |v: &crate::PodStatus| v.by_id(&id).map(|c| c.state.clone());
    let (before, after) = (state(&before), state(&after));
    ensure!(
        matches!(before, Some(State::Running { .. })) && before == after,
        "the state was {before:?} before the second start and {after:?} after it"
    );
    runtime.remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn exit_code(f: &dyn Fixture) -> CaseResult {
    let (sandbox, id) = running(f, "p", Script::Exit(3)).await?;
    let exit = ended(f, "p", &id).await?;
    ensure!(
        (exit.code, exit.signal, &*exit.reason) == (3, None, "Error"),
        "{exit:?}"
    );
    ensure!(
        exit.started.is_some_and(|s| s <= exit.finished),
        "the start time is missing or after the finish time: {exit:?}"
    );
    f.runtime().remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn cannot_run(f: &dyn Fixture) -> CaseResult {
    let (runtime, sandbox) = (f.runtime(), sandbox(f, "p").await?);
    let config = f.container("main", Script::Missing);
    let id = runtime.create(&sandbox, &config).await?;
    match runtime.start(&id).await {
        Err(e) if matches!(e.kind, ErrorKind::CannotRun(_)) => {}
        other => {
            return Err(EarlyExit::Failed(format!(
                "expected CannotRun, start returned {other:?}"
            )));
        }
    }
    let exit = ended(f, "p", &id).await?;
    ensure!(
        (exit.code, &*exit.reason) == (128, "StartError"),
        "{exit:?}"
    );
    runtime.remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn stop_gracefully(f: &dyn Fixture) -> CaseResult {
    let (sandbox, id) = running(f, "p", Script::Serve).await?;
    f.runtime().stop(&id, LONG_GRACE).await?;
    let exit = ended(f, "p", &id).await?;
    ensure!((exit.code, exit.signal) == (0, None), "{exit:?}");
    f.runtime().remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn stop_kills(f: &dyn Fixture) -> CaseResult {
    let (sandbox, id) = running(f, "p", Script::Stubborn).await?;
    let requested = f.env().now();
    f.runtime().stop(&id, SECOND).await?;
    let limit = SECOND * 60;
    let exit = f.env().timeout(limit, ended(f, "p", &id)).await;
    let exit = exit.map_err(|_| {
        EarlyExit::Failed(format!("the container is still running after {limit:?}"))
    })??;
    let took = f.env().now() - requested;
    ensure!(
        (exit.code, exit.signal) == (137, Some(9)) && took >= SECOND,
        "after {took:?}: {exit:?}"
    );
    f.runtime().remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn stop_shorter(f: &dyn Fixture) -> CaseResult {
    let (runtime, (sandbox, id)) = (f.runtime(), running(f, "p", Script::Stubborn).await?);
    runtime.stop(&id, LONG_GRACE).await?;
    runtime.stop(&id, SECOND).await?;
    runtime.stop(&id, LONG_GRACE).await?;
    let limit = SECOND * 60;
    let exit = f.env().timeout(limit, ended(f, "p", &id)).await;
    ensure!(
        exit.is_ok(),
        "the container is still running after {limit:?}"
    );
    runtime.remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn stop_unstarted(f: &dyn Fixture) -> CaseResult {
    let (runtime, sandbox) = (f.runtime(), sandbox(f, "p").await?);
    let config = f.container("main", Script::Serve);
    let id = runtime.create(&sandbox, &config).await?;
    runtime.stop(&id, LONG_GRACE).await?;
    let view = runtime.view("p").await?;
    let state = view.by_id(&id).map(|c| c.state.clone()).unwrap_or_default();
    ensure!(
        state.exit().is_some_and(|e| e.started.is_none()),
        "{state:?}"
    );
    runtime.start(&id).await?;
    let view = runtime.view("p").await?;
    let runs = view.by_id(&id).is_some_and(|c| c.state.is_running());
    ensure!(!runs, "the container started after it was stopped");
    runtime.remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn stop_sandbox(f: &dyn Fixture) -> CaseResult {
    let (runtime, (sandbox, id)) = (f.runtime(), running(f, "p", Script::Stubborn).await?);
    runtime.stop_sandbox(&sandbox).await?;
    let view = runtime.view("p").await?;
    let state = view.by_id(&id).map(|c| c.state.clone());
    ensure!(
        matches!(&state, Some(State::Exited(e)) if e.code == 137),
        "expected exit code 137, the container is {state:?}"
    );
    ensure!(
        view.sandbox().is_some_and(|s| !s.ready),
        "the stopped sandbox is reported as ready"
    );
    let next = f.container("next", Script::Serve);
    let more = runtime.create(&sandbox, &next).await;
    ensure!(
        more.is_err(),
        "a container was created in the stopped sandbox"
    );
    runtime.remove_sandbox(&sandbox).await?;
    let view = runtime.view("p").await?;
    ensure!(
        view.sandboxes.is_empty(),
        "the removed sandbox is still listed"
    );
    Ok(())
}

async fn stranded(f: &dyn Fixture) -> CaseResult {
    let (runtime, sandbox) = (f.runtime(), sandbox(f, "p").await?);
    let config = f.container("main", Script::Serve);
    let id = runtime.create(&sandbox, &config).await?;
    runtime.stop_sandbox(&sandbox).await?;
    let view = runtime.view("p").await?;
    let state = view.by_id(&id).map(|c| c.state.clone());
    ensure!(
        matches!(&state, Some(State::Exited(e)) if e.started.is_none()),
        "expected an exit without a start, the container is {state:?}"
    );
    runtime.remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn remove_twice(f: &dyn Fixture) -> CaseResult {
    let (runtime, (sandbox, id)) = (f.runtime(), running(f, "p", Script::Stubborn).await?);
    runtime.remove(&id).await?;
    let gone = runtime.view("p").await?.containers.is_empty();
    ensure!(gone, "the removed container is still listed");
    runtime.remove(&id).await?;
    runtime.stop(&id, SECOND).await?;
    runtime.remove_sandbox(&sandbox).await?;
    runtime.remove_sandbox(&sandbox).await?;
    runtime.stop_sandbox(&sandbox).await?;
    runtime.remove_sandbox(&SandboxId("unknown".into())).await?;
    Ok(())
}

async fn hints(f: &dyn Fixture) -> CaseResult {
    let (sandbox, id) = running(f, "p", Script::Stubborn).await?;
    let mut hints = f.runtime().hints();
    let first = hints.next().await;
    ensure!(
        first == Some(Hint::Resync),
        "expected Resync, the first hint is {first:?}"
    );
    f.runtime().stop(&id, Duration::ZERO).await?;
    let notified = async {
        while let Some(hint) = hints.next().await {
            let view = f.runtime().view("p").await?;
            let known = matches!(hint, Hint::Resync) || hint == Hint::Changed("p".into());
            if known && view.by_id(&id).is_some_and(|c| c.state.exit().is_some()) {
                return Ok(());
            }
        }
        Err(EarlyExit::Failed("the hint stream ended".into()))
    };
    let notified = f.env().timeout(SECOND * 60, notified).await;
    notified.map_err(|_| EarlyExit::Failed("no hint was sent for the exit".into()))??;
    f.runtime().remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn generation(f: &dyn Fixture) -> CaseResult {
    let (runtime, sandbox) = (f.runtime(), sandbox(f, "p").await?);
    let mut seen = vec![runtime.view("p").await?.generation];
    let config = f.container("main", Script::Stubborn);
    let id = runtime.create(&sandbox, &config).await?;
    seen.push(runtime.view("p").await?.generation);
    runtime.start(&id).await?;
    seen.push(runtime.view("p").await?.generation);
    runtime.stop_sandbox(&sandbox).await?;
    seen.push(runtime.view("p").await?.generation);
    ensure!(
        seen.is_sorted_by(|a, b| a < b),
        "the generations do not increase: {seen:?}"
    );
    runtime.remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn unknown_pod(f: &dyn Fixture) -> CaseResult {
    let view = f.runtime().view("unknown").await?;
    ensure!(
        view.sandboxes.is_empty() && view.containers.is_empty(),
        "{view:?}"
    );
    Ok(())
}

async fn extension(f: &dyn Fixture) -> CaseResult {
    let (runtime, sandbox) = (f.runtime(), sandbox(f, "p").await?);
    let mut config = f.container("main", Script::Serve);
    config.extensions.insert("no/such".into(), "1".into());
    let result = runtime.create(&sandbox, &config).await;
    let refused = matches!(&result, Err(e) if matches!(e.kind, ErrorKind::InvalidConfig(_)));
    ensure!(refused, "{result:?}");
    runtime.remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn all_pods(f: &dyn Fixture) -> CaseResult {
    let (a, b) = (sandbox(f, "a").await?, sandbox(f, "b").await?);
    let views = f.runtime().views().await?;
    let mut uids: Vec<_> = views.iter().map(|v| &*v.pod_uid).collect();
    uids.sort_unstable();
    ensure!(uids == ["a", "b"], "{uids:?}");
    f.runtime().remove_sandbox(&a).await?;
    f.runtime().remove_sandbox(&b).await?;
    Ok(())
}

async fn stats(f: &dyn Fixture) -> CaseResult {
    let (sandbox, id) = running(f, "p", Script::Serve).await?;
    let stats = f.runtime().stats(Some("p")).await?;
    let mut all = stats.iter().flat_map(|p| &p.containers);
    let used = all.find(|c| c.id == id);
    ensure!(
        used.is_some_and(|c| c.memory_working_set > 0 && c.pids > 0),
        "{stats:?}"
    );
    f.runtime().remove_sandbox(&sandbox).await?;
    Ok(())
}

fn program(f: &dyn Fixture, script: Script) -> Result<Vec<String>, EarlyExit> {
    f.program(script).ok_or(EarlyExit::NotClaimed)
}

async fn exec(f: &dyn Fixture) -> CaseResult {
    let (speak, three) = (program(f, Script::Speak)?, program(f, Script::Exit(3))?);
    let (sandbox, id) = running(f, "p", Script::Serve).await?;
    let runtime = f.runtime();
    let output = runtime.exec_sync(&id, &speak, SECOND * 60).await?;
    ensure!(
        (output.code, &*output.stdout, &*output.stderr) == (0, b"out\n", b"err\n"),
        "{output:?}"
    );
    let code = runtime.exec_sync(&id, &three, SECOND * 60).await?.code;
    ensure!(code == 3, "expected exit code 3, got {code}");
    runtime.remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn exec_limit(f: &dyn Fixture) -> CaseResult {
    let serve = program(f, Script::Serve)?;
    let (sandbox, id) = running(f, "p", Script::Serve).await?;
    let result = f.runtime().exec_sync(&id, &serve, SECOND / 10).await;
    let timed_out = matches!(&result, Err(e) if e.kind == ErrorKind::Timeout);
    ensure!(timed_out, "{result:?}");
    f.runtime().remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn exec_ended(f: &dyn Fixture) -> CaseResult {
    let speak = program(f, Script::Speak)?;
    let (sandbox, id) = running(f, "p", Script::Exit(0)).await?;
    ended(f, "p", &id).await?;
    let result = f.runtime().exec_sync(&id, &speak, SECOND * 60).await;
    let refused = matches!(&result, Err(e) if matches!(e.kind, ErrorKind::WrongState(_)));
    ensure!(refused, "{result:?}");
    f.runtime().remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn session(f: &dyn Fixture) -> CaseResult {
    let command = program(f, Script::Echo)?;
    let (sandbox, container) = running(f, "p", Script::Serve).await?;
    let request = StreamRequest::Exec {
        container,
        command,
        stdin: true,
        tty: false,
    };
    let session = f.runtime().open(request).await?;
    ensure!(
        session.input.send("there ").await,
        "the session rejected input"
    );
    session.input.send("and back").await;
    let (out, _, code) = session.collect().await?;
    ensure!(
        (&*out, code) == (b"there and back", 0),
        "{:?} and code {code}",
        String::from_utf8_lossy(&out)
    );
    f.runtime().remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn attach(f: &dyn Fixture) -> CaseResult {
    program(f, Script::Echo)?;
    let (runtime, sandbox) = (f.runtime(), sandbox(f, "p").await?);
    let config = f.container("main", Script::Echo);
    let config = config.with_stdin(true).with_stdin_once(true);
    let container = runtime.create(&sandbox, &config).await?;
    runtime.start(&container).await?;
    let request = StreamRequest::Attach {
        container,
        stdin: true,
    };
    let session = runtime.open(request).await?;
    session.input.send("there and back").await;
    let (out, _, code) = session.collect().await?;
    ensure!(
        (&*out, code) == (b"there and back", 0),
        "{:?} and code {code}",
        String::from_utf8_lossy(&out)
    );
    runtime.remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn adopt(f: &dyn Fixture) -> CaseResult {
    let (runtime, (sandbox, runs)) = (f.runtime(), running(f, "p", Script::Serve).await?);
    let config = f.container("done", Script::Exit(7));
    let done = runtime.create(&sandbox, &config).await?;
    runtime.start(&done).await?;
    ended(f, "p", &done).await?;
    let before = runtime.view("p").await?;
    drop(runtime);
    let next: Arc<dyn ContainerRuntime> = f.reopen().await.ok_or(EarlyExit::NotClaimed)?;
    let after = next.view("p").await?;
    ensure!(
        before.containers == after.containers && before.sandboxes == after.sandboxes,
        "before {before:?}, after {after:?}"
    );
    let again = next.create(&sandbox, &config).await?;
    ensure!(
        again == done,
        "create returned a new container after the restart"
    );
    next.stop(&runs, LONG_GRACE).await?;
    let exit = next
        .until("p", |pod| pod.by_id(&runs)?.state.exit().cloned())
        .await?;
    ensure!(exit.code == 0, "{exit:?}");
    next.remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn missing_image(f: &dyn Fixture) -> CaseResult {
    let runtime = f.runtime();
    let images = runtime.images().ok_or(EarlyExit::NotClaimed)?;
    let result = images.pull(&PullRequest::new("host:/missing/image")).await;
    let refused = matches!(&result, Err(e) if matches!(e.kind, ErrorKind::Image(..)));
    ensure!(refused, "{result:?}");
    Ok(())
}
