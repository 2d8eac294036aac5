//! The resources of the operating system that a simulation has no stand-in for.

use crate::clock::{Clock, WallTime};
use std::{
    io,
    net::{SocketAddr, TcpListener},
};

/// The operating system under a real `Env`.
#[derive(Copy, Clone, Debug)]
pub struct Os<'a> {
    pub(crate) clock: &'a dyn Clock,
}

impl Os<'_> {
    /// Returns the number of cores that this process may use.
    pub fn cores(self) -> usize {
        std::thread::available_parallelism().map_or(1, usize::from)
    }

    /// Returns the time of the environment's clock, which may not have been set yet.
    pub fn wall(self) -> WallTime {
        self.clock.wall()
    }

    /// Opens a non-blocking TCP listener.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub fn listen(self, address: SocketAddr) -> io::Result<TcpListener> {
        let listener = TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        Ok(listener)
    }
}
