//! A folder of manifests that is applied at the start and whenever a file changes, as in k3s.

pub(crate) mod apply;
pub(crate) mod parse;
mod scan;

use apply::{Applier, DEFINITION_KIND};
use kube::{Api, Client};
use luthier_env::{Backoff, Cancel, Check, Env, Impact, MonotonicTime};
use luthier_macros::compiled_once;
use parse::Manifest;
use scan::{Listing, Stamp};
use std::{collections::BTreeMap, path::PathBuf, time::Duration};

const FIELD_MANAGER: &str = "luthier-manifests";
const CHECK_NAME: &str = "manifests";
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// A changed file is read once it has stayed the same for this time, since it may be half written.
const SETTLE_TIME: Duration = Duration::from_millis(200);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The time for one object, including the wait for a definition to be established.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);
const DEFINITION_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Applies the `.yaml`, `.yml` and `.json` files in `folder` and its subfolders, now and whenever
/// one changes, until `cancel` is cancelled. The folder need not exist.
///
/// # Guarantees
/// - Namespaces and CustomResourceDefinitions are applied before other objects, whatever their
///   files. Each object is written by a forced server-side apply.
/// - Hidden files are ignored, and so is `NAME` while `NAME.skip` exists.
/// - Nothing of a file that cannot be parsed is applied. A rejected object does not stop the
///   others, and is retried at most 30 s apart. Both failures are logged with the file and the
///   cause, and fail the advisory health check `manifests`.
///
/// # Caveats
/// Nothing is ever deleted. An object that is changed through the API is applied again only when
/// its file changes or this function starts. Whoever can write to the folder has the permissions
/// of `client`.
#[compiled_once]
pub async fn apply_continuously(env: Env, client: Client, folder: PathBuf, cancel: Cancel) {
    // The check is listed before any failure.
    let _listed = env.check(CHECK_NAME, "", Impact::Advisory);
    let folder = Folder {
        env,
        client,
        path: folder,
        files: BTreeMap::new(),
    };
    luthier_env::select! {
        () = cancel.cancelled() => {}
        _ = Box::pin(folder.run()) => {}
    }
}

struct Folder {
    env: Env,
    client: Client,
    path: PathBuf,
    files: BTreeMap<PathBuf, File>,
}

/// One version of a file.
struct File {
    stamp: Result<Stamp, String>,
    /// The objects that are still to be applied; `None` until the file has been parsed.
    pending: Option<Vec<Manifest>>,
    /// The time of the next attempt; `None` once everything is applied.
    due: Option<MonotonicTime>,
    backoff: Backoff,
    check: Check,
}

impl Folder {
    /// Runs until the environment stops running tasks.
    async fn run(mut self) -> Option<()> {
        loop {
            self.find_changes().await?;
            self.apply_due().await?;
            self.env.sleep(SCAN_INTERVAL).await;
        }
    }

    async fn list(&self) -> Option<Listing> {
        let path = self.path.clone();
        self.env.blocking(move || scan::list(&path)).await.ok()
    }

    async fn find_changes(&mut self) -> Option<()> {
        let mut changed = self.list().await?;
        self.files
            .retain(|path, file| changed.get(path) == Some(&file.stamp));
        changed.retain(|path, _| !self.files.contains_key(path));
        if changed.is_empty() {
            return Some(());
        }
        self.env.sleep(SETTLE_TIME).await;
        let (settled, now) = (self.list().await?, self.env.now());
        changed.retain(|path, stamp| settled.get(path) == Some(&*stamp));
        // A new file may hold what a rejected object lacks.
        for file in self.files.values_mut() {
            file.due = file.due.map(|_| now);
        }
        for (path, stamp) in changed {
            let check = self
                .env
                .check(CHECK_NAME, path.display().to_string(), Impact::Advisory);
            let file = File {
                stamp,
                pending: None,
                due: Some(now),
                backoff: Backoff::new(SCAN_INTERVAL, MAX_RETRY_DELAY),
                check: check.with_grace(Duration::ZERO),
            };
            self.files.insert(path, file);
        }
        Some(())
    }

    async fn apply_due(&mut self) -> Option<()> {
        let (mut attempts, mut objects) = (vec![], vec![]);
        for (path, file) in &mut self.files {
            if file.due.is_none_or(|due| due > self.env.now()) {
                continue;
            }
            let path = path.clone();
            let read = match (file.pending.take(), &file.stamp) {
                (Some(pending), _) => Ok(pending),
                (None, Ok(_)) => self.env.blocking(move || scan::read(&path)).await.ok()?,
                (None, Err(cause)) => Err(cause.clone()),
            };
            match read {
                Ok(manifests) => {
                    objects.extend(manifests.into_iter().map(|m| (attempts.len(), m)));
                    attempts.push((file, vec![]));
                }
                Err(cause) => file.finish(self.env.now(), &[cause]),
            }
        }
        objects.sort_by_key(|(_, manifest)| apply::rank(manifest));
        let mut applier = Applier::new(self.client.clone(), FIELD_MANAGER);
        for (index, manifest) in objects {
            let applied = apply_one(&self.env, &self.client, &mut applier, &manifest);
            let cause = match self.env.timeout(APPLY_TIMEOUT, applied).await {
                Ok(Ok(())) => continue,
                Ok(Err(error)) => apply::described(&*error),
                Err(_) => format!("timed out after {APPLY_TIMEOUT:?}"),
            };
            let (file, causes) = &mut attempts[index];
            causes.push(manifest.failure(&cause));
            file.pending.get_or_insert_default().push(manifest);
        }
        for (file, causes) in attempts {
            file.finish(self.env.now(), &causes);
        }
        Some(())
    }
}

impl File {
    /// Reports an attempt, and schedules another if it had failures.
    fn finish(&mut self, now: MonotonicTime, failures: &[String]) {
        if failures.is_empty() {
            self.due = None;
            return self.check.passed();
        }
        self.check.failed(failures.join("; "));
        self.due = Some(now + self.backoff.next_delay());
    }
}

async fn apply_one(
    env: &Env,
    client: &Client,
    applier: &mut Applier,
    manifest: &Manifest,
) -> apply::Result<()> {
    let name = manifest.text("/metadata/name");
    if name.is_empty() {
        return Err("generateName would add an object at each start; set metadata.name".into());
    }
    applier.write(manifest).await?;
    if manifest.text("/kind") == DEFINITION_KIND {
        let definitions = Api::all(client.clone());
        while !apply::is_established(&definitions.get(name).await?)? {
            env.sleep(DEFINITION_POLL_INTERVAL).await;
        }
    }
    Ok(())
}
