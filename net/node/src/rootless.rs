//! The joints between the machine's network and that of a node without root.
//!
//! Such a node has its whole network in [a namespace](crate::namespace) that no packet of another
//! machine enters. [`Relays`] carry single ports in and out, and an [`Egress`] leads from pods to
//! other machines.

mod egress;
mod loopback;
mod plugin;
mod relays;
mod sockets;

pub use egress::Egress;
pub use plugin::plugin_in_node;
pub use relays::Relays;
pub use sockets::IntoNode;

use luthier_net::Protocol;
use std::{collections::BTreeMap, net::SocketAddr};

/// The target of each listening port.
pub type Forwards = BTreeMap<(Protocol, SocketAddr), SocketAddr>;
