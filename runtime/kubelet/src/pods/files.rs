//! Fetches the objects for a pod's environment, and sets up and refreshes its volumes.

use crate::{
    agent::{
        api::ApiServer,
        directories::Directories,
        events::Events,
        fetch,
        local_node::LocalNode,
        qos,
        watches::{self, Watches},
        worker_state::{PodWorkerState, Refreshed},
    },
    locks::lock,
    settings::addresses::NodeAddresses,
    spec::{
        environment::{References, namespace},
        fetched::Fetched,
        quantity::ResourceList,
    },
    volumes::{self, Storage},
};
use k8s_openapi::api::core::v1::{Pod, Service};
use luthier_env::Env;
use luthier_kube::{ObjectKey, Objects};
use luthier_runtime::ContainerRuntime;
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

/// The interval at which tokens are renewed if due, and objects without a working watch are read.
const REFRESH_PERIOD: Duration = Duration::from_secs(60);
const REFRESH_RETRY: Duration = Duration::from_secs(10);
/// The minimum interval between two updates of one pod's files.
const MIN_REFRESH_GAP: Duration = Duration::from_millis(200);
/// The time that a restarting container waits for the API before it reuses its earlier environment.
const RESTART_FETCH_TIMEOUT: Duration = Duration::from_secs(2);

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
    pub(crate) addresses: &'a NodeAddresses,
    pub(crate) allocatable: &'a ResourceList,
    pub(crate) watches: &'a Watches,
    pub(crate) is_simulated: bool,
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
    state: &Mutex<PodWorkerState>,
    pod: &Pod,
    history: RunHistory,
) -> Result<(References, bool), String> {
    tracing::debug!(reason = "a container is due", "preparing the volumes");
    let mount = async {
        if history == RunHistory::Nothing && !lock(state).mounted {
            refresh(pod_files, state, pod, true).await?;
            lock(state).mounted = true;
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

/// Keeps the pod's mounted files current for as long as it is polled.
pub(super) async fn follow(pod_files: PodFiles<'_>, state: &Mutex<PodWorkerState>, first: &Pod) {
    let changed = lock(state).files_changed.clone();
    let subscribe = |source| {
        let watch = watches::subscribe(
            pod_files.watches,
            pod_files.api,
            namespace(first),
            &source,
            &changed,
        );
        (source, watch)
    };
    let watches: Vec<_> = fetch::sources(first).into_iter().map(subscribe).collect();
    let is_stale = |state: &PodWorkerState| {
        let (Some(last), Some(pod)) = (&state.refreshed, &state.pod) else {
            return true;
        };
        let mut watches = watches.iter();
        last.generation != pod.metadata.generation
            || last.labels != pod.metadata.labels
            || last.annotations != pod.metadata.annotations
            || watches.any(|(source, watch)| watch.differs_from(last.fetched.version(source)))
    };
    let needs_no_poll = |state: &PodWorkerState| {
        !is_stale(state)
            && !state.is_failing("volume-refresh")
            && watches.iter().all(|(_, watch)| watch.is_live())
            && (state.refreshed.iter()).all(|last| {
                last.fetched
                    .tokens
                    .values()
                    .all(|token| token.renew > pod_files.env.wall())
            })
    };
    let mut due = pod_files.env.now() + REFRESH_PERIOD;
    changed.notify_one();
    loop {
        let hinted = luthier_env::select! {
            () = pod_files.env.sleep_until(due) => false,
            () = changed.notified() => true,
        };
        if hinted && !is_stale(&lock(state)) {
            continue;
        }
        if needs_no_poll(&lock(state)) {
            due = pod_files.env.now() + REFRESH_PERIOD;
            continue;
        }
        let pod = lock(state).pod.clone();
        let pod = pod.as_deref().unwrap_or(first);
        let (wait, failure) = match refresh(pod_files, state, pod, false).await {
            Ok(stale) => (REFRESH_PERIOD, stale),
            Err(e) => {
                let note = format!("Unable to update volumes: {e}");
                pod_files.events.about_pod(pod, true, "FailedMount", note);
                (REFRESH_RETRY, Some(e))
            }
        };
        lock(state).record(pod_files.env, "volume-refresh", failure.as_deref());
        due = pod_files.env.now() + wait;
        pod_files.env.sleep(MIN_REFRESH_GAP).await;
    }
}

/// Sets up `all` volumes, or only those with files from the API. Returns the cause if a volume kept
/// its old files.
async fn refresh(
    pod_files: PodFiles<'_>,
    state: &Mutex<PodWorkerState>,
    pod: &Pod,
    all: bool,
) -> Result<Option<String>, String> {
    if !pod_files.directories.has_files(pod_files.runtime) {
        if pod_files.is_simulated {
            volumes::simulated::check_sources(pod_files.api, pod_files.node, pod).await?;
        }
        return Ok(None);
    }
    let before = lock(state).refreshed.as_ref().map(|r| r.fetched.clone());
    let fetched = fetch::for_volumes(
        pod_files.api,
        &pod_files.node.get(),
        pod,
        &before.unwrap_or_default(),
        all,
    )
    .await?;
    let stale = volumes::prepare(
        pod_files.storage,
        pod,
        &fetched,
        &node_references(pod_files.addresses, pod_files.allocatable, pod),
        all,
    )
    .await?;
    lock(state).refreshed = Some(Refreshed {
        fetched: Arc::new(fetched),
        generation: pod.metadata.generation,
        labels: pod.metadata.labels.clone(),
        annotations: pod.metadata.annotations.clone(),
    });
    Ok(stale)
}

/// Fetches the objects for the pod's environment. Returns `None` if only the checkpoints have it.
async fn environment(
    pod_files: PodFiles<'_>,
    state: &Mutex<PodWorkerState>,
    pod: &Pod,
    history: RunHistory,
) -> Result<Option<Arc<Fetched>>, String> {
    let before = lock(state).environment.clone();
    let before = before.filter(|before| before.covers_environment(pod));
    let has_checkpoint =
        history == RunHistory::SameContainer && pod_files.directories.root.is_some();
    let fetch = fetch::for_environment(pod_files.api, pod);
    let fetched = match before.is_some() || has_checkpoint {
        false => fetch.await?,
        true => match pod_files.env.timeout(RESTART_FETCH_TIMEOUT, fetch).await {
            Ok(Ok(fetched)) => fetched,
            _ => return Ok(before),
        },
    };
    let fetched = Arc::new(fetched);
    lock(state).environment = Some(fetched.clone());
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
