//! The part of the agent's environment that runs inherit.

use std::{collections::BTreeMap, ffi::OsString, fmt};

/// The variables that hold no secret, besides `LC_*`.
const HARMLESS: [&str; 8] = [
    "HOME", "LANG", "LOGNAME", "PATH", "SHELL", "TMPDIR", "TZ", "USER",
];

#[derive(Clone)]
pub(super) struct Variables(pub(super) BTreeMap<OsString, OsString>);

impl Variables {
    pub(super) fn harmless() -> Self {
        Self::select(|name| HARMLESS.contains(&name) || name.starts_with("LC_"))
    }

    pub(super) fn select(is_inherited: impl Fn(&str) -> bool) -> Self {
        let all = std::env::vars_os();
        Self(
            all.filter(|(name, _)| is_inherited(&name.to_string_lossy()))
                .collect(),
        )
    }
}

impl fmt::Debug for Variables {
    /// Shows only the names, because a value may be a secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}
