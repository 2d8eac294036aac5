//! A standalone scheduler with a custom filter plugin, for the cluster in the current kubeconfig.
//!
//! It schedules the pods with `schedulerName: on-demand`, alongside the cluster's own scheduler.

use luthier_core::{Options, Runner};
use luthier_env::{Cancel, Env};
use luthier_kube::Informers;
use luthier_sched::{
    NodeFilter, NodeId, PerNodeFilter, PodInfo, Reason, ReasonId, Resolution, Scope, Snapshot,
    plugins,
};
use luthier_sched_kube::{Profiles, Scheduling};

/// A filter that keeps pods off spot instances, whose node names start with `spot-`.
#[derive(Debug)]
struct NoSpot;

impl NodeFilter for NoSpot {
    const REASONS: &'static [Reason] = &[Reason::fixed(
        "node(s) were spot instances",
        Resolution::None,
    )];
    const SCOPE: Scope = Scope::Node;
    type View<'a> = &'a Snapshot;

    fn name(&self) -> &'static str {
        "NoSpot"
    }

    fn view<'a>(&self, _: &'a PodInfo, cluster: &'a Snapshot) -> &'a Snapshot {
        cluster
    }

    fn fits(cluster: &&Snapshot, node: NodeId) -> Result<(), ReasonId> {
        if cluster.name(node).starts_with("spot-") {
            Err(ReasonId(0))
        } else {
            Ok(())
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), kube::Error> {
    let env = Env::real();
    let client = kube::Client::try_default().await?;
    let version = client.apiserver_version().await?.git_version;
    let profiles = Profiles::only("on-demand", || {
        plugins::kubernetes().filter(PerNodeFilter::new(NoSpot))
    });
    let informers = Informers::new(env.clone(), client.clone());
    let mut runner = Runner::new(env.clone());
    runner.add(
        Scheduling::with_profiles(&env, client, &informers, profiles),
        Options::default(),
    );
    println!("scheduling `on-demand` pods on Kubernetes {version}; press Ctrl-C to stop");
    runner.run(Cancel::new()).await;
    Ok(())
}
