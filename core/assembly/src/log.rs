//! The macros of `tracing`, with the targets that users' filters name: an event of the module
//! `luthier_assembly::server` has the target `luthier::server`.

#![allow(unused_macros, reason = "which are used depends on the features")]

/// Expands to the path of the calling module with `luthier` as its crate, as a constant.
#[doc(hidden)]
#[macro_export]
macro_rules! log_target {
    () => {{
        const PUBLIC_CRATE: &[u8] = b"luthier";
        const OWN_CRATE_BYTES: usize = env!("CARGO_CRATE_NAME").len();
        const MODULE: &[u8] = module_path!().as_bytes().split_at(OWN_CRATE_BYTES).1;
        const PATH: [u8; PUBLIC_CRATE.len() + MODULE.len()] = {
            let mut path = [0; PUBLIC_CRATE.len() + MODULE.len()];
            let (name, rest) = path.split_at_mut(PUBLIC_CRATE.len());
            name.copy_from_slice(PUBLIC_CRATE);
            rest.copy_from_slice(MODULE);
            path
        };
        const TEXT: &str = match std::str::from_utf8(&PATH) {
            Ok(text) => text,
            Err(_) => module_path!(),
        };
        TEXT
    }};
}

macro_rules! debug {
    ($($event:tt)+) => { tracing::debug!(target: log_target!(), $($event)+) };
}

macro_rules! info {
    ($($event:tt)+) => { tracing::info!(target: log_target!(), $($event)+) };
}

macro_rules! warn {
    ($($event:tt)+) => { tracing::warn!(target: log_target!(), $($event)+) };
}

macro_rules! error {
    ($($event:tt)+) => { tracing::error!(target: log_target!(), $($event)+) };
}

#[cfg(test)]
mod tests {
    #[test]
    fn target_is_the_path_of_the_module_in_the_public_crate() {
        assert_eq!(log_target!(), "luthier::log::tests");
    }
}
