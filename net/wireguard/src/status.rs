//! The state of the mesh, as one node sees it.

use crate::{key::PublicKey, options::Implementation};
use serde::{Deserialize, Serialize};
use std::{fmt, net::SocketAddr, time::SystemTime};

/// The state of a node and of its paths to the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct MeshStatus {
    /// The implementation in use.
    pub implementation: Implementation,
    /// The key in use.
    pub public_key: PublicKey,
    /// The time at which that key was made.
    pub key_created: SystemTime,
    /// The UDP port.
    pub port: u16,
    /// The MTU inside the tunnel, in bytes.
    pub mtu: u32,
    /// The peers, ordered by name.
    pub peers: Vec<PeerStatus>,
}

/// The state of the path to one peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct PeerStatus {
    /// The peer's name.
    pub node: String,
    /// The path that its packets take.
    pub path: PeerPath,
    /// The name of the relay, on a relayed path.
    pub relay: Option<String>,
    /// The address to which the encrypted packets go: the peer's, or the relay's. Without a path,
    /// the last one that was tried.
    pub endpoint: Option<SocketAddr>,
    /// The time of the last handshake with the peer, which is repeated every two minutes.
    pub last_handshake: Option<SystemTime>,
    /// The size of the largest packet that the path carries in one piece, in bytes. Larger ones, up
    /// to [`MeshStatus::mtu`], are fragmented inside the tunnel.
    pub mtu: u32,
    /// The fault in the peer's key, annotations or ranges, if there is one.
    pub problem: Option<String>,
}

/// The way in which packets reach a peer.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum PeerPath {
    /// Between the two nodes alone.
    Direct,
    /// Through a third node, which cannot read or forge them.
    Relayed,
    /// The peer does not respond, and its packets are dropped.
    None,
}

impl fmt::Display for PeerPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Direct => "direct",
            Self::Relayed => "relayed",
            Self::None => "none",
        })
    }
}
