use super::{Balancer, budget::Budget, copy};
use luthier_env::Env;
use std::{io, net::SocketAddr, os::fd::AsRawFd, sync::Arc, time::Duration};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// An endpoint that does not accept a connection within this time is skipped.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    bind(address)?.listen(1024)
}

pub(super) fn bind(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    // Allows binding while old connections are in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    // Accepted connections inherit it. A peer that has vanished must not keep its slot.
    socket.set_keepalive(true)?;
    socket.bind(address)?;
    Ok(socket)
}

pub(super) async fn serve(
    env: Env,
    listener: TcpListener,
    balancer: Arc<Balancer>,
    budget: Arc<Budget>,
) {
    loop {
        match listener.accept().await {
            Ok((client, from)) if !budget.has_room(from.ip(), client.as_raw_fd()) => {
                budget.warn(from.ip(), env.now());
                let _ = client.set_zero_linger();
            }
            Ok((client, from)) => {
                let slot = budget.take(from.ip());
                let (task_env, balancer) = (env.clone(), balancer.clone());
                let name = format!("connection of {from}");
                let connection = async move {
                    let _slot = slot;
                    proxy_connection(&task_env, client, from, &balancer).await;
                };
                env.spawn(name, connection).detach();
            }
            // Most likely out of file descriptors, so wait for other connections to close.
            Err(e) => {
                tracing::warn!("cannot accept a connection: {e}");
                env.sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn proxy_connection(env: &Env, client: TcpStream, from: SocketAddr, balancer: &Balancer) {
    for endpoint in balancer.choose(from.ip(), env.now()) {
        let connect = async {
            let socket = balancer.sockets.tcp(from.ip(), endpoint).await?;
            socket.set_keepalive(true)?;
            socket.connect(endpoint).await
        };
        let connected = env.timeout(CONNECT_TIMEOUT, connect).await;
        let Ok(Ok(server)) = connected else {
            tracing::debug!(%endpoint, "cannot connect to the endpoint");
            continue;
        };
        balancer.record_affinity(from.ip(), endpoint, env.now());
        let _ = client.set_nodelay(true);
        let _ = server.set_nodelay(true);
        // An error needs no report: closing the other connection signals it to the peer.
        let _ = copy::both_ways(env, client, server).await;
        return;
    }
    // No endpoint was reached. Reset the connection, because a FIN would look like a normal close.
    let _ = client.set_zero_linger();
}
