//! Admission control: the plugins that kube-apiserver enables by default.
//!
//! [`install`] lists them under their Kubernetes names, in order.
//!
//! Source: `pkg/kubeapiserver/options/plugins.go`.

mod account;
mod certificate;
mod claim_status;
mod device;
pub(crate) mod dynamic;
mod encryption;
mod external_ips;
mod hook;
mod host_programs;
mod inherited;
mod limits;
mod namespace;
mod node;
mod owner_references;
mod plugin;
mod pod;
mod pod_ranges;
mod priority;
mod quota;
mod reserved;
mod resize;
mod revocation;
mod runtime_class;
mod security;
mod standards;
mod storage;
mod totals;

pub use hook::{AdmissionHook, AdmissionRequest, Denial};
pub use node::may_label as node_may_label;
pub use pod::DefaultTolerations;

use super::authorization::{Authorizer, grant::Escalation};
use crate::{
    dial::Dialer,
    extend::{Admission, Context, Extensions, Resource},
    request::{Operation, Write},
};
use luthier_object::{
    kinds::Kind,
    status::Status,
    tree::{NodeId, Tree},
};
use plugin::Plugin;
use std::{fmt::Display, sync::Arc};

/// The settings of the built-in plugins.
pub(crate) struct Settings {
    pub(crate) tolerations: DefaultTolerations,
    /// Whether a pod is accepted although its ServiceAccount does not exist.
    pub(crate) optional_accounts: bool,
    pub(crate) denies_external_ips: bool,
    pub(crate) checks_owner_references: bool,
    pub(crate) hooks: Vec<AdmissionHook>,
    pub(crate) host: Option<super::delegation::Host>,
    pub(crate) authorizer: Authorizer,
    pub(crate) dialer: Arc<Dialer>,
}

/// Adds the built-in plugins.
pub(crate) fn install(extensions: &mut Extensions, settings: Settings) {
    let [mutating_hooks, validating_hooks] = hook::plugins(extensions, settings.hooks);
    let mut plugins: Vec<Arc<dyn Admission>> = vec![
        Arc::new(namespace::Lifecycle {
            host: settings.host,
        }),
        Arc::new(limits::RANGER),
        Arc::new(account::Accounts {
            are_optional: settings.optional_accounts,
        }),
        Arc::new(node::Restriction),
        Arc::new(node::TAINT),
        Arc::new(security::POD_SECURITY),
        Arc::new(priority::Priority::default()),
        Arc::new(settings.tolerations),
        Arc::new(storage::DEFAULT_STORAGE_CLASS),
        Arc::new(storage::PROTECTION),
        Arc::new(storage::CLAIM_RESIZE),
        Arc::new(runtime_class::RuntimeClass),
        Arc::new(certificate::APPROVAL),
        Arc::new(certificate::SIGNING),
        Arc::new(certificate::SUBJECT_RESTRICTION),
        Arc::new(storage::DEFAULT_INGRESS_CLASS),
        Arc::new(pod::TOPOLOGY_LABELS),
        Arc::new(resize::DECLARED_FEATURES),
        Arc::new(resize::VALIDATOR),
        // Kubernetes has these two and the escalation check in its registries.
        Arc::new(device::ADMIN_ACCESS),
        Arc::new(claim_status::AUTHORIZATION),
        // Only Luthier has these.
        Arc::new(reserved::ReservedMetadata),
        Arc::new(encryption::ENCRYPTED_NETWORK),
        Arc::new(revocation::NodeRevocation),
        Arc::new(pod_ranges::NODE_POD_RANGES),
        Arc::new(host_programs::HOST_PROGRAMS),
        Arc::new(inherited::InheritedVolumes),
    ];
    if settings.checks_owner_references {
        plugins.push(Arc::new(owner_references::PERMISSIONS));
    }
    if settings.denies_external_ips {
        plugins.push(Arc::new(external_ips::DENY));
    }
    plugins.extend(dynamic::mutating(settings.dialer.clone()));
    plugins.push(mutating_hooks);
    plugins.push(Arc::new(Escalation(settings.authorizer)));
    plugins.extend(dynamic::validating(settings.dialer));
    plugins.push(validating_hooks);
    // Last, so that a rejected request is not charged.
    plugins.push(Arc::new(quota::ResourceQuota::default()));
    plugins
        .into_iter()
        .for_each(|plugin| extensions.add_admission(plugin));
}

/// Returns whether the write is to this resource and subresource.
fn is_to(write: &Write<'_>, group: &str, plural: &str, subresource: &str) -> bool {
    write.kind.plural == plural && write.subresource == subresource && write.kind.group == group
}

/// Returns whether the write is to this resource of the core group, and not to a subresource.
fn is_core(write: &Write<'_>, plural: &str) -> bool {
    is_to(write, "", plural, "")
}

/// Returns whether the write is to this subresource of a pod.
fn is_pod_part(write: &Write<'_>, subresource: &str) -> bool {
    is_to(write, "", "pods", subresource)
}

/// Returns the 403 that rejects the object.
fn forbidden(write: &Write<'_>, new: Option<&Tree>, why: impl Display) -> Status {
    let kind = write.kind;
    let own = |field| match new {
        Some(tree) => tree.text(tree.root(), &["metadata", field]).into_owned(),
        None => String::new(),
    };
    let names = [write.name.to_owned(), own("name"), own("generateName")];
    let name = names.into_iter().find(|n| !n.is_empty());
    let name = name.unwrap_or_else(|| "Unknown".into());
    Status::forbidden(&kind.group, &kind.plural, &name, why)
}

fn is_create(write: &Write<'_>) -> bool {
    write.operation == Operation::Create
}

/// Returns whether the server itself writes. Hooks do not see these writes.
fn is_own(write: &Write<'_>) -> bool {
    write.request.is_internal()
}

/// Returns the resource of a kind, unless it is no longer served.
fn served(cx: &Context, kind: &Kind) -> Result<Arc<Resource>, Status> {
    cx.catalog
        .get(&kind.group, &kind.version, &kind.plural)
        .ok_or_else(Status::no_such_resource)
}

/// Returns the resource of a kind, also in a version that is defined but not served.
fn defined(cx: &Context, kind: &Kind) -> Result<Arc<Resource>, Status> {
    if let Some(resource) = cx.catalog.get(&kind.group, &kind.version, &kind.plural) {
        return Ok(resource);
    }
    let all = cx.catalog.defined_versions(&kind.group, &kind.plural);
    let found = all.into_iter().find(|one| one.kind.version == kind.version);
    found.ok_or_else(Status::no_such_resource)
}

/// Converts an object between two versions of its kind.
async fn convert(cx: &Context, from: &Kind, to: &Kind, object: &mut Tree) -> Result<(), Status> {
    // The storage version of a kind may have no converter.
    let own = defined(cx, from)?;
    let resource = if own.converter.is_some() {
        own
    } else {
        defined(cx, to)?
    };
    resource.convert(cx, to, std::slice::from_mut(object)).await
}

fn creates_pod(write: &Write<'_>) -> bool {
    is_create(write) && is_core(write, "pods")
}

/// Returns the items of the list at `path`, or none if it is absent.
fn items<'a>(tree: &'a Tree, at: NodeId, path: &[&str]) -> impl Iterator<Item = NodeId> + use<'a> {
    let list = tree.path_from(at, path);
    list.into_iter().flat_map(|list| tree.items(list))
}
