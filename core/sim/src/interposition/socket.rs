//! The simulation's ends of a guest's connections.
//!
//! They need no I/O driver: a socket changes only during the guest's turn, so its task is woken
//! after that turn, and the clock never has to wait for the kernel.

use super::real;
use futures::task::AtomicWaker;
use libc::{c_short, pollfd};
use std::{
    collections::BTreeMap,
    io::{self, Read, Write},
    net::Shutdown,
    os::{fd::AsRawFd, unix::net::UnixStream},
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    task::{Context, Poll, Waker},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A connection with a program.
#[derive(Debug)]
pub struct Socket {
    /// In real time it is a TCP socket, which takes the same calls.
    stream: UnixStream,
    /// Unlike the descriptor, it is the same in every run.
    number: u64,
    sockets: Arc<Sockets>,
}

/// The state that all sockets of one guest share.
#[derive(Debug, Default)]
pub(super) struct Sockets {
    /// The descriptor and the waiting task, by a socket's number and the awaited event.
    waiting: Mutex<BTreeMap<(u64, c_short), (i32, Waker)>>,
    added: AtomicU64,
    has_changed: AtomicBool,
    has_ended: AtomicBool,
    driver: AtomicWaker,
}

impl Sockets {
    pub(super) fn add(self: &Arc<Self>, stream: UnixStream) -> io::Result<Socket> {
        stream.set_nonblocking(true)?;
        Ok(Socket {
            stream,
            number: self.added.fetch_add(1, SeqCst),
            sockets: self.clone(),
        })
    }

    /// Returns whether a socket was used since the last call, so that the guest needs a turn.
    pub(super) fn take_change(&self, cx: &Context<'_>) -> bool {
        self.driver.register(cx.waker());
        self.has_changed.swap(false, SeqCst)
    }

    /// Returns the events for which tasks wait.
    pub(super) fn awaited(&self) -> Vec<pollfd> {
        let waiting = self.waiting();
        waiting
            .iter()
            .map(|(&(_, events), &(fd, _))| real::file(fd, events))
            .collect()
    }

    /// Wakes the tasks whose sockets the guest has made ready.
    pub(super) fn wake_ready(&self) {
        let mut waiting = self.waiting();
        let files = waiting
            .iter()
            .map(|(&(_, events), &(fd, _))| real::file(fd, events));
        let mut files: Vec<_> = files.collect();
        real::is_any_ready(&mut files);

        let mut files = files.into_iter();
        let ready = waiting.extract_if(.., |_, _| files.next().is_some_and(|f| f.revents != 0));
        let ready: Vec<_> = ready.collect();
        drop(waiting);
        ready.into_iter().for_each(|(_, (_, task))| task.wake());
    }

    /// Ends the connections of a program that is gone, and wakes their tasks. A subprocess that is
    /// being killed may still hold the other ends.
    pub(super) fn end_all(&self) {
        let mut waiting = self.waiting();
        self.has_ended.store(true, SeqCst);
        let tasks = std::mem::take(&mut *waiting);
        drop(waiting);
        tasks.into_values().for_each(|(_, task)| task.wake());
    }

    pub(super) fn note_change(&self) {
        self.has_changed.store(true, SeqCst);
        self.driver.wake();
    }

    fn waiting(&self) -> MutexGuard<'_, BTreeMap<(u64, c_short), (i32, Waker)>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Socket {
    fn transfer(
        &self,
        cx: &Context<'_>,
        event: c_short,
        call: impl FnOnce(&UnixStream) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        // Held throughout, since in real time the guest's turn may end on another thread.
        let mut waiting = self.sockets.waiting();
        match call(&self.stream) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                if self.sockets.has_ended.load(SeqCst) {
                    return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
                }
                let task = (self.stream.as_raw_fd(), cx.waker().clone());
                waiting.insert((self.number, event), task);
                Poll::Pending
            }
            result => {
                // A read too, which makes room for a guest that waits to write.
                self.sockets.note_change();
                Poll::Ready(result)
            }
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = |mut stream: &UnixStream| stream.read(buffer.initialize_unfilled());
        let count = self.transfer(cx, libc::POLLIN, read);
        count.map_ok(|count| buffer.advance(count))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.transfer(cx, libc::POLLOUT, |mut stream| stream.write(bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = self.stream.shutdown(Shutdown::Write);
        self.sockets.note_change();
        Poll::Ready(result)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        // Closing is not enough while another test forks, and so holds a copy of the descriptor.
        let _ = self.stream.shutdown(Shutdown::Both);
        for event in [libc::POLLIN, libc::POLLOUT] {
            self.sockets.waiting().remove(&(self.number, event));
        }
        self.sockets.note_change();
    }
}
