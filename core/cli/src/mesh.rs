//! The description of a node's path to a peer in the WireGuard mesh.

use luthier_env::WallTime;
use luthier_net_wireguard::{PeerPath, PeerStatus};
use std::time::{Duration, UNIX_EPOCH};

/// Returns the path, the last handshake and the MTU, as in `direct, handshake 12 s ago, MTU 1420`.
pub(crate) fn describe(peer: &PeerStatus, now: WallTime) -> String {
    let path = match (peer.path, &peer.relay, &peer.problem) {
        (PeerPath::Relayed, Some(relay), _) => format!("relayed by {relay}"),
        (PeerPath::None, _, Some(problem)) => format!("none ({problem})"),
        (path, ..) => path.to_string(),
    };

    let now = UNIX_EPOCH + Duration::from_nanos(now.0);
    let handshake = match peer.last_handshake {
        // The node's clock may be ahead of this machine's.
        Some(at) => format!(
            "handshake {} s ago",
            now.duration_since(at).unwrap_or_default().as_secs()
        ),
        None => "no handshake".to_owned(),
    };
    format!("{path}, {handshake}, MTU {}", peer.mtu)
}
