//! The TCP connections of code without hooks, such as a subprocess that is written in Go.
//!
//! The kernel reports its socket calls (seccomp_unotify(2)). It gets one end of a pair of Unix
//! sockets in place of a TCP socket, and the simulation takes the other end when it connects. Where
//! the system lacks this facility, as before Linux 5.9, such code gets no network socket at all.

mod files;
mod filter;
mod inbound;
mod redirect;

pub(super) use filter::Filter;
pub(super) use redirect::Redirector;

use super::{
    address::{decode, encode, ephemeral_port},
    descriptors,
    mounts::Mounts,
    real,
};
use inbound::Inbound;
use libc::{
    c_int, c_long, pollfd, seccomp_notif, seccomp_notif_addfd, seccomp_notif_resp, socklen_t,
};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    mem::zeroed,
    net::{Ipv4Addr, SocketAddr},
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::{
            fs::{FileExt, MetadataExt},
            net::UnixStream,
            process::CommandExt,
        },
    },
    process::Command,
    sync::LazyLock,
};

/// The first version of Linux that can add a descriptor to a process.
const MIN_KERNEL: [u32; 2] = [5, 9];
const MAX_ADDRESS_BYTES: usize = size_of::<libc::sockaddr_in6>();
/// The requests of linux/seccomp.h.
const RECV: libc::Ioctl = libc::_IOWR::<seccomp_notif>(b'!' as u32, 0);
const SEND: libc::Ioctl = libc::_IOWR::<seccomp_notif_resp>(b'!' as u32, 1);
const ID_VALID: libc::Ioctl = libc::_IOW::<u64>(b'!' as u32, 2);
const ADDFD: libc::Ioctl = libc::_IOW::<seccomp_notif_addfd>(b'!' as u32, 3);

/// A function that takes a connection to an address, or returns false to refuse it.
pub(super) type Connector<'a> = dyn FnMut(SocketAddr, UnixStream) -> io::Result<bool> + 'a;

/// The receiver of the socket calls of one tree of processes.
pub(super) struct Notifier {
    listener: Option<OwnedFd>,
    /// Whether the processes may connect to Unix sockets.
    allows_unix: bool,
    /// By the inode of the process's end.
    sockets: BTreeMap<u64, StandIn>,
    opened: u32,
    inbound: Inbound,
    mounts: Mounts,
    /// The number of inotify(7) watches on files of `mounts`.
    watches: c_int,
}

/// A [`Notifier`] whose command has not been spawned yet.
pub(super) struct PendingNotifier {
    socket: UnixStream,
    allows_unix: bool,
    mounts: Mounts,
}

struct StandIn {
    own_end: UnixStream,
    local: SocketAddr,
    peer: Option<SocketAddr>,
}

enum Answer {
    Return(c_int),
    Fail(c_int),
    /// The kernel makes the call.
    Continue,
}

impl PendingNotifier {
    pub(super) fn after_spawn(self) -> Notifier {
        Notifier {
            listener: descriptors::receive(&self.socket),
            allows_unix: self.allows_unix,
            sockets: BTreeMap::new(),
            opened: 0,
            inbound: Inbound::default(),
            mounts: self.mounts,
            watches: 0,
        }
    }
}

impl Notifier {
    /// Confines `command`. No later `pre_exec` function may use a network socket.
    ///
    /// With `pod`, its processes can also listen, and see the read-only ones of those mounts.
    pub(super) fn install(
        command: &mut Command,
        allows_unix: bool,
        pod: Option<Mounts>,
    ) -> io::Result<PendingNotifier> {
        static IS_KERNEL_RECENT: LazyLock<bool> = LazyLock::new(is_kernel_recent);
        let mut further_calls = vec![];
        if let Some(mounts) = &pod {
            further_calls.extend(inbound::CALLS);
            if mounts.iter().next().is_some() {
                further_calls.extend(files::calls());
            }
        }
        let filter = IS_KERNEL_RECENT.then(|| Filter::reporting(&further_calls));
        Ok(PendingNotifier {
            mounts: pod.unwrap_or_default(),
            ..Self::install_filter(command, filter, allows_unix)?
        })
    }

    fn install_filter(
        command: &mut Command,
        reporting: Option<Filter>,
        allows_unix: bool,
    ) -> io::Result<PendingNotifier> {
        let (own_end, childs_end) = UnixStream::pair()?;
        let forbidding = if allows_unix {
            Filter::forbidding()
        } else {
            Filter::isolating()
        };

        let confine = move || {
            let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
            match reporting.as_ref().map(|filter| filter.install(flags)) {
                Some(Ok(listener)) => descriptors::send(&childs_end, listener),
                // A process has at most one listener, which its container may have taken.
                _ => forbidding.install(0).map(drop),
            }
        };
        // SAFETY: It makes only system calls.
        unsafe { command.pre_exec(confine) };
        Ok(PendingNotifier {
            socket: own_end,
            allows_unix,
            mounts: Mounts::default(),
        })
    }

    /// Returns the event after which [`serve`](Self::serve) has work.
    pub(super) fn event(&self) -> pollfd {
        real::file(
            self.listener.as_ref().map_or(-1, AsRawFd::as_raw_fd),
            libc::POLLIN,
        )
    }

    /// Answers one call, and returns whether one was waiting.
    pub(super) fn serve(&mut self, connector: &mut Connector<'_>) -> bool {
        let Some(call) = self.receive() else {
            return false;
        };
        let answer = self.answer(&call, connector);
        self.respond(&call, answer);
        true
    }

    pub(super) fn has_connections(&mut self) -> bool {
        self.forget_closed();
        self.sockets.values().any(|socket| socket.peer.is_some())
    }

    /// Returns the port and the name of each listener that has opened since the last call.
    pub(super) fn take_listeners(&mut self) -> Vec<(u16, String)> {
        std::mem::take(&mut self.inbound.announced)
    }

    fn respond(&self, call: &seccomp_notif, answer: io::Result<Answer>) {
        let mut response = seccomp_notif_resp {
            id: call.id,
            val: 0,
            error: 0,
            flags: 0,
        };
        match answer {
            Ok(Answer::Return(value)) => response.val = value.into(),
            Ok(Answer::Fail(error)) => response.error = -error,
            Ok(Answer::Continue) => {
                response.flags = libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32;
            }
            Err(error) => response.error = -error.raw_os_error().unwrap_or(libc::EFAULT),
        }
        // This fails if a signal has interrupted the call, which the process then repeats.
        let _ = self.control(SEND, &mut response);
    }

    fn receive(&mut self) -> Option<seccomp_notif> {
        let mut event = [self.event()];
        real::is_any_ready(&mut event);
        if event[0].revents & libc::POLLHUP != 0 {
            self.listener = None;
        }
        if event[0].revents & libc::POLLIN == 0 {
            return None;
        }
        // SAFETY: Zeros are a valid notification, and the kernel requires them.
        let mut call: seccomp_notif = unsafe { zeroed() };
        self.control(RECV, &mut call).ok()?;
        Some(call)
    }

    fn answer(
        &mut self,
        call: &seccomp_notif,
        connector: &mut Connector<'_>,
    ) -> io::Result<Answer> {
        let number = c_long::from(call.data.nr);
        if number == libc::SYS_socket {
            return self.open(call);
        }
        if files::calls().any(|it| it == number) {
            return self.answer_for_path(call);
        }

        let file = fs::metadata(format!(
            "/proc/{}/fd/{}",
            call.pid, call.data.args[0] as c_int
        ));
        let inode = file.ok().map(|file| file.ino());
        if let Some(inode) = inode.filter(|inode| self.inbound.has(*inode)) {
            return self.answer_inbound(call, inode);
        }
        let Some(inode) = inode.filter(|inode| self.sockets.contains_key(inode)) else {
            let is_forbidden = number == libc::SYS_connect && !self.allows_unix;
            return Ok(if is_forbidden {
                Answer::Fail(libc::EACCES)
            } else {
                Answer::Continue
            });
        };
        match number {
            libc::SYS_bind => return self.bind(call, inode),
            libc::SYS_listen => return self.listen(call, inode),
            libc::SYS_accept | libc::SYS_accept4 => return Ok(Answer::Fail(libc::EINVAL)),
            _ => {}
        }

        let memory = self.memory(call)?;
        let socket = self
            .sockets
            .get_mut(&inode)
            .ok_or(io::ErrorKind::NotFound)?;
        let [_, address, length, ..] = call.data.args;
        let reported = match number {
            libc::SYS_connect => {
                return socket.connect(read_address(&memory, address, length)?, connector);
            }
            libc::SYS_getsockname => Some(socket.local),
            _ => socket.peer,
        };
        match reported {
            Some(reported) => write_address(&memory, reported, address, length),
            None => Ok(Answer::Fail(libc::ENOTCONN)),
        }
    }

    fn open(&mut self, call: &seccomp_notif) -> io::Result<Answer> {
        let [family, kind, ..] = call.data.args.map(|argument| argument as c_int);
        let is_stream = kind & !(libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK) == libc::SOCK_STREAM;
        if !is_stream || !matches!(family, libc::AF_INET | libc::AF_INET6) {
            return Ok(Answer::Fail(libc::EACCES));
        }

        self.forget_closed();
        let (own_end, other_end) = UnixStream::pair()?;
        other_end.set_nonblocking(kind & libc::SOCK_NONBLOCK != 0)?;
        let other_end = File::from(OwnedFd::from(other_end));
        let fd = self.add_descriptor(call, &other_end, None, kind)?;

        self.opened += 1;
        let socket = StandIn {
            own_end,
            local: (Ipv4Addr::LOCALHOST, ephemeral_port(self.opened)).into(),
            peer: None,
        };
        self.sockets.insert(other_end.metadata()?.ino(), socket);
        Ok(Answer::Return(fd))
    }

    fn memory(&self, call: &seccomp_notif) -> io::Result<File> {
        let memory = File::options()
            .read(true)
            .write(true)
            .open(format!("/proc/{}/mem", call.pid))?;
        // The thread still waits, so the file is not that of a later one with its ID.
        self.control(ID_VALID, &mut { call.id })?;
        Ok(memory)
    }

    /// Gives the caller a copy of `file`, as a new descriptor or in place of one. Of `flags`, only
    /// `O_CLOEXEC` counts, which equals `SOCK_CLOEXEC`.
    fn add_descriptor(
        &self,
        call: &seccomp_notif,
        file: &File,
        replaced: Option<c_int>,
        flags: c_int,
    ) -> io::Result<c_int> {
        let mut addition = seccomp_notif_addfd {
            id: call.id,
            flags: replaced.map_or(0, |_| libc::SECCOMP_ADDFD_FLAG_SETFD as u32),
            srcfd: file.as_raw_fd() as u32,
            newfd: replaced.unwrap_or(0) as u32,
            newfd_flags: (flags & libc::O_CLOEXEC) as u32,
        };
        self.control(ADDFD, &mut addition)
    }

    fn forget_closed(&mut self) {
        // Without events, poll(2) reports only a hangup.
        self.sockets.retain(|_, socket| {
            !real::is_any_ready(&mut [real::file(socket.own_end.as_raw_fd(), 0)])
        });
    }

    fn control<T>(&self, request: libc::Ioctl, argument: &mut T) -> io::Result<c_int> {
        loop {
            // SAFETY: Each caller passes the type that its request takes.
            match unsafe { libc::ioctl(self.event().fd, request, &raw mut *argument) } {
                -1 if real::errno() == libc::EINTR => {}
                -1 => return Err(io::Error::last_os_error()),
                result => return Ok(result),
            }
        }
    }
}

impl StandIn {
    fn connect(
        &mut self,
        peer: Option<SocketAddr>,
        connector: &mut Connector<'_>,
    ) -> io::Result<Answer> {
        let Some(peer) = peer else {
            return Ok(Answer::Fail(libc::EAFNOSUPPORT));
        };
        if self.peer.is_none() {
            let canonical = SocketAddr::new(peer.ip().to_canonical(), peer.port());
            if !connector(canonical, self.own_end.try_clone()?)? {
                return Ok(Answer::Fail(libc::ECONNREFUSED));
            }
            self.peer = Some(peer);
        }
        Ok(Answer::Return(0))
    }
}

fn read_address(memory: &File, at: u64, length: u64) -> io::Result<Option<SocketAddr>> {
    let mut bytes = vec![0; MAX_ADDRESS_BYTES.min(length as socklen_t as usize)];
    memory.read_exact_at(&mut bytes, at)?;
    // SAFETY: The pointer and the length are those of one vector.
    Ok(unsafe { decode(bytes.as_ptr().cast(), bytes.len() as socklen_t) })
}

/// Writes an address as getsockname(2) does.
fn write_address(
    memory: &File,
    address: SocketAddr,
    at: u64,
    length_at: u64,
) -> io::Result<Answer> {
    let mut room = [0; size_of::<socklen_t>()];
    memory.read_exact_at(&mut room, length_at)?;

    let mut bytes = [0; MAX_ADDRESS_BYTES];
    let mut length = MAX_ADDRESS_BYTES as socklen_t;
    // SAFETY: The length is that of the array.
    unsafe { encode(address, bytes.as_mut_ptr().cast(), &raw mut length) };
    memory.write_all_at(
        &bytes[..length.min(socklen_t::from_ne_bytes(room)) as usize],
        at,
    )?;
    memory.write_all_at(&length.to_ne_bytes(), length_at)?;
    Ok(Answer::Return(0))
}

fn is_kernel_recent() -> bool {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let numbers = release
        .split(['.', '-'])
        .map_while(|number| number.parse::<u32>().ok());
    numbers.ge(MIN_KERNEL)
}
