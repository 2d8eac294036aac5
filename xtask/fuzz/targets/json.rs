//! The entry point of [`luthier_fuzz_targets::json`].
#![cfg_attr(fuzzing, no_main)]

luthier_fuzz_targets::fuzz_main!(json);
