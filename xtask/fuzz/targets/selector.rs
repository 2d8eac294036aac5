//! The entry point of [`luthier_fuzz_targets::selector`].
#![cfg_attr(fuzzing, no_main)]

luthier_fuzz_targets::fuzz_main!(selector);
