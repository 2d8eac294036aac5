//! The node agent: pods in, containers out, over any [`ContainerRuntime`](luthier_runtime::ContainerRuntime).
//!
//! A [`Kubelet`] registers a node, runs the pods that are bound to it, and tells the API how they are: images, volumes,
//! environment, init containers and sidecars, probes and hooks, restarts with back-off, graceful ends; and it serves their
//! logs, exec, attach and port-forward. It behaves as Kubernetes 1.36 does, whatever runs the containers.
//!
//! ```
//! use luthier_env::Env;
//! use luthier_kubelet::{Kubelet, Result};
//! use luthier_runtime::ContainerRuntime;
//! use std::{path::Path, sync::Arc, time::Duration};
//!
//! async fn node(env: Env, client: kube::Client, runtime: Arc<dyn ContainerRuntime>, root: &Path) -> Result<()> {
//!     let kubelet = Kubelet::builder(env, client, runtime)
//!         .node_name("worker-1")
//!         .root_dir(root)
//!         .start()
//!         .await?;
//!     // ... until the machine is switched off:
//!     kubelet.drain(Duration::from_secs(30)).await;
//!     Ok(())
//! }
//! ```
//!
//! What it decides are functions from data to data, which can be used alone: [`compute_pod_actions`] says what to do for a
//! pod, [`pod_status`] how it is, [`environment`] what its containers are told.
//!
//! # What is on disk, below the root folder
//! | path | what |
//! |---|---|
//! | `pods/<uid>/volumes/<name>` | volumes; without root, programs of the host find them below `$CONTAINER_SANDBOX_MOUNT_POINT` |
//! | `pods/<uid>/parts/<container>/<index>` | bind mounts of subPaths |
//! | `pods/<uid>/userns` | the pod's range of 65,536 host IDs, with `hostUsers: false` |
//! | `logs/<namespace>_<name>_<uid>/<container>/<attempt>.log` | logs, five files of 10 MiB each |
//! | `agent-id` | what tells this agent from another that wants its node's name |
//!
//! As root, Secrets, projected and downward API volumes and `emptyDir`s with `medium: Memory` are
//! tmpfs mounts that outlive the agent. Call [`unmount_volumes`] before deleting the root folder.
//!
//! # Network
//! With a runtime that leaves the network to the agent, each pod is attached through the
//! [plugin](Builder::network) before its first container starts, and detached when it is terminal.
//! Pods with `hostNetwork` or a `host:` program stay on the node's network and have its addresses.
//! Probes and HTTP hooks connect from inside the pod.
//!
//! # Guarantees
//! - An agent that was killed at any moment goes on from what the runtime has: nothing is started twice, restart counts and
//!   back-offs go on, and ready pods stay ready.
//! - A container is neither probed nor reported as running before its postStart hook has succeeded.
//! - A pod leaves the API only once all its containers have ended.
//! - A slow pod holds up no other. An idle node writes its lease every 10 s and its status every 5 min, and nothing else.
//! - No kill of the agent leaks or changes a pod's address. The plugin's `gc` runs at start and
//!   every minute, never beside an `attach`, and an attachment that fails `check` is made again.
//! - Volumes whose files come from the API are read-only in containers, and follow a change as soon
//!   as a watch reports it. A container restarts without the API.
//! - A pod that asks for a user or shared PID namespace that the runtime lacks stays Pending, with
//!   the reason in its status.
//!
//! # Bounds
//! | what | bound | beyond it |
//! |---|---|---|
//! | a call to the network plugin | 60 s | it fails and is retried |
//! | the age of the plugin's status | 1 s | |
//! | watches | one for each mounted ConfigMap and Secret | |
//! | the age of mounted files when a watch fails | 60 s | |
//! | a pod's `resolv.conf` | 3 servers, 32 search domains in 2,048 bytes | cut, with an event |
//! | pods with a user namespace | 12,288 | the sandbox is not created |
//! | an HTTP probe or hook | 10 requests; 64 KiB of headers and 10 KiB of body each | more redirects fail it; more bytes are not read |
//! | directory depth for `fsGroup` | 256 | the volume is not mounted |
//!
//! # Not here yet
//! Eviction under pressure, image collection, static pods, resize in place, devices, CSI and image
//! volumes, `sizeLimit` of an `emptyDir` on disk, `recursiveReadOnly`.

mod actions;
mod agent;
mod check;
mod dns;
mod ending;
mod environment;
mod error;
mod fetch;
mod hooks;
mod hosts;
mod id_ranges;
mod images;
mod kubelet;
mod launch;
mod locks;
mod logs;
mod machine;
mod members;
mod message;
mod network;
mod node;
mod pods;
mod probe;
mod qos;
mod quantity;
mod sandbox;
mod server;
mod status;
mod volumes;
mod watches;

#[cfg(test)]
mod fixture;
#[cfg(test)]
mod world;

pub use actions::{
    Actions, Failure, Memory, Probed, Start, Stop, Waiting, Why, compute_pod_actions,
};
pub use environment::{ConfigError, References, environment};
pub use error::{Error, ErrorKind, Result};
pub use kubelet::{API_SERVER, Builder, Kubelet};
pub use machine::Machine;
pub use members::{BACK_OFF, Member, Role, member, members};
pub use status::{Surroundings, pod_status, with_transitions};
pub use volumes::unmount_volumes;
