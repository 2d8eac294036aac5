//! The orderly end of the pods that a stopped worker has left, from what the disk records.

use super::{KUBELET_DIR, Loops, paths, runtime};
use crate::{
    DataDir, Error, ErrorKind,
    machine::{self, node_name},
};
use kube::{Client, client::Body};
use luthier_core::Runner;
use luthier_csi::Csi;
use luthier_devices::DraDrivers;
use luthier_env::{Env, error_chain};
use luthier_kubelet::Kubelet;
use luthier_plugins::{CSI_PLUGIN, DRA_PLUGIN, Watcher};
use luthier_runtime::ContainerRuntime;
use std::{convert::Infallible, future::pending, sync::Arc, time::Duration};

pub(super) async fn terminate(
    env: &Env,
    data: &DataDir,
    limit: Duration,
    own_runtimes: &[Arc<dyn ContainerRuntime>],
) -> Result<(), Error> {
    let root = data.join(KUBELET_DIR);
    if !root.join("pods").is_dir() || data.is_foreign("agent/pods") {
        return Ok(());
    }
    let Some(reopened) = runtime::recorded::open(env, data, own_runtimes).await? else {
        return Ok(());
    };

    let name = node_name::remembered(data.path()).unwrap_or_else(machine::name);
    let visible_root = paths::current_root(data);
    let client = unconnected_client();
    let options = luthier_csi::Options::new(&name, &root).with_visible_root_dir(&visible_root);
    let csi = Csi::open(env.clone(), client.clone(), options).await;
    let csi = csi.map_err(|e| Error::caused(ErrorKind::DataDir, &e))?;
    let csi = Arc::new(csi);

    // The address is for the HTTP hooks of pods on the host's network.
    let mut kubelet = Kubelet::builder(env.clone(), client.clone(), reopened.runtime)
        .node_name(name.clone())
        .addresses([std::net::IpAddr::from([127, 0, 0, 1])])
        .root_dir(root.clone())
        .visible_root_dir(visible_root.clone())
        .volume_plugin(csi.clone());

    let mut runner = Runner::new(env.clone());
    let mut watcher = Watcher::new(env.clone(), visible_root.join("plugins_registry"));
    // No driver may take a volume or a device from a container whose state is unknown.
    if reopened.is_complete {
        watcher = watcher.with_handler(CSI_PLUGIN, csi.teardown_handler());
        let metrics = kubelet.metrics().clone();
        match DraDrivers::open(env.clone(), client, name, &root, metrics) {
            Ok(drivers) => {
                watcher = watcher.with_handler(DRA_PLUGIN, Arc::new(drivers.clone()));
                kubelet = kubelet.device_manager(Arc::new(drivers.clone()));
                // Without an API there are no slices to follow, so it only ends the connections.
                runner.service("dra drivers", |_, stop| async move {
                    stop.cancelled().await;
                    drivers.run(stop).await;
                });
            }
            Err(error) => warn!("cannot unprepare the pods' claims: {}", error_chain(&error)),
        }
    }
    runner.service("plugin registration", |_, stop| watcher.run(stop));
    let plugins = Loops::spawn(env, "plugins", runner);

    let terminated = kubelet.terminate_pods(limit).await;
    plugins.stop().await;
    terminated.map_err(|e| Error::caused(ErrorKind::Node, &e))
}

/// Returns a client whose requests stay pending, so that unused watches log no failures.
fn unconnected_client() -> Client {
    let respond = |_: http::Request<Body>| pending::<Result<http::Response<Body>, Infallible>>();
    Client::new(tower::service_fn(respond), "default")
}
