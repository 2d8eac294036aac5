//! The user, mount and network namespace of a node that runs without root.
//!
//! A process [enters](Namespaces::enter) the user and the mount namespace, in which it is root, and
//! stays on the machine's network. Only the threads that [join](Namespaces::join_network) the
//! node's network namespace are in it. So the process reaches registries and name servers, and
//! serves its ports, like any other program of its user.
//!
//! ```no_run
//! use luthier_rootless::Namespaces;
//! use std::path::Path;
//!
//! fn main() -> Result<(), luthier_rootless::Error> {
//!     luthier_rootless::run_if_asked();
//!     let node = Namespaces::enter(Path::new("data/namespaces"), Path::new("/tmp/node"))?;
//!     if let Some(lack) = node.ids().lack() {
//!         eprintln!("{lack}");
//!     }
//!     node.destroy()
//! }
//! ```
//!
//! | the machine has | the node uses it for | without it |
//! |---|---|---|
//! | user namespaces | everything | [`ErrorKind::Forbidden`] |
//! | subordinate IDs, `newuidmap` and `newgidmap` | the users of images | [one ID](IdMap::is_single) |
//! | a [delegated cgroup](delegated_cgroup) | limits | no limits |
//! | pasta or slirp4netns | the pods' [`Gateway`] to other machines | none |
//!
//! Every [`Error`] about such a lack has a [remedy](Error::remedy).
//!
//! # Bounds
//! - The first 64 ranges of subordinate IDs are mapped.
//! - A holder has 10 s for each step of its start, a gateway 5 s for its start, and killed
//!   processes 10 s to exit.
//! - [`Owners`] needs about 100 bytes of memory for each file that it changes.
//! - [`PodSockets`] keeps one number for each socket of the pods on the machine's network.

mod cgroup;
mod error;
mod forbidden;
mod gateway;
mod holder;
mod ids;
mod listeners;
mod members;
mod namespaces;
mod os;
mod owners;
mod pod_sockets;
mod program;
mod record;
pub mod terms;

pub use cgroup::{delegated_cgroup, in_user_scope};
pub use error::{Error, ErrorKind};
#[doc(hidden)]
pub use forbidden::explain as explain_refusal;
pub use gateway::Gateway;
pub use holder::run_if_asked;
pub use ids::{IdMap, IdTranslation};
pub use listeners::listening_ports;
pub use namespaces::{Namespaces, Transport, is_machine_root};
pub use owners::{Owners, Ownership, RecordedOwners};
pub use pod_sockets::PodSockets;
