//! The macros of `tracing`, with the targets that users' filters name: an event of the module
//! `luthier_assembly::server` has the target `luthier::server`.

#![allow(
    dead_code,
    unused_macros,
    reason = "which are used depends on the features"
)]

const PUBLIC_CRATE: &str = "luthier";
const OWN_CRATE: &str = env!("CARGO_CRATE_NAME");

/// The number of bytes by which a module's path is longer than its target.
pub(crate) const EXTRA_BYTES: usize = OWN_CRATE.len() - PUBLIC_CRATE.len();

/// Returns the path of a module of this crate with the public crate's name.
pub(crate) const fn public_path<const N: usize>(module: &str) -> [u8; N] {
    let mut path = [0; N];
    let (name, rest) = path.split_at_mut(PUBLIC_CRATE.len());
    name.copy_from_slice(PUBLIC_CRATE.as_bytes());
    rest.copy_from_slice(module.as_bytes().split_at(OWN_CRATE.len()).1);
    path
}

/// Expands to the target of the calling module, which `tracing` needs as a constant.
macro_rules! log_target {
    () => {{
        const PATH: [u8; module_path!().len() - $crate::log::EXTRA_BYTES] =
            $crate::log::public_path(module_path!());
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
