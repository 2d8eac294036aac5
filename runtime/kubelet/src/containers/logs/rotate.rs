//! Rotation of container logs.

use super::files;
use crate::{
    agent::{directories::Directories, runtime_calls},
    settings::options::{KubeletOptions, policies::LogPolicy},
};
use luthier_env::Env;
use luthier_runtime::{ContainerId, ContainerRuntime};
use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// Rotates the full logs of running containers.
pub(crate) async fn rotate_logs(
    env: &Env,
    runtime: &dyn ContainerRuntime,
    directories: &Directories,
    options: &KubeletOptions,
) {
    let limit = options.logs.max_file_bytes;
    let Ok(views) = runtime_calls::read(env, runtime.views()).await else {
        return;
    };
    let mut all = Vec::new();
    for view in views {
        let Some(sandbox) = view.sandbox() else {
            continue;
        };
        let logs = directories.log_dir(&sandbox.namespace, &sandbox.name, &view.pod_uid);
        let Some(logs) = logs else {
            return;
        };
        for c in view.containers.iter().filter(|c| c.state.is_running()) {
            all.push((c.id.clone(), logs.join(&c.name), c.attempt));
        }
    }
    // One blocking task checks all sizes, so an idle node wakes one thread.
    let full = env.blocking(move || {
        all.retain(|(_, directory, attempt)| {
            let current = fs::symlink_metadata(directory.join(format!("{attempt}.log")));
            current.is_ok_and(|file| file.len() >= limit)
        });
        all
    });
    for (id, directory, attempt) in full.await.unwrap_or_default() {
        if let Err(e) = rotate(env, runtime, options, &id, directory, attempt).await {
            tracing::warn!(container = %id, "cannot rotate the log: {e}");
        }
    }
}

async fn rotate(
    env: &Env,
    runtime: &dyn ContainerRuntime,
    options: &KubeletOptions,
    id: &ContainerId,
    directory: PathBuf,
    attempt: u32,
) -> io::Result<()> {
    let policy = options.logs;
    let rotated = env.blocking(move || rename_if_full(&directory, attempt, policy));
    let Some((current, rotated)) = rotated.await.map_err(io::Error::other)?? else {
        return Ok(());
    };
    if let Err(e) = runtime_calls::write(env, runtime.reopen_log(id)).await {
        #[expect(clippy::disallowed_methods, reason = "rotates a log")]
        fs::rename(rotated, current)?; // the runtime still writes to it
        return Err(io::Error::other(e));
    }
    Ok(())
}

/// Renames the current log if it is full, and removes the oldest files. Returns
/// its old and new path.
fn rename_if_full(
    directory: &Path,
    attempt: u32,
    policy: LogPolicy,
) -> io::Result<Option<(PathBuf, PathBuf)>> {
    let current = directory.join(format!("{attempt}.log"));
    match fs::symlink_metadata(&current) {
        Ok(m) if m.len() >= policy.max_file_bytes => {}
        _ => return Ok(None),
    }
    let mut old = files(directory, attempt);
    old.retain(|path| *path != current);
    let number = |path: &PathBuf| path.extension()?.to_str()?.parse::<u64>().ok();
    let next = old.last().and_then(number).unwrap_or(0) + 1;
    for file in old
        .iter()
        .take((old.len() + 2).saturating_sub(policy.max_files))
    {
        fs::remove_file(file)?;
    }
    let rotated = directory.join(format!("{attempt}.log.{next}"));
    #[expect(clippy::disallowed_methods, reason = "rotates a log")]
    fs::rename(&current, &rotated)?;
    Ok(Some((current, rotated)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_keeps_the_newest_files_that_the_policy_allows() {
        let at = |max_file_bytes| LogPolicy {
            max_file_bytes,
            max_files: 4,
        };
        let dir = tempfile::tempdir().unwrap();
        for i in 1..=7 {
            fs::write(dir.path().join("3.log"), "x".repeat(100)).unwrap();
            assert!(rename_if_full(dir.path(), 3, at(101)).unwrap().is_none());
            let (_, rotated) = rename_if_full(dir.path(), 3, at(100)).unwrap().unwrap();
            assert_eq!(rotated, dir.path().join(format!("3.log.{i}")));
        }
        fs::write(dir.path().join("3.log"), "").unwrap();
        let names: Vec<_> = files(dir.path(), 3)
            .iter()
            .map(|p| p.file_name().unwrap().to_str().unwrap().to_owned())
            .collect();
        assert_eq!(names, ["3.log.5", "3.log.6", "3.log.7", "3.log"]);
    }
}
