//! The clients and watches of one run, and the ways in which a phase acts and waits.

use super::{
    client::{Client, Request},
    latencies::Verb,
    manifests,
    object::Object,
    observed::{Change, Observed, Shared},
    plan::{Kind, Plan, Workload},
    watch,
};
use crate::{
    Outcome,
    objects::STEP_TIMEOUT,
    systems::{System, administrator},
};
use futures::{StreamExt, TryStreamExt, stream};
use luthier::{env::Env, pki::CertificateTemplate};
use std::{cell::RefCell, sync::Arc, time::Duration};
use tokio::sync::Semaphore;

/// The number of writes that the driver has in flight.
const CONCURRENT_REQUESTS: usize = 16;
/// The pause between two looks at [`Observed`], which cost the system nothing.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// The pause between two requests for something that no watch shows.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
const READ_INTERVAL: Duration = Duration::from_millis(200);
const USER: &str = "bench-user";
const DEFAULT_ACCOUNT: &str = "/api/v1/namespaces/default/serviceaccounts/default";

pub(super) struct Driver {
    pub(super) env: Env,
    pub(super) system: RefCell<System>,
    /// The workloads, with the numbers of pods that they currently ask for.
    pub(super) plan: RefCell<Plan>,
    pub(super) observed: Shared,
    /// The client that writes the load.
    pub(super) admin: Arc<Client>,
    /// The client that reads during the load. Unlike `admin`, it is subject to fairness.
    pub(super) user: Arc<Client>,
}

impl Driver {
    /// Waits until the controllers run, and starts the watches and the periodic read.
    pub(super) async fn start(env: &Env, system: System, plan: &Plan) -> Outcome<Self> {
        let observed = Shared::default();
        let handshakes = Arc::new(Semaphore::new(Semaphore::MAX_PERMITS));
        let client = |user| Client::new(env, &system, &user, &observed, &handshakes);
        // A connection of their own keeps the watches' events from delaying the writes.
        let watcher = client(administrator())?;
        let driver = Self {
            env: env.clone(),
            admin: client(administrator())?,
            user: client(CertificateTemplate::client(USER))?,
            system: RefCell::new(system),
            plan: RefCell::new(plan.clone()),
            observed,
        };

        let prepared = env.timeout(STEP_TIMEOUT, driver.authorize_user()).await;
        let Ok(prepared) = prepared else {
            // The exit of a process is the likely cause, and the better error.
            driver.system.borrow_mut().memory()?;
            return Err(format!("{DEFAULT_ACCOUNT} is missing after {STEP_TIMEOUT:?}").into());
        };
        prepared?;

        for kind in Kind::ALL {
            let handle =
                move |observed: &mut Observed, change| observed.workload_changed(kind, change);
            observe(&watcher, kind.api(), kind.resource(), handle);
        }
        observe(&watcher, "/api/v1", "nodes", Observed::node_changed);
        observe(
            &watcher,
            "/api/v1",
            "namespaces",
            Observed::namespace_changed,
        );
        let discovery = "/apis/discovery.k8s.io/v1";
        observe(
            &watcher,
            discovery,
            "endpointslices",
            Observed::slice_changed,
        );
        let reads = read_periodically(driver.user.clone());
        driver.user.spawn("reads", reads);
        Ok(driver)
    }

    async fn authorize_user(&self) -> Outcome {
        let path = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
        let binding = manifests::cluster_admin_binding(USER);
        let create = Request::create("clusterrolebindings", path, binding);
        self.admin.call(create).await?;
        self.until_readable(DEFAULT_ACCOUNT).await;
        Ok(())
    }

    /// Waits until a GET of `path` succeeds. Its latency is not recorded.
    pub(super) async fn until_readable(&self, path: &str) {
        let read = Request::new(Verb::Get, "", path);
        while !self
            .user
            .attempt(&read)
            .await
            .is_ok_and(|r| r.code.is_success())
        {
            self.env.sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until `holds` returns true.
    pub(super) async fn until(&self, mut holds: impl FnMut(&Observed) -> bool) {
        while !holds(&self.observed.lock()) {
            self.env.sleep(CHECK_INTERVAL).await;
        }
    }

    /// Runs `act` for each item, several at a time, and returns the results in any order.
    pub(super) async fn for_each<T, R>(
        &self,
        items: impl IntoIterator<Item = T>,
        act: impl AsyncFn(T) -> Outcome<R>,
    ) -> Outcome<Vec<R>> {
        let each = stream::iter(items).map(|item| act(item));
        each.buffer_unordered(CONCURRENT_REQUESTS)
            .try_collect()
            .await
    }

    /// Creates a workload, after the objects that it needs.
    pub(super) async fn create(&self, workload: &Workload) -> Outcome {
        let mut objects = Vec::new();
        if workload.has_service {
            objects.push(("services", manifests::service(workload)));
        }
        if workload.kind == Kind::Deployment {
            objects.push(("configmaps", manifests::config_map(&workload.name)));
            objects.push(("secrets", manifests::secret(&workload.name)));
        }
        for (resource, object) in objects {
            let path = format!("/api/v1/namespaces/{}/{resource}", workload.namespace);
            self.admin
                .call(Request::create(resource, path, object))
                .await?;
        }

        let manifest = manifests::workload(workload);
        let create = Request::create(workload.kind.resource(), workload.collection(), manifest);
        self.admin.call(create).await.map(drop)
    }

    /// Patches a workload, and returns its name with its new generation.
    pub(super) async fn patch(
        &self,
        workload: &Workload,
        patch: serde_json::Value,
    ) -> Outcome<(String, u64)> {
        let request = Request::new(Verb::Patch, workload.kind.resource(), workload.path());
        let patched: Object = self.admin.call(request.with_body(patch)).await?.decode()?;
        Ok((patched.metadata.name, patched.metadata.generation))
    }

    /// Waits until each named workload has fulfilled that generation, and the nodes and
    /// EndpointSlices have exactly the pods of the plan.
    pub(super) async fn until_settled(&self, mut generations: Vec<(String, u64)>) {
        let pods = self.running_pods();
        let endpoints = self.plan.borrow().pods_of(|workload| workload.has_service);
        self.until(|observed| {
            // Looking only at the last keeps each check short with thousands of workloads.
            while let Some((name, generation)) = generations.last()
                && observed.is_settled(name, *generation)
            {
                generations.pop();
            }
            generations.is_empty() && observed.pods == pods && observed.ready_endpoints == endpoints
        })
        .await;
    }

    /// Returns the number of pods of the plan that keep running.
    pub(super) fn running_pods(&self) -> usize {
        self.plan
            .borrow()
            .pods_of(|workload| workload.kind != Kind::Job)
    }

    /// Describes how far the cluster is from the plan.
    pub(super) fn progress(&self) -> String {
        let plan = self.plan.borrow();
        let observed = self.observed.lock();
        let mut text = format!(
            "{} of {} nodes, {} of {} pods bound, {} of {} endpoints, {} namespaces, {} retries",
            observed.schedulable_nodes.len(),
            plan.nodes,
            observed.pods,
            self.running_pods(),
            observed.ready_endpoints,
            plan.pods_of(|workload| workload.has_service),
            observed.namespaces.len(),
            observed.latencies.retries,
        );
        if let Some(cause) = &observed.latencies.last_retry_cause {
            text += &format!(" (the last: {cause})");
        }
        text
    }
}

/// Applies each change of a resource to [`Observed`], in the background.
fn observe(
    client: &Arc<Client>,
    api: &str,
    resource: &'static str,
    apply: impl Fn(&mut Observed, Change) + Send + Sync + 'static,
) {
    let path = format!("{api}/{resource}");
    let watcher = client.clone();
    client.spawn(resource, async move {
        let handle = |change| apply(&mut watcher.observed.lock(), change);
        watch::follow(&watcher, resource, &path, "", handle).await
    });
}

async fn read_periodically(client: Arc<Client>) -> Outcome {
    loop {
        let read = Request::new(Verb::Get, "serviceaccounts", DEFAULT_ACCOUNT);
        client.call(read).await?;
        client.env.sleep(READ_INTERVAL).await;
    }
}
