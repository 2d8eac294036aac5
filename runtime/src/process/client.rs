//! The agent's client for a shim's socket.

use crate::{
    os,
    shim::wire::{FrameKind, Reply, Request, decode, encode_message},
};
use std::{
    io::{self, ErrorKind, Write},
    os::{fd::OwnedFd, unix::net::UnixStream},
    path::{Path, PathBuf},
    time::Duration,
};

/// The time after which a shim that has not replied counts as stuck.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the socket path of the shim for the pod in `dir`.
pub(super) fn socket(dir: &Path) -> PathBuf {
    dir.join("s")
}

/// Sends a request and blocks until the reply arrives. Returns the reply, any attached descriptors,
/// and the stream, on which more frames may follow.
///
/// # Errors
/// `ConnectionRefused` or `NotFound` if the shim has exited.
pub(super) fn call(dir: &Path, request: &Request) -> io::Result<(Reply, Vec<OwnedFd>, UnixStream)> {
    let mut stream = UnixStream::connect(socket(dir))?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
    let mut bytes = Vec::new();
    encode_message(request, &mut bytes);
    stream.write_all(&bytes)?;
    let (mut inbox, mut fds) = (Vec::new(), Vec::new());
    let mut buffer = [0; 4096];
    loop {
        if let Some((kind, payload)) = decode(&mut inbox)? {
            if kind != FrameKind::Message || !inbox.is_empty() {
                let text = "protocol error: unexpected frame from the shim";
                return Err(io::Error::new(ErrorKind::InvalidData, text));
            }
            return Ok((serde_json::from_slice(&payload)?, fds, stream));
        }
        // Reads no further than this frame, because any later bytes would be lost
        let missing = match inbox.first_chunk::<5>() {
            None => 5 - inbox.len(),
            Some([_, len @ ..]) => 5 + u32::from_le_bytes(*len) as usize - inbox.len(),
        };
        let length = missing.min(buffer.len());
        match os::receive(&stream, &mut buffer[..length], &mut fds) {
            Ok(0) => return Err(ErrorKind::ConnectionRefused.into()),
            Ok(n) => inbox.extend_from_slice(&buffer[..n]),
            Err(e) if e.kind() == ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
}

/// Returns whether the error means that the shim has exited.
pub(super) fn is_gone(e: &io::Error) -> bool {
    matches!(
        e.kind(),
        ErrorKind::ConnectionRefused
            | ErrorKind::NotFound
            | ErrorKind::ConnectionReset
            | ErrorKind::BrokenPipe
    )
}
