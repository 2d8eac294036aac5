//! Devices for a [kubelet](luthier_kubelet), from the plugins and drivers written for Kubernetes.
//!
//! | type | API | sockets below the kubelet's root |
//! |---|---|---|
//! | [`DevicePlugins`] | device plugins, `v1beta1` | `device-plugins/` |
//! | [`DraDrivers`] | dynamic resource allocation, `v1` and `v1beta1` | `plugins_registry/` |
//! | [`PodResources`] | pod resources, `v1` | `pod-resources/kubelet.sock` |
//!
//! The first two are [`DeviceManager`](luthier_kubelet::DeviceManager)s. A `luthier::Worker` has all
//! three. `docs/features/devices.md` describes their behaviour.
//!
//! ```no_run
//! use luthier_devices::{DevicePlugins, DraDrivers, PodResources};
//! use luthier_env::{Cancel, Env};
//! use luthier_plugins::{DRA_PLUGIN, Watcher};
//! use std::{error::Error, path::Path, sync::Arc};
//!
//! async fn run(
//!     env: Env,
//!     client: kube::Client,
//!     builder: luthier_kubelet::Builder,
//!     root: &Path,
//! ) -> Result<(), Box<dyn Error>> {
//!     let metrics = builder.metrics().clone();
//!     let plugins = DevicePlugins::open(env.clone(), root, metrics.clone())?;
//!     let drivers = DraDrivers::open(env.clone(), client, "node-1", root, metrics)?;
//!     let _kubelet = builder
//!         .node_name("node-1")
//!         .root_dir(root)
//!         .device_manager(Arc::new(plugins.clone()))
//!         .device_manager(Arc::new(drivers.clone()))
//!         .start()
//!         .await?;
//!
//!     let watcher = Watcher::new(env, root.join("plugins_registry"))
//!         .with_handler(DRA_PLUGIN, Arc::new(drivers.clone()));
//!     let lister = PodResources::new(plugins.clone(), drivers.clone());
//!     let stop = Cancel::new();
//!     tokio::join!(
//!         watcher.run(stop.clone()),
//!         plugins.run(stop.clone()),
//!         drivers.run(stop.clone()),
//!         lister.run(stop),
//!     );
//!     Ok(())
//! }
//! ```
//!
//! # Guarantees
//! - A pod's devices are synced to `device-allocations` or `device-claims` in the root directory
//!   before a plugin is asked to set them up. Neither file exists on a node without plugins.
//! - A device goes to another pod only after the containers of the last one have exited, also if
//!   that pod was force-deleted. Claims that are meant to share a device are exempt.
//! - No lock is held during a call, other than that of the claim or resource that it is for.
//!
//! # Bounds
//! | what | bound | then |
//! |---|---|---|
//! | the connection to a device plugin that registers | 10 s | the registration fails |
//! | `Allocate`, `GetPreferredAllocation` | 60 s | the pod is rejected |
//! | `PreStartContainer` | 30 s | the container's start is retried |
//! | `NodePrepareResources`, `NodeUnprepareResources` | 45 s | it is retried |
//! | a request to the API | 10 s | it is retried |
//! | extended resources | 256 | a further plugin's registration fails |
//! | the absence of a device plugin, or of its first list | 5 minutes | its capacity becomes 0, and waiting pods are rejected |
//! | the absence of a DRA driver | 30 s | its ResourceSlices for this node are deleted |
//! | the health reports of a DRA driver | 65,536 devices, with 1,024 bytes of message | the rest is dropped |
//! | calls of the pod resources API | 100 a second, in bursts of 10 | `ResourceExhausted` |

mod device_plugins;
mod dra;
mod error;
mod host;
mod listener;
mod pod_resources;
mod state_file;
#[cfg(test)]
mod test_host;

pub use device_plugins::{DEVICE_PLUGIN, DevicePlugins};
pub use dra::DraDrivers;
pub use error::Error;
pub use pod_resources::PodResources;
