//! Tests of exec and attach whose client leaves first.

use super::*;
use luthier_runtime::{Command, Output, Session, SessionPeer, StreamRequest};
use tokio::sync::mpsc;

/// More than a session buffers, so that some are still in the connection when the client leaves.
const MESSAGES: usize = 3 * Session::CHANNEL_CAPACITY;

/// A runtime that leaves its end of each session to the test.
#[derive(Debug)]
pub(super) struct WithPeers(pub(super) Simulated, pub(super) mpsc::Sender<SessionPeer>);

#[async_trait::async_trait]
impl RuntimeWrapper for WithPeers {
    fn inner(&self) -> &dyn ContainerRuntime {
        &self.0
    }

    async fn open(&self, _: StreamRequest) -> luthier_runtime::Result<Session> {
        let (session, peer) = Session::new();
        self.1.send(peer).await.unwrap();
        Ok(session)
    }
}

#[derive(Copy, Clone, Debug)]
enum Departure {
    CloseFrame,
    DroppedWebSocket,
    DroppedSpdy,
}

async fn send_and_leave(node: &TestNode, api: &KubeletServer, path: &str, departure: Departure) {
    const PROTOCOL: &str = "v4.channel.k8s.io";
    if matches!(departure, Departure::DroppedSpdy) {
        let mut io = spdy(node, api, path, PROTOCOL).await;
        let mut connection = Connection::new(Role::Client);
        let [stdin, ..] = ["stdin", "error", "stdout", "resize"]
            .map(|name| connection.open(&Headers::from_iter([("streamType", name)])));
        io.write_all(&connection.take_output()).await.unwrap();
        node.after(1.0).await;

        for _ in 0..MESSAGES {
            connection.send(stdin, b"x");
        }
        io.write_all(&connection.take_output()).await.unwrap();
        return;
    }

    let mut socket = websocket(node, api, path, PROTOCOL).await;
    for _ in 0..MESSAGES {
        socket.send(Frame::Ping(Bytes::new())).await.unwrap();
        socket.send(Frame::binary("\0x")).await.unwrap();
    }
    if matches!(departure, Departure::CloseFrame) {
        socket.send(Frame::Close(None)).await.unwrap();
    }
}

/// Acts as a process that writes 3 MiB before it reads. Returns its input.
pub(super) async fn write_then_read(peer: &mut SessionPeer) -> Vec<u8> {
    for _ in 0..100 {
        let chunk = Output::Stdout(vec![0_u8; 32 << 10].into());
        peer.output.send(chunk).await.unwrap();
    }

    let mut input = Vec::new();
    while let Command::Data(data) = peer.input.recv().await.unwrap() {
        input.extend_from_slice(&data);
    }
    input
}

async fn start_with_peers() -> (TestNode, KubeletServer, mpsc::Receiver<SessionPeer>) {
    let (node, _) = start_node().await;
    let (sender, peers) = mpsc::channel(1);
    let mut context = node.agent.server_context();
    context.runtime = Arc::new(Wrapped(WithPeers(node.runtime.clone(), sender)));
    (node, KubeletServer::new(context.into()), peers)
}

#[tokio::test(start_paused = true)]
async fn exec_without_stdin_is_held_until_its_exit_after_the_client_has_left() {
    let (node, api, mut peers) = start_with_peers().await;
    drop(websocket(&node, &api, "/exec/ns/a/c?command=x&output=1", "").await);
    let peer = peers.recv().await.unwrap();
    node.after(700.0).await;

    peer.output.send(Output::End(Ok(0))).await.unwrap();
    node.after(1.0).await;
    assert!(peer.output.is_closed());
}

#[tokio::test(start_paused = true)]
async fn input_of_a_client_that_has_left_is_delivered_and_only_an_exec_runs_on() {
    let (node, api, mut peers) = start_with_peers().await;

    for (path, runs_on) in [
        ("/exec/ns/a/c?command=x&input=1&output=1", true),
        ("/exec/ns/a/c?command=x&input=1&output=1&tty=1", true),
        ("/attach/ns/a/c?input=1&output=1", false),
    ] {
        for departure in [
            Departure::CloseFrame,
            Departure::DroppedWebSocket,
            Departure::DroppedSpdy,
        ] {
            send_and_leave(&node, &api, path, departure).await;
            let mut peer = peers.recv().await.unwrap();
            node.after(if runs_on { 700.0 } else { 4.0 }).await;

            let input = node
                .env
                .timeout(Duration::from_secs(1), write_then_read(&mut peer));
            assert_eq!(
                input.await,
                Ok(vec![b'x'; MESSAGES]),
                "{path} {departure:?}"
            );
            node.after(700.0).await;
            assert_eq!(!peer.output.is_closed(), runs_on, "{path} {departure:?}");
        }
    }
}
