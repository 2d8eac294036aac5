//! The tests of container logs, which are on the machine's disk or on the runtime's memory disk.

use super::{CaseResult, EarlyExit, Fixture, Script, sandbox, test_cases::ended};
use crate::{ContainerConfig, ContainerRuntime, ContainerRuntimeExt, StreamRequest};
use std::time::Duration;

/// Returns the lines of a log file of the pod `p`, without timestamps.
fn lines(f: &dyn Fixture, file: &str) -> Result<Vec<String>, EarlyExit> {
    lines_of(f, &*f.runtime(), file)
}

fn lines_of(
    f: &dyn Fixture,
    runtime: &dyn ContainerRuntime,
    file: &str,
) -> Result<Vec<String>, EarlyExit> {
    let path = f.logs().ok_or(EarlyExit::NotClaimed)?.join("p").join(file);
    let text = match runtime.memory_disk() {
        Some(disk) => disk.read(&path).unwrap_or_default(),
        None => std::fs::read(&path)
            .map_err(|e| EarlyExit::Failed(format!("{}: {e}", path.display())))?,
    };
    let text = String::from_utf8_lossy(&text);
    let without_time = |l: &str| l.split_once(' ').map(|(_, rest)| rest.to_owned());
    Ok(text.lines().filter_map(without_time).collect())
}

pub(super) async fn log(f: &dyn Fixture) -> CaseResult {
    f.logs().ok_or(EarlyExit::NotClaimed)?;
    let (runtime, sandbox) = (f.runtime(), sandbox(f, "p").await?);
    let config: ContainerConfig = f
        .container("main", Script::Speak)
        .with_log_path("main/0.log");
    let id = runtime.create(&sandbox, &config).await?;
    runtime.start(&id).await?;
    ended(f, "p", &id).await?;
    let mut output = lines(f, "main/0.log")?;
    output.sort_unstable();
    ensure!(output == ["stderr F err", "stdout F out"], "{output:?}");
    runtime.remove_sandbox(&sandbox).await?;
    ensure!(
        !lines(f, "main/0.log")?.is_empty(),
        "the log was removed with the pod"
    );
    Ok(())
}

pub(super) async fn log_reopened(f: &dyn Fixture) -> CaseResult {
    let logs = f.logs().ok_or(EarlyExit::NotClaimed)?.join("p");
    let (runtime, sandbox) = (f.runtime(), sandbox(f, "p").await?);
    let config = f.container("main", Script::Echo).with_stdin(true);
    let config = config.with_stdin_once(true).with_log_path("0.log");
    let id = runtime.create(&sandbox, &config).await?;
    runtime.start(&id).await?;
    let (current, rotated) = (logs.join("0.log"), logs.join("0.log.1"));
    if let Some(disk) = runtime.memory_disk() {
        disk.write(rotated, disk.read(&current).unwrap_or_default());
        disk.remove(current);
    } else {
        #[expect(clippy::disallowed_methods, reason = "rotates a log")]
        let moved = std::fs::rename(current, rotated);
        ensure!(moved.is_ok(), "there is no log to rename");
    }
    runtime.reopen_log(&id).await?;
    let request = StreamRequest::Attach {
        container: id.clone(),
        stdin: true,
    };
    let session = runtime.open(request).await?;
    session.input.send("new\n").await;
    session.collect().await?;
    ended(f, "p", &id).await?;
    let (old, new) = (lines(f, "0.log.1")?, lines(f, "0.log")?);
    ensure!(
        old.is_empty() && new == ["stdout F new"],
        "old {old:?}, new {new:?}"
    );
    runtime.remove_sandbox(&sandbox).await?;
    Ok(())
}

pub(super) async fn across_restart(f: &dyn Fixture) -> CaseResult {
    f.logs().ok_or(EarlyExit::NotClaimed)?;
    let script = "n=0; while [ $n -lt 40 ]; do echo $n; n=$((n + 1)); sleep 0.01; done";
    let config = f.shell("main", script).ok_or(EarlyExit::NotClaimed)?;
    let sandbox = sandbox(f, "p").await?;
    let id = f
        .runtime()
        .create(&sandbox, &config.with_log_path("0.log"))
        .await?;
    f.runtime().start(&id).await?;
    while lines(f, "0.log").unwrap_or_default().is_empty() {
        f.env().sleep(Duration::from_millis(2)).await;
    }
    let next = f.reopen().await.ok_or(EarlyExit::NotClaimed)?;
    next.until("p", |pod| pod.by_id(&id)?.state.exit().cloned())
        .await?;
    let output = lines_of(f, &*next, "0.log")?;
    let expected = Vec::from_iter((0..40).map(|n| format!("stdout F {n}")));
    ensure!(output == expected, "{output:?}");
    Ok(next.remove_sandbox(&sandbox).await?)
}
