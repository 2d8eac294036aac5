//! All commands of `luthier`, with a scheduler plugin, a control loop and a runtime wrapper.
//!
//! - A pod with the annotation `rack` runs only on a node that has the same one.
//! - Each Service gets a ConfigMap of its name, which holds its address.
//! - Each container gets the variable `SITE`.
//!
//! ```sh
//! cargo run -p luthier-example-own-cluster -- up
//! ```

use luthier::cluster::k8s_openapi::api::core::v1::{ConfigMap, Service};
use luthier::cluster::{
    Cli, Controller, Next, ReconcileResult, SchedulerPlugin, Writer, async_trait,
};
use luthier::runtime::{
    self, ContainerConfig, ContainerId, ContainerRuntime, RuntimeWrapper, SandboxId,
};
use luthier::sched::{
    NodeFilter, NodeId, PerNodeFilter, PodInfo, Reason, ReasonId, Resolution, Snapshot,
};
use serde_json::json;
use std::{process::ExitCode, sync::Arc};

fn main() -> ExitCode {
    Cli::new()
        .with_scheduler_plugin("SameRack", |_arguments| {
            Ok(SchedulerPlugin::filter(PerNodeFilter::new(SameRack)))
        })
        .with_control_plane(|builder| {
            builder.with_loop(|parts| {
                Controller::new("addresses", parts, &parts.informers.all(), publish_address)
            })
        })
        .with_worker(|builder| builder.with_runtime_wrapper(|inner| runtime::Wrapped(Site(inner))))
        .run()
}

#[derive(Debug)]
struct SameRack;

impl NodeFilter for SameRack {
    type View<'a> = (&'a PodInfo, &'a Snapshot);

    const REASONS: &'static [Reason] = &[Reason::fixed(
        "node(s) were in another rack",
        Resolution::None,
    )];

    fn name(&self) -> &'static str {
        "SameRack"
    }

    fn view<'a>(&self, pod: &'a PodInfo, cluster: &'a Snapshot) -> Self::View<'a> {
        (pod, cluster)
    }

    fn fits((pod, cluster): &Self::View<'_>, node: NodeId) -> Result<(), ReasonId> {
        let wanted = pod.annotations.get("rack");
        let rack = cluster
            .info(node)
            .and_then(|node| node.annotations.get("rack"));
        if wanted.is_none() || wanted == rack {
            Ok(())
        } else {
            Err(ReasonId(0))
        }
    }
}

async fn publish_address(service: Arc<Service>, writer: Writer) -> ReconcileResult {
    let address = service
        .spec
        .as_ref()
        .and_then(|spec| spec.cluster_ip.as_deref());
    let map = json!({ "data": { "address": address.unwrap_or_default() } });
    writer.apply_owned::<ConfigMap>(&*service, map).await?;
    Ok(Next::Done)
}

#[derive(Debug)]
struct Site(Arc<dyn ContainerRuntime>);

#[async_trait]
impl RuntimeWrapper for Site {
    fn inner(&self) -> &dyn ContainerRuntime {
        &*self.0
    }

    async fn create(
        &self,
        pod: &SandboxId,
        config: &ContainerConfig,
    ) -> runtime::Result<ContainerId> {
        let mut config = config.clone();
        config.env.push(("SITE".into(), "north".into()));
        self.0.create(pod, &config).await
    }
}
