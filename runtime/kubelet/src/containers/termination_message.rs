//! Termination messages: read from `terminationMessagePath`, or from the tail of the log.
//!
//! Source: `getTerminationMessage` in `pkg/kubelet/kuberuntime/kuberuntime_container.go`.

use crate::{
    agent::directories::Directories,
    spec::containers::{pod_container, pod_containers},
    volumes::{pod_file::read_end, simulated, termination_file},
};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::Env;
use luthier_runtime::{ContainerId, ContainerRuntime, MemoryDisk, PodStatus, State};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

/// The maximum size of one container's termination message.
const MAX_MESSAGE_BYTES: usize = 4096;
/// The maximum total size of the termination message files in a pod's status.
const MAX_POD_BYTES: usize = 12 << 10;
/// The limits of a message that falls back to the log.
const MAX_LOG_TAIL_BYTES: usize = 2048;
const MAX_LOG_TAIL_LINES: usize = 80;
/// The size of the log's tail that is searched for the fallback message.
const LOG_WINDOW_BYTES: u64 = 64 << 10;

/// The files that can hold the termination message of one exited container.
struct MessageSource {
    id: ContainerId,
    file: PathBuf,
    log: Option<PathBuf>,
    max_bytes: usize,
}

/// Reads the messages of newly exited containers, caches them in `read`, and adds them to the
/// runtime status.
pub(crate) async fn add_termination_messages(
    env: &Env,
    runtime: &dyn ContainerRuntime,
    directories: &Directories,
    pod: &Pod,
    view: &mut PodStatus,
    read: &mut BTreeMap<ContainerId, String>,
) {
    if view.containers.iter().all(|c| c.state.exit().is_none()) {
        return;
    }

    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let disk = runtime.memory_disk().cloned();
    let paths = match disk {
        Some(_) => Some((simulated::pod_dir(uid), simulated::log_dir(uid))),
        None => directories.pod_dir(uid).zip(directories.pod_log_dir(pod)),
    };
    let Some((directory, logs)) = paths else {
        return;
    };
    let ended = view
        .containers
        .iter()
        .filter_map(|c| Some((c, c.state.exit()?)));
    let new: Vec<MessageSource> = ended
        .filter(|(c, _)| !read.contains_key(&c.id))
        .filter_map(|(c, exit)| {
            let spec = pod_container(pod, &c.name)?;
            let policy = spec.container.termination_message_policy.as_deref();
            let log = policy == Some("FallbackToLogsOnError") && exit.code != 0;
            let log = log.then(|| logs.join(&c.name).join(format!("{}.log", c.attempt)));
            Some(MessageSource {
                id: c.id.clone(),
                file: termination_file(&directory, &c.name, c.attempt),
                log,
                max_bytes: MAX_MESSAGE_BYTES.min(MAX_POD_BYTES / pod_containers(pod).len()),
            })
        })
        .collect();
    if !new.is_empty() {
        let one = move |source| read_message(disk.as_ref(), source);
        let work = move || new.into_iter().map(one).collect::<Vec<_>>();
        read.extend(env.blocking(work).await.unwrap_or_default());
    }
    read.retain(|id, _| view.containers.iter().any(|c| c.id == *id));
    for c in &mut view.containers {
        if let (State::Exited(exit), Some(text)) = (&mut c.state, read.get(&c.id))
            && !text.is_empty()
        {
            exit.message.clone_from(text);
        }
    }
}

fn read_message(disk: Option<&MemoryDisk>, source: MessageSource) -> (ContainerId, String) {
    let end_of = |path: &Path, bytes: u64| match disk {
        Some(disk) => {
            let mut data = disk.read(path).unwrap_or_default();
            data.split_off(data.len().saturating_sub(bytes as usize))
        }
        None => read_end(path, bytes).unwrap_or_default(),
    };
    let mut text = end_of(&source.file, source.max_bytes as u64);
    if text.is_empty()
        && let Some(log) = source.log
    {
        text = tail(&end_of(&log, LOG_WINDOW_BYTES)).into_bytes();
    }
    (source.id, String::from_utf8_lossy(&text).into_owned())
}

/// Returns the last lines of a log, without their CRI prefixes.
fn tail(log: &[u8]) -> String {
    let text = String::from_utf8_lossy(log);
    let lines: Vec<&str> = text
        .lines()
        .filter_map(|l| l.splitn(4, ' ').nth(3))
        .collect();
    let mut out = lines[lines.len().saturating_sub(MAX_LOG_TAIL_LINES)..].join("\n");
    let mut cut = out.len().saturating_sub(MAX_LOG_TAIL_BYTES);
    while !out.is_char_boundary(cut) {
        cut += 1;
    }
    out.split_off(cut)
}

#[cfg(test)]
mod tests {
    #[test]
    fn log_tail_is_limited_in_lines_and_bytes() {
        let line = |i: usize| format!("2026-01-01T00:00:00.000000000Z stderr F line {i} \u{e4}\n");
        let log: String = (0..200).map(line).collect();
        let tail = super::tail(log.as_bytes());
        assert!(
            tail.starts_with("line 120 ") && tail.ends_with("line 199 \u{e4}"),
            "{tail}"
        );
        let long = format!("t stderr F {}", "\u{e4}".repeat(5000));
        let tail = super::tail(long.as_bytes());
        assert_eq!(tail.len(), 2048);
    }
}
