//! The hooks of `interpose!` as a shared library, for a program that does not link Luthier.
//!
//! The build script compiles it with rustc alone, so the modules below use nothing but each other,
//! std, and the part of the libc crate that `libc.rs` declares.

#![allow(dead_code, reason = "the modules also serve the simulation's side")]

extern crate self as libc;

#[path = "../src/ambient.rs"]
mod ambient;
#[path = "libc.rs"]
mod declarations;

#[path = "../src/interposition"]
mod interposition {
    mod address;
    mod descendant;
    mod guest;
    pub(crate) mod hooks;
    mod protocol;
    mod real;
    mod search;
    mod table;

    mod entry {
        use super::{guest, real::Main};

        /// Starts the guest before the program's own constructors run.
        pub(super) unsafe fn prepare(main: Main) -> Main {
            // SAFETY: The program has not begun.
            unsafe { guest::start_if_requested() };
            main
        }
    }
}

use declarations::*;

mod exports {
    use crate::{
        declarations::*,
        interposition::hooks::{Main, Routine, Text},
    };

    crate::with_replaced_functions!(crate::define_hooks);
}
