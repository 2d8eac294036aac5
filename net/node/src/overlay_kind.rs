//! The overlays from which a node can choose.

/// The UDP port of the WireGuard mesh, as in k3s.
pub const MESH_PORT: u16 = 51820;
/// The annotation in which a node names its overlay.
pub const BACKEND_TYPE: &str = "flannel.alpha.coreos.com/backend-type";
/// Its value on a node of the mesh.
pub const MESH_BACKEND: &str = "wireguard";

/// The transport of pod traffic between nodes.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum OverlayKind {
    /// Plain routes to the nodes on the same link that a probe with pod addresses has reached, and
    /// VXLAN to the others.
    #[default]
    Auto,
    /// VXLAN to every node, compatible with flannel.
    Vxlan,
    /// Plain routes only. All nodes must share a link.
    HostGateway,
    /// No routes. The node network or another program carries pod traffic.
    None,
    /// An encrypted mesh on UDP port 51820, which also connects nodes behind NAT. It is a setting of
    /// the whole cluster, which running workers follow. They need the feature `net-wireguard`, and
    /// the network ptp or bridge.
    WireGuard,
}

impl OverlayKind {
    /// Returns the name that flannel and k3s have for it, such as `host-gw`, or else `auto`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Vxlan => "vxlan",
            Self::HostGateway => "host-gw",
            Self::None => "none",
            Self::WireGuard => "wireguard-native",
        }
    }
}
