//! A guest that replaces its program, as `env` and wrapper scripts do, stays a guest.

use super::{
    GUEST, control,
    environment::{self, new_entry},
    set_descriptor_flags,
};
use crate::interposition::{
    protocol::{MOUNTS_VARIABLE, PRELOAD_VARIABLE, Report, START_VARIABLE, Start, preload_value},
    real::{self, Text},
    search::find_program,
};
use libc::c_int;
use std::{
    ffi::{CStr, OsStr},
    os::unix::ffi::OsStrExt,
    path::{self, Path},
    process, ptr,
};

/// Calls `exec` with `envp`, and in a guest with the variables that make `file` its successor.
///
/// # Safety
/// As for execve(2).
pub(in crate::interposition) unsafe fn replace(
    file: Text,
    searches: bool,
    envp: *const Text,
    exec: &dyn Fn(*const Text) -> c_int,
) -> c_int {
    // Only its ID sets the child of a vfork apart.
    let Some(guest) = GUEST.get().filter(|guest| guest.process == process::id()) else {
        return exec(envp);
    };
    let Some(library) = guest.start.library else {
        return exec(envp);
    };

    // SAFETY: The name is a C string.
    let name = Path::new(OsStr::from_bytes(
        unsafe { CStr::from_ptr(file) }.to_bytes(),
    ));
    // SAFETY: execvp(3) reads that variable too.
    let folders = if searches {
        unsafe { environment::get("PATH") }
    } else {
        Some(&b"."[..])
    };
    if let Some(Ok(path)) = find_program(name, folders.map(OsStr::from_bytes)).map(path::absolute) {
        control::ask(&Report::Exec(path.to_string_lossy().into_owned()));
    }

    let mut entries = vec![];
    let mut other_libraries = None;
    // SAFETY: It is a list of C strings.
    unsafe {
        for &entry in environment::entries(envp) {
            match environment::value(entry, PRELOAD_VARIABLE) {
                None => entries.push(entry),
                libraries => other_libraries = libraries,
            }
        }
    }
    let start = Start {
        seed: guest.ambient.draw().next_u64(),
        elapsed: super::now(),
        ..guest.start.clone()
    };
    let own = [
        new_entry(START_VARIABLE, start.to_string().as_bytes()),
        new_entry(MOUNTS_VARIABLE, guest.mounts),
        new_entry(PRELOAD_VARIABLE, &preload_value(library, other_libraries)),
    ];
    for entry in &own {
        entries.push(entry.as_ptr().cast());
    }
    entries.push(ptr::null());

    set_descriptor_flags(&start, 0);
    exec(entries.as_ptr());
    let error = real::errno();
    set_descriptor_flags(&start, libc::FD_CLOEXEC);
    real::fail(error)
}
