//! Process 1 of a pod's shared PID namespace. It keeps the namespace alive and reaps orphans.
//!
//! Containers see this process, and one with `CAP_SYS_PTRACE` can follow its `/proc/1/root` and
//! `/proc/1/fd`. So it keeps no directory, descriptor or privilege of the node. Such a container
//! can also run code in it, outside its own seccomp and device filters, so it may do nothing but
//! wait.

use super::namespaces::become_user;
use crate::{MappedIds, confine::SeccompFilter, os};
use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, unshare},
    sys::{prctl, signal::Signal},
    unistd::{chdir, pause, pivot_root, setsid},
};
use std::io::{self, Read, Write};

/// The user of Kubernetes' pause image.
const UID: u32 = 65535;
const READY: &str = "ready";
/// The system calls that it needs to report, to close its descriptors and to wait.
const ALLOWED_SYSCALLS: [&str; 6] = [
    "write",
    "close",
    "close_range",
    "prlimit64",
    "pause",
    "ppoll",
];

/// Starts it as the first child of a process that has unshared its PID namespace, and returns its
/// PID once it is confined. `id_count` is the size of the pod's user namespace, if it has one.
pub(super) fn start(id_count: Option<u32>) -> io::Result<i32> {
    let uid = id_count.map_or(UID, |count| UID.min(count - 1));
    let (mut reader, mut writer) = io::pipe()?;
    let pid = os::run_in_child(move || match confine(uid) {
        Ok(()) => {
            let _ = writer.write_all(READY.as_bytes());
            // SAFETY: this child has started no thread, and `pause` uses no descriptor.
            #[expect(unsafe_code, reason = "the confined process cannot count its threads")]
            unsafe {
                os::close_all_and(|| {
                    loop {
                        pause();
                    }
                })
            }
        }
        Err(e) => drop(write!(writer, "{e}")),
    })?;
    let mut report = String::new();
    reader.read_to_string(&mut report)?;
    if report == READY {
        Ok(pid)
    } else {
        Err(io::Error::other(format!("init process: {report}")))
    }
}

fn confine(uid: u32) -> io::Result<()> {
    let filter = SeccompFilter::allowing(&ALLOWED_SYSCALLS).map_err(io::Error::other)?;
    let can_change_user = MappedIds::read()
        .is_none_or(|ids| ids.has_user(uid) && ids.has_group(uid) && ids.can_set_groups());
    setsid()?;
    prctl::set_name(c"pause")?;
    // The kernel then reaps its children
    os::ignore_signal(Signal::SIGCHLD)?;
    unshare(CloneFlags::CLONE_NEWNS)?;
    let none = None::<&str>;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
    // Any directory serves as the mount point of the empty root
    let tmpfs = Some("tmpfs");
    mount(tmpfs, "/proc", tmpfs, MsFlags::MS_RDONLY, Some("mode=555"))?;
    chdir("/proc")?;
    pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)?;
    chdir("/")?;
    if can_change_user {
        become_user(uid)?;
    } else {
        os::set_capabilities(0, 0)?;
    }
    prctl::set_no_new_privs()?;
    prctl::set_dumpable(false)?;
    filter.iter().try_for_each(SeccompFilter::install)
}
