//! The plugin HostPrograms, which Kubernetes lacks. It shows policies, webhooks and the client that
//! a `host:` image has access to its node.

use super::{Plugin, forbidden, is_core, security::path_of_pod};
use crate::{
    builtin::core::pod::host_programs::{declare_access, has_root_volume, programs},
    extend::Context,
    request::Write,
};
use luthier_object::{status::Result, tree::Tree};
use std::collections::BTreeSet;

pub(super) const HOST_PROGRAMS: Plugin =
    Plugin::new("HostPrograms", |write| path_of_pod(write).is_some())
        .with_mutation(mutate)
        .with_check(check);

/// Templates stay as they are: a change would start a rollout.
fn mutate(_: &Context, write: &Write<'_>, new: &mut Tree) {
    if is_core(write, "pods") {
        declare_access(new, write.old);
    }
}

fn check(_: &Context, write: &Write<'_>, new: &Tree) -> Result<()> {
    let path = path_of_pod(write).unwrap_or_default();
    let stored = write
        .old
        .and_then(|old| Some(programs(old, old.path(path)?)));
    let stored = BTreeSet::from_iter(stored.unwrap_or_default());
    let wanted = new
        .path(path)
        .map(|at| programs(new, at))
        .unwrap_or_default();
    let Some([name, image]) = wanted.iter().find(|program| !stored.contains(*program)) else {
        return Ok(());
    };

    // An update cannot add the volume, and policies about volumes often match only creates. A pod
    // that an earlier release stored with a host program has the access already.
    let is_pod = path.is_empty();
    if is_pod && stored.is_empty() && !has_root_volume(new) {
        let why = format!(
            "container {name:?} cannot get the image {image:?}: a host: program has access to the \
             node's files, and this pod was admitted without a hostPath volume of \"/\"; \
             create a new pod with that image"
        );
        return Err(forbidden(write, Some(new), why));
    }

    write.request.warn(format!(
        "container {name:?} runs a host: program, with access to the node's files, processes and \
         network; such a pod gets a hostPath volume of \"/\""
    ));
    Ok(())
}
