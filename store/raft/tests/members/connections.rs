//! The connections between members.

use crate::{LONG, MASTERS, tls, transport};
use luthier_env::Env;
use luthier_pki::Authority;
use luthier_store_raft::{Peer, PeerMessage, Transport};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};
use tokio_rustls::TlsAcceptor;

#[tokio::test]
async fn the_end_of_an_idle_connection_is_noticed_before_the_next_letter() {
    let env = Env::real();
    let tls = tls(&env, &Authority::create(&env, "luthier").unwrap(), MASTERS);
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
    let ended = env.timeout(LONG, stream.read_to_end(&mut vec![])).await;
    assert!(ended.is_ok(), "the sender keeps it open");
}
