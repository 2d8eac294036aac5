//! The replacements for functions of the C library.
//!
//! # Safety
//! Each has the contract of the C function with its name, which its manual page describes. It passes
//! the caller's pointers on, or uses them as that function would.

#![allow(missing_docs, clippy::missing_safety_doc, reason = "see above")]
#![allow(unsafe_op_in_unsafe_fn, reason = "see above")]

/// Returns the result of the C library's own function, unless this is a guest's scheduled thread.
macro_rules! pass_unless_scheduled {
    ($name:ident($($argument:expr),*)) => {
        if !threads::is_scheduled() {
            return real::$name($($argument),*);
        }
    };
}

mod clocks;
mod entropy;
mod locks;
mod network;
mod paths;
mod polling;
mod processes;
mod signals;
mod threading;
mod transfers;

pub use super::real::{Main, Routine, Text};
pub use {
    clocks::*, entropy::*, locks::*, network::*, paths::*, polling::*, processes::*, signals::*,
    threading::*, transfers::*,
};
