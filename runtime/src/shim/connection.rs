//! A buffered, non-blocking connection from the agent to the shim.

use super::wire::{FrameKind, Reply, decode, encode, encode_message};
use crate::os;
use nix::{
    poll::PollFlags,
    sys::socket::{getsockopt, setsockopt, sockopt},
};
use std::{
    io::{self, ErrorKind, Read},
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::net::UnixStream,
    },
    time::{Duration, Instant},
};

/// The number of unsent bytes at which an attached client pauses its container's output.
const BACKLOG_BYTES: usize = 64 << 10;

/// The time after which a backlogged client that reads nothing is disconnected, so that one that
/// has vanished cannot block its container.
const MAX_STALL: Duration = Duration::from_secs(60);

/// The maximum number of unsent bytes: the backlog, and the pipes of a container that has exited.
const MAX_OUTBOX_BYTES: usize = 4 << 20;

/// A non-blocking connection from the agent.
#[derive(Debug)]
pub(super) struct Connection {
    stream: UnixStream,
    pub(super) role: Role,
    inbox: Vec<u8>,
    outbox: Vec<u8>,
    /// Whether to close the connection once the outbox is empty.
    close_when_flushed: bool,
    broken: bool,
    /// The time since which a backlogged client has read nothing.
    stalled_since: Option<Instant>,
}

/// The purpose of a connection, set by its request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// Carries single requests and their replies.
    Requests,
    /// Receives the statuses whenever their generation exceeds this one.
    Watch(u64),
    /// Owns the exec process with this PID.
    Exec(i32),
    /// Carries a container's input and output.
    Attached { id: String, stdin: bool },
    /// Waits for the shim to shut down.
    Shutdown,
}

impl Connection {
    pub(super) fn new(stream: UnixStream) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        Ok(Self {
            stream,
            role: Role::Requests,
            inbox: Vec::new(),
            outbox: Vec::new(),
            close_when_flushed: false,
            broken: false,
            stalled_since: None,
        })
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }

    /// Returns the events to poll for.
    pub(super) fn interest(&self, reading: bool) -> PollFlags {
        let mut flags = PollFlags::empty();
        flags.set(PollFlags::POLLIN, reading && !self.close_when_flushed);
        flags.set(PollFlags::POLLOUT, !self.outbox.is_empty());
        flags
    }

    /// Buffers the available input. Call [`next`](Self::next) to get the frames.
    pub(super) fn fill(&mut self) {
        let mut buffer = [0; 16 << 10];
        match self.stream.read(&mut buffer) {
            Ok(0) => self.broken = true,
            Ok(n) => self.inbox.extend_from_slice(&buffer[..n]),
            Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Err(_) => self.broken = true,
        }
    }

    pub(super) fn next(&mut self) -> Option<(FrameKind, Vec<u8>)> {
        decode(&mut self.inbox).unwrap_or_else(|_| {
            self.broken = true;
            None
        })
    }

    pub(super) fn reply(&mut self, reply: &Reply) {
        encode_message(reply, &mut self.outbox);
        self.flush();
    }

    /// Sends the first reply to a request, with descriptors attached.
    pub(super) fn reply_with(&mut self, reply: &Reply, fds: &[OwnedFd]) {
        let mut bytes = Vec::new();
        encode_message(reply, &mut bytes);
        match os::send(&self.stream, &bytes, fds) {
            Ok(n) => self.outbox.extend_from_slice(&bytes[n..]),
            Err(_) => self.broken = true,
        }
    }

    pub(super) fn data(&mut self, kind: FrameKind, payload: &[u8]) {
        if self.outbox.len() > MAX_OUTBOX_BYTES {
            self.broken = true;
            return;
        }
        encode(kind, payload, &mut self.outbox);
        self.flush();
    }

    /// Returns the container whose output must wait for this client.
    pub(super) fn backlogged_container(&self) -> Option<&str> {
        match &self.role {
            Role::Attached { id, .. } if self.outbox.len() >= BACKLOG_BYTES => Some(id.as_str()),
            _ => None,
        }
    }

    /// Disconnects a client that has stalled for [`MAX_STALL`]. Returns the time that a backlogged
    /// one has left.
    pub(super) fn enforce_stall_limit(&mut self, now: Instant) -> Option<Duration> {
        self.backlogged_container()?;
        let deadline = *self.stalled_since.get_or_insert(now) + MAX_STALL;
        self.broken |= deadline <= now;
        Some(deadline.saturating_duration_since(now))
    }

    /// Closes the connection once all buffered output is sent.
    pub(super) fn finish(&mut self) {
        self.close_when_flushed = true;
        if self.outbox.is_empty() {
            return;
        }

        // The shim may exit before a slow client has read the rest. The kernel keeps it for longer.
        let size = getsockopt(&self.stream, sockopt::SndBuf).unwrap_or(0) + self.outbox.len();
        if setsockopt(&self.stream, sockopt::SndBufForce, &size).is_err() {
            let _ = setsockopt(&self.stream, sockopt::SndBuf, &size);
        }
        self.flush();
    }

    pub(super) fn flush(&mut self) {
        while !self.outbox.is_empty() && !self.broken {
            match os::send(&self.stream, &self.outbox, &[]) {
                Ok(n) => {
                    self.outbox.drain(..n);
                    self.stalled_since = None;
                }
                Err(e) if e.kind() == ErrorKind::WouldBlock => return,
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                // The input of a client that has left is still read to its end.
                Err(e) if e.kind() == ErrorKind::BrokenPipe => self.outbox.clear(),
                Err(_) => self.broken = true,
            }
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.outbox.is_empty()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.broken || self.close_when_flushed && self.outbox.is_empty()
    }

    /// Sends the remaining output, blocking for up to a second per write.
    pub(super) fn drain(mut self) {
        let _ = self.stream.set_nonblocking(false);
        let limit = Some(Duration::from_secs(1));
        let _ = self.stream.set_write_timeout(limit);
        self.flush();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shim::supervisor::clocks;

    #[test]
    fn backlog_of_a_finished_connection_outlives_the_shim() {
        let (ours, mut client) = UnixStream::pair().unwrap();
        let mut connection = Connection::new(ours).unwrap();
        let mut sent = 0;
        while connection.outbox.len() < BACKLOG_BYTES {
            connection.data(FrameKind::Stdout, &[0; 16 << 10]);
            sent += 5 + (16 << 10);
        }
        connection.finish();
        drop(connection);
        assert_eq!(client.read_to_end(&mut Vec::new()).unwrap(), sent);
    }

    #[test]
    fn input_of_a_client_that_has_left_is_read_after_a_failed_write() {
        let (ours, mut client) = UnixStream::pair().unwrap();
        let mut connection = Connection::new(ours).unwrap();
        let mut frame = Vec::new();
        encode(FrameKind::Input, b"last", &mut frame);
        io::Write::write_all(&mut client, &frame).unwrap();
        drop(client);

        connection.data(FrameKind::Stdout, b"echo");
        connection.fill();
        assert!(!connection.is_closed());
        assert_eq!(connection.next(), Some((FrameKind::Input, b"last".into())));
        connection.fill();
        assert!(connection.is_closed());
    }

    #[test]
    fn attached_client_is_disconnected_only_after_a_stall_without_progress() {
        let (ours, mut client) = UnixStream::pair().unwrap();
        client.set_nonblocking(true).unwrap();
        let mut connection = Connection::new(ours).unwrap();
        let (id, stdin) = ("c".to_owned(), false);
        connection.role = Role::Attached { id, stdin };
        let fill = |connection: &mut Connection| {
            while connection.backlogged_container().is_none() {
                connection.data(FrameKind::Stdout, &[0; 4096]);
            }
        };
        let start = clocks().0;
        assert_eq!(connection.enforce_stall_limit(start), None);
        fill(&mut connection);
        assert_eq!(connection.enforce_stall_limit(start), Some(MAX_STALL));

        let drained = client.read_to_end(&mut Vec::new());
        assert_eq!(drained.unwrap_err().kind(), ErrorKind::WouldBlock);
        connection.flush();
        fill(&mut connection);
        let left = connection.enforce_stall_limit(start + MAX_STALL);
        assert_eq!((left, connection.is_closed()), (Some(MAX_STALL), false));
        connection.enforce_stall_limit(start + 2 * MAX_STALL);
        assert!(connection.is_closed());
    }
}
