//! Fetches the objects for a pod's environment, and sets up and refreshes its volumes.

use crate::{
    agent::{
        api::ApiServer,
        directories::Directories,
        events::Events,
        fetch,
        local_node::LocalNode,
        qos,
        watches::{Source, VolumeWatches, Watch},
        worker_state::{PodWorkerState, Refreshed},
    },
    settings::addresses::NodeAddresses,
    spec::{
        api_objects::Fetched,
        environment::{References, namespace},
        has_late_volume,
        quantity::ResourceList,
    },
    volumes::{self, Storage},
};
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements, Service};
use luthier_env::{Env, WallTime, lock};
use luthier_kube::{ObjectKey, Objects};
use luthier_runtime::ContainerRuntime;
use std::{sync::Arc, time::Duration};

/// The interval at which files are updated while they are not known to be current.
const REFRESH_PERIOD: Duration = Duration::from_secs(60);
/// The longest sleep of a pod whose files are current.
const MAX_REST: Duration = Duration::from_secs(24 * 3600);
const REFRESH_RETRY: Duration = Duration::from_secs(10);
/// The minimum interval between two updates of one pod's files.
const MIN_REFRESH_GAP: Duration = Duration::from_millis(200);
/// The time that a restarting container waits for the API before it reuses its earlier environment.
const RESTART_FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// The ConfigMap with the API server's CA.
const ROOT_CA: &str = "kube-root-ca.crt";

/// The services that bring the objects that a pod refers to into its volumes and environment.
#[derive(Copy, Clone)]
pub(crate) struct PodFiles<'a> {
    pub(crate) env: &'a Env,
    pub(crate) api: ApiServer<'a>,
    pub(crate) runtime: &'a dyn ContainerRuntime,
    pub(crate) events: &'a Events,
    pub(crate) node: &'a LocalNode,
    pub(crate) directories: &'a Directories,
    pub(crate) services: &'a Objects<Service>,
    pub(crate) watches: &'a VolumeWatches,
    pub(crate) addresses: &'a NodeAddresses,
    pub(crate) allocatable: &'a ResourceList,
    pub(crate) storage: Storage<'a>,
}

/// The containers that have run in the pod's live sandbox, possibly under an earlier agent.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum RunHistory {
    Nothing,
    OtherContainers,
    /// A container that is about to start again.
    SameContainer,
}

/// Prepares the volumes and references for starting containers. Volumes are set up once, and
/// [`follow`] keeps them current, so a container restarts without the API and after its ConfigMap
/// was deleted. Also returns whether containers must take their environment from their checkpoints.
///
/// The references lack the pod's addresses, which may not be known yet.
pub(super) async fn prepare(
    pod_files: PodFiles<'_>,
    state: &PodWorkerState,
    pod: &Pod,
    history: RunHistory,
) -> Result<(References, bool), String> {
    tracing::debug!(reason = "a container is due", "preparing the volumes");
    let mount = async {
        let is_first = history == RunHistory::Nothing && !lock(&state.files).mounted;
        // A plugin may have skipped a volume that no container used.
        let is_late = history == RunHistory::OtherContainers
            && volumes::in_use::may_use_plugins(&pod_files.storage.pods.config, pod)
            && has_late_volume(pod);
        if is_first || is_late {
            refresh(pod_files, state, pod, true).await?;
            lock(&state.files).mounted = true;
        }
        Ok::<(), String>(())
    };
    let (mounted, fetched) = futures::join!(mount, environment(pod_files, state, pod, history));
    mounted?;
    let fetched = fetched?;
    let from_checkpoint = fetched.is_none();
    let fetched = fetched.unwrap_or_default();
    let mut services = pod_files.services.by_index("namespace", namespace(pod));
    if namespace(pod) != "default" {
        services.extend(
            pod_files
                .services
                .get(&ObjectKey::new("default", "kubernetes")),
        );
    }
    let refs = References {
        config_maps: fetched.config_maps.clone(),
        secrets: fetched.secrets.clone(),
        services,
        ..node_references(pod_files.addresses, pod_files.allocatable, pod)
    };
    Ok((refs, from_checkpoint))
}

/// Returns whether two versions of a pod are equal in what a volume can show of them.
///
/// They hold the allocated resources, which the grant of a deferred resize changes within one
/// generation.
pub(super) fn show_the_same(a: &Pod, b: &Pod) -> bool {
    a.metadata.generation == b.metadata.generation
        && a.metadata.labels == b.metadata.labels
        && a.metadata.annotations == b.metadata.annotations
        && resources(a).eq(resources(b))
}

fn resources(pod: &Pod) -> impl Iterator<Item = &Option<ResourceRequirements>> {
    pod.spec.iter().flat_map(|spec| {
        let containers = spec
            .init_containers
            .iter()
            .flatten()
            .chain(&spec.containers);
        containers.map(|c| &c.resources).chain([&spec.resources])
    })
}

/// Returns the watches of the objects that the pod mounts, for [`follow`].
pub(super) fn subscribe(
    watches: &VolumeWatches,
    state: &PodWorkerState,
    pod: &Pod,
) -> Vec<Arc<Watch>> {
    let changed = state.files_changed.clone();
    let sources = fetch::sources(pod).into_iter();
    sources
        .map(|source| watches.subscribe(namespace(pod), source, &changed))
        .collect()
}

/// Keeps the pod's mounted files current for as long as it is polled.
///
/// Nearly every pod has this task for all its life, so it holds neither a version of the pod nor
/// the services, and its updates are boxed.
pub(super) async fn follow<'a>(
    pod_files: impl Fn() -> PodFiles<'a>,
    uid: &str,
    state: &PodWorkerState,
    watches: &[Arc<Watch>],
) {
    let env = pod_files().env;
    let changed = state.files_changed.clone();
    let mut due = env.now() + REFRESH_PERIOD;
    let mut was_current = false;
    changed.notify_one();
    loop {
        let hinted = luthier_env::select! {
            () = env.sleep_until(due) => false,
            () = changed.notified() => true,
        };
        if is_current(state, watches, env.wall()) {
            was_current = true;
            due = env.now() + rest(state, watches, env.wall());
            continue;
        }
        if hinted && !was_current && !is_stale(state, watches) {
            continue;
        }

        was_current = false;
        let wait = Box::pin(update(pod_files(), uid, state)).await;
        due = env.now() + wait;
        env.sleep(MIN_REFRESH_GAP).await;
    }
}

/// Returns the time for which current files need no check, unless a watch asks for one.
fn rest(state: &PodWorkerState, watches: &[Arc<Watch>], now: WallTime) -> Duration {
    let files = lock(&state.files);
    let tokens = files.refreshed.iter().flat_map(|last| &last.tokens);
    let Some(renew) = tokens.map(|(_, token)| token.renew.0).min() else {
        return MAX_REST;
    };

    // Only a watch reports that the wall clock has jumped.
    if watches.is_empty() {
        return REFRESH_PERIOD;
    }
    Duration::from_nanos(renew.saturating_sub(now.0)).clamp(MIN_REFRESH_GAP, MAX_REST)
}

/// Returns whether the files are known to be out of date.
fn is_stale(state: &PodWorkerState, watches: &[Arc<Watch>]) -> bool {
    lock(&state.files).refreshed.as_ref().is_none_or(|last| {
        let has_changed = |watch: &Arc<Watch>| watch.differs_from(last.version(watch.source()));
        last.is_outdated || watches.iter().any(has_changed)
    })
}

/// Returns whether the files are known to be up to date.
fn is_current(state: &PodWorkerState, watches: &[Arc<Watch>], now: WallTime) -> bool {
    lock(&state.files).refreshed.as_ref().is_some_and(|last| {
        let is_confirmed = |watch: &Arc<Watch>| watch.confirms(last.version(watch.source()));
        !last.is_outdated
            && !state.is_failing("volume-refresh")
            && watches.iter().all(is_confirmed)
            && last.tokens.iter().all(|(_, token)| token.renew > now)
    })
}

/// Updates the files of a running pod. Returns the time until they are checked again.
async fn update(pod_files: PodFiles<'_>, uid: &str, state: &PodWorkerState) -> Duration {
    let Some(pod) = pod_files.storage.pods.last_synced(uid) else {
        return MIN_REFRESH_GAP;
    };
    let (wait, failure) = match refresh(pod_files, state, &pod, false).await {
        Ok(stale) => (REFRESH_PERIOD, stale),
        Err(e) => {
            let note = format!("Unable to update volumes: {e}");
            pod_files.events.about_pod(&pod, true, "FailedMount", note);
            (REFRESH_RETRY, Some(e))
        }
    };
    state.record_about(
        pod_files.env,
        Some(&pod),
        "volume-refresh",
        failure.as_deref(),
    );
    wait
}

/// Sets up `all` volumes, or only those with files from the API. Returns the cause if a volume kept
/// its old files.
async fn refresh(
    pod_files: PodFiles<'_>,
    state: &PodWorkerState,
    pod: &Pod,
    all: bool,
) -> Result<Option<String>, String> {
    if !pod_files.directories.has_files(pod_files.runtime) {
        volumes::simulated::check_sources(pod_files.api, pod_files.node, pod).await?;
        return Ok(None);
    }

    // A token is a large part of a simulated pod's memory, so only its volume keeps the text.
    let in_volume = |(volume, path): &(String, String)| {
        volumes::simulated::read_file(pod_files.runtime.memory_disk()?, pod, volume, path)
    };
    let tokens = lock(&state.files)
        .refreshed
        .as_ref()
        .map(|r| r.tokens.clone());
    let tokens = tokens.into_iter().flatten().filter_map(|(key, mut token)| {
        if token.text.is_empty() {
            token.text = in_volume(&key)?;
        }
        Some((key, token))
    });
    let mut before = Fetched {
        tokens: tokens.collect(),
        ..Fetched::default()
    };

    // Nearly every pod mounts it, and a cluster in one process publishes none. Only simulated
    // volumes can do without it, and so bear a watch whose first event is still to come.
    let is_optional = pod_files.runtime.memory_disk().is_some();
    let root_ca = Source::ConfigMap(ROOT_CA.to_owned());
    if all && is_optional && pod_files.watches.is_absent(namespace(pod), root_ca) {
        before.config_maps.insert(ROOT_CA.to_owned(), None);
    }
    let fetched =
        fetch::for_volumes(pod_files.api, &pod_files.node.get(), pod, &before, all).await?;
    let fetched = pod_files
        .directories
        .locate_volumes(fetched)
        .await
        .map_err(|e| e.to_string())?;
    let stale = volumes::prepare(
        pod_files.storage,
        pod,
        &fetched,
        &node_references(pod_files.addresses, pod_files.allocatable, pod),
        all,
    )
    .await?;

    let mut versions = fetched.versions();
    versions.shrink_to_fit();
    let mut tokens = Vec::with_capacity(fetched.tokens.len());
    for (key, mut token) in fetched.tokens {
        if in_volume(&key).as_ref() == Some(&token.text) {
            token.text = String::new();
        }
        tokens.push((key, token));
    }

    lock(&state.files).refreshed = Some(Refreshed {
        versions,
        tokens,
        is_outdated: false,
    });
    let held = lock(&state.held);
    let is_newest = match &held.pod {
        Some(newest) => show_the_same(newest, pod),
        None => held.is_delivered(pod),
    };
    drop(held);
    if !is_newest {
        state.outdate_files();
    }
    if all {
        // A concurrent `follow` may have written newer files than these, and gone to rest.
        state.files_changed.notify_one();
    }
    Ok(stale)
}

/// Fetches the objects for the pod's environment. Returns `None` if only the checkpoints have it.
async fn environment(
    pod_files: PodFiles<'_>,
    state: &PodWorkerState,
    pod: &Pod,
    history: RunHistory,
) -> Result<Option<Arc<Fetched>>, String> {
    let before = lock(&state.files).environment.clone();
    let before = before.filter(|before| before.covers_environment(pod));
    let has_checkpoint =
        history == RunHistory::SameContainer && pod_files.directories.root.is_some();
    let fetch = fetch::for_environment(pod_files.api, pod);
    let fetched = if before.is_some() || has_checkpoint {
        match pod_files.env.timeout(RESTART_FETCH_TIMEOUT, fetch).await {
            Ok(Ok(fetched)) => fetched,
            _ => return Ok(before),
        }
    } else {
        fetch.await?
    };
    let fetched = Arc::new(fetched);
    lock(&state.files).environment = Some(fetched.clone());
    Ok(Some(fetched))
}

/// Returns the references that need no API request. A container's limit defaults to its pod's.
pub(crate) fn node_references(
    addresses: &NodeAddresses,
    allocatable: &ResourceList,
    pod: &Pod,
) -> References {
    let mut allocatable = allocatable.clone();
    allocatable.extend(qos::pod_limits(pod).cloned().unwrap_or_default());
    References {
        host_ips: addresses.get(),
        allocatable,
        ..References::default()
    }
}
