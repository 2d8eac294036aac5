//! The read-only mounts of code that has neither hooks nor a mount namespace.
//!
//! A call with an absolute path in such a mount is made here, on the real path. A writable mount
//! would need every call that changes a file, and so stays out of sight.

use super::{Answer, Notifier};
use crate::interposition::mounts::{Mounts, c_path, check};
use libc::{c_int, c_long, seccomp_notif};
use std::{
    ffi::OsStr,
    fs::{self, File},
    io,
    os::unix::{
        ffi::OsStrExt,
        fs::{FileExt, OpenOptionsExt},
    },
    path::{Path, PathBuf},
};

/// The calls whose second argument is a path.
const CALLS: [c_long; 7] = [
    libc::SYS_openat,
    libc::SYS_newfstatat,
    libc::SYS_statx,
    libc::SYS_faccessat,
    libc::SYS_faccessat2,
    libc::SYS_readlinkat,
    libc::SYS_inotify_add_watch,
];
/// The older calls, which lack the first argument, each with its successor. musl uses them.
#[cfg(target_arch = "x86_64")]
const OLD_CALLS: [(c_long, c_long); 5] = [
    (libc::SYS_open, libc::SYS_openat),
    (libc::SYS_stat, libc::SYS_newfstatat),
    (libc::SYS_lstat, libc::SYS_newfstatat),
    (libc::SYS_access, libc::SYS_faccessat),
    (libc::SYS_readlink, libc::SYS_readlinkat),
];
#[cfg(not(target_arch = "x86_64"))]
const OLD_CALLS: [(c_long, c_long); 0] = [];
/// Above any descriptor of a watch that the kernel will hand out in a run.
const FIRST_WATCH: c_int = 1 << 30;

pub(super) fn calls() -> impl Iterator<Item = c_long> {
    CALLS.into_iter().chain(OLD_CALLS.map(|(old, _)| old))
}

/// Returns the number of a call, and its arguments from the path on, as for one of [`CALLS`].
fn modernized(call: &seccomp_notif) -> (c_long, [u64; 4]) {
    let [first, second, third, fourth, fifth, _] = call.data.args;
    let number = c_long::from(call.data.nr);
    let Some((_, successor)) = OLD_CALLS.iter().find(|(old, _)| *old == number) else {
        return (number, [second, third, fourth, fifth]);
    };
    let third = match number {
        #[cfg(target_arch = "x86_64")]
        libc::SYS_lstat => libc::AT_SYMLINK_NOFOLLOW as u64,
        _ if *successor == libc::SYS_newfstatat => 0,
        _ => third,
    };
    (*successor, [first, second, third, 0])
}

impl Notifier {
    pub(super) fn answer_for_path(&mut self, call: &seccomp_notif) -> io::Result<Answer> {
        let (number, [path, third, fourth, fifth]) = modernized(call);
        // The kernel reports a bad address itself. It also serves a process that hides its memory.
        let Ok(memory) = self.memory(call) else {
            return Ok(Answer::Continue);
        };
        let Some(real) = read_path(&memory, path).and_then(|it| translate(&self.mounts, &it))
        else {
            return Ok(Answer::Continue);
        };

        let path = c_path(&real)?;
        let here = libc::AT_FDCWD;
        // It is aligned for, and as large as, the results of both calls below.
        let mut status = [0_u64; size_of::<libc::statx>() / size_of::<u64>()];
        let (at, length) = match number {
            libc::SYS_openat => return self.open_file(call, &real, third as c_int),
            libc::SYS_readlinkat => {
                let target = fs::read_link(&real)?;
                let target = target.as_os_str().as_bytes();
                let length = target.len().min(fourth as usize);
                memory.write_all_at(&target[..length], third)?;
                return Ok(Answer::Return(length as c_int));
            }
            // The watch reports nothing, so only a program that also polls sees an update.
            libc::SYS_inotify_add_watch => {
                fs::metadata(&real)?;
                self.watches += 1;
                return Ok(Answer::Return(FIRST_WATCH + self.watches));
            }
            libc::SYS_newfstatat => {
                let out = status.as_mut_ptr();
                // SAFETY: The path is a C string, and the buffer has room for the result.
                let result = unsafe {
                    libc::syscall(libc::SYS_newfstatat, here, path.as_ptr(), out, fourth)
                };
                check(result as c_int)?;
                (third, size_of::<libc::stat>())
            }
            libc::SYS_statx => {
                let out = status.as_mut_ptr();
                // SAFETY: As above.
                let result = unsafe {
                    libc::syscall(libc::SYS_statx, here, path.as_ptr(), third, fourth, out)
                };
                check(result as c_int)?;
                (fifth, size_of::<libc::statx>())
            }
            _ if third as c_int & libc::W_OK != 0 => return Ok(Answer::Fail(libc::EROFS)),
            _ => return fs::metadata(&real).map(|_| Answer::Return(0)),
        };
        let bytes = status.map(u64::to_ne_bytes).concat();
        memory.write_all_at(&bytes[..length], at)?;
        Ok(Answer::Return(0))
    }

    fn open_file(&self, call: &seccomp_notif, real: &Path, flags: c_int) -> io::Result<Answer> {
        if flags & (libc::O_ACCMODE | libc::O_CREAT | libc::O_TRUNC) != libc::O_RDONLY {
            return Ok(Answer::Fail(libc::EROFS));
        }
        // The kernel cannot pass on a descriptor with `O_PATH`.
        let mut options = File::options();
        let file = options
            .read(true)
            .custom_flags(flags & !libc::O_PATH)
            .open(real)?;
        self.add_descriptor(call, &file, None, flags)
            .map(Answer::Return)
    }
}

fn read_path(memory: &File, at: u64) -> Option<PathBuf> {
    let mut bytes = [0; libc::PATH_MAX as usize];
    // The read ends early at a page that is not mapped.
    let length = memory.read_at(&mut bytes, at).ok()?;
    let end = bytes[..length].iter().position(|byte| *byte == 0)?;
    Some(OsStr::from_bytes(&bytes[..end]).into())
}

/// Returns the real path of `path`, if the innermost mount that holds it is read-only.
fn translate(mounts: &Mounts, path: &Path) -> Option<PathBuf> {
    let (seen, real) = mounts.iter().rfind(|(seen, _)| path.starts_with(seen))?;
    let rest = path.strip_prefix(seen).ok()?;
    let real = real.components().chain(rest.components()).collect();
    mounts.is_read_only(seen).then_some(real)
}
