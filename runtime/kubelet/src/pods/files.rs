//! Fetches the objects for a pod's environment, and sets up and refreshes its volumes.

use crate::{
    agent::{
        Agent, fetch, qos, watches,
        worker_state::{PodWorkerState, Refreshed},
    },
    locks::lock,
    spec::{
        environment::{References, namespace},
        fetched::Fetched,
    },
    volumes,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_kube::ObjectKey;
use std::{
    net::IpAddr,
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
pub(super) async fn prepare(
    agent: &Agent,
    state: &Mutex<PodWorkerState>,
    pod: &Pod,
    addresses: Vec<IpAddr>,
    history: RunHistory,
) -> Result<(References, bool), String> {
    let mount = async {
        if history == RunHistory::Nothing && !lock(state).mounted {
            refresh(agent, state, pod, true).await?;
            lock(state).mounted = true;
        }
        Ok::<(), String>(())
    };
    let (mounted, fetched) = futures::join!(mount, environment(agent, state, pod, history));
    mounted?;
    let fetched = fetched?;
    let from_checkpoint = fetched.is_none();
    let fetched = fetched.unwrap_or_default();
    let mut services = agent.services.by_index("namespace", namespace(pod));
    if namespace(pod) != "default" {
        services.extend(agent.services.get(&ObjectKey::new("default", "kubernetes")));
    }
    let refs = References {
        config_maps: fetched.config_maps.clone(),
        secrets: fetched.secrets.clone(),
        services,
        pod_ips: addresses,
        ..node_references(agent, pod)
    };
    Ok((refs, from_checkpoint))
}

/// Keeps the pod's mounted files current for as long as it is polled.
pub(super) async fn follow(agent: &Agent, state: &Mutex<PodWorkerState>, first: &Pod) {
    let changed = lock(state).files_changed.clone();
    let subscribe = |source| {
        let watch = watches::subscribe(
            &agent.watches,
            agent.api(),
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
                    .all(|token| token.renew > agent.env.wall())
            })
    };
    let mut due = agent.env.now() + REFRESH_PERIOD;
    changed.notify_one();
    loop {
        let hinted = luthier_env::select! {
            () = agent.env.sleep_until(due) => false,
            () = changed.notified() => true,
        };
        if hinted && !is_stale(&lock(state)) {
            continue;
        }
        if needs_no_poll(&lock(state)) {
            due = agent.env.now() + REFRESH_PERIOD;
            continue;
        }
        let pod = lock(state).pod.clone();
        let pod = pod.as_deref().unwrap_or(first);
        let (wait, failure) = match refresh(agent, state, pod, false).await {
            Ok(stale) => (REFRESH_PERIOD, stale),
            Err(e) => {
                let note = format!("Unable to update volumes: {e}");
                agent.record_event(pod, true, "FailedMount", note);
                (REFRESH_RETRY, Some(e))
            }
        };
        lock(state).record(&agent.env, "volume-refresh", failure.as_deref());
        due = agent.env.now() + wait;
        agent.env.sleep(MIN_REFRESH_GAP).await;
    }
}

/// Sets up `all` volumes, or only those with files from the API. Returns the cause if a volume kept
/// its old files.
async fn refresh(
    agent: &Agent,
    state: &Mutex<PodWorkerState>,
    pod: &Pod,
    all: bool,
) -> Result<Option<String>, String> {
    if !agent.has_files() {
        if agent.is_simulated() {
            volumes::simulated::check_sources(agent, pod).await?;
        }
        return Ok(None);
    }
    let before = lock(state).refreshed.as_ref().map(|r| r.fetched.clone());
    let fetched = fetch::for_volumes(
        agent.api(),
        &agent.node(),
        pod,
        &before.unwrap_or_default(),
        all,
    )
    .await?;
    let stale = volumes::prepare(agent, pod, &fetched, &node_references(agent, pod), all).await?;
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
    agent: &Agent,
    state: &Mutex<PodWorkerState>,
    pod: &Pod,
    history: RunHistory,
) -> Result<Option<Arc<Fetched>>, String> {
    let before = lock(state).environment.clone();
    let before = before.filter(|before| before.covers_environment(pod));
    let has_checkpoint = history == RunHistory::SameContainer && agent.root.is_some();
    let fetch = fetch::for_environment(agent.api(), pod);
    let fetched = match before.is_some() || has_checkpoint {
        false => fetch.await?,
        true => match agent.env.timeout(RESTART_FETCH_TIMEOUT, fetch).await {
            Ok(Ok(fetched)) => fetched,
            _ => return Ok(before),
        },
    };
    let fetched = Arc::new(fetched);
    lock(state).environment = Some(fetched.clone());
    Ok(Some(fetched))
}

/// Returns the references that need no API request. A container's limit defaults to its pod's.
pub(crate) fn node_references(agent: &Agent, pod: &Pod) -> References {
    let mut allocatable = agent.allocatable.clone();
    allocatable.extend(qos::pod_limits(pod).cloned().unwrap_or_default());
    References {
        host_ips: agent.addresses.get(),
        allocatable,
        ..References::default()
    }
}
