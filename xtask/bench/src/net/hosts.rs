//! Nodes and pods in network namespaces, for the parts that need no API server.

use crate::Outcome;
use ipnet::IpNet;
use luthier::{
    env::Env,
    net::{AttachKey, AttachRequest, AttachTarget, NetworkPlugin, NodeRanges},
};
use luthier_net_linux::{Nft, NodeId, PodNetwork, PodNetworkOptions};
use nix::sched::{CloneFlags, unshare};
use std::{fs::File, net::IpAddr, os::fd::AsRawFd, path::Path, thread};

pub(super) const SERVICE_RANGE: &str = "10.43.0.0/16";

/// A network namespace, which ends when this is dropped.
pub(super) struct Namespace(File);

impl Namespace {
    pub(super) fn new() -> Outcome<Self> {
        let create = || {
            unshare(CloneFlags::CLONE_NEWNET)?;
            Ok(Self(File::open("/proc/thread-self/ns/net")?))
        };
        thread::scope(|scope| scope.spawn(create).join()).map_err(|_| "the thread panicked")?
    }

    /// Returns a path that is valid in other processes too.
    pub(super) fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }

    /// Returns the request that attaches it.
    pub(super) fn request(&self) -> AttachRequest {
        let key = AttachKey::new("pods", format!("pod{}", self.0.as_raw_fd()), "eth0");
        AttachRequest::new(key, AttachTarget::Netns(self.path().into()))
    }

    /// Runs `work` on a thread in this namespace.
    pub(super) fn run<T: Send>(&self, work: impl FnOnce() -> Outcome<T> + Send) -> Outcome<T> {
        luthier_lab::within(&self.0, work)?
    }
}

/// An attached namespace.
pub(super) struct Pod {
    pub(super) namespace: Namespace,
    pub(super) address: IpAddr,
}

impl Pod {
    pub(super) async fn attach(network: &dyn NetworkPlugin) -> Outcome<Self> {
        let namespace = Namespace::new()?;
        let attachment = network.attach(&namespace.request()).await?;
        let address = attachment.addresses.first().ok_or("no address")?.addr();
        Ok(Self { namespace, address })
    }
}

/// Returns the id of every node: each has a network namespace of its own.
pub(super) fn node_id() -> NodeId {
    NodeId::new(1)
}

/// Returns the default options of a node that keeps its state in `directory`.
pub(super) fn options(env: &Env, directory: &Path) -> Outcome<PodNetworkOptions> {
    Ok(PodNetworkOptions::new(node_id(), directory).with_nft(Nft::find(env)?))
}

/// Returns the ranges of a node without peers.
pub(super) fn ranges(pods: IpNet) -> Outcome<NodeRanges> {
    Ok(NodeRanges::new(vec![pods]).with_services(vec![SERVICE_RANGE.parse()?]))
}

/// Opens a pod network in the current namespace.
pub(super) async fn open(
    env: &Env,
    options: PodNetworkOptions,
    ranges: &NodeRanges,
) -> Outcome<PodNetwork> {
    let network = PodNetwork::open(env, options).await?;
    network.configure(ranges).await?;
    Ok(network)
}
