//! Why a container ended, in its own words.

use crate::{
    agent::Agent,
    members::{member, members},
    tree::read_end,
    volumes::termination_file,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_runtime::{ContainerId, PodView, State};
use std::{collections::BTreeMap, path::PathBuf};

/// The most that is read of the file, of the log, and of its lines.
const FILE: usize = 4096;
/// The most that the files of all containers of a pod contribute to its status.
const MAX_POD_BYTES: usize = 12 << 10;
const LOG: usize = 2048;
const LINES: usize = 80;
/// The end of a log that is searched for those lines.
const LOG_WINDOW_BYTES: u64 = 64 << 10;

/// Where one ended container may have said why.
struct Place {
    id: ContainerId,
    file: PathBuf,
    log: Option<PathBuf>,
    max_bytes: usize,
}

/// Reads what newly ended containers said, remembers it in `read`, and puts it into the view.
pub(crate) async fn add_messages(
    agent: &Agent,
    pod: &Pod,
    view: &mut PodView,
    read: &mut BTreeMap<ContainerId, String>,
) {
    let (Some(folder), Some(logs)) = (
        agent.pod_folder(pod.metadata.uid.as_deref().unwrap_or_default()),
        agent.logs_of(pod),
    ) else {
        return;
    };
    let ended = view
        .containers
        .iter()
        .filter_map(|c| Some((c, c.state.exit()?)));
    let new: Vec<Place> = ended
        .filter(|(c, _)| !read.contains_key(&c.id))
        .filter_map(|(c, exit)| {
            let spec = member(pod, &c.name)?;
            let policy = spec.container.termination_message_policy.as_deref();
            let log = policy == Some("FallbackToLogsOnError") && exit.code != 0;
            let log = log.then(|| logs.join(&c.name).join(format!("{}.log", c.attempt)));
            Some(Place {
                id: c.id.clone(),
                file: termination_file(&folder, &c.name, c.attempt),
                log,
                max_bytes: FILE.min(MAX_POD_BYTES / members(pod).len()),
            })
        })
        .collect();
    if !new.is_empty() {
        let work = move || new.into_iter().map(said).collect::<Vec<_>>();
        read.extend(agent.env.blocking(work).await.unwrap_or_default());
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

fn said(place: Place) -> (ContainerId, String) {
    let mut text = read_end(&place.file, place.max_bytes as u64).unwrap_or_default();
    if text.is_empty()
        && let Some(log) = place.log
    {
        text = tail(&read_end(&log, LOG_WINDOW_BYTES).unwrap_or_default()).into_bytes();
    }
    (place.id, String::from_utf8_lossy(&text).into_owned())
}

/// The last lines of a log, without what each begins with.
fn tail(log: &[u8]) -> String {
    let text = String::from_utf8_lossy(log);
    let lines: Vec<&str> = text
        .lines()
        .filter_map(|l| l.splitn(4, ' ').nth(3))
        .collect();
    let mut out = lines[lines.len().saturating_sub(LINES)..].join("\n");
    let mut cut = out.len().saturating_sub(LOG);
    while !out.is_char_boundary(cut) {
        cut += 1;
    }
    out.split_off(cut)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_end_of_a_log_is_short() {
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
