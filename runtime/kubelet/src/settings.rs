//! The inputs that a node is started with: its machine, addresses, options and credentials.

pub(crate) mod addresses;
pub(crate) mod credentials;
pub(crate) mod machine;
pub(crate) mod options;
pub(crate) mod thresholds;
