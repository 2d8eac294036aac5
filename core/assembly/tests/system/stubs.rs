//! Stubs of the private items that `src/worker/paths.rs` imports, for a node with containers.

use luthier::ErrorKind;
use std::fmt;

pub(crate) const KUBELET_DIR: &str = "agent";

#[derive(Debug)]
pub(crate) struct Error(String);

impl Error {
    pub(crate) fn message(_: ErrorKind, message: String) -> Self {
        Self(message)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

pub(crate) mod rootless {
    pub(crate) fn is_machine_root() -> bool {
        true
    }
}

pub(crate) mod runtime {
    use super::settings::Settings;
    use luthier::worker::{BuiltInRuntime, RuntimeKind};

    pub(crate) fn built_ins(_: &Settings) -> Vec<BuiltInRuntime> {
        vec![RuntimeKind::Oci.into()]
    }
}

pub(crate) mod settings {
    use luthier_runtime::ContainerRuntime;

    pub(crate) struct Settings {
        pub(crate) wants_standard_paths: bool,
    }

    impl Settings {
        pub(crate) fn own_runtimes(&self) -> impl Iterator<Item = &dyn ContainerRuntime> {
            std::iter::empty()
        }

        pub(crate) fn note(&self, message: String) {
            println!("{message}");
        }
    }
}

pub(crate) mod wording {
    pub(crate) struct Wording;

    impl Wording {
        pub(crate) fn apply(self, message: String) -> String {
            message
        }
    }
}
