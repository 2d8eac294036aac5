//! Garbage collection of images (Kubernetes: pkg/kubelet/images).

use crate::{
    agent::{
        events::Events,
        local_node::LocalNode,
        node_state::{NodeState, Record},
        pod_manager::PodManager,
        runtime_calls,
    },
    settings::options::KubeletOptions,
    spec::needed_images,
};
use luthier_core::error_chain;
use luthier_env::{Env, Impact, lock};
use luthier_runtime::{ContainerRuntime, ErrorKind, FsUsage, Image, ImageService};
use std::{collections::BTreeSet, sync::Arc, time::Duration};

const COLLECTION_PERIOD: Duration = Duration::from_secs(60);
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(300);

/// The services and the policy of image garbage collection.
pub(crate) struct ImageCollector {
    pub(crate) env: Env,
    pub(crate) runtime: Arc<dyn ContainerRuntime>,
    pub(crate) events: Events,
    pub(crate) node: LocalNode,
    pub(crate) options: Arc<KubeletOptions>,
    pub(crate) pods: Arc<PodManager>,
    pub(crate) node_state: Arc<NodeState>,
}

/// Removes unused images whenever their file system is too full or they are too old.
pub(crate) async fn run(collector: &ImageCollector) {
    let check = collector
        .env
        .check("image-gc", &*collector.node.name, Impact::Advisory);
    let mut was_short = false;
    loop {
        match collect_all(collector, |fs| collector.options.image_gc.bytes_to_free(fs)).await {
            Ok(missing) => {
                check.passed();
                if missing > 0 && !was_short {
                    let note = format!(
                        "The image file system is {missing} bytes above image-gc-low-threshold, \
                         and no more images can be removed"
                    );
                    collector
                        .events
                        .about_node(true, "FreeDiskSpaceFailed", note);
                }
                was_short = missing > 0;
            }
            Err(cause) => {
                collector.events.about_node(true, "ImageGCFailed", &cause);
                check.failed(cause);
            }
        }
        collector.env.sleep(COLLECTION_PERIOD).await;
    }
}

/// Removes all unused images that have the minimum age.
pub(crate) async fn remove_unused(collector: &ImageCollector) -> Result<(), String> {
    collect_all(collector, |_| u64::MAX).await.map(drop)
}

/// Collects in every image service, and returns the most bytes by which one missed its goal.
async fn collect_all(
    collector: &ImageCollector,
    goal: impl Fn(&FsUsage) -> u64,
) -> Result<u64, String> {
    let mut outcome = Ok(0);
    for (index, service) in
        runtime_calls::image_services(&*collector.runtime, &collector.node_state)
            .into_iter()
            .enumerate()
    {
        let work = async {
            let bytes = service.usage().await?.iter().map(&goal).max();
            collect(collector, index, service, bytes.unwrap_or(0)).await
        };
        let missing = runtime_calls::within(&collector.env, COLLECTION_TIMEOUT, work).await;
        outcome = outcome.and_then(|most| Ok(missing?.max(most)));
    }
    outcome
}

/// Removes images that are too old, and then the least recently used up to `bytes`. Returns the
/// bytes that are still to free.
async fn collect(
    collector: &ImageCollector,
    index: usize,
    service: &dyn ImageService,
    mut bytes: u64,
) -> luthier_runtime::Result<u64> {
    let (policy, records) = (&collector.options.image_gc, &collector.node_state.images);
    let images = service.list().await?;
    let mut used = UsedImages::default();
    used.extend(&*collector.runtime, collector.pods.needed_images(), service)
        .await?;
    let now = collector.env.now();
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
        // A pod may have arrived during the previous removal, and be unknown to its worker.
        let pods = collector.pods.all();
        let names = pods.iter().flat_map(|pod| needed_images(pod)).collect();
        used.extend(&*collector.runtime, names, service).await?;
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
        runtime: &dyn ContainerRuntime,
        mut names: BTreeSet<String>,
        service: &dyn ImageService,
    ) -> luthier_runtime::Result<()> {
        for view in runtime.views().await? {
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
