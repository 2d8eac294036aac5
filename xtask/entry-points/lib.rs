//! A caller of the SDK's large async functions. It is compiled, and never run.
//!
//! rustc generates the body of an `async fn` in the crate that polls it, unless the function has
//! `#[compiled_once]`. This crate stands for a user's, and `cargo xtask test` limits its size.

use luthier::{
    ComponentRunner, ControlPlane, Join, Worker, admin, apiserver, csi,
    k8s_openapi::api::core::v1::ConfigMap,
    kube, kubelet, manifests, net_cni, net_dns, net_linux, net_wireguard, runtime, runtime_cri,
    runtime_docker, runtime_oci, sched_kube, store_etcd, store_raft,
    testing::{self, TestCluster},
    worker,
};
use std::{
    hint::black_box,
    mem::forget,
    panic::{RefUnwindSafe, UnwindSafe},
    path::Path,
    pin::pin,
};

/// Starts and stops a cluster.
pub fn embed(dir: &Path) {
    poll(luthier::Builder::start(any()));
    poll(ControlPlane::stop(any()));
    poll(ControlPlane::join_token(any(), any()));
    poll(ControlPlane::invite_server(any(), any()));
    poll(worker::Builder::start(any()));
    poll(Worker::ready(any()));
    poll(Worker::stop(any()));
    poll(Worker::shutdown(any()));
    poll(Worker::purge(any(), dir));
    poll(Join::run(any(), any()));
    poll(Join::renew(any(), any(), any()));
    poll(ComponentRunner::run(any(), any()));
    poll(manifests::apply_continuously(any(), any(), any(), any()));
    poll(luthier::cni::serve(any(), any()));
}

/// Administers a cluster.
pub fn administer(dir: &Path) {
    poll(admin::Backup::save(any(), any(), dir));
    poll(admin::Backup::verify(any(), any()));
    poll(admin::Backup::restore(any(), any(), dir));
    poll(admin::Snapshot::save(any(), dir, dir));
    poll(admin::Snapshot::restore(any(), any(), dir));
    poll(admin::EtcdBuilder::start(any()));
    poll(admin::JoinTokens::list(any()));
    poll(admin::Members::remove(any(), any()));
    poll(admin::invite_server(any(), dir, any()));
    poll(admin::recorded_settings(any(), dir));
    poll(admin::recover(any(), dir));
    poll(admin::rotate_certificates(any(), dir));
    poll(admin::rotate_encryption_key(dir));
    poll(admin::standalone_controllers(any(), any(), any()));
    poll(admin::check(any(), dir));
}

/// Starts the parts one by one.
pub fn compose(dir: &Path) {
    poll(apiserver::Builder::build(any()));
    poll(apiserver::ApiServer::serve(any(), any(), any(), any()));
    poll(kube::Operator::run(any()));
    poll(kubelet::Builder::start(any()));
    poll(kubelet::Kubelet::drain(any(), any()));
    poll(csi::Csi::open(any(), any(), any()));
    poll(sched_kube::ClusterSnapshot::take(any()));

    poll(store_raft::RaftStore::open(any(), dir, any()));
    poll(store_etcd::EtcdStore::connect(any(), any()));
    poll(store_etcd::EtcdServer::serve(any(), any(), any(), any()));

    poll(runtime::ProcessRuntime::open(any(), any()));
    poll(runtime_oci::open(any(), any()));
    poll(runtime_cri::CriRuntime::connect(any(), any()));
    poll(runtime_docker::DockerRuntime::open(any(), any()));

    poll(net_linux::PodNetwork::open(any(), any()));
    poll(net_linux::PodNetwork::run(any(), any()));
    poll(net_cni::Cni::open(any(), any()));
    poll(net_dns::Server::start(any(), any(), any()));
    poll(net_wireguard::WireGuard::open(any(), any(), any()));
}

/// Uses a test cluster.
pub fn test(cluster: &TestCluster) {
    poll(testing::Builder::start(any()));
    poll(testing::Host::restart(any()));
    poll(cluster.apply_yaml(any()));
    poll(cluster.until_gone_dynamic(any(), any(), any()));
    poll(cluster.until(any(), |_: &ConfigMap| true));
    poll(cluster.settle());
    poll(cluster.serve());
    poll(cluster.load_image(any()));
    poll(cluster.fetch(any()));
    poll(TestCluster::stop(any()));
    testing::Builder::run(any(), 1, async |_| Ok(()));
}

/// Compiles only if `#[compiled_once]` takes no auto trait from a future.
pub fn auto_traits(dir: &Path) -> impl Future + Send + Sync + UnwindSafe + RefUnwindSafe {
    admin::encryption_status(dir)
}

fn poll(future: impl Future) {
    forget(black_box(pin!(future).poll(any())));
}

/// Stands for an argument of which the optimizer knows nothing.
fn any<T>() -> T {
    black_box(None).expect("this crate should not run")
}
