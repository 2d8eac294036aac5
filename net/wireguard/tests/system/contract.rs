//! The contract of `Overlay`, with routes that are observed by sending a packet.

use super::lab::{Lab, MARKER, Place::Public};
use async_trait::async_trait;
use luthier_env::lock;
use luthier_net::{
    NodeRoute, Overlay,
    testing::{self, overlay},
};
use luthier_net_wireguard::{Announcement, Implementation, WireGuard};
use std::{
    net::{IpAddr, UdpSocket},
    sync::{Arc, Mutex},
};

/// Each waits for [`POLL_INTERVAL`](super::lab::POLL_INTERVAL) at each pod.
const ATTEMPTS: usize = 50;

/// The third node is under test. The contract's routes are those of the other two.
#[derive(Debug)]
struct Fixture {
    lab: Lab,
    opened: Mutex<Option<Arc<WireGuard>>>,
}

#[async_trait]
impl overlay::Fixture for Fixture {
    async fn open(&self) -> Arc<dyn Overlay> {
        let node = &self.lab.nodes[2];
        let previous = lock(&self.opened).take();
        if let Some(previous) = previous {
            previous.teardown().await.unwrap();
        }

        let mesh = Arc::new(node.try_open().unwrap());
        mesh.configure(&node.route).await.unwrap();
        *lock(&self.opened) = Some(mesh.clone());
        mesh
    }

    async fn peer(&self, route: NodeRoute) -> NodeRoute {
        let real = self
            .lab
            .routes()
            .into_iter()
            .find(|real| real.node == route.node);
        route.with_annotations(real.unwrap().annotations)
    }

    async fn route(&self, pod: IpAddr) -> Option<String> {
        let sender = self.lab.nodes[2].pod.bind("0.0.0.0:0");
        let peers = &self.lab.nodes[..2];
        let receivers = Vec::from_iter(peers.iter().map(|node| node.pod.bind("0.0.0.0:7")));
        let has_received = |socket: &UdpSocket| socket.recv(&mut [0; 64]).is_ok();
        (0..ATTEMPTS).find_map(|_| {
            sender.send_to(MARKER, (pod, 7)).unwrap();
            let receiver = receivers.iter().position(has_received)?;
            Some(peers[receiver].route.node.clone())
        })
    }
}

pub(super) fn overlay_keeps_its_contract([first, second]: [Implementation; 2]) {
    let mut lab = Lab::start([first, second], &[Public; 3]);
    assert!(Announcement::of(&lab.nodes[2].route).is_ok());
    lab.nodes[2].kill();

    let fixture = Fixture {
        lab,
        opened: Mutex::default(),
    };
    let run = async || testing::run(overlay::test_cases(), &fixture).await;
    for outcome in fixture.lab.nodes[2].host.run(run) {
        assert!(outcome.result.is_ok(), "{outcome}");
        if [first, second] == [Implementation::Userspace; 2] {
            eprintln!("CLAUSE Overlay | wireguard | yes | {}", outcome.name);
        }
    }
}
