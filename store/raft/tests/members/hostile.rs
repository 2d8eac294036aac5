//! Random and mutated bytes at the peer port, outside TLS and inside.

use super::{MASTERS, NAME, open, tls, until, voters};
use luthier_env::{Env, Rng};
use luthier_pki::Authority;
use luthier_store::StoreExt;
use luthier_store_raft::PeerMessage;
use rustls_pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;

/// Sends `bytes` with a few of them changed, or nearly all, and waits until the member hangs up.
async fn garble(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    mut bytes: Vec<u8>,
    chance: &mut Rng,
) {
    for _ in 0..1 << chance.below(10) {
        let at = chance.below(bytes.len() as u64) as usize;
        bytes[at] = chance.next_u64() as u8;
    }
    let _ = stream.write_all(&bytes).await;
    let _ = stream.shutdown().await;
    let _ = stream.read_to_end(&mut bytes).await;
}

#[tokio::test]
async fn garbage_at_the_peer_port_disturbs_nobody() {
    let (env, dir) = (Env::real(), tempfile::tempdir().unwrap());
    let tls = tls(&env, &Authority::create(&env, "luthier").unwrap(), MASTERS);
    let (a, address) = open(&env, &dir.path().join("a"), tls.clone(), &[]).await;
    let (name, mut hello) = (ServerName::try_from(NAME).unwrap(), vec![]);
    let client = rustls::ClientConnection::new(tls.client.clone(), name.clone());
    client.unwrap().write_tls(&mut hello).unwrap();
    let mut letter = PeerMessage::default();
    (letter.cluster, letter.from, letter.to) = (a.cluster() ^ 0xffff_ffff, 2, a.member());
    let letter = letter.encode();
    let frames = [&(letter.len() as u32).to_le_bytes(), &letter[..]]
        .concat()
        .repeat(8);

    let connect = async || TcpStream::connect(&address).await.unwrap();
    let (_silent, mut chance) = (connect().await, Rng::new(1));
    for _ in 0..100 {
        garble(connect().await, hello.clone(), &mut chance).await;
        let inside = TlsConnector::from(tls.client.clone()).connect(name.clone(), connect().await);
        garble(inside.await.unwrap(), frames.clone(), &mut chance).await;
        a.put("k", "v").await.expect("it serves meanwhile");
    }
    let (b, _) = open(&env, &dir.path().join("b"), tls, &[address]).await;
    until(&env, "members still get in", async || voters(&b).await == 2).await;
    b.close().await;
    a.close().await;
}

#[tokio::test]
async fn silent_strangers_make_way_before_their_time_is_up() {
    let (env, dir) = (Env::real(), tempfile::tempdir().unwrap());
    let tls = tls(&env, &Authority::create(&env, "luthier").unwrap(), MASTERS);
    let (a, address) = open(&env, dir.path(), tls, &[]).await;
    let (began, mut strangers) = (env.now(), vec![]);
    for _ in 0..130 {
        strangers.push(TcpStream::connect(&address).await.unwrap());
    }
    strangers[0].read_u8().await.unwrap_err();
    assert!((env.now() - began).as_secs() < 5, "it has only timed out");
    a.close().await;
}
