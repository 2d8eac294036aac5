//! Threads that wait for descriptors. Packets and probes then wait for no async runtime.
//!
//! A thread inherits the network namespace of the one that starts it.

use nix::sys::{
    epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout},
    eventfd::{EfdFlags, EventFd},
};
use std::{
    io,
    os::fd::AsFd,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

const WAKE_TOKEN: u64 = u64::MAX;
const MAX_EVENTS: usize = 64;

/// The descriptors for which one thread waits. Closing a descriptor removes it.
#[derive(Debug)]
pub(crate) struct Events {
    epoll: Epoll,
    wake: EventFd,
    is_stopped: AtomicBool,
}

impl Events {
    pub(crate) fn new() -> io::Result<Arc<Self>> {
        let events = Self {
            epoll: Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?,
            wake: EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?,
            is_stopped: AtomicBool::new(false),
        };
        events.add(&events.wake, WAKE_TOKEN)?;
        Ok(Arc::new(events))
    }

    pub(crate) fn add(&self, descriptor: impl AsFd, token: u64) -> io::Result<()> {
        let event = EpollEvent::new(EpollFlags::EPOLLIN, token);
        Ok(self.epoll.add(descriptor, event)?)
    }

    /// Ends the current wait, or the next.
    pub(crate) fn wake(&self) {
        // It fails only if the counter is full, and then the wait ends too.
        let _ = self.wake.write(1);
    }

    /// Waits, and returns the tokens of the readable descriptors, or `None` if the thread must end.
    pub(crate) fn wait(&self, timeout: Option<Duration>) -> Option<Vec<u64>> {
        // Rounded up, or the caller would spin through the last millisecond.
        let millis = timeout.map(|timeout| timeout.as_nanos().div_ceil(1_000_000));
        let millis = millis.map(|millis| u16::try_from(millis).unwrap_or(u16::MAX));

        // With valid arguments the only error is an interruption by a signal.
        let mut ready = [EpollEvent::empty(); MAX_EVENTS];
        let count = self.epoll.wait(&mut ready, EpollTimeout::from(millis));
        let mut tokens = Vec::from_iter(ready[..count.unwrap_or(0)].iter().map(EpollEvent::data));
        if tokens.contains(&WAKE_TOKEN) {
            let _ = self.wake.read();
            tokens.retain(|token| *token != WAKE_TOKEN);
        }
        (!self.is_stopped.load(Ordering::SeqCst)).then_some(tokens)
    }
}

/// A thread that is stopped and joined when this is dropped.
#[derive(Debug)]
pub(crate) struct Thread {
    events: Arc<Events>,
    handle: Option<JoinHandle<()>>,
}

impl Thread {
    /// Starts `work`, which must return when [`Events::wait`] returns `None`.
    pub(crate) fn start(
        name: &str,
        events: Arc<Events>,
        work: impl FnOnce(&Events) + Send + 'static,
    ) -> io::Result<Self> {
        let own = events.clone();
        let builder = thread::Builder::new().name(name.into());
        let handle = Some(builder.spawn(move || work(&own))?);
        Ok(Self { events, handle })
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.handle.as_ref().is_none_or(JoinHandle::is_finished)
    }
}

impl Drop for Thread {
    fn drop(&mut self) {
        self.events.is_stopped.store(true, Ordering::SeqCst);
        self.events.wake();
        if let Some(handle) = self.handle.take() {
            // A panic has been reported by its hook.
            let _ = handle.join();
        }
    }
}
