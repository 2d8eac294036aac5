//! The guest's end of the connection to the simulation.

use crate::interposition::{protocol::Report, real};
use std::{
    fs::File,
    io,
    os::fd::{AsFd, AsRawFd, OwnedFd},
    sync::OnceLock,
};

/// The longest answer has two numbers.
const MAX_ANSWER_BYTES: usize = 64;

static CONTROL: OnceLock<OwnedFd> = OnceLock::new();

/// Takes the connection from standard input, and leaves that empty.
pub(super) fn open() -> io::Result<()> {
    let control = io::stdin().as_fd().try_clone_to_owned()?;
    CONTROL.get_or_init(|| control);
    let empty = File::open("/dev/null")?;
    // SAFETY: Both descriptors are open.
    if unsafe { libc::dup2(empty.as_raw_fd(), libc::STDIN_FILENO) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

pub(super) fn send(report: &Report) {
    let line = format!("{report}\n");
    let mut rest = line.as_bytes();
    while !rest.is_empty() {
        // SAFETY: The pointer and the length are those of one slice.
        let count = transfer(|fd| unsafe { real::send(fd, rest.as_ptr().cast(), rest.len(), 0) });
        rest = &rest[count..];
    }
}

/// Sends `report`, and blocks until the answer.
pub(super) fn ask(report: &Report) -> String {
    send(report);
    let mut answer = [0_u8; MAX_ANSWER_BYTES];
    let mut filled = 0;
    while !answer[..filled].ends_with(b"\n") {
        let rest = &mut answer[filled..];
        // SAFETY: The pointer and the length are those of one slice.
        filled += transfer(|fd| unsafe { real::recv(fd, rest.as_mut_ptr().cast(), rest.len(), 0) });
    }
    String::from_utf8_lossy(&answer[..filled - 1]).into_owned()
}

/// Returns the number of bytes that `call` has moved. Ends the process if the simulation is gone.
fn transfer(mut call: impl FnMut(i32) -> isize) -> usize {
    loop {
        match call(CONTROL.get().map_or(-1, AsRawFd::as_raw_fd)) {
            count @ 1.. => return count as usize,
            -1 if real::errno() == libc::EINTR => {}
            // SAFETY: It has no preconditions.
            _ => unsafe { libc::_exit(1) },
        }
    }
}
