use super::Balancer;
use luthier_env::{Env, MonotonicTime, Task, lock};
use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::net::UdpSocket;

/// A flow ends after this long without a datagram in either direction.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of flows per port.
const MAX_FLOWS: usize = 4096;
/// Maximum size of a UDP datagram.
const MAX_DATAGRAM_BYTES: usize = 65_535;

pub(super) fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind(address)?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

/// The UDP flow between a client and its endpoint. Dropping it stops the replies.
struct Flow {
    endpoint: SocketAddr,
    server: Arc<UdpSocket>,
    last: Arc<AtomicU64>,
    replies: Task<()>,
}

impl Drop for Flow {
    fn drop(&mut self) {
        self.replies.abort();
    }
}

type Flows = Arc<Mutex<BTreeMap<SocketAddr, Flow>>>;

pub(super) async fn serve(env: Env, socket: UdpSocket, balancer: Arc<Balancer>) {
    let socket = Arc::new(socket);
    let flows = Flows::default();
    let mut datagram = vec![0; MAX_DATAGRAM_BYTES];
    loop {
        let (len, client) = match socket.recv_from(&mut datagram).await {
            Ok(got) => got,
            Err(e) => {
                // The kernel reports an unreachable client here. Other flows are unaffected.
                tracing::trace!("cannot receive a datagram: {e}");
                env.sleep(Duration::from_millis(1)).await;
                continue;
            }
        };
        let known = {
            let mut all = lock(&flows);
            if all
                .get(&client)
                .is_some_and(|x| !balancer.keeps(client.ip(), x.endpoint))
            {
                all.remove(&client);
            }
            all.get(&client).map(|x| (x.server.clone(), x.last.clone()))
        };
        let server = match known {
            Some((server, last)) => {
                last.store(millis(env.now()), Relaxed);
                server
            }
            None => match open_flow(&env, &socket, client, &balancer, &flows).await {
                Ok(server) => server,
                Err(e) => {
                    tracing::debug!(%client, "cannot open a flow to an endpoint: {e}");
                    continue;
                }
            },
        };
        let _ = server.send(&datagram[..len]).await; // UDP permits loss.
    }
}

async fn open_flow(
    env: &Env,
    socket: &Arc<UdpSocket>,
    client: SocketAddr,
    balancer: &Balancer,
    flows: &Flows,
) -> io::Result<Arc<UdpSocket>> {
    let now = env.now();
    let first = balancer.choose(client.ip(), now).first().copied();
    let endpoint = first.ok_or(io::ErrorKind::NotFound)?;
    let server = balancer.sockets.udp(client.ip(), endpoint).await?;
    server.set_nonblocking(true)?;
    let server = Arc::new(UdpSocket::from_std(server)?);
    server.connect(endpoint).await?;
    balancer.record_affinity(client.ip(), endpoint, now);
    let last = Arc::new(AtomicU64::new(millis(now)));
    let replies = env.spawn(
        format!("datagrams for {client}"),
        reply(
            env.clone(),
            server.clone(),
            socket.clone(),
            client,
            last.clone(),
            flows.clone(),
        ),
    );
    let mut all = lock(flows);
    if all.len() >= MAX_FLOWS {
        let idlest = all.iter().min_by_key(|(_, x)| x.last.load(Relaxed));
        if let Some(longest) = idlest.map(|(client, _)| *client) {
            all.remove(&longest);
        }
    }
    let flow = Flow {
        endpoint,
        server: server.clone(),
        last,
        replies,
    };
    all.insert(client, flow);
    Ok(server)
}

/// Forwards replies to the client until the flow is idle or fails, and then removes the flow.
async fn reply(
    env: Env,
    server: Arc<UdpSocket>,
    socket: Arc<UdpSocket>,
    client: SocketAddr,
    last: Arc<AtomicU64>,
    flows: Flows,
) {
    let mut datagram = vec![0; MAX_DATAGRAM_BYTES];
    loop {
        match env.timeout(IDLE_TIMEOUT, server.recv(&mut datagram)).await {
            Ok(Ok(len)) => {
                last.store(millis(env.now()), Relaxed);
                let _ = socket.send_to(&datagram[..len], client).await;
            }
            Ok(Err(e)) => {
                tracing::debug!(%client, "cannot receive from the endpoint: {e}");
                break;
            }
            Err(_) if millis(env.now()) - last.load(Relaxed) < IDLE_TIMEOUT.as_millis() as u64 => {}
            Err(_) => break,
        }
    }
    let mut all = lock(&flows);
    if all
        .get(&client)
        .is_some_and(|x| Arc::ptr_eq(&x.server, &server))
    {
        all.remove(&client);
    }
}

fn millis(at: MonotonicTime) -> u64 {
    at.0.as_millis() as u64
}
