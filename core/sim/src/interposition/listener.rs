//! The abstract Unix sockets (unix(7)) through which a guest and its simulation connect.

use super::{
    address::unix_address,
    real,
    sandbox::Entrance,
    socket::{Socket, Sockets},
    tree,
};
use luthier_env::lock;
use std::{
    io::{self, ErrorKind},
    os::{
        fd::{AsRawFd, FromRawFd, OwnedFd},
        unix::net::{UnixListener, UnixStream},
    },
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};

/// A handle that opens connections to the listeners of a running program.
#[derive(Clone, Debug)]
pub struct Dialer {
    sockets: Arc<Sockets>,
    route: Route,
    /// The port and the name of each socket that the program has bound.
    bound: Arc<Mutex<Vec<(u16, String)>>>,
}

#[derive(Clone, Debug)]
enum Route {
    /// The abstract names of a guest, which may be in a sandbox.
    Names(Option<Entrance>),
    /// The real ports of a program in real time.
    Tcp(Entrance),
}

/// The socket at which a guest's connections arrive.
pub(super) struct Listener {
    socket: UnixListener,
    /// It has the same length in every run.
    pub(super) name: String,
}

impl Dialer {
    pub(super) fn new(sockets: Arc<Sockets>, entrance: Option<Entrance>) -> Self {
        Self {
            sockets,
            route: Route::Names(entrance),
            bound: Arc::default(),
        }
    }

    pub(super) fn over_tcp(sockets: Arc<Sockets>, entrance: Entrance) -> Self {
        Self {
            sockets,
            route: Route::Tcp(entrance),
            bound: Arc::default(),
        }
    }

    /// Connects to `port`. The program can accept the connection in its next turn.
    ///
    /// # Errors
    /// Fails with `ConnectionRefused` if the program does not listen there, listens only on its
    /// loopback interface, or has a full backlog.
    pub fn connect(&self, port: u16) -> io::Result<Socket> {
        let entrance = match &self.route {
            Route::Names(entrance) => entrance.as_ref(),
            Route::Tcp(entrance) => return self.sockets.add(entrance.dial(port)?.into()),
        };
        for (_, name) in lock(&self.bound).iter().filter(|(own, _)| *own == port) {
            let socket = new_socket(entrance)?;
            let (address, length) = unix_address(name);
            // SAFETY: The length is that of the address.
            if unsafe { real::connect(socket.as_raw_fd(), (&raw const address).cast(), length) }
                == 0
            {
                self.sockets.note_change();
                return self.sockets.add(socket.into());
            }
        }
        let message = format!("the program accepts no connection from outside at port {port}");
        Err(io::Error::new(ErrorKind::ConnectionRefused, message))
    }

    pub(super) fn add(&self, port: u16, name: String) {
        lock(&self.bound).push((port, name));
    }
}

impl Listener {
    pub(super) fn open(entrance: Option<&Entrance>) -> io::Result<Self> {
        static LISTENERS: AtomicU32 = AtomicU32::new(0);
        let socket = new_socket(entrance)?;
        let fd = socket.as_raw_fd();
        loop {
            let number = LISTENERS.fetch_add(1, Relaxed);
            let name = format!("luthier-{:08x}-{number:08x}", std::process::id());
            let (address, length) = unix_address(&name);
            // SAFETY: The length is that of the address.
            let is_open = unsafe {
                real::bind(fd, (&raw const address).cast(), length) == 0
                    && libc::listen(fd, libc::SOMAXCONN) == 0
            };
            if is_open {
                return Ok(Self {
                    socket: socket.into(),
                    name,
                });
            }
            // A process in another PID namespace may have the same ID.
            if real::errno() != libc::EADDRINUSE {
                return Err(io::Error::last_os_error());
            }
        }
    }

    pub(super) fn into_parts(self) -> (UnixListener, String) {
        (self.socket, self.name)
    }

    /// Returns the new connection of `root` or a descendant, and the ID of that process. Any local
    /// process can reach an abstract socket.
    pub(super) fn accept(&self, root: u32) -> io::Result<(UnixStream, u32)> {
        loop {
            let (stream, _) = self.socket.accept()?;
            let peer = peer_process(&stream);
            if peer == root || tree::contains(root, peer) {
                return Ok((stream, peer));
            }
        }
    }
}

/// Creates a socket in the guest's network namespace.
fn new_socket(entrance: Option<&Entrance>) -> io::Result<OwnedFd> {
    if let Some(entrance) = entrance {
        return entrance.socket(libc::AF_UNIX, libc::SOCK_STREAM);
    }
    let kind = libc::SOCK_STREAM | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
    // SAFETY: Nothing else owns the new descriptor.
    match unsafe { real::socket(libc::AF_UNIX, kind, 0) } {
        -1 => Err(io::Error::last_os_error()),
        fd => Ok(unsafe { OwnedFd::from_raw_fd(fd) }),
    }
}

/// Returns the ID of the process that connected `stream`, or 0.
fn peer_process(stream: &UnixStream) -> u32 {
    // SAFETY: Zeros are valid credentials, and the length is their size.
    unsafe {
        let mut peer: libc::ucred = std::mem::zeroed();
        let mut length = size_of_val(&peer) as libc::socklen_t;
        let fd = stream.as_raw_fd();
        let value = (&raw mut peer).cast();
        libc::getsockopt(
            fd,
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            value,
            &raw mut length,
        );
        peer.pid as u32
    }
}
