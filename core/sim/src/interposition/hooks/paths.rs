//! Calls with a path, which stand in for the mounts of a guest that cannot have a namespace.

use crate::interposition::{
    guest::paths::{is_read_only, with_real_path},
    real::{self, Text},
};
use libc::{c_int, c_uint, c_void, size_t, ssize_t};
use std::{ffi::CStr, ptr};

/// Defines hooks that replace the argument after the arrow. A call that meets the condition is a
/// write, which returns the last value for a path in a read-only mount.
macro_rules! redirect {
    ($(
        $name:ident($($argument:ident: $type:ty),*) -> $result:ty
            => $path:ident $(, $writes:expr => $failure:expr)?;
    )*) => {$(
        pub unsafe fn $name($($argument: $type),*) -> $result {
            $(if is_read_only($path) && $writes {
                real::set_errno(libc::EROFS);
                return $failure;
            })?
            with_real_path($path, &|$path| real::$name($($argument),*))
        }
    )*};
}

redirect! {
    open(path: Text, flags: c_int, mode: c_uint) -> c_int => path, is_write(flags) => -1;
    open64(path: Text, flags: c_int, mode: c_uint) -> c_int => path, is_write(flags) => -1;
    openat(at: c_int, path: Text, flags: c_int, mode: c_uint) -> c_int
        => path, is_write(flags) => -1;
    openat64(at: c_int, path: Text, flags: c_int, mode: c_uint) -> c_int
        => path, is_write(flags) => -1;
    fopen(path: Text, mode: Text) -> *mut c_void => path, is_write_mode(mode) => ptr::null_mut();
    fopen64(path: Text, mode: Text) -> *mut c_void => path, is_write_mode(mode) => ptr::null_mut();
    opendir(path: Text) -> *mut c_void => path;
    access(path: Text, mode: c_int) -> c_int => path, mode & libc::W_OK != 0 => -1;
    faccessat(at: c_int, path: Text, mode: c_int, flags: c_int) -> c_int
        => path, mode & libc::W_OK != 0 => -1;
    readlink(path: Text, buffer: *mut c_void, length: size_t) -> ssize_t => path;
    mkdir(path: Text, mode: c_uint) -> c_int => path, !exists(path) => -1;
    chmod(path: Text, mode: c_uint) -> c_int => path, true => -1;
    chdir(path: Text) -> c_int => path;
    rmdir(path: Text) -> c_int => path, true => -1;
    unlink(path: Text) -> c_int => path, true => -1;
}

fn is_write(flags: c_int) -> bool {
    flags & (libc::O_WRONLY | libc::O_RDWR | libc::O_CREAT | libc::O_TRUNC) != 0
}

unsafe fn is_write_mode(mode: Text) -> bool {
    let mode = CStr::from_ptr(mode).to_bytes();
    !mode.starts_with(b"r") || mode.contains(&b'+')
}

unsafe fn exists(path: Text) -> bool {
    access(path, 0) == 0
}

pub unsafe fn rename(from: Text, to: Text) -> c_int {
    if is_read_only(from) || is_read_only(to) {
        return real::fail(libc::EROFS);
    }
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
