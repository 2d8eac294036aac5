//! The entry point of [`luthier_fuzz_targets::yaml`].
#![allow(unexpected_cfgs, reason = "cargo-fuzz sets `fuzzing`")]
#![cfg_attr(fuzzing, no_main)]

luthier_fuzz_targets::fuzz_main!(yaml);
