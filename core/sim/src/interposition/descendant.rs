//! Threads that a run starts outside its runtime, as a blocking HTTP client does.
//!
//! The virtual clock does not wait for them, so they keep the system's. They must still not reach a
//! real cluster, and so they stay confined, even after the run.

use super::real::{self, Routine};
use crate::ambient::{self, Ambient};
use libc::{c_int, c_void, pthread_t};
use std::sync::Arc;

/// The argument of a new thread.
struct Launch {
    run: Arc<Ambient>,
    routine: Routine,
    argument: *mut c_void,
}

/// Creates a thread that descends from `run`.
///
/// # Safety
/// As for pthread_create(3).
pub(super) unsafe fn create(
    run: Arc<Ambient>,
    handle: *mut pthread_t,
    attributes: *const c_void,
    routine: Routine,
    argument: *mut c_void,
) -> c_int {
    let launch = Box::into_raw(Box::new(Launch {
        run,
        routine,
        argument,
    }));
    // SAFETY: The caller's pointers are valid, and `launch` has one owner in either case.
    unsafe {
        let error = real::pthread_create(handle, attributes, begin, launch.cast());
        if error != 0 {
            drop(Box::from_raw(launch));
        }
        error
    }
}

unsafe extern "C" fn begin(launch: *mut c_void) -> *mut c_void {
    // SAFETY: `create` gave this thread the box.
    let launch = *unsafe { Box::from_raw(launch.cast::<Launch>()) };
    ambient::set_ancestor(Some(launch.run));
    // SAFETY: The routine takes that argument.
    let result = unsafe { (launch.routine)(launch.argument) };
    ambient::set_ancestor(None);
    result
}
