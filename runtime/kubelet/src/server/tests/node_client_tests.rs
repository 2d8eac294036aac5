//! Tests of streams that a client opens with another node's certificate.

use super::{
    departure_tests::{WithPeers, write_then_read},
    *,
};
use k8s_openapi::api::authentication::v1::UserInfo;
use kube::Client;
use luthier_env::Cancel;
use luthier_runtime::{Command, SessionPeer};
use std::{convert::Infallible, future::ready};
use tokio::sync::mpsc;

/// An exec of another node, with both of its ends.
struct Exec {
    node: TestNode,
    socket: WebSocketStream<TokioIo<Upgraded>>,
    process: SessionPeer,
    /// Makes each later SubjectAccessReview deny the node.
    revocation: Cancel,
}

async fn start_exec() -> Exec {
    let revocation = Cancel::new();
    let revoked = revocation.clone();
    let reviews = tower::service_fn(move |_: Request<kube::client::Body>| {
        let review = json!({ "spec": {}, "status": { "allowed": !revoked.is_cancelled() } });
        ready(Ok::<_, Infallible>(Response::new(review.to_string())))
    });

    let (node, _) = start_node().await;
    let (sender, mut processes) = mpsc::channel(1);
    let mut context = node.agent.server_context();
    context.client = Client::new(reviews, "default");
    context.runtime = Arc::new(Wrapped(WithPeers(node.runtime.clone(), sender)));
    let api = KubeletServer::new(context.into());

    let peer = Peer::Certified(UserInfo {
        username: Some("system:node:other".into()),
        ..Default::default()
    });
    let path = "/exec/ns/a/c?command=x&input=1&output=1";
    let socket = websocket_as(&node, &api, peer, path, "v4.channel.k8s.io").await;
    Exec {
        node,
        socket,
        process: processes.recv().await.unwrap(),
        revocation,
    }
}

#[tokio::test(start_paused = true)]
async fn input_of_a_node_that_has_left_reaches_a_late_reader() {
    let mut exec = start_exec().await;

    // Fill every buffer on the way, so that input is still in the connection when the client leaves.
    let message = Frame::binary([&[0][..], &[b'x'; 1000]].concat());
    let mut sent_bytes = 0;
    let patience = Duration::from_secs(1);
    let env = exec.node.env.clone();
    while let Ok(sent) = env
        .timeout(patience, exec.socket.send(message.clone()))
        .await
    {
        sent.unwrap();
        sent_bytes += 1000;
    }
    drop(exec.socket);
    exec.node.after(700.0).await;

    // A part of the message that timed out may arrive too.
    let input = write_then_read(&mut exec.process).await;
    let expected = sent_bytes..=sent_bytes + 1000;
    assert!(
        expected.contains(&input.len()),
        "{} of {sent_bytes}",
        input.len()
    );
}

#[tokio::test(start_paused = true)]
async fn open_exec_of_a_node_is_closed_within_ten_seconds_of_its_revocation() {
    let mut exec = start_exec().await;
    exec.node.after(61.0).await;
    exec.socket.send(Frame::binary("\0x")).await.unwrap();
    let input = exec.process.input.recv().await;
    assert!(matches!(input, Some(Command::Data(_))));

    exec.revocation.cancel();
    let closed = async { while let Some(Ok(_)) = exec.socket.next().await {} };
    let limit = Duration::from_secs(10);
    exec.node.env.timeout(limit, closed).await.unwrap();

    assert!(exec.socket.send(Frame::binary("\0y")).await.is_err());
    let input = exec.process.input.recv().await;
    assert!(!matches!(input, Some(Command::Data(_))));
}
