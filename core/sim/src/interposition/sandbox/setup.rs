//! The work of a sandbox's first process, until it becomes a shell. Nothing here allocates.

use super::{Process, Refusal, files::Files, network, process::in_child};
use crate::interposition::mounts::{Entry, check};
use libc::{c_int, c_uint};
use std::{
    io::{self, PipeReader},
    os::fd::AsRawFd,
    ptr,
};

const MAX_HOSTNAME_BYTES: usize = 64;
/// The one capability that root keeps, with which it reads the files of other users.
const CAP_DAC_OVERRIDE: u32 = 1;
const CAPABILITY_VERSION: u32 = 0x2008_0522;

pub(super) struct Setup<'a> {
    pub(super) hostname: &'a str,
    pub(super) entry: Entry,
    pub(super) files: Files,
    pub(super) input: PipeReader,
}

impl Setup<'_> {
    /// Starts the first process of new `namespaces`.
    pub(super) fn start(&self, namespaces: c_int) -> Result<Process, Refusal> {
        let mut outcome = Ok(());
        // SAFETY: It makes only system calls.
        let init = unsafe { in_child(namespaces, &mut || outcome = self.run(namespaces)) };
        outcome.and(init.map_err(during("create namespaces")))
    }

    /// Returns only if a step fails.
    fn run(&self, namespaces: c_int) -> Result<(), Refusal> {
        if namespaces & libc::CLONE_NEWUSER != 0 {
            self.entry.map_user().map_err(during("map the user"))?;
        }
        self.entry.arrange().map_err(during("mount the files"))?;
        Files::mount_processes().map_err(during("mount /proc"))?;
        self.set_hostname().map_err(during("set the host name"))?;
        network::start().map_err(during("start the network"))?;
        self.files.protect().map_err(during("protect the files"))?;
        drop_privileges().map_err(during("drop privileges"))?;
        self.become_shell().map_err(during("run /bin/sh"))
    }

    fn set_hostname(&self) -> io::Result<()> {
        let length = self.hostname.len().min(MAX_HOSTNAME_BYTES);
        // SAFETY: The length is within the name.
        check(unsafe { libc::sethostname(self.hostname.as_ptr().cast(), length) })
    }

    fn become_shell(&self) -> io::Result<()> {
        let name = c"luthier-sandbox".as_ptr();
        let script = c"read line".as_ptr();
        // BusyBox selects its program by the first argument.
        let args = [c"sh".as_ptr(), c"-c".as_ptr(), script, name, ptr::null()];
        let variables = [ptr::null()];
        // SAFETY: Both lists hold C strings, and end in null. The descriptors are copies.
        unsafe {
            check(libc::dup2(self.input.as_raw_fd(), libc::STDIN_FILENO))?;
            libc::close(libc::STDOUT_FILENO);
            libc::close(libc::STDERR_FILENO);
            let shell = c"/bin/sh".as_ptr();
            check(libc::execve(shell, args.as_ptr(), variables.as_ptr()))
        }
    }
}

/// Gives up the terminal with its Ctrl-C, the inherited descriptors, and root's capabilities.
pub(super) fn drop_privileges() -> io::Result<()> {
    let none = 0_usize;
    let mut header = [CAPABILITY_VERSION, 0];
    // The effective, permitted and inheritable set, for each half of the numbers (capget(2)).
    let mut sets = [0_u32; 6];
    // SAFETY: The arrays have the layout that the kernel expects, and all else are integers.
    unsafe {
        check(libc::setsid())?;
        let on_exec = libc::CLOSE_RANGE_CLOEXEC;
        check(libc::syscall(libc::SYS_close_range, 3, c_uint::MAX, on_exec) as c_int)?;

        check(libc::syscall(libc::SYS_capget, &raw mut header, &raw mut sets) as c_int)?;
        let kept = sets[1] & (1 << CAP_DAC_OVERRIDE);
        // Root would gain the bounding set at an exec. The kernel takes that back, but it also turns
        // address randomization on again. The call fails for other users, who gain nothing.
        for capability in (0..u64::BITS).filter(|it| *it != CAP_DAC_OVERRIDE) {
            libc::prctl(libc::PR_CAPBSET_DROP, capability as usize, none, none, none);
        }
        sets = [kept, kept, 0, 0, 0, 0];
        check(libc::syscall(libc::SYS_capset, &raw mut header, &raw const sets) as c_int)?;
        // Otherwise an exec would give them back to root.
        check(libc::prctl(
            libc::PR_SET_NO_NEW_PRIVS,
            1_usize,
            none,
            none,
            none,
        ))
    }
}

fn during(step: &'static str) -> impl Fn(io::Error) -> Refusal {
    move |source| Refusal { step, source }
}
