//! The C library's own versions of the functions that the hooks replace.

use libc::*;
use std::{
    ptr,
    sync::atomic::{AtomicPtr, Ordering::Relaxed},
};

/// The fourth argument of a socket call that the seccomp filter need not report to the simulation.
pub(super) const UNREPORTED: u32 = 0x6c75_7468;

/// A C string.
pub type Text = *const c_char;
/// The type of C's `main`.
pub type Main = unsafe extern "C" fn(c_int, *mut *mut c_char, *mut *mut c_char) -> c_int;
/// The type of a thread's function.
pub type Routine = unsafe extern "C" fn(*mut c_void) -> *mut c_void;

macro_rules! next {
    ($($(#[$only:meta])? $name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {$(
        #[allow(dead_code, reason = "some hooks call a more general function")]
        pub(super) unsafe fn $name($($argument: $type),*) -> $result {
            type Function = unsafe extern "C" fn($($type),*) -> $result;
            static ADDRESS: AtomicPtr<c_void> = AtomicPtr::new(ptr::null_mut());
            let address = find(&ADDRESS, concat!(stringify!($name), "\0"));
            // SAFETY: This is the function's type, and the caller keeps its contract.
            unsafe { std::mem::transmute::<*mut c_void, Function>(address)($($argument),*) }
        }
    )*};
}

crate::with_replaced_functions!(next);

fn find(cache: &AtomicPtr<c_void>, name: &str) -> *mut c_void {
    if cache.load(Relaxed).is_null() {
        let mut address = ptr::null_mut();
        // SAFETY: The names end in a NUL.
        unsafe {
            // Before glibc 2.36, dlsym finds the versions for an obsolete layout (its bug 14932).
            if name.starts_with("pthread_cond_") {
                address = dlvsym(RTLD_NEXT, name.as_ptr().cast(), c"GLIBC_2.3.2".as_ptr());
            }
            if address.is_null() {
                address = dlsym(RTLD_NEXT, name.as_ptr().cast());
            }
            if address.is_null() {
                // A panic would call the hooks again.
                set_errno(ENOSYS);
                perror(c"interpose!() needs a dynamically linked C library".as_ptr());
                std::process::abort();
            }
        }
        cache.store(address, Relaxed);
    }
    cache.load(Relaxed)
}

/// Makes the socket call `number` past the seccomp filter of a guest.
pub(super) unsafe fn unreported(number: c_long, fd: c_int, address: usize, length: usize) -> c_int {
    // SAFETY: The caller keeps the contract of that call, which has three arguments.
    unsafe {
        syscall(
            number,
            fd as usize,
            address,
            length,
            UNREPORTED as usize,
            0,
            0,
        ) as c_int
    }
}

pub(super) fn set_errno(error: c_int) {
    // SAFETY: The location is this thread's own.
    unsafe { *__errno_location() = error };
}

pub(super) fn file(fd: c_int, events: c_short) -> pollfd {
    pollfd {
        fd,
        events,
        revents: 0,
    }
}

/// Sets `errno`, and returns -1.
pub(super) fn fail<T: From<i8>>(error: c_int) -> T {
    set_errno(error);
    T::from(-1)
}

pub(super) fn errno() -> c_int {
    std::io::Error::last_os_error().raw_os_error().unwrap_or(0)
}

/// Returns whether any of `files` is ready now, and marks those that are.
pub(super) fn is_any_ready(files: &mut [pollfd]) -> bool {
    loop {
        // SAFETY: The pointer and the count are those of one slice.
        let count = unsafe { poll(files.as_mut_ptr(), files.len() as nfds_t, 0) };
        if count >= 0 || errno() != libc::EINTR {
            return count != 0;
        }
    }
}
