//! Fuzz targets for the decoders that read requests.
//!
//! A target takes any bytes, and panics if a decoder panics or breaks one of its guarantees. It
//! returns whether the input was accepted. The tests replay `corpus/NAME.tar.gz`, and
//! `cargo xtask fuzz` extends it.

mod bodies;
#[cfg(test)]
mod corpus_tests;
mod selectors;
mod streams;

pub use bodies::{json, patch, protobuf, yaml};
pub use selectors::selector;
pub use streams::spdy;

/// Defines the entry point of a target. Without cargo-fuzz it replays the files that it is given.
#[macro_export]
macro_rules! fuzz_main {
    ($target:ident) => {
        #[cfg(fuzzing)]
        libfuzzer_sys::fuzz_target!(|input: &[u8]| {
            $crate::$target(input);
        });

        #[cfg(not(fuzzing))]
        fn main() -> std::io::Result<()> {
            for path in std::env::args().skip(1) {
                let accepted = $crate::$target(&std::fs::read(&path)?);
                println!("{path}: {}", if accepted { "accepted" } else { "rejected" });
            }
            Ok(())
        }
    };
}
