//! The macros of `tracing`, with the targets that users' filters name: an event of the module
//! `luthier_commands::up` has the target `luthier::up`.

macro_rules! warn {
    ($($event:tt)+) => { tracing::warn!(target: luthier_assembly::log_target!(), $($event)+) };
}

macro_rules! error {
    ($($event:tt)+) => { tracing::error!(target: luthier_assembly::log_target!(), $($event)+) };
}

#[cfg(test)]
mod tests {
    #[test]
    fn target_is_the_path_that_the_module_had_in_the_binary() {
        assert_eq!(luthier_assembly::log_target!(), "luthier::log::tests");
    }
}
