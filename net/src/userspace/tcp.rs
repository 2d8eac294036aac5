use super::Balancer;
use luthier_env::Env;
use std::{io, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    io::copy_bidirectional_with_sizes,
    net::{TcpListener, TcpSocket, TcpStream},
    sync::Semaphore,
};

/// Size of the copy buffer in each direction. Eight times tokio's default doubles the throughput.
const COPY_BUFFER_BYTES: usize = 64 << 10;
/// An endpoint that does not accept a connection within this time is skipped.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    // Allows binding while old connections are in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(1024)
}

pub(super) async fn serve(
    env: Env,
    listener: TcpListener,
    balancer: Arc<Balancer>,
    connection_limit: Arc<Semaphore>,
) {
    loop {
        let Ok(permit) = connection_limit.clone().acquire_owned().await else {
            return;
        };
        match listener.accept().await {
            Ok((client, from)) => {
                let (task_env, balancer) = (env.clone(), balancer.clone());
                let name = format!("connection of {from}");
                let connection = async move {
                    let _permit = permit;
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

async fn proxy_connection(env: &Env, mut client: TcpStream, from: SocketAddr, balancer: &Balancer) {
    for endpoint in balancer.choose(from.ip(), env.now()) {
        let connect = async {
            let socket = balancer.sockets.tcp(from.ip(), endpoint).await?;
            socket.connect(endpoint).await
        };
        let connected = env.timeout(CONNECT_TIMEOUT, connect).await;
        let Ok(Ok(mut server)) = connected else {
            tracing::debug!(%endpoint, "cannot connect to the endpoint");
            continue;
        };
        balancer.record_affinity(from.ip(), endpoint, env.now());
        let _ = client.set_nodelay(true);
        let _ = server.set_nodelay(true);
        // An error needs no report: closing the other connection signals it to the peer.
        let _ = copy_bidirectional_with_sizes(
            &mut client,
            &mut server,
            COPY_BUFFER_BYTES,
            COPY_BUFFER_BYTES,
        )
        .await;
        return;
    }
    // No endpoint was reached. Reset the connection, because a FIN would look like a normal close.
    let _ = client.set_zero_linger();
}
