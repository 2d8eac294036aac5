//! The implementation of [`interpose!`](crate::interpose!). It is public only for that macro and
//! for `luthier::testing`, and may change in any release.
//!
//! The macro defines functions of the C library in the test binary, where the linker prefers them.
//! Each one behaves according to its caller:
//!
//! | caller | behaviour |
//! |---|---|
//! | a thread of a simulation | the run's clock and entropy, and no sockets |
//! | a thread that descends from one | no sockets |
//! | a *guest*: a process that runs a [`Main`] | also its threads, waits and sockets |
//! | any other thread | the C library's |
//!
//! A guest is a copy of the test binary, or an executable that preloads the same hooks as a shared
//! library. The modules that `preload/lib.rs` lists are compiled for both, and can use no crate.

#![allow(unsafe_code, reason = "replaces functions of the C library")]

mod address;
mod descendant;
mod descriptors;
mod entry;
mod executable;
mod guest;
pub mod hooks;
mod library;
mod listener;
mod mounts;
mod notifier;
mod output;
mod paced;
mod program;
mod protocol;
mod real;
mod sandbox;
mod search;
mod socket;
mod stall;
mod table;
#[cfg(test)]
mod tests;
mod tree;
mod turns;

pub use executable::{Unsupported, check_virtual_time};
pub use libc;
pub use listener::Dialer;
pub use mounts::Mounts;
pub use program::{Main, has_fixed_addresses};
#[doc(hidden)]
pub use sandbox::POD_ADDRESS;
pub use sandbox::check_sandbox;
pub use socket::Socket;
pub use turns::Host;

/// Makes the system clock and entropy follow each simulation of this test binary. Write it once in
/// the binary, outside any function. It needs Linux with glibc.
///
/// It is experimental: it replaces functions of the C library, and so depends on which of them std,
/// tokio and other libraries call.
///
/// On the threads of a run:
/// - `SystemTime::now`, `Instant::now` and what builds on them return virtual time.
/// - The seed determines `getrandom`, and with it `rand` and the keys of std's and ahash's maps.
/// - Signal handlers can be installed. A socket fails the run, unless it has `with_real_io`.
/// - The developer's kubeconfig is not found.
/// - `exit` prints the seed, and ends the test program with a failure.
///
/// Other threads, such as those of other tests, keep the real clock, entropy and sockets.
///
/// # Caveats
/// - A thread that the run starts with `std::thread::spawn` keeps the real clock and entropy. The
///   rules for sockets, the kubeconfig and `exit` apply to it, for as long as it lives.
/// - No rule applies to a subprocess.
/// - The keys of a std `HashMap` also depend on the number of maps that its thread has created,
///   which a lazy static changes in one run only.
#[macro_export]
macro_rules! interpose {
    () => {
        const _: () = {
            use $crate::interposition::{
                hooks::{Main, Routine, Text},
                libc::*,
            };

            $crate::with_replaced_functions!($crate::define_hooks);
        };
    };
}

/// Returns whether this binary has [`interpose!`](crate::interpose!).
pub fn is_interposed() -> bool {
    crate::ambient::IS_INTERPOSED.load(std::sync::atomic::Ordering::Relaxed)
}
