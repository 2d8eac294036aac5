use super::Target;
use luthier_env::{Env, Mono, Task};
use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::net::UdpSocket;

/// After so long without a word from either side an exchange is over.
const SILENCE: Duration = Duration::from_secs(120);
const MOST: usize = 4096;
/// No datagram is longer.
const LONGEST: usize = 65_535;

pub(super) fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind(address)?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

/// One client and the endpoint that answers it. Dropped, it is over.
struct Exchange {
    endpoint: SocketAddr,
    server: Arc<UdpSocket>,
    last: Arc<AtomicU64>,
    replies: Task<()>,
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.replies.abort();
    }
}

type Exchanges = Arc<Mutex<BTreeMap<SocketAddr, Exchange>>>;

pub(super) async fn serve(env: Env, socket: UdpSocket, target: Arc<Target>) {
    let socket = Arc::new(socket);
    let exchanges = Exchanges::default();
    let mut datagram = vec![0; LONGEST];
    loop {
        let (len, client) = match socket.recv_from(&mut datagram).await {
            Ok(got) => got,
            Err(e) => {
                // A client that left: told here by the kernel, and nobody else's trouble
                tracing::trace!("nothing received: {e}");
                env.sleep(Duration::from_millis(1)).await;
                continue;
            }
        };
        let known = {
            let mut all = exchanges.lock().unwrap_or_else(PoisonError::into_inner);
            if all
                .get(&client)
                .is_some_and(|x| !target.keeps(client.ip(), x.endpoint))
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
            None => match begin(&env, &socket, client, &target, &exchanges).await {
                Ok(server) => server,
                Err(e) => {
                    tracing::debug!(%client, "no endpoint: {e}");
                    continue;
                }
            },
        };
        let _ = server.send(&datagram[..len]).await; // lost, as datagrams may be
    }
}

async fn begin(
    env: &Env,
    socket: &Arc<UdpSocket>,
    client: SocketAddr,
    target: &Target,
    exchanges: &Exchanges,
) -> io::Result<Arc<UdpSocket>> {
    let now = env.now();
    let first = target.choose(client.ip(), now).first().copied();
    let endpoint = first.ok_or(io::ErrorKind::NotFound)?;
    let any = match endpoint {
        SocketAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        SocketAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    };
    let server = Arc::new(UdpSocket::bind((any, 0)).await?);
    server.connect(endpoint).await?;
    target.chosen(client.ip(), endpoint, now);
    let last = Arc::new(AtomicU64::new(millis(now)));
    let replies = env.spawn(
        format!("datagrams for {client}"),
        reply(
            env.clone(),
            server.clone(),
            socket.clone(),
            client,
            last.clone(),
            exchanges.clone(),
        ),
    );
    let mut all = exchanges.lock().unwrap_or_else(PoisonError::into_inner);
    if all.len() >= MOST {
        let silent = all.iter().min_by_key(|(_, x)| x.last.load(Relaxed));
        if let Some(longest) = silent.map(|(client, _)| *client) {
            all.remove(&longest);
        }
    }
    let exchange = Exchange {
        endpoint,
        server: server.clone(),
        last,
        replies,
    };
    all.insert(client, exchange);
    Ok(server)
}

/// Carries answers back until both sides are silent, then forgets the exchange.
async fn reply(
    env: Env,
    server: Arc<UdpSocket>,
    socket: Arc<UdpSocket>,
    client: SocketAddr,
    last: Arc<AtomicU64>,
    exchanges: Exchanges,
) {
    let mut datagram = vec![0; LONGEST];
    loop {
        match env.timeout(SILENCE, server.recv(&mut datagram)).await {
            Ok(Ok(len)) => {
                last.store(millis(env.now()), Relaxed);
                let _ = socket.send_to(&datagram[..len], client).await;
            }
            Ok(Err(e)) => {
                tracing::debug!(%client, "the endpoint is gone: {e}");
                break;
            }
            Err(_) if millis(env.now()) - last.load(Relaxed) < SILENCE.as_millis() as u64 => {}
            Err(_) => break,
        }
    }
    let mut all = exchanges.lock().unwrap_or_else(PoisonError::into_inner);
    if all
        .get(&client)
        .is_some_and(|x| Arc::ptr_eq(&x.server, &server))
    {
        all.remove(&client);
    }
}

fn millis(at: Mono) -> u64 {
    at.0.as_millis() as u64
}
