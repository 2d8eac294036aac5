use super::{Fault, Fixture, Outcome, Script, Stop, TestCase, isolation, running, sandbox};
use crate::{
    ContainerConfig, ContainerId, ContainerRuntime, ContainerRuntimeExt, ErrorKind, Exit, Hint,
    PullRequest, SandboxConfig, SandboxId, State, StreamRequest,
};
use futures::{FutureExt, StreamExt};
use std::{sync::Arc, time::Duration};

const LONG: Duration = Duration::from_secs(100_000);
const SECOND: Duration = Duration::from_secs(1);

macro_rules! must {
    ($holds:expr, $($why:tt)+) => {
        if !$holds {
            return Err(Stop::Failed(format!($($why)+)));
        }
    };
}

macro_rules! test_cases {
    ($($level:literal $name:literal $lie:ident $run:path;)*) => {
        /// All clauses, level by level.
        pub fn test_cases() -> Vec<TestCase> {
            vec![$(TestCase {
                name: $name,
                level: $level,
                lie: Fault::$lie,
                run: |f| async move { $run(&*f).await }.boxed(),
            }),*]
        }
    };
}

test_cases! {
    "core" "a sandbox is made once for a pod's attempt" SandboxTwice sandbox_once;
    "core" "a container is made once for a name and attempt" ContainerTwice container_once;
    "core" "a second start changes nothing" StartsAgain start_once;
    "core" "an exit is seen with its code" WrongCode exit_code;
    "core" "a missing program is an error, and an exit with code 128" HidesFailure cannot_run;
    "core" "a stop lets the program end by itself" KillsAtOnce stop_gently;
    "core" "a stop kills after the grace period, not before" NeverKills stop_kills;
    "core" "a second stop can only make the time shorter" FirstStopOnly stop_shorter;
    "core" "a container that never started can be stopped" NeverEndsUnstarted stop_unstarted;
    "core" "a stopped sandbox has nothing that runs, and shows how it ended" SandboxRunsOn stop_sandbox;
    "core" "what is gone can be taken away again" ComplainsOfGone remove_twice;
    "core" "hints begin with a resync, and tell of an exit" Silent hints;
    "core" "the generation grows with what changes" SameGeneration generation;
    "core" "an unknown pod is an empty view" UnknownIsError unknown_pod;
    "core" "an unknown extension is refused" TakesAnything extension;
    "core" "all pods are seen" HidesPods all_pods;
    "core" "what runs has stats" NoStats stats;
    "exec" "a program run inside gives its code and output" ExecLies exec;
    "exec" "a program that takes too long is an error" ExecUnlimited exec_limit;
    "exec" "nothing can be run in what has ended" ExecAnywhere exec_ended;
    "streams" "a session carries bytes both ways, a half-close and the end" Deaf session;
    "streams" "who attaches sees the container's output and its end" DeafAttached attach;
    "logs" "a container's lines are in its log" NoLog log;
    "logs" "a reopened log begins a new file" OldLog log_reopened;
    "restart" "what runs and what has ended is found by the next agent" Forgetful adopt;
    "images" "an image that does not exist is an image error" AnyImage missing_image;
    "isolation" "no_new_privileges is in force or rejected" AllowsEscalation isolation::no_new_privileges;
    "isolation" "dropped capabilities are gone or rejected" KeepsCapabilities isolation::dropped_capabilities;
    "isolation" "the default seccomp profile is in force or rejected" IgnoresSeccomp isolation::default_seccomp;
    "isolation" "a seccomp profile in a file is in force or rejected" IgnoresSeccomp isolation::seccomp_from_file;
    "isolation" "a missing seccomp profile is rejected" IgnoresSeccomp isolation::missing_seccomp_profile;
    "isolation" "a missing AppArmor profile is rejected" IgnoresAppArmor isolation::missing_app_armor_profile;
    "isolation" "a read-only root is in force or rejected" WritableRoot isolation::read_only_root;
    "isolation" "a read-only mount is in force or rejected" WritableMounts isolation::read_only_mount;
    "isolation" "a recursively read-only mount is in force or rejected" WritableSubmounts isolation::recursive_read_only_mount;
    "isolation" "a memory limit is in force or rejected" IgnoresLimits isolation::memory_limit;
    "isolation" "a CPU limit is in force or rejected" IgnoresLimits isolation::cpu_limit;
    "isolation" "a pids limit is in force or rejected" IgnoresLimits isolation::pids_limit;
    "isolation" "a pod's memory limit is in force or rejected" IgnoresPodLimits isolation::pod_memory_limit;
}

async fn ended(f: &dyn Fixture, uid: &str, id: &ContainerId) -> Result<Exit, Stop> {
    let exit = f
        .runtime()
        .until(uid, |pod| pod.by_id(id)?.state.exit().cloned())
        .await?;
    Ok(exit)
}

async fn sandbox_once(f: &dyn Fixture) -> Outcome {
    let (runtime, config) = (f.runtime(), SandboxConfig::new("p", 1u32));
    let (a, b) = (
        runtime.create_sandbox(&config).await?,
        runtime.create_sandbox(&config).await?,
    );
    must!(a == b, "{a:?} and {b:?}");
    let count = runtime.view("p").await?.sandboxes.len();
    must!(count == 1, "there are {count}");
    runtime.remove_sandbox(&a.id).await?;
    Ok(())
}

async fn container_once(f: &dyn Fixture) -> Outcome {
    let (runtime, sandbox) = (f.runtime(), sandbox(f, "p").await?);
    let config = f.container("main", Script::Serve);
    let a = runtime.create(&sandbox, &config).await?;
    let b = runtime.create(&sandbox, &config).await?;
    must!(a == b, "{a} and {b}");
    let next = config.with_attempt(1u32);
    let c = runtime.create(&sandbox, &next).await?;
    must!(a != c, "another attempt is the same container {a}");
    runtime.remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn start_once(f: &dyn Fixture) -> Outcome {
    let (runtime, (sandbox, id)) = (f.runtime(), running(f, "p", Script::Serve).await?);
    let before = runtime.view("p").await?;
    runtime.start(&id).await?;
    let after = runtime.view("p").await?;
    let state = |v: &crate::PodStatus| v.by_id(&id).map(|c| c.state.clone());
    let (before, after) = (state(&before), state(&after));
    must!(
        matches!(before, Some(State::Running { .. })) && before == after,
        "{before:?}, then {after:?}"
    );
    runtime.remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn exit_code(f: &dyn Fixture) -> Outcome {
    let (sandbox, id) = running(f, "p", Script::Exit(3)).await?;
    let exit = ended(f, "p", &id).await?;
    must!(
        (exit.code, exit.signal, &*exit.reason) == (3, None, "Error"),
        "{exit:?}"
    );
    must!(
        exit.started.is_some_and(|s| s <= exit.finished),
        "times are wrong: {exit:?}"
    );
    f.runtime().remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn cannot_run(f: &dyn Fixture) -> Outcome {
    let (runtime, sandbox) = (f.runtime(), sandbox(f, "p").await?);
    let config = f.container("main", Script::Missing);
    let id = runtime.create(&sandbox, &config).await?;
    match runtime.start(&id).await {
        Err(e) if matches!(e.kind, ErrorKind::CannotRun(_)) => {}
        other => return Err(Stop::Failed(format!("start answered {other:?}"))),
    }
    let exit = ended(f, "p", &id).await?;
    must!(
        (exit.code, &*exit.reason) == (128, "StartError"),
        "{exit:?}"
    );
    runtime.remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn stop_gently(f: &dyn Fixture) -> Outcome {
    let (sandbox, id) = running(f, "p", Script::Serve).await?;
    f.runtime().stop(&id, LONG).await?;
    let exit = ended(f, "p", &id).await?;
    must!((exit.code, exit.signal) == (0, None), "{exit:?}");
    f.runtime().remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn stop_kills(f: &dyn Fixture) -> Outcome {
    let (sandbox, id) = running(f, "p", Script::Stubborn).await?;
    let asked = f.env().now();
    f.runtime().stop(&id, SECOND).await?;
    let limit = SECOND * 60;
    let exit = f.env().timeout(limit, ended(f, "p", &id)).await;
    let exit = exit.map_err(|_| Stop::Failed(format!("still there after {limit:?}")))??;
    let took = f.env().now() - asked;
    must!(
        (exit.code, exit.signal) == (137, Some(9)) && took >= SECOND,
        "after {took:?}: {exit:?}"
    );
    f.runtime().remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn stop_shorter(f: &dyn Fixture) -> Outcome {
    let (runtime, (sandbox, id)) = (f.runtime(), running(f, "p", Script::Stubborn).await?);
    runtime.stop(&id, LONG).await?;
    runtime.stop(&id, SECOND).await?;
    runtime.stop(&id, LONG).await?;
    let limit = SECOND * 60;
    let exit = f.env().timeout(limit, ended(f, "p", &id)).await;
    must!(exit.is_ok(), "still there after {limit:?}");
    runtime.remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn stop_unstarted(f: &dyn Fixture) -> Outcome {
    let (runtime, sandbox) = (f.runtime(), sandbox(f, "p").await?);
    let config = f.container("main", Script::Serve);
    let id = runtime.create(&sandbox, &config).await?;
    runtime.stop(&id, LONG).await?;
    let view = runtime.view("p").await?;
    let state = view.by_id(&id).map(|c| c.state.clone()).unwrap_or_default();
    must!(
        state.exit().is_some_and(|e| e.started.is_none()),
        "{state:?}"
    );
    runtime.start(&id).await?;
    let view = runtime.view("p").await?;
    let runs = view.by_id(&id).is_some_and(|c| c.state.is_running());
    must!(!runs, "it started after it was stopped");
    runtime.remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn stop_sandbox(f: &dyn Fixture) -> Outcome {
    let (runtime, (sandbox, id)) = (f.runtime(), running(f, "p", Script::Stubborn).await?);
    runtime.stop_sandbox(&sandbox).await?;
    let view = runtime.view("p").await?;
    let state = view.by_id(&id).map(|c| c.state.clone());
    must!(
        matches!(&state, Some(State::Exited(e)) if e.code == 137),
        "its container is {state:?}"
    );
    must!(
        view.sandbox().is_some_and(|s| !s.ready),
        "it says that it is ready"
    );
    let next = f.container("next", Script::Serve);
    let more = runtime.create(&sandbox, &next).await;
    must!(more.is_err(), "a container can be made in it");
    runtime.remove_sandbox(&sandbox).await?;
    let view = runtime.view("p").await?;
    must!(
        view.sandboxes.is_empty(),
        "it is there after it was removed"
    );
    Ok(())
}

async fn remove_twice(f: &dyn Fixture) -> Outcome {
    let (runtime, (sandbox, id)) = (f.runtime(), running(f, "p", Script::Stubborn).await?);
    runtime.remove(&id).await?;
    let gone = runtime.view("p").await?.containers.is_empty();
    must!(gone, "the container is there after it was removed");
    runtime.remove(&id).await?;
    runtime.stop(&id, SECOND).await?;
    runtime.remove_sandbox(&sandbox).await?;
    runtime.remove_sandbox(&sandbox).await?;
    runtime.stop_sandbox(&sandbox).await?;
    runtime.remove_sandbox(&SandboxId("unknown".into())).await?;
    Ok(())
}

async fn hints(f: &dyn Fixture) -> Outcome {
    let (sandbox, id) = running(f, "p", Script::Stubborn).await?;
    let mut hints = f.runtime().hints();
    let first = hints.next().await;
    must!(first == Some(Hint::Resync), "the first is {first:?}");
    f.runtime().stop(&id, Duration::ZERO).await?;
    let told = async {
        while let Some(hint) = hints.next().await {
            let view = f.runtime().view("p").await?;
            let known = matches!(hint, Hint::Resync) || hint == Hint::Changed("p".into());
            if known && view.by_id(&id).is_some_and(|c| c.state.exit().is_some()) {
                return Ok(());
            }
        }
        Err(Stop::Failed("they end".into()))
    };
    let told = f.env().timeout(SECOND * 60, told).await;
    told.map_err(|_| Stop::Failed("none tells of the exit".into()))??;
    f.runtime().remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn generation(f: &dyn Fixture) -> Outcome {
    let (runtime, sandbox) = (f.runtime(), sandbox(f, "p").await?);
    let mut seen = vec![runtime.view("p").await?.generation];
    let config = f.container("main", Script::Stubborn);
    let id = runtime.create(&sandbox, &config).await?;
    seen.push(runtime.view("p").await?.generation);
    runtime.start(&id).await?;
    seen.push(runtime.view("p").await?.generation);
    runtime.stop_sandbox(&sandbox).await?;
    seen.push(runtime.view("p").await?.generation);
    must!(seen.is_sorted_by(|a, b| a < b), "{seen:?}");
    runtime.remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn unknown_pod(f: &dyn Fixture) -> Outcome {
    let view = f.runtime().view("nobody").await?;
    must!(
        view.sandboxes.is_empty() && view.containers.is_empty(),
        "{view:?}"
    );
    Ok(())
}

async fn extension(f: &dyn Fixture) -> Outcome {
    let (runtime, sandbox) = (f.runtime(), sandbox(f, "p").await?);
    let mut config = f.container("main", Script::Serve);
    config.extensions.insert("no/such".into(), "1".into());
    let answer = runtime.create(&sandbox, &config).await;
    let refused = matches!(&answer, Err(e) if matches!(e.kind, ErrorKind::InvalidConfig(_)));
    must!(refused, "{answer:?}");
    runtime.remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn all_pods(f: &dyn Fixture) -> Outcome {
    let (a, b) = (sandbox(f, "a").await?, sandbox(f, "b").await?);
    let views = f.runtime().views().await?;
    let mut uids: Vec<_> = views.iter().map(|v| &*v.pod_uid).collect();
    uids.sort_unstable();
    must!(uids == ["a", "b"], "{uids:?}");
    f.runtime().remove_sandbox(&a).await?;
    f.runtime().remove_sandbox(&b).await?;
    Ok(())
}

async fn stats(f: &dyn Fixture) -> Outcome {
    let (sandbox, id) = running(f, "p", Script::Serve).await?;
    let stats = f.runtime().stats(Some("p")).await?;
    let mut all = stats.iter().flat_map(|p| &p.containers);
    let used = all.find(|c| c.id == id);
    must!(
        used.is_some_and(|c| c.memory_working_set > 0 && c.pids > 0),
        "{stats:?}"
    );
    f.runtime().remove_sandbox(&sandbox).await?;
    Ok(())
}

fn program(f: &dyn Fixture, script: Script) -> Result<Vec<String>, Stop> {
    f.program(script).ok_or(Stop::NotClaimed)
}

async fn exec(f: &dyn Fixture) -> Outcome {
    let (speak, three) = (program(f, Script::Speak)?, program(f, Script::Exit(3))?);
    let (sandbox, id) = running(f, "p", Script::Serve).await?;
    let runtime = f.runtime();
    let said = runtime.exec_sync(&id, &speak, SECOND * 60).await?;
    must!(
        (said.code, &*said.stdout, &*said.stderr) == (0, b"out\n", b"err\n"),
        "{said:?}"
    );
    let code = runtime.exec_sync(&id, &three, SECOND * 60).await?.code;
    must!(code == 3, "the code is {code}");
    runtime.remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn exec_limit(f: &dyn Fixture) -> Outcome {
    let serve = program(f, Script::Serve)?;
    let (sandbox, id) = running(f, "p", Script::Serve).await?;
    let answer = f.runtime().exec_sync(&id, &serve, SECOND / 10).await;
    let timed_out = matches!(&answer, Err(e) if e.kind == ErrorKind::Timeout);
    must!(timed_out, "{answer:?}");
    f.runtime().remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn exec_ended(f: &dyn Fixture) -> Outcome {
    let speak = program(f, Script::Speak)?;
    let (sandbox, id) = running(f, "p", Script::Exit(0)).await?;
    ended(f, "p", &id).await?;
    let answer = f.runtime().exec_sync(&id, &speak, SECOND * 60).await;
    let refused = matches!(&answer, Err(e) if matches!(e.kind, ErrorKind::WrongState(_)));
    must!(refused, "{answer:?}");
    f.runtime().remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn session(f: &dyn Fixture) -> Outcome {
    let command = program(f, Script::Echo)?;
    let (sandbox, container) = running(f, "p", Script::Serve).await?;
    let request = StreamRequest::Exec {
        container,
        command,
        stdin: true,
        tty: false,
    };
    let session = f.runtime().open(request).await?;
    must!(session.input.send("there ").await, "it takes no input");
    session.input.send("and back").await;
    let (out, _, code) = session.collect().await?;
    must!(
        (&*out, code) == (b"there and back", 0),
        "{:?} and code {code}",
        String::from_utf8_lossy(&out)
    );
    f.runtime().remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn attach(f: &dyn Fixture) -> Outcome {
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
    must!(
        (&*out, code) == (b"there and back", 0),
        "{:?} and code {code}",
        String::from_utf8_lossy(&out)
    );
    runtime.remove_sandbox(&sandbox).await?;
    Ok(())
}

/// The lines of a log of the pod `p`, without their times.
fn lines(f: &dyn Fixture, file: &str) -> Result<Vec<String>, Stop> {
    let path = f.logs().ok_or(Stop::NotClaimed)?.join("p").join(file);
    let text = std::fs::read_to_string(&path)
        .map_err(|e| Stop::Failed(format!("{}: {e}", path.display())))?;
    let without_time = |l: &str| l.split_once(' ').map(|(_, rest)| rest.to_owned());
    Ok(text.lines().filter_map(without_time).collect())
}

async fn log(f: &dyn Fixture) -> Outcome {
    f.logs().ok_or(Stop::NotClaimed)?;
    let (runtime, sandbox) = (f.runtime(), sandbox(f, "p").await?);
    let config: ContainerConfig = f
        .container("main", Script::Speak)
        .with_log_path("main/0.log");
    let id = runtime.create(&sandbox, &config).await?;
    runtime.start(&id).await?;
    ended(f, "p", &id).await?;
    let mut said = lines(f, "main/0.log")?;
    said.sort_unstable();
    must!(said == ["stderr F err", "stdout F out"], "{said:?}");
    runtime.remove_sandbox(&sandbox).await?;
    must!(!lines(f, "main/0.log")?.is_empty(), "it went with the pod");
    Ok(())
}

async fn log_reopened(f: &dyn Fixture) -> Outcome {
    let logs = f.logs().ok_or(Stop::NotClaimed)?.join("p");
    let (runtime, sandbox) = (f.runtime(), sandbox(f, "p").await?);
    let config = f.container("main", Script::Echo).with_stdin(true);
    let config = config.with_stdin_once(true).with_log_path("0.log");
    let id = runtime.create(&sandbox, &config).await?;
    runtime.start(&id).await?;
    let moved = std::fs::rename(logs.join("0.log"), logs.join("0.log.1"));
    must!(moved.is_ok(), "there is no log to rename");
    runtime.reopen_log(&id).await?;
    let request = StreamRequest::Attach {
        container: id,
        stdin: true,
    };
    let session = runtime.open(request).await?;
    session.input.send("new\n").await;
    session.collect().await?;
    let (old, new) = (lines(f, "0.log.1")?, lines(f, "0.log")?);
    must!(
        old.is_empty() && new == ["stdout F new"],
        "old {old:?}, new {new:?}"
    );
    runtime.remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn adopt(f: &dyn Fixture) -> Outcome {
    let (runtime, (sandbox, runs)) = (f.runtime(), running(f, "p", Script::Serve).await?);
    let config = f.container("done", Script::Exit(7));
    let done = runtime.create(&sandbox, &config).await?;
    runtime.start(&done).await?;
    ended(f, "p", &done).await?;
    let before = runtime.view("p").await?;
    drop(runtime);
    let next: Arc<dyn ContainerRuntime> = f.reopen().await.ok_or(Stop::NotClaimed)?;
    let after = next.view("p").await?;
    must!(
        before.containers == after.containers && before.sandboxes == after.sandboxes,
        "before {before:?}, after {after:?}"
    );
    let again = next.create(&sandbox, &config).await?;
    must!(again == done, "the next agent made another container");
    next.stop(&runs, LONG).await?;
    let exit = next
        .until("p", |pod| pod.by_id(&runs)?.state.exit().cloned())
        .await?;
    must!(exit.code == 0, "{exit:?}");
    next.remove_sandbox(&sandbox).await?;
    Ok(())
}

async fn missing_image(f: &dyn Fixture) -> Outcome {
    let runtime = f.runtime();
    let images = runtime.images().ok_or(Stop::NotClaimed)?;
    let answer = images.pull(&PullRequest::new("host:/missing/image")).await;
    let refused = matches!(&answer, Err(e) if matches!(e.kind, ErrorKind::Image(..)));
    must!(refused, "{answer:?}");
    Ok(())
}
