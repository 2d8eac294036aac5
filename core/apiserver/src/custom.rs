//! Custom resources: kinds that a CustomResourceDefinition adds at run time.
//!
//! | Module | Job |
//! |---|---|
//! | `definition` | the strategy and validation of CustomResourceDefinitions |
//! | `catalog`, `controller` | serve stored definitions, accept their names, delete their objects |
//! | `version` | turns a definition into one resource for each version |
//! | `recorded` | keeps the fields of an embedder's kind that an earlier start has served |
//! | `structure` | the schema for pruning, defaults and apply, in the form that all kinds share |
//! | `check`, `rule` | value validations and CEL rules, compiled at a version's first write |
//! | `conversion` | conversion webhooks |

mod approval;
mod catalog;
mod check;
mod columns;
mod conditions;
mod controller;
mod conversion;
mod definition;
mod embedded;
mod field_path;
mod json;
mod names;
mod recorded;
mod reserved;
mod rule;
mod scale;
mod schemas;
mod strategy;
mod structure;
mod version;
mod warnings;

#[allow(deprecated)]
pub use crate::compat::{
    custom_accepted as accepted, custom_validate as validate,
    custom_with_definitions as with_definitions,
};
pub(crate) use columns::scale_printer;
#[doc(hidden)]
pub use luthier_object::{
    kinds::{Definition, ScalePaths},
    prune::decode,
};
#[doc(hidden)]
pub use names::Names;
pub(crate) use names::{Held, is_servable, with_accepted_names};
pub(crate) use recorded::widen_to_recorded;
pub(crate) use version::Version;
#[doc(hidden)]
pub use version::{kinds, priority};

use crate::{
    dial::Dialer,
    extend::{Context, Extensions, Resource},
    tables::Printer,
};
use luthier_object::{
    kinds::{BUILTIN, Kind},
    status::aggregate,
    tree::Tree,
};
use std::sync::Arc;

const GROUP: &str = "apiextensions.k8s.io";
const PLURAL: &str = "customresourcedefinitions";

/// Serves CustomResourceDefinitions, and the kinds that they define.
pub(crate) fn install(extensions: &mut Extensions, dialer: Arc<Dialer>) {
    if extensions.enabled.resource(GROUP, "v1", PLURAL).is_none() {
        return;
    }
    let definitions = Arc::new(catalog::Definitions::new(
        extensions.catalog.clone(),
        dialer,
    ));
    extensions.add_builtin(GROUP, PLURAL, &|kind| {
        definition::resource(kind, definitions.reserved.clone())
    });
    extensions.add_observer(definitions.clone());
    extensions.add_task(|cx| controller::run(cx, definitions));
}

/// Returns the resource of CustomResourceDefinitions, apart from any server.
pub(crate) fn definition_resource() -> Option<Resource> {
    let kind = BUILTIN.resource(GROUP, "v1", PLURAL)?;
    Some(definition::resource(kind.clone(), Arc::default()))
}

/// Returns a resource for each version that an embedder's definition serves, or its faults.
pub(crate) fn resources(definition: &Tree) -> Result<Vec<Resource>, String> {
    let mut definition = definition.clone();
    if let Some(resource) = definition_resource() {
        resource
            .normalize(&mut definition)
            .map_err(|status| status.message)?;
    }
    let errors = definition::validate_spec(&definition);
    if !errors.is_empty() {
        return Err(aggregate(errors.iter().map(ToString::to_string)));
    }
    if conversion::has_webhook(&definition) {
        return Err("spec.conversion.strategy must be None; pass a Converter to Resource::with_storage instead".into());
    }
    let mut resources = version::resources(&definition, &definition.bytes().into(), false);
    for resource in &mut resources {
        // An earlier run of the program may have had another schema.
        resource.current_since = u64::MAX;
    }
    Ok(resources)
}

/// Returns the plural and group of each kind whose definition is being deleted.
pub(crate) fn terminating(cx: &Context) -> Vec<(String, String)> {
    let view = cx.view();
    let mut found = Vec::new();
    for definition in view.resource(GROUP, PLURAL).iter() {
        if definition.is_terminating()
            && let Some((plural, group)) = definition.name().split_once('.')
            && has_stored_definition(cx, group, plural)
        {
            found.push((plural.to_owned(), group.to_owned()));
        }
    }
    found
}

/// Returns whether the definition of one kind is being deleted.
pub(crate) fn is_terminating(cx: &Context, kind: &Kind) -> bool {
    if !kind.custom {
        return false;
    }
    let view = cx.view();
    let name = format!("{}.{}", kind.plural, kind.group);
    let definition = view.get(GROUP, PLURAL, "", &name);
    definition.is_some_and(|definition| definition.is_terminating())
        && has_stored_definition(cx, &kind.group, &kind.plural)
}

/// Returns false for a built-in or an embedder's kind, even if a definition has its name.
fn has_stored_definition(cx: &Context, group: &str, plural: &str) -> bool {
    let resource = cx.catalog.versions(group, plural).pop();
    resource.is_some_and(|resource| resource.defined_at > 0)
}

/// Returns the columns of a kind that was made from a definition.
pub(crate) fn printer_of(kind: &Kind) -> Option<Printer> {
    Version::of(kind).map(|version| version.printer.clone())
}

#[cfg(test)]
mod tests;
