//! Garbage collection of images (Kubernetes: pkg/kubelet/images).

use crate::{
    agent::{Agent, node_state::Record},
    locks::lock,
    spec::{containers::pod_containers, is_terminal, volumes},
};
use luthier_core::error_chain;
use luthier_env::Impact;
use luthier_runtime::{ErrorKind, FsUsage, Image, ImageService};
use std::{collections::BTreeSet, time::Duration};

const COLLECTION_PERIOD: Duration = Duration::from_secs(60);
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(300);

/// Removes unused images whenever their file system is too full or they are too old.
pub(crate) async fn run(agent: &Agent) {
    let check = agent.env.check("image-gc", &*agent.name, Impact::Advisory);
    let mut was_short = false;
    loop {
        match collect_all(agent, |fs| agent.options.image_gc.bytes_to_free(fs)).await {
            Ok(missing) => {
                check.passed();
                if missing > 0 && !was_short {
                    let note = format!(
                        "The image file system is {missing} bytes above image-gc-low-threshold, \
                         and no more images can be removed"
                    );
                    agent.record_node_event(true, "FreeDiskSpaceFailed", note);
                }
                was_short = missing > 0;
            }
            Err(cause) => {
                agent.record_node_event(true, "ImageGCFailed", &cause);
                check.failed(cause);
            }
        }
        agent.env.sleep(COLLECTION_PERIOD).await;
    }
}

/// Removes all unused images that have the minimum age.
pub(crate) async fn remove_unused(agent: &Agent) -> Result<(), String> {
    collect_all(agent, |_| u64::MAX).await.map(drop)
}

/// Collects in every image service, and returns the most bytes by which one missed its goal.
async fn collect_all(agent: &Agent, goal: impl Fn(&FsUsage) -> u64) -> Result<u64, String> {
    let mut outcome = Ok(0);
    for (index, service) in agent.image_services().into_iter().enumerate() {
        let work = async {
            let bytes = service.usage().await?.iter().map(&goal).max();
            collect(agent, index, service, bytes.unwrap_or(0)).await
        };
        let missing = agent.call_runtime(COLLECTION_TIMEOUT, work).await;
        outcome = outcome.and_then(|most| Ok(missing?.max(most)));
    }
    outcome
}

/// Removes images that are too old, and then the least recently used up to `bytes`. Returns the
/// bytes that are still to free.
async fn collect(
    agent: &Agent,
    index: usize,
    service: &dyn ImageService,
    mut bytes: u64,
) -> luthier_runtime::Result<u64> {
    let (policy, records) = (&agent.options.image_gc, &agent.node_state.images);
    let images = service.list().await?;
    let mut used = UsedImages::default();
    used.extend(agent, service).await?;
    let now = agent.env.now();
    let mut unused = Vec::new();
    {
        let seen = &mut lock(records).seen;
        let present: BTreeSet<_> = images.iter().map(|image| &image.id).collect();
        seen.retain(|(of, id), _| *of != index || present.contains(id));
        for image in &images {
            let record = seen.entry((index, image.id.clone())).or_insert(Record {
                last_used: None,
                first_seen: now,
            });
            if used.contains(image) {
                record.last_used = Some(now);
            } else if !image.pinned && now - record.first_seen >= policy.min_age {
                let idle = now - record.last_used.unwrap_or(record.first_seen);
                let may_stay = policy.max_age.is_zero() || idle <= policy.max_age;
                unused.push((may_stay, *record, image));
            }
        }
    }
    unused.sort_by_key(|(may_stay, record, _)| (*may_stay, *record));
    for (may_stay, _, image) in unused {
        if may_stay && bytes == 0 {
            break;
        }
        // A pod may have arrived during the previous removal.
        used.extend(agent, service).await?;
        if used.contains(image) {
            continue;
        }
        if let Err(e) = service.remove(&image.id).await {
            tracing::warn!(
                image = image.id,
                "cannot remove the image: {}",
                error_chain(&e)
            );
            continue;
        }
        let reason = if may_stay { "space" } else { "age" };
        tracing::info!(image = image.id, tags = ?image.tags, reason, "removed an unused image");
        bytes = bytes.saturating_sub(image.size);
        let mut records = lock(records);
        records.seen.remove(&(index, image.id.clone()));
        *records.removed.entry(reason).or_default() += 1;
    }
    Ok(bytes)
}

/// The images of all containers, and those that unfinished pods name for containers or volumes.
#[derive(Default)]
struct UsedImages {
    resolved_names: BTreeSet<String>,
    /// IDs, or repo digests where the runtime reports those for containers.
    ids: BTreeSet<String>,
}

impl UsedImages {
    async fn extend(
        &mut self,
        agent: &Agent,
        service: &dyn ImageService,
    ) -> luthier_runtime::Result<()> {
        let mut names = BTreeSet::new();
        for pod in agent.pods.all().iter().filter(|pod| !is_terminal(pod)) {
            names.extend(
                pod_containers(pod)
                    .iter()
                    .filter_map(|c| c.container.image.clone()),
            );
            names.extend(volumes(pod).filter_map(|v| v.image.as_ref()?.reference.clone()));
        }
        for view in agent.runtime.views().await? {
            for container in view.containers {
                names.insert(container.image);
                self.ids.insert(container.image_id);
            }
        }
        for name in names {
            if !self.resolved_names.insert(name.clone()) {
                continue;
            }
            match service.status(&name).await {
                Ok(image) => self.ids.extend(image.map(|image| image.id)),
                Err(e) if matches!(e.kind, ErrorKind::Unavailable | ErrorKind::Timeout) => {
                    return Err(e);
                }
                // One pod with an invalid image name must not stop collection.
                Err(_) => {}
            }
        }
        Ok(())
    }

    fn contains(&self, image: &Image) -> bool {
        image
            .digests
            .iter()
            .chain([&image.id])
            .any(|id| self.ids.contains(id))
    }
}
