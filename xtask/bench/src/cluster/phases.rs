//! The phases of a run.

use super::{
    client::{Client, Request},
    driver::Driver,
    latencies::{Verb, p99},
    manifests,
    node::{self, Node},
    observed::PROBE_PREFIX,
    restart::{self, Recovery},
};
use crate::Outcome;
use clap::ValueEnum;
use futures::future::{try_join, try_join_all};
use http::StatusCode;
use luthier::pki::CertificateTemplate;
use serde_json::json;
use std::{fmt, sync::Arc, time::Duration};
use tokio::sync::Semaphore;

/// The TLS handshakes that nodes have in flight. Real nodes have a CPU each. After a restart,
/// thousands at once on the driver's one thread would all exceed the server's time limit.
const MAX_NODE_HANDSHAKES: usize = 32;
/// One period of the nodes' Leases.
const REST_DURATION: Duration = Duration::from_secs(10);
const MAX_PROBE_PODS: usize = 200;
/// The most probe pods for each node, so that all fit into a small cluster.
const MAX_PROBE_PODS_PER_NODE: usize = 10;
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// The number of lists of all pods, in `create` and in `probe`. A list at fixed intervals would
/// give the slower system more work.
const FULL_LISTS: usize = 3;

/// A phase. The command line can name those that may be left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Phase {
    #[value(skip)]
    Nodes,
    #[value(skip)]
    Create,
    Rest,
    Probe,
    Scale,
    Update,
    Restart,
    Delete,
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// The result of a phase, besides the resources that it used.
pub(super) enum Finding {
    None,
    /// The number of pods that were created, replaced or deleted.
    ChangedPods(usize),
    /// The 99th percentile of the time from the creation of a pod until its node sees it.
    Binding(Duration),
    Recovery(Recovery),
}

impl Phase {
    pub(super) const ALL: [Self; 8] = [
        Self::Nodes,
        Self::Create,
        Self::Rest,
        Self::Probe,
        Self::Scale,
        Self::Update,
        Self::Restart,
        Self::Delete,
    ];

    /// Acts, and waits without a time limit until the cluster has followed.
    pub(super) async fn run(self, driver: &Driver) -> Outcome<Finding> {
        Ok(match self {
            Self::Nodes => {
                register_nodes(driver).await?;
                Finding::None
            }
            Self::Create => Finding::ChangedPods(create(driver).await?),
            Self::Rest => {
                driver.env.sleep(REST_DURATION).await;
                Finding::None
            }
            Self::Probe => Finding::Binding(probe(driver).await?),
            Self::Scale => Finding::ChangedPods(scale(driver).await?),
            Self::Update => Finding::ChangedPods(update(driver).await?),
            Self::Restart => Finding::Recovery(restart::run(driver).await?),
            Self::Delete => Finding::ChangedPods(delete(driver).await?),
        })
    }
}

async fn register_nodes(driver: &Driver) -> Outcome {
    let nodes = driver.plan.borrow().nodes;
    let handshakes = Arc::new(Semaphore::new(MAX_NODE_HANDSHAKES));
    let register = async |index| {
        let user = CertificateTemplate::kubelet_client(&node::name(index));
        let client = Client::new(
            &driver.env,
            &driver.system.borrow(),
            &user,
            &driver.observed,
            &handshakes,
        )?;
        Node::start(client, index).await
    };
    driver.for_each(0..nodes, register).await?;
    driver
        .until(|seen| seen.schedulable_nodes.len() == nodes)
        .await;
    Ok(())
}

async fn create(driver: &Driver) -> Outcome<usize> {
    let plan = driver.plan.borrow().clone();
    let create_namespace = async |name: &String| {
        let create = Request::create("namespaces", "/api/v1/namespaces", manifests::named(name));
        driver.admin.call(create).await?;
        // Pods are rejected until the account exists, and their controllers would back off.
        let account = format!("/api/v1/namespaces/{name}/serviceaccounts/default");
        driver.until_readable(&account).await;
        Ok(())
    };
    driver.for_each(&plan.namespaces, create_namespace).await?;

    let pods = driver.running_pods();
    let lists = async {
        for step in 1..=FULL_LISTS {
            driver
                .until(|seen| seen.pods >= pods * step / (FULL_LISTS + 1))
                .await;
            list_all_pods(driver).await?;
        }
        Ok(())
    };
    let writes = driver.for_each(&plan.workloads, async |workload| {
        driver.create(workload).await
    });
    try_join(writes, lists).await?;

    let first_generations = plan.workloads.iter().map(|w| (w.name.clone(), 1));
    driver.until_settled(first_generations.collect()).await;
    driver
        .until(|seen| seen.namespaces.len() == plan.namespaces.len())
        .await;
    Ok(plan.pods())
}

async fn list_all_pods(driver: &Driver) -> Outcome {
    let list = Request::new(Verb::List, "all pods", "/api/v1/pods").in_protobuf()?;
    driver.user.call(list.discarding_response()).await.map(drop)
}

async fn probe(driver: &Driver) -> Outcome<Duration> {
    for _ in 0..FULL_LISTS {
        list_all_pods(driver).await?;
    }

    // Each pod is sent on time, even if the responses for earlier ones are late.
    let pods = format!(
        "/api/v1/namespaces/{}/pods",
        driver.plan.borrow().namespaces[0]
    );
    let create_pod = async |index: usize| {
        driver.env.sleep(PROBE_INTERVAL * index as u32).await;
        let name = format!("{PROBE_PREFIX}{index}");
        let sent = driver.env.now();
        let create = Request::create("pods", &pods, manifests::pod(&name));
        driver.user.call(create).await?;
        Outcome::Ok((name, sent))
    };
    let count = MAX_PROBE_PODS.min(driver.plan.borrow().nodes * MAX_PROBE_PODS_PER_NODE);
    let created = try_join_all((0..count).map(create_pod)).await?;
    driver
        .until(|seen| seen.bound_probes.len() == created.len())
        .await;
    let bound = driver.observed.lock().bound_probes.clone();
    let times = created.iter().map(|(name, sent)| bound[name] - *sent);
    let binding = p99(times.collect());

    let paths = created.iter().map(|(name, _)| format!("{pods}/{name}"));
    let delete_pod = async |path| delete_object(driver, "pods", path).await;
    driver.for_each(paths, delete_pod).await?;
    driver.until_settled(Vec::new()).await;
    Ok(binding)
}

async fn scale(driver: &Driver) -> Outcome<usize> {
    let mut changed_pods = 0;
    let mut scaled = Vec::new();
    for workload in &mut driver.plan.borrow_mut().workloads {
        if workload.scaled_replicas != workload.replicas {
            changed_pods += workload.scaled_replicas.abs_diff(workload.replicas);
            workload.replicas = workload.scaled_replicas;
            scaled.push(workload.clone());
        }
    }

    let generations = driver.for_each(&scaled, async |workload| {
        let patch = json!({ "spec": { "replicas": workload.replicas } });
        driver.patch(workload, patch).await
    });
    driver.until_settled(generations.await?).await;
    Ok(changed_pods)
}

async fn update(driver: &Driver) -> Outcome<usize> {
    let plan = driver.plan.borrow().clone();
    let rolled = plan.workloads.iter().filter(|workload| workload.is_rolled);
    let generations = driver.for_each(rolled, async |workload| {
        let template = json!({ "metadata": { "labels": { "version": "2" } } });
        let patch = json!({ "spec": { "template": template } });
        driver.patch(workload, patch).await
    });
    driver.until_settled(generations.await?).await;
    Ok(plan.pods_of(|workload| workload.is_rolled))
}

async fn delete(driver: &Driver) -> Outcome<usize> {
    let plan = driver.plan.borrow().clone();
    driver.plan.borrow_mut().workloads.clear();

    let paths = plan
        .namespaces
        .iter()
        .map(|name| format!("/api/v1/namespaces/{name}"));
    let delete_namespace = async |path| delete_object(driver, "namespaces", path).await;
    driver.for_each(paths, delete_namespace).await?;
    driver.until(|seen| seen.namespaces.is_empty()).await;
    driver.until_settled(Vec::new()).await;
    Ok(plan.pods())
}

async fn delete_object(driver: &Driver, resource: &'static str, path: String) -> Outcome {
    // The retry of an attempt that was stored finds the object gone or terminating.
    let delete = Request::new(Verb::Delete, resource, path);
    let delete = delete.tolerating(&[StatusCode::NOT_FOUND, StatusCode::CONFLICT]);
    driver.admin.call(delete).await.map(drop)
}
