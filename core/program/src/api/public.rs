//! The paths that need no token.

use crate::page;

/// None of these shows anything of the fleet's work.
pub(super) enum Public {
    Document,
    Readiness,
    Asset(&'static str),
}

impl Public {
    pub(super) fn at(path: &str) -> Option<Self> {
        match path {
            "/openapi.json" => Some(Self::Document),
            "/readyz" => Some(Self::Readiness),
            _ => page::ASSET_PATHS
                .into_iter()
                .find(|it| *it == path)
                .map(Self::Asset),
        }
    }
}
