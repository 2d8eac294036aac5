//! The HTTP listeners of the health checks: one request for each connection.
//!
//! Each port keeps 64 connections for up to 2 seconds, and a further one closes the oldest. A port
//! that is taken is tried again every 3 seconds, with a warning unless the address is loopback.

use futures::{FutureExt, future::BoxFuture};
use luthier_env::{Env, Task};
use std::{
    collections::{BTreeMap, VecDeque},
    future::poll_fn,
    io,
    net::SocketAddr,
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket, TcpStream},
};

/// Maximum concurrent connections per listener. A further one closes the oldest, so that silent
/// clients cannot keep a load balancer waiting.
const MAX_CONNECTIONS: usize = 64;
const MAX_REQUEST_BYTES: usize = 8192;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const ACCEPT_ERROR_PAUSE: Duration = Duration::from_millis(100);

/// A set of listeners. Dropping it closes them.
#[derive(Debug, Default)]
pub(super) struct Listeners {
    /// `None` for an address that could not be bound, which has been reported.
    open: BTreeMap<SocketAddr, Option<Listener>>,
}

#[derive(Debug)]
struct Listener(Task<()>);

impl Drop for Listener {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Listeners {
    /// Listens on exactly `addresses`, and tries again those that were in use. `handler` returns
    /// the response for a port and a path. Returns the failures that are new.
    pub(super) fn sync(
        &mut self,
        env: &Env,
        addresses: impl IntoIterator<Item = SocketAddr>,
        handler: &(impl Fn(u16, &str) -> String + Clone + Send + Sync + 'static),
    ) -> Vec<(SocketAddr, io::Error)> {
        let mut before = std::mem::take(&mut self.open);
        let mut failures = Vec::new();
        for address in addresses {
            if self.open.contains_key(&address) {
                continue;
            }
            let known = before.remove(&address);
            let has_failed = known.is_some();
            let listener = known.flatten().or_else(|| match listen(address) {
                Ok(socket) => {
                    let serve = serve(env.clone(), socket, address.port(), handler.clone());
                    Some(Listener(
                        env.spawn(format!("health check {address}"), serve),
                    ))
                }
                Err(error) => {
                    failures.extend((!has_failed).then_some((address, error)));
                    None
                }
            });
            self.open.insert(address, listener);
        }
        failures
    }
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(128)
}

async fn serve(
    env: Env,
    listener: TcpListener,
    port: u16,
    handler: impl Fn(u16, &str) -> String + Send + Sync,
) {
    let (env, handler) = (&env, &handler);
    let mut connections = VecDeque::<BoxFuture<'_, ()>>::new();
    loop {
        let accepted = poll_fn(|cx| {
            connections.retain_mut(|connection| connection.poll_unpin(cx).is_pending());
            listener.poll_accept(cx)
        });
        let Ok((stream, _)) = accepted.await else {
            env.sleep(ACCEPT_ERROR_PAUSE).await;
            continue;
        };

        if connections.len() >= MAX_CONNECTIONS {
            connections.pop_front();
        }
        connections.push_back(Box::pin(async move {
            // A slow or disconnected client is not an error of the listener.
            let respond = respond(stream, port, handler);
            drop(env.timeout(REQUEST_TIMEOUT, respond).await);
        }));
        // Lets the runtime notice a request before a burst of connections displaces it.
        tokio::task::yield_now().await;
    }
}

async fn respond(
    mut stream: TcpStream,
    port: u16,
    handler: &(impl Fn(u16, &str) -> String + Sync),
) -> io::Result<()> {
    let mut request = Vec::with_capacity(1024);
    while !request.windows(3).any(|end| end == b"\n\r\n") && !request.ends_with(b"\n\n") {
        if request.len() >= MAX_REQUEST_BYTES || stream.read_buf(&mut request).await? == 0 {
            return Ok(());
        }
    }

    let mut response = {
        let text = String::from_utf8_lossy(&request);
        let path = text.split([' ', '?']).nth(1).unwrap_or_default();
        handler(port, path)
    };
    if let Some(end) = response.find("\r\n\r\n")
        && request.starts_with(b"HEAD ")
    {
        response.truncate(end + 4);
    }
    stream.write_all(response.as_bytes()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn silent_connections_are_displaced_and_do_not_delay_a_request() {
        luthier_lab::pace_clock!();
        let env = Env::real();
        let listener = listen(([127, 0, 0, 1], 0).into()).unwrap();
        let address = listener.local_addr().unwrap();
        let handler = |_, path: &str| path.to_owned();
        let serving = serve(env.clone(), listener, address.port(), handler);
        let _listener = Listener(env.spawn("listener", serving));

        let exchange = async {
            let mut silent = Vec::new();
            for _ in 0..3 * MAX_CONNECTIONS {
                silent.push(TcpStream::connect(address).await.unwrap());
            }
            let mut client = TcpStream::connect(address).await.unwrap();
            client
                .write_all(b"GET /livez HTTP/1.1\r\n\r\n")
                .await
                .unwrap();
            let mut response = String::new();
            client.read_to_string(&mut response).await.unwrap();

            assert_eq!(response, "/livez");
            assert_eq!(silent[0].read(&mut [0]).await.unwrap(), 0);
        };
        env.timeout(REQUEST_TIMEOUT, exchange).await.unwrap();
    }
}
