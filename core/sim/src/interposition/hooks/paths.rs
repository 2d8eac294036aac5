//! Calls with a path, which stand in for the mounts of a guest that cannot have a namespace.

use crate::interposition::{
    guest::paths::with_real_path,
    real::{self, Text},
};
use libc::{c_int, c_uint, c_void, size_t, ssize_t};

/// Defines hooks that replace the argument after the arrow, and change nothing else.
macro_rules! redirect {
    ($($name:ident($($argument:ident: $type:ty),*) -> $result:ty => $path:ident;)*) => {$(
        pub unsafe fn $name($($argument: $type),*) -> $result {
            with_real_path($path, &|$path| real::$name($($argument),*))
        }
    )*};
}

redirect! {
    open(path: Text, flags: c_int, mode: c_uint) -> c_int => path;
    open64(path: Text, flags: c_int, mode: c_uint) -> c_int => path;
    openat(at: c_int, path: Text, flags: c_int, mode: c_uint) -> c_int => path;
    openat64(at: c_int, path: Text, flags: c_int, mode: c_uint) -> c_int => path;
    fopen(path: Text, mode: Text) -> *mut c_void => path;
    fopen64(path: Text, mode: Text) -> *mut c_void => path;
    opendir(path: Text) -> *mut c_void => path;
    access(path: Text, mode: c_int) -> c_int => path;
    faccessat(at: c_int, path: Text, mode: c_int, flags: c_int) -> c_int => path;
    readlink(path: Text, buffer: *mut c_void, length: size_t) -> ssize_t => path;
    mkdir(path: Text, mode: c_uint) -> c_int => path;
    chmod(path: Text, mode: c_uint) -> c_int => path;
    chdir(path: Text) -> c_int => path;
    rmdir(path: Text) -> c_int => path;
    unlink(path: Text) -> c_int => path;
}

pub unsafe fn rename(from: Text, to: Text) -> c_int {
    with_real_path(from, &|from| {
        with_real_path(to, &|to| real::rename(from, to))
    })
}

/// std calls it if it is defined, which glibc does only since 2.28.
pub unsafe fn statx(at: c_int, path: Text, flags: c_int, mask: c_uint, out: *mut c_void) -> c_int {
    with_real_path(path, &|path| {
        real::syscall(
            libc::SYS_statx,
            at as _,
            path as _,
            flags as _,
            mask as _,
            out as _,
            0,
        ) as c_int
    })
}

#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
pub use status::{__xstat64, lstat, lstat as lstat64, stat, stat as stat64};

/// glibc exports other names for these before 2.33 than after it. On these processors its structure
/// is the kernel's, so the hooks need neither.
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod status {
    use super::{Text, c_int, c_void, real, with_real_path};

    pub unsafe fn stat(path: Text, out: *mut c_void) -> c_int {
        read_status(path, out, 0)
    }

    pub unsafe fn lstat(path: Text, out: *mut c_void) -> c_int {
        read_status(path, out, libc::AT_SYMLINK_NOFOLLOW)
    }

    pub unsafe fn __xstat64(_version: c_int, path: Text, out: *mut c_void) -> c_int {
        stat(path, out)
    }

    unsafe fn read_status(path: Text, out: *mut c_void, flags: c_int) -> c_int {
        let at = libc::AT_FDCWD as usize;
        with_real_path(path, &|path| {
            real::syscall(
                libc::SYS_newfstatat,
                at,
                path as _,
                out as _,
                flags as _,
                0,
                0,
            ) as c_int
        })
    }
}
