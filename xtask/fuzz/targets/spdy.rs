//! The entry point of [`luthier_fuzz_targets::spdy`].
#![cfg_attr(fuzzing, no_main)]

luthier_fuzz_targets::fuzz_main!(spdy);
