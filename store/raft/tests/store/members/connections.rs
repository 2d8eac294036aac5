//! Tests of the TCP connections between members.

use super::{SERVER_GROUP, TIMEOUT, tls, transport};
use luthier_env::Env;
use luthier_pki::CertificateAuthority;
use luthier_store_raft::{Peer, PeerMessage, Transport};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};
use tokio_rustls::TlsAcceptor;

#[tokio::test]
async fn sender_detects_a_closed_idle_connection_before_the_next_message() {
    let env = Env::real();
    let tls = tls(
        &env,
        &CertificateAuthority::create(&env, "luthier").unwrap(),
        SERVER_GROUP,
    );
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = Peer {
        address: listener.local_addr().unwrap().to_string(),
        ..Peer::default()
    };
    let sender = transport(&env, tls.clone()).await;
    sender.send(&peer, PeerMessage::default());
    let (stream, _) = listener.accept().await.unwrap();
    let mut stream = TlsAcceptor::from(tls.server).accept(stream).await.unwrap();
    stream.read_u32_le().await.unwrap();
    stream.shutdown().await.unwrap();
    let ended = env.timeout(TIMEOUT, stream.read_to_end(&mut vec![])).await;
    assert!(ended.is_ok(), "the sender kept the connection open");
}
