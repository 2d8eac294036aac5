//! What a pod takes from the API: the objects behind its environment, and its volumes.

use super::known::{Known, Refreshed, lock};
use crate::{
    agent::Agent,
    environment::{References, namespace},
    fetch::{self, Fetched},
    volumes, watches,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_kube::ObjectKey;
use std::{
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

/// How often mounted files are read again without a hint. Tokens are renewed at these times.
const REFRESH_PERIOD: Duration = Duration::from_secs(60);
const REFRESH_RETRY: Duration = Duration::from_secs(10);
/// The least time between two updates of one pod's files.
const MIN_REFRESH_GAP: Duration = Duration::from_millis(200);
/// How long a restarting container waits for the API before it takes its earlier environment.
const RESTART_FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Gets ready to start containers. Volumes are set up once, and [`follow`] keeps them current, so a
/// container restarts without the API and after its ConfigMap was deleted.
pub(super) async fn prepare(
    agent: &Agent,
    known: &Mutex<Known>,
    pod: &Pod,
    addresses: Vec<IpAddr>,
) -> Result<References, String> {
    let mount = async {
        let mounted = lock(known).refreshed.is_some();
        match mounted {
            true => Ok(()),
            false => refresh(agent, known, pod).await,
        }
    };
    let (mounted, fetched) = futures::join!(mount, environment(agent, known, pod));
    mounted?;
    let fetched = fetched?;
    let mut services = agent.services.by_index("namespace", namespace(pod));
    if namespace(pod) != "default" {
        services.extend(agent.services.get(&ObjectKey::new("default", "kubernetes")));
    }
    Ok(References {
        config_maps: fetched.config_maps.clone(),
        secrets: fetched.secrets.clone(),
        services,
        pod_ips: addresses,
        ..node_references(agent)
    })
}

/// Keeps the pod's mounted files current for as long as it is polled.
pub(super) async fn follow(agent: &Agent, known: &Mutex<Known>, first: &Pod) {
    let changed = lock(known).files_changed.clone();
    let subscribe = |source| {
        let watch = watches::subscribe(agent, namespace(first), &source, &changed);
        (source, watch)
    };
    let watches: Vec<_> = fetch::sources(first).into_iter().map(subscribe).collect();
    let is_stale = |known: &Known| {
        let (Some(last), Some(pod)) = (&known.refreshed, &known.pod) else {
            return true;
        };
        let mut watches = watches.iter();
        last.labels != pod.metadata.labels
            || last.annotations != pod.metadata.annotations
            || watches.any(|(source, watch)| watch.differs_from(last.fetched.version(source)))
    };
    let mut due = agent.env.now() + REFRESH_PERIOD;
    changed.notify_one();
    loop {
        let hinted = luthier_env::select! {
            () = agent.env.sleep_until(due) => false,
            () = changed.notified() => true,
        };
        if hinted && !is_stale(&lock(known)) {
            continue;
        }
        let pod = lock(known).pod.clone();
        let pod = pod.as_deref().unwrap_or(first);
        let wait = match refresh(agent, known, pod).await {
            Ok(()) => REFRESH_PERIOD,
            Err(e) => {
                let note = format!("Unable to update volumes: {e}");
                agent.say(pod, true, "FailedMount", note);
                REFRESH_RETRY
            }
        };
        due = agent.env.now() + wait;
        agent.env.sleep(MIN_REFRESH_GAP).await;
    }
}

async fn refresh(agent: &Agent, known: &Mutex<Known>, pod: &Pod) -> Result<(), String> {
    if agent.root.is_none() {
        return Ok(());
    }
    let before = lock(known).refreshed.as_ref().map(|r| r.fetched.clone());
    let fetched = fetch::for_volumes(agent, pod, &before.unwrap_or_default()).await?;
    volumes::prepare(agent, pod, &fetched, &node_references(agent)).await?;
    lock(known).refreshed = Some(Refreshed {
        fetched: Arc::new(fetched),
        labels: pod.metadata.labels.clone(),
        annotations: pod.metadata.annotations.clone(),
    });
    Ok(())
}

async fn environment(
    agent: &Agent,
    known: &Mutex<Known>,
    pod: &Pod,
) -> Result<Arc<Fetched>, String> {
    let before = lock(known).environment.clone();
    let fetch = fetch::for_environment(agent, pod);
    let fetched = match before.filter(|before| before.covers_environment(pod)) {
        None => fetch.await?,
        Some(before) => match agent.env.timeout(RESTART_FETCH_TIMEOUT, fetch).await {
            Ok(Ok(fetched)) => fetched,
            _ => return Ok(before),
        },
    };
    let fetched = Arc::new(fetched);
    lock(known).environment = Some(fetched.clone());
    Ok(fetched)
}

fn node_references(agent: &Agent) -> References {
    References {
        host_ips: agent.addresses.clone(),
        allocatable: agent.allocatable.clone(),
        ..References::default()
    }
}
