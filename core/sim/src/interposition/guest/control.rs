//! The guest's end of the connection to the simulation.

use crate::interposition::{protocol::Report, real};

/// The longest answer has two numbers.
const MAX_ANSWER_BYTES: usize = 64;

pub(in crate::interposition) fn send(report: &Report) {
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
        match call(super::GUEST.get().map_or(-1, |guest| guest.start.control)) {
            count @ 1.. => return count as usize,
            -1 if real::errno() == libc::EINTR => {}
            _ => {
                // SAFETY: The message is a C string.
                unsafe {
                    libc::perror(
                        c"the program has closed its connection to the virtual clock".as_ptr(),
                    );
                    libc::_exit(1)
                }
            }
        }
    }
}
