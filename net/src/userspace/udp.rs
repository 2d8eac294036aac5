use super::{
    Balancer,
    budget::{Budget, Slot},
};
use luthier_env::{Env, MonotonicTime, Task, lock};
use std::{
    cmp::Reverse,
    collections::BTreeMap,
    io,
    net::SocketAddr,
    os::fd::AsRawFd,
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
/// The flows that a port may have while other ports use up the budget.
const MIN_FLOWS: usize = 8;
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
    _slot: Slot,
}

impl Drop for Flow {
    fn drop(&mut self) {
        self.replies.abort();
    }
}

type Flows = Arc<Mutex<BTreeMap<SocketAddr, Flow>>>;

pub(super) async fn serve(
    env: Env,
    socket: UdpSocket,
    balancer: Arc<Balancer>,
    budget: Arc<Budget>,
) {
    let socket = Arc::new(socket);
    let flows = Flows::default();
    loop {
        let (datagram, client) = match receive(&socket).await {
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
            None => match open_flow(&env, &socket, client, &balancer, &flows, &budget).await {
                Ok(server) => server,
                Err(e) => {
                    tracing::debug!(%client, "cannot open a flow to an endpoint: {e}");
                    continue;
                }
            },
        };
        let _ = server.send(&datagram).await; // UDP permits loss.
    }
}

async fn open_flow(
    env: &Env,
    socket: &Arc<UdpSocket>,
    client: SocketAddr,
    balancer: &Balancer,
    flows: &Flows,
    budget: &Arc<Budget>,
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
    let is_over_budget =
        all.len() >= MIN_FLOWS && !budget.has_room(client.ip(), server.as_raw_fd());
    if is_over_budget || all.len() >= MAX_FLOWS {
        let used = all
            .iter()
            .map(|(client, flow)| (*client, flow.last.load(Relaxed)));
        if let Some(evicted) = flow_to_evict(&Vec::from_iter(used)) {
            all.remove(&evicted);
        }
    }
    let flow = Flow {
        endpoint,
        server: server.clone(),
        last,
        replies,
        _slot: budget.take(client.ip()),
    };
    all.insert(client, flow);
    Ok(server)
}

/// Returns the idlest flow of the source that has the most. `flows` has the time of each one's last
/// use, and is ordered by client.
fn flow_to_evict(flows: &[(SocketAddr, u64)]) -> Option<SocketAddr> {
    let sources = flows.chunk_by(|a, b| a.0.ip() == b.0.ip());
    let ranked = sources.flat_map(|own| {
        own.iter()
            .map(move |(client, last)| (Reverse(own.len()), *last, *client))
    });
    ranked.min().map(|(.., client)| client)
}

/// Receives a datagram, and allocates its buffer only once it has arrived.
async fn receive(socket: &UdpSocket) -> io::Result<(Vec<u8>, SocketAddr)> {
    socket.peek_from(&mut [0]).await?;
    let mut datagram = Vec::with_capacity(MAX_DATAGRAM_BYTES);
    let (_, sender) = socket.recv_buf_from(&mut datagram).await?;
    Ok((datagram, sender))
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
    loop {
        match env.timeout(IDLE_TIMEOUT, receive(&server)).await {
            Ok(Ok((datagram, _))) => {
                last.store(millis(env.now()), Relaxed);
                let _ = socket.send_to(&datagram, client).await;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_with_most_flows_loses_one_before_an_idler_source() {
        let flow = |host, port, last| (SocketAddr::from(([192, 0, 2, host], port)), last);
        let flows = [flow(1, 1, 0), flow(2, 1, 9), flow(2, 2, 5)];

        assert_eq!(flow_to_evict(&flows), Some(flows[2].0));
        assert_eq!(flow_to_evict(&flows[..2]), Some(flows[0].0));
    }
}
