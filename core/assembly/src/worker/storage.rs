//! The node-side controller of the `local-path` StorageClass.

use super::Context;
use crate::{Error, ErrorKind, data_dir::VolumeRoots};
use luthier_controllers::LocalDirectories;
use luthier_core::{Options, Runner};
use luthier_kubelet::Builder;

/// Adds the controller that creates and removes volume directories, and returns their places.
pub(super) fn add(cx: &Context, runner: &mut Runner) -> Result<VolumeRoots, Error> {
    let wanted = cx.settings.storage_path.as_deref();
    if let Some(path) = wanted.filter(|path| path.exists() && !path.is_dir()) {
        let message = format!(
            "`with_local_storage_path`: {} is not a directory",
            path.display()
        );
        return Err(Error::message(ErrorKind::Config, message));
    }
    let root = VolumeRoots::claim(&cx.data, &cx.name, wanted)?;
    let roots = VolumeRoots::of(cx.data.path())?;

    let own = roots.clone();
    let directories = LocalDirectories::new(&cx.informers, &cx.name, root);
    let directories = directories.with_root_of(move |written| {
        let root = own.locate(written).parent()?.to_owned();
        own.contains(&root).then_some(root)
    });
    let directories = directories.on_created(cx.data.recorder());
    runner.add(directories, Options::default());
    Ok(roots)
}

/// Makes the kubelet mount this data directory's copy of each provisioned volume.
pub(super) fn configure(kubelet: Builder, roots: VolumeRoots) -> Builder {
    kubelet.locate_local_volumes(move |volume| {
        LocalDirectories::provisioned_path(volume).map(|written| roots.locate(written))
    })
}
