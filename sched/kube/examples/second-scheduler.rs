//! A scheduler with a rule of one's own, alone in front of any API server: the one that the kubeconfig names.
//!
//! It places the pods with `schedulerName: on-demand`, beside whichever scheduler the cluster has.

use luthier_core::{Options, Runner};
use luthier_env::{Cancel, Env};
use luthier_kube::Informers;
use luthier_sched::{
    NodeFilter, NodeId, PerNodeFilter, PodInfo, Reason, ReasonId, Resolution, Scope, Snapshot,
    plugins,
};
use luthier_sched_kube::{Profiles, Scheduling};

/// Keeps pods off machines that may be taken away, which are called `spot-*`.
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
        match cluster.name(node).starts_with("spot-") {
            true => Err(ReasonId(0)),
            false => Ok(()),
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), kube::Error> {
    let (env, client) = (Env::real(), kube::Client::try_default().await?);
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
    println!("placing the pods of `on-demand` in a cluster of {version} until Ctrl-C");
    runner.run(Cancel::new()).await;
    Ok(())
}
