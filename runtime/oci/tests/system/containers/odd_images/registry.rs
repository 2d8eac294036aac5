//! A registry that serves its blobs unchecked. A real one would reject many of them at the push.

use super::case::{Blob, Case};
use luthier_env::Env;
use std::{collections::BTreeMap, io, net::SocketAddr, sync::Arc};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};

/// Serves each case on loopback, with its position as the tag in any repository.
pub(super) async fn serve(env: &Env, cases: &[Case]) -> SocketAddr {
    let mut blobs = BTreeMap::new();
    for (number, case) in cases.iter().enumerate() {
        let own = case.blobs();
        blobs.insert(number.to_string(), own.last().unwrap().clone());
        blobs.extend(own.into_iter().map(|blob| (blob.digest.clone(), blob)));
    }
    let blobs = Arc::new(blobs);

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let spawner = env.clone();
    let accept = async move {
        while let Ok((stream, _)) = listener.accept().await {
            let respond = respond(BufReader::new(stream), blobs.clone());
            spawner.spawn("registry connection", respond).detach();
        }
    };
    env.spawn("registry", accept).detach();
    address
}

async fn respond(
    mut stream: BufReader<TcpStream>,
    blobs: Arc<BTreeMap<String, Blob>>,
) -> io::Result<()> {
    const TLS_HANDSHAKE: u8 = 0x16;
    if stream.fill_buf().await?.first() == Some(&TLS_HANDSHAKE) {
        return stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
    }

    let mut request = String::new();
    while !request.ends_with("\r\n\r\n") && stream.read_line(&mut request).await? > 0 {}
    let path = request.split([' ', '?']).nth(1).unwrap_or_default();
    let Some(blob) = path.rsplit('/').next().and_then(|name| blobs.get(name)) else {
        let missing = b"HTTP/1.1 404 Not Found\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
        return stream.write_all(missing).await;
    };

    let head = format!(
        "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-type: {}\r\n\
         docker-content-digest: {}\r\ncontent-length: {}\r\n\r\n",
        blob.media_type,
        blob.digest,
        blob.content.len()
    );
    stream.write_all(head.as_bytes()).await?;
    if request.starts_with("GET") {
        stream.write_all(&blob.content).await?;
    }
    Ok(())
}
