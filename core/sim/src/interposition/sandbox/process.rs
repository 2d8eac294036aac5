//! Child processes that `std::process` cannot create (clone(2)).

use crate::interposition::mounts::check;
use libc::{c_int, c_void};
use std::{
    io::{self, ErrorKind},
    mem::zeroed,
    os::unix::process::ExitStatusExt,
    process::{Child, ExitStatus},
    ptr,
};

const STACK_BYTES: usize = 128 << 10;

/// A child of this process. Dropping it kills the child, and waits for its end.
#[derive(Debug)]
pub(in crate::interposition) struct Process {
    id: u32,
    status: Option<ExitStatus>,
}

impl Process {
    pub(super) fn new(id: u32) -> Self {
        Self { id, status: None }
    }

    pub(in crate::interposition) fn id(&self) -> u32 {
        self.id
    }

    /// Sends a signal, unless the process has ended.
    pub(in crate::interposition) fn signal(&self, number: c_int) {
        if self.status.is_none() {
            // SAFETY: It has no preconditions. The ID is that of the child until it is reaped.
            unsafe { libc::kill(self.id.cast_signed(), number) };
        }
    }

    pub(in crate::interposition) fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        self.reap(libc::WNOHANG)
    }

    pub(in crate::interposition) fn wait(&mut self) -> io::Result<ExitStatus> {
        loop {
            match self.reap(0) {
                Ok(Some(status)) => return Ok(status),
                Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
        }
    }

    fn reap(&mut self, flags: c_int) -> io::Result<Option<ExitStatus>> {
        if self.status.is_none() {
            let mut status = 0;
            // SAFETY: The pointer is that of an integer.
            let id = unsafe { libc::waitpid(self.id.cast_signed(), &raw mut status, flags) };
            check(id)?;
            self.status = (id != 0).then(|| ExitStatus::from_raw(status));
        }
        Ok(self.status)
    }
}

impl From<Child> for Process {
    fn from(child: Child) -> Self {
        Self::new(child.id())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.signal(libc::SIGKILL);
        // It fails only for a process that is already gone.
        let _ = self.wait();
    }
}

/// Runs `work` in a new process that shares this one's memory, which costs far less than a fork.
/// Returns when `work` has returned or has executed a program.
///
/// # Safety
/// `work` must neither allocate nor lock, since its process can be killed alone.
pub(super) unsafe fn in_child(flags: c_int, mut work: &mut dyn FnMut()) -> io::Result<Process> {
    extern "C" fn begin(work: *mut c_void) -> c_int {
        // SAFETY: The thread that owns the closure is suspended meanwhile.
        unsafe { (*work.cast::<&mut dyn FnMut()>())() };
        0
    }

    let mut stack = Box::<[u128]>::new_uninit_slice(STACK_BYTES / size_of::<u128>());
    let top = stack.as_mut_ptr_range().end.cast();
    let flags = flags | libc::CLONE_VM | libc::CLONE_VFORK | libc::SIGCHLD;
    // SAFETY: The stack and the closure outlive the call. With all signals blocked, no handler runs
    // on this process's memory in the child.
    unsafe {
        let mut all = zeroed();
        let mut earlier = zeroed();
        libc::sigfillset(&raw mut all);
        libc::pthread_sigmask(libc::SIG_SETMASK, &raw const all, &raw mut earlier);
        let id = libc::clone(begin, top, flags, (&raw mut work).cast());
        let child = check(id).map(|()| Process::new(id.cast_unsigned()));
        libc::pthread_sigmask(libc::SIG_SETMASK, &raw const earlier, ptr::null_mut());
        child
    }
}

/// Forks a process with the caller's parent. Returns its ID, and 0 in that process.
pub(super) fn fork_sibling() -> io::Result<u32> {
    let flags = (libc::CLONE_PARENT | libc::SIGCHLD) as usize;
    let none = 0_usize;
    // SAFETY: The new process has a copy of the memory.
    let id = unsafe { libc::syscall(libc::SYS_clone, flags, none, none, none, none) } as c_int;
    check(id).map(|()| id.cast_unsigned())
}
