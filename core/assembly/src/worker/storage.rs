//! The node-side controller of the `local-path` StorageClass.

use super::Context;
use crate::{Error, ErrorKind};
use luthier_controllers::LocalDirectories;
use luthier_core::{Options, Runner};

/// Adds the controller that creates and removes volume directories.
pub(super) fn add(cx: &Context, runner: &mut Runner) -> Result<(), Error> {
    let root = match &cx.settings.storage_path {
        Some(path) if path.exists() && !path.is_dir() => {
            let message = format!(
                "`with_local_storage_path`: {} is not a directory",
                path.display()
            );
            return Err(Error::message(ErrorKind::Config, message));
        }
        Some(path) => path.clone(),
        None => cx.data.join("storage"),
    };
    let directories = LocalDirectories::new(&cx.informers, &cx.name, root);
    runner.add(directories, Options::default());
    Ok(())
}
