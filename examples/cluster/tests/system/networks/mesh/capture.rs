//! A capture of the links between hosts, and senders of a marker that it must never have.

use crate::{
    networks::probe::Client,
    testbed::Testbed,
    wait::{check, eventually},
};
use luthier_lab::{Daemon, require, within};
use std::{
    net::{SocketAddr, UdpSocket},
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

/// `ping -p 5a` fills its packets with it.
pub(super) const MARKER: &str = "ZZZZZZZZZZZZZZZZZZZZZZZZ";
pub(super) const PORT: u16 = 7777;
const END: &str = "the-end-of-the-capture";
const SEND_INTERVAL: Duration = Duration::from_millis(20);

/// A tcpdump on the switch.
pub(super) struct Capture(Daemon);

impl Capture {
    pub(super) fn start(testbed: &Testbed) -> Self {
        let network = &testbed.cluster.network;
        let mut command = network.command(network.hosts());
        command.arg(require::program("tcpdump"));
        // A change of its user would let it outlive the test.
        command.args([
            "-Z",
            "root",
            "-i",
            "any",
            "-nAl",
            "--immediate-mode",
            "udp or icmp",
        ]);
        let log = testbed.path().join("capture.log");
        Self(Daemon::start(command, &log, "listening on").unwrap())
    }

    /// Asserts that no packet had the marker. A last one in the clear shows that the capture works,
    /// and has caught up.
    #[track_caller]
    pub(super) fn assert_no_marker(self, testbed: &Testbed) {
        let machine = socket(&Client::node(testbed, 0), 0);
        let switch = testbed.cluster.network.switch();
        machine.send_to(END.as_bytes(), (switch, PORT)).unwrap();
        eventually("the capture ends", || {
            self.0.log().contains(END).then_some(()).ok_or("not yet")
        });

        let log = self.0.log();
        drop(self);
        let lines = Vec::from_iter(log.lines());
        let leak = lines.iter().position(|line| line.contains(MARKER));
        assert_eq!(leak.map(|at| &lines[at.saturating_sub(2)..=at]), None);
    }
}

/// Opens a socket on all addresses of a pod or node.
pub(super) fn socket(owner: &Client, port: u16) -> UdpSocket {
    let bind = || UdpSocket::bind(("0.0.0.0", port)).unwrap();
    let socket = within(&owner.namespace, bind).unwrap();
    socket
        .set_read_timeout(Some(Duration::from_secs(1)))
        .unwrap();
    socket
}

/// Returns the next datagram, or an empty text after a second.
pub(super) fn receive(socket: &UdpSocket) -> String {
    let mut buffer = [0; 128];
    let length = socket.recv(&mut buffer).unwrap_or(0);
    String::from_utf8_lossy(&buffer[..length]).into_owned()
}

/// Waits until the marker of `from` arrives at `receiver` by the address `to`.
#[track_caller]
pub(super) fn assert_arrives(from: &Client, to: SocketAddr, receiver: &UdpSocket) {
    let text = format!("{MARKER} from {} to {to}", from.name);
    eventually(&text, || {
        // A new socket, because conntrack keeps the fate of one from before the Service.
        let sent = socket(from, 0).send_to(text.as_bytes(), to);
        sent.map_err(|error| error.to_string())?;
        check(receive(receiver), |received| received == text)
    });
}

/// Runs `work` while each sender sends the marker to its address.
pub(super) fn while_sending(flows: &[(&Client, SocketAddr)], work: impl FnOnce()) {
    let flows = Vec::from_iter(flows.iter().map(|(from, to)| (socket(from, 0), *to)));
    let (running, stopped) = mpsc::channel::<()>();
    let send = move || {
        loop {
            for (socket, to) in &flows {
                // A node's own packets are refused at once while there is no path.
                let _ = socket.send_to(MARKER.as_bytes(), to);
            }
            if stopped.recv_timeout(SEND_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    };
    thread::scope(move |scope| {
        scope.spawn(send);
        work();
        drop(running);
    });
}
