//! The built-in kinds, one module for each API group. A kind's strategy, validation, warnings,
//! columns and subresources are in one place.

pub(crate) mod admissionregistration;
pub(crate) mod apiregistration;
mod apps;
mod autoscaling;
mod batch;
mod certificates;
pub(crate) mod connect;
mod coordination;
pub(crate) mod core;
mod discovery;
mod empty;
pub(crate) mod flowcontrol;
mod gated;
pub(crate) mod initial;
pub(crate) mod maintained;
mod networking;
mod node;
mod policy;
mod rbac;
mod resource;
mod rules;
mod scheduling;
mod storage;
mod workload;

use crate::extend::Extensions;
pub(crate) use rules::Rules;

/// Serves the enabled kinds, except those that belong to a plugin and CustomResourceDefinition.
pub(crate) fn install(extensions: &mut Extensions, settings: &core::Settings) {
    core::install(extensions, settings);
    admissionregistration::install(extensions);
    apiregistration::install(extensions);
    apps::install(extensions);
    autoscaling::install(extensions);
    batch::install(extensions);
    certificates::install(extensions);
    coordination::install(extensions);
    discovery::install(extensions, settings);
    flowcontrol::install(extensions);
    networking::install(extensions);
    node::install(extensions);
    policy::install(extensions);
    rbac::install(extensions);
    resource::install(extensions);
    scheduling::install(extensions);
    storage::install(extensions);
}
