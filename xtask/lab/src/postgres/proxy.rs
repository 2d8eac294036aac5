//! A TCP proxy that cuts connections at the worst moment.

use std::{
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    thread,
};

/// A proxy in front of a server without TLS. It stops accepting when dropped.
#[derive(Debug)]
pub struct Proxy {
    address: SocketAddr,
    switches: Arc<Switches>,
}

#[derive(Debug, Default)]
struct Switches {
    is_stopped: AtomicBool,
    is_blocked: AtomicBool,
    replies_to_lose: AtomicUsize,
    connections: AtomicUsize,
}

impl Proxy {
    /// Starts a proxy to `server`.
    ///
    /// # Panics
    /// Panics if it cannot listen on loopback.
    pub fn start(server: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port should be free");
        let proxy = Self {
            address: listener.local_addr().expect("the socket is bound"),
            switches: Arc::default(),
        };
        let switches = proxy.switches.clone();
        spawn(move || {
            for client in listener.incoming().flatten() {
                if switches.is_stopped.load(SeqCst) {
                    break;
                }
                switches.connections.fetch_add(1, SeqCst);
                if let Ok(server) = TcpStream::connect(server) {
                    join(client, server, &switches);
                }
            }
        });
        proxy
    }

    /// Returns the address for clients.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the number of connections that were accepted so far.
    pub fn connections(&self) -> usize {
        self.switches.connections.load(SeqCst)
    }

    /// Delivers the next `count` calls of `append`, and closes the client's connection after each.
    pub fn lose_replies(&self, count: usize) {
        self.switches.replies_to_lose.store(count, SeqCst);
    }

    /// Returns how many of those replies have not been lost yet.
    pub fn replies_to_lose(&self) -> usize {
        self.switches.replies_to_lose.load(SeqCst)
    }

    /// Sets whether each connection is closed as soon as its client sends anything.
    pub fn block(&self, is_blocked: bool) {
        self.switches.is_blocked.store(is_blocked, SeqCst);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.switches.is_stopped.store(true, SeqCst);
        let _ = TcpStream::connect(self.address); // wakes the listener
    }
}

fn join(client: TcpStream, server: TcpStream, switches: &Arc<Switches>) {
    let _ = client.set_nodelay(true).and(server.set_nodelay(true));
    let sockets = Arc::new((client, server));
    let replies = sockets.clone();
    spawn(move || {
        let (client, server) = &*replies;
        let _ = std::io::copy(&mut &*server, &mut &*client);
        let _ = client.shutdown(Shutdown::Both);
    });

    let switches = switches.clone();
    spawn(move || {
        let (client, server) = &*sockets;
        forward_requests(client, server, &switches);
        let _ = client.shutdown(Shutdown::Both);
        let _ = server.shutdown(Shutdown::Write);
    });
}

fn forward_requests(mut client: &TcpStream, mut server: &TcpStream, switches: &Switches) {
    const APPEND: &[u8] = b".append($1";
    let mut buffer = vec![0; 64 << 10];
    while let Ok(length @ 1..) = client.read(&mut buffer) {
        if switches.is_blocked.load(SeqCst) {
            return;
        }
        let request = &buffer[..length];
        let is_append = request.windows(APPEND.len()).any(|text| text == APPEND);
        let take_one = |left: usize| left.checked_sub(1);
        let to_lose = &switches.replies_to_lose;
        if is_append && to_lose.fetch_update(SeqCst, SeqCst, take_one).is_ok() {
            let _ = client.shutdown(Shutdown::Both);
        }
        if server.write_all(request).is_err() {
            return;
        }
    }
}

fn spawn(work: impl FnOnce() + Send + 'static) {
    let started = thread::Builder::new().spawn(work);
    started.expect("a thread should start");
}
