//! The handover of the turn from one thread to the next.

use crate::interposition::real;
use libc::c_int;
use std::{
    process,
    sync::atomic::{AtomicI32, AtomicU32, Ordering::SeqCst},
};

/// The kernel's ID of a thread that has given up its last turn and may still exist, or 0.
static DEPARTING: AtomicI32 = AtomicI32::new(0);

/// The place where a thread waits for its turn.
#[derive(Default)]
pub(super) struct Gate(AtomicU32);

impl Gate {
    pub(super) fn open(&self) {
        self.0.store(1, SeqCst);
        self.futex(libc::FUTEX_WAKE, 1);
    }

    /// Opens the gate for the time after the calling thread's end.
    pub(super) fn open_on_departure(&self) {
        // SAFETY: It has no preconditions.
        let thread = unsafe { libc::gettid() };
        // The kernel keeps the main thread until the process ends.
        if thread as u32 != process::id() {
            DEPARTING.store(thread, SeqCst);
        }
        self.open();
    }

    pub(super) fn pass(&self) {
        while self.0.swap(0, SeqCst) == 0 {
            self.futex(libc::FUTEX_WAIT, 0);
        }
        // A thread frees its stack and its heap after its last turn, which moves later allocations.
        let departing = DEPARTING.swap(0, SeqCst);
        if departing == 0 {
            return;
        }
        // SAFETY: Signal 0 only checks that the thread exists.
        unsafe {
            let process = process::id() as usize;
            let thread = departing as usize;
            while real::syscall(libc::SYS_tgkill, process, thread, 0, 0, 0, 0) == 0 {
                real::sched_yield();
            }
        }
    }

    fn futex(&self, operation: c_int, value: usize) {
        let word = self.0.as_ptr() as usize;
        let operation = (operation | libc::FUTEX_PRIVATE_FLAG) as usize;
        // SAFETY: The word outlives the call.
        unsafe { real::syscall(libc::SYS_futex, word, operation, value, 0, 0, 0) };
    }
}
