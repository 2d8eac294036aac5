//! The decisions in the life of a pod, as pure functions.

pub(crate) mod actions;
pub(crate) mod probes;
pub(crate) mod status;
