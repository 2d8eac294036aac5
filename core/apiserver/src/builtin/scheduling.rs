//! The group `scheduling.k8s.io`.

mod pod_group;
mod priority_class;

use crate::extend::Extensions;

pub(super) fn install(extensions: &mut Extensions) {
    const GROUP: &str = "scheduling.k8s.io";
    extensions.add_builtin(GROUP, "podgroups", &pod_group::resource);
    extensions.add_builtin(GROUP, "priorityclasses", &priority_class::resource);
}
