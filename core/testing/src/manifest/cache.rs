//! The output of kubectl and helm, which the runs of a search share.
//!
//! Besides saving time, this gives every run the same objects when a chart generates a password or
//! a certificate.

use super::{RenderOptions, error::ReadError};
use luthier_assembly::kit::Manifest;
use luthier_env::lock;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

/// A scenario that writes to a new folder in each run would otherwise fill the memory.
const MAX_RENDERINGS: usize = 256;

type Input = (PathBuf, RenderOptions);

/// The objects for an input, and for the number of its use within a run.
pub(crate) type SharedRenderings = Arc<Mutex<BTreeMap<(Input, usize), Vec<Manifest>>>>;

/// One cluster's access to the renderings of its search, if it is part of one.
#[derive(Debug, Default)]
pub(crate) struct Renderings {
    shared: Option<SharedRenderings>,
    /// Each use has its own rendering, because a scenario may edit the files in between.
    uses: Mutex<BTreeMap<Input, usize>>,
}

impl Renderings {
    pub(crate) fn new(shared: Option<SharedRenderings>) -> Self {
        let uses = Mutex::default();
        Self { shared, uses }
    }

    pub(super) fn get_or_render(
        &self,
        path: &Path,
        options: &RenderOptions,
        render: impl FnOnce() -> Result<Vec<Manifest>, ReadError>,
    ) -> Result<Vec<Manifest>, ReadError> {
        let Some(shared) = &self.shared else {
            return render();
        };
        let input = (path.to_owned(), options.clone());
        let mut uses = lock(&self.uses);
        let count = uses.entry(input.clone()).or_default();
        *count += 1;
        let key = (input, *count);

        // The lock is held while the program runs, so that parallel runs get one result.
        let mut shared = lock(shared);
        if let Some(objects) = shared.get(&key) {
            return Ok(objects.clone());
        }
        let objects = render()?;
        if shared.len() < MAX_RENDERINGS {
            shared.insert(key, objects.clone());
        }
        Ok(objects)
    }
}
