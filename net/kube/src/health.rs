//! The `healthCheckNodePort` of Services with `externalTrafficPolicy: Local`, by which a load
//! balancer outside the cluster finds the nodes that have endpoints.

use crate::sync::lock;
use futures::{StreamExt, stream};
use luthier_env::{Env, Task};
use luthier_kube::ObjectKey;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket, TcpStream},
};

/// Maximum concurrent connections per listener. Further connections wait in the kernel's accept
/// queue.
const MAX_CONNECTIONS: usize = 32;
const MAX_REQUEST_BYTES: usize = 8192;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const ACCEPT_ERROR_PAUSE: Duration = Duration::from_millis(100);

/// The health check of one Service on this node.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct HealthCheck {
    pub(crate) port: u16,
    /// The number of ready endpoints on this node that are not terminating.
    pub(crate) local_endpoints: usize,
}

/// The listeners of all health check node ports. Dropping it closes them.
#[derive(Debug, Default)]
pub(crate) struct HealthServer {
    /// `None` for an address that could not be bound, which has been logged.
    listeners: BTreeMap<SocketAddr, Option<Listener>>,
    responses: Arc<Mutex<BTreeMap<u16, String>>>,
}

#[derive(Debug)]
struct Listener(Task<()>);

impl Drop for Listener {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl HealthServer {
    /// Serves exactly `checks` on `addresses`. A port that is in use is tried again by each call.
    pub(crate) fn sync(
        &mut self,
        env: &Env,
        addresses: &BTreeSet<IpAddr>,
        checks: &BTreeMap<ObjectKey, HealthCheck>,
        proxy_healthy: bool,
    ) {
        let (mut responses, mut wanted) = (BTreeMap::new(), BTreeMap::new());
        for (service, check) in checks {
            responses.insert(check.port, response(service, *check, proxy_healthy));
            let sockets = addresses.iter().map(|ip| SocketAddr::new(*ip, check.port));
            wanted.extend(sockets.map(|socket| (socket, service)));
        }
        *lock(&self.responses) = responses;
        (self.listeners).retain(|address, _| wanted.contains_key(address));
        for (address, service) in wanted {
            let known = self.listeners.get(&address);
            if known.is_some_and(Option::is_some) {
                continue;
            }
            let bound = listen(address);
            if let (Err(error), None) = (&bound, known) {
                tracing::warn!(
                    "cannot serve the health check of Service {service} at {address}: {error}"
                );
            }
            let listener = bound.ok().map(|socket| {
                let serve = serve(env.clone(), socket, address.port(), self.responses.clone());
                Listener(env.spawn(format!("health check {address}"), serve))
            });
            self.listeners.insert(address, listener);
        }
    }
}

/// Returns the HTTP response, with the body and the weight header of kube-proxy.
fn response(service: &ObjectKey, check: HealthCheck, proxy_healthy: bool) -> String {
    let (namespace, name, count) = (&service.namespace, &service.name, check.local_endpoints);
    let status = match count > 0 && proxy_healthy {
        true => "200 OK",
        false => "503 Service Unavailable",
    };
    // Both names are DNS labels, which need no escaping.
    let body = format!(
        "{{\"service\":{{\"namespace\":\"{namespace}\",\"name\":\"{name}\"}},\
         \"localEndpoints\":{count},\"serviceProxyHealthy\":{proxy_healthy}}}\n"
    );
    format!(
        "HTTP/1.1 {status}\r\nContent-Type: application/json\r\n\
         X-Content-Type-Options: nosniff\r\nX-Load-Balancing-Endpoint-Weight: {count}\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )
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
    responses: Arc<Mutex<BTreeMap<u16, String>>>,
) {
    let accepted = stream::poll_fn(|cx| listener.poll_accept(cx).map(Some));
    let (env, responses) = (&env, &*responses);
    let handle = |accepted: io::Result<(TcpStream, SocketAddr)>| async move {
        match accepted {
            // A slow or disconnected client is not an error of the listener.
            Ok((stream, _)) => {
                let respond = respond(stream, port, responses);
                drop(env.timeout(REQUEST_TIMEOUT, respond).await);
            }
            Err(_) => env.sleep(ACCEPT_ERROR_PAUSE).await,
        }
    };
    accepted.for_each_concurrent(MAX_CONNECTIONS, handle).await;
}

async fn respond(
    mut stream: TcpStream,
    port: u16,
    responses: &Mutex<BTreeMap<u16, String>>,
) -> io::Result<()> {
    let mut request = Vec::with_capacity(1024);
    while !request.windows(3).any(|end| end == b"\n\r\n") && !request.ends_with(b"\n\n") {
        if request.len() >= MAX_REQUEST_BYTES || stream.read_buf(&mut request).await? == 0 {
            return Ok(());
        }
    }
    let mut response = lock(responses).get(&port).cloned().unwrap_or_default();
    if let Some(end) = response.find("\r\n\r\n")
        && request.starts_with(b"HEAD ")
    {
        response.truncate(end + 4);
    }
    stream.write_all(response.as_bytes()).await
}
