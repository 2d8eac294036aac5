//! The addresses and ports that this node keeps from Services, beyond those in the API's objects.

use super::{CniFacts, Context, PodNetwork, linux::close_machine_ports};
use crate::{cluster_network::MESH_PORT, machine::Latest};
use luthier_kube::Recorder;
use luthier_net::Protocol;
use luthier_net_kube::{Reservations, Services};
use std::sync::Arc;

/// The default ports of etcd's clients, of Raft, and of VXLAN.
const PORTS: [(Protocol, u16); 3] = [
    (Protocol::Tcp, 2379),
    (Protocol::Tcp, 2380),
    (Protocol::Udp, 8472),
];

/// Keeps `services` off the cluster's own addresses and ports.
pub(super) fn guard(
    cx: &Context,
    services: Services,
    pods: Option<&PodNetwork>,
    cni: Option<Arc<dyn CniFacts>>,
) -> Services {
    let api = [cx.access.api, cx.access.advertised_api];
    let store = cx.access.store_sockets.clone();
    let sockets = move || {
        let members = store.iter().flat_map(Latest::get);
        Vec::from_iter(members.chain(api.into_iter().flatten()))
    };

    // A running node follows the cluster into the mesh.
    let mesh = pods.and_then(|pods| pods.mesh.clone());
    let starts_encrypted = cx.network.is_encrypted();
    let ports = move || {
        let has_mesh = starts_encrypted || mesh.iter().any(|view| view.plan().own.is_some());
        let of_mesh = has_mesh.then_some((Protocol::Udp, MESH_PORT));
        Vec::from_iter(PORTS.into_iter().chain(of_mesh))
    };
    let reservations = Reservations::default()
        .with_ports(ports)
        .with_service_ranges(cx.access.ranges.services.clone())
        .with_addresses(cx.network.virtual_ip)
        .with_sockets(sockets)
        .ignoring_pod_ranges(move || cni.as_ref().is_some_and(|cni| cni.ignores_pod_ranges()));
    let reservations = close_machine_ports(cx, pods, reservations);

    let client = cx.informers.client().clone();
    let recorder = Recorder::new(&cx.env, client, "service-proxy", &cx.name).with_spam_filter();
    services.with_reservations(cx.informers.all(), &cx.name, reservations, recorder)
}
