//! Copies between two TCP connections, and holds no buffer while it waits for either.

use luthier_env::Env;
use std::{
    future::poll_fn,
    io,
    mem::MaybeUninit,
    pin::pin,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    io::{AsyncWriteExt, ReadBuf},
    net::{
        TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
};

const CHUNK_BYTES: usize = 64 << 10;
/// The silence after which a connection ends whose endpoint has closed its side.
const ENDPOINT_CLOSED_TIMEOUT: Duration = Duration::from_secs(30);
/// The same after the client has closed its side. It may be waiting for a slow response.
const CLIENT_CLOSED_TIMEOUT: Duration = Duration::from_secs(600);

/// Copies until both sides have closed, one fails, or one has closed and the other is silent.
pub(super) async fn both_ways(
    env: &Env,
    mut client: TcpStream,
    mut server: TcpStream,
) -> io::Result<()> {
    let has_moved = AtomicBool::new(false);
    let (is_client_first, rest) = {
        let (from_client, to_client) = client.split();
        let (from_server, to_server) = server.split();
        let mut requests = pin!(one_way(from_client, to_server, &has_moved));
        let mut responses = pin!(one_way(from_server, to_client, &has_moved));

        let is_client_first = luthier_env::select! {
            ended = &mut responses => ended.map(|()| false),
            ended = &mut requests => ended.map(|()| true),
        }?;
        let rest = if is_client_first {
            until_silent(env, CLIENT_CLOSED_TIMEOUT, responses, &has_moved).await
        } else {
            until_silent(env, ENDPOINT_CLOSED_TIMEOUT, requests, &has_moved).await
        };
        (is_client_first, rest)
    };

    // A FIN would let the side that is still reading take a part of the data for all of it.
    if rest.is_err() {
        let reader = if is_client_first { client } else { server };
        reader.set_zero_linger()?;
    }
    rest
}

/// Awaits `copy`, and fails once a whole `period` has passed without data.
async fn until_silent(
    env: &Env,
    period: Duration,
    mut copy: impl Future<Output = io::Result<()>> + Unpin,
    has_moved: &AtomicBool,
) -> io::Result<()> {
    loop {
        has_moved.store(false, Relaxed);
        match env.timeout(period, &mut copy).await {
            Ok(ended) => return ended,
            Err(_) if has_moved.load(Relaxed) => {}
            Err(_) => return Err(io::ErrorKind::TimedOut.into()),
        }
    }
}

async fn one_way(
    from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    has_moved: &AtomicBool,
) -> io::Result<()> {
    loop {
        let moved = poll_fn(|cx| poll_chunk(cx, from.as_ref(), to.as_ref())).await?;
        if moved == 0 {
            return to.shutdown().await;
        }
        has_moved.store(true, Relaxed);

        // A bulk transfer must not use up the task's turns before the other direction has one.
        if moved == CHUNK_BYTES {
            tokio::task::yield_now().await;
        }
    }
}

/// Moves some bytes and returns their number, which is 0 at the end of the stream. It consumes only
/// those that `to` has taken, so a peer that does not read leaves nothing in this process.
fn poll_chunk(cx: &mut Context<'_>, from: &TcpStream, to: &TcpStream) -> Poll<io::Result<usize>> {
    let mut room = [MaybeUninit::uninit(); CHUNK_BYTES];
    loop {
        ready!(to.poll_write_ready(cx))?;
        let mut chunk = ReadBuf::uninit(&mut room);
        if ready!(from.poll_peek(cx, &mut chunk))? == 0 {
            return Poll::Ready(Ok(0));
        }

        let written = match to.try_write(chunk.filled()) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            written => written?,
        };
        if from.try_read(&mut chunk.filled_mut()[..written])? != written {
            return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
        }
        return Poll::Ready(Ok(written));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::{io::AsyncReadExt, net::TcpListener};

    async fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        (near, listener.accept().await.unwrap().0)
    }

    #[tokio::test]
    async fn client_that_has_closed_its_side_gets_a_large_response_whole() {
        let env = Env::real();
        let (mut client, accepted) = pair().await;
        let (dialed, mut endpoint) = pair().await;
        let sent = Vec::from_iter(0..251u8).repeat(40_000);
        client.shutdown().await.unwrap();

        let respond = async {
            assert_eq!(endpoint.read(&mut [0]).await.unwrap(), 0);
            endpoint.write_all(&sent).await.unwrap();
            endpoint.shutdown().await.unwrap();
        };
        let mut received = Vec::new();
        let relay = both_ways(&env, accepted, dialed);
        let (relayed, (), read) = tokio::join!(relay, respond, client.read_to_end(&mut received));

        relayed.and(read).unwrap();
        assert!(received == sent);
    }

    #[tokio::test(start_paused = true)]
    async fn silent_client_is_dropped_after_its_endpoint_has_closed() {
        let env = Env::simulated(1);
        let (_client, accepted) = pair().await;
        let (dialed, endpoint) = pair().await;
        drop(endpoint);
        let start = env.now();

        let error = both_ways(&env, accepted, dialed).await.unwrap_err();

        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!((env.now() - start).as_secs(), 30);
    }
}
