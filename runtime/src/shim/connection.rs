//! A buffered, non-blocking connection from the agent to the shim.

use super::wire::{FrameKind, Reply, decode, encode, encode_message};
use crate::os;
use nix::poll::PollFlags;
use std::{
    io::{self, ErrorKind, Read},
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::net::UnixStream,
    },
};

/// The maximum number of unsent bytes. A client that falls further behind is disconnected.
const MAX_OUTBOX_BYTES: usize = 1 << 20;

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

    /// Closes the connection once all buffered output is sent.
    pub(super) fn finish(&mut self) {
        self.close_when_flushed = true;
    }

    pub(super) fn flush(&mut self) {
        while !self.outbox.is_empty() && !self.broken {
            match os::send(&self.stream, &self.outbox, &[]) {
                Ok(n) => drop(self.outbox.drain(..n)),
                Err(e) if e.kind() == ErrorKind::WouldBlock => return,
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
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
        let limit = Some(std::time::Duration::from_secs(1));
        let _ = self.stream.set_write_timeout(limit);
        self.flush();
    }
}
