//! Writes parsed manifests to the API server.

use super::parse::Manifest;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::{
    Client,
    api::{Patch, PatchParams, PostParams},
    core::{DynamicObject, GroupVersion, Request, Resource},
    discovery::{self, ApiGroup, Scope},
};
use luthier_macros::compiled_once;
use serde_json::Value;
use std::collections::BTreeMap;

/// The kind of the objects that define custom kinds.
pub const DEFINITION_KIND: &str = "CustomResourceDefinition";

/// Kinds in the order in which they are applied, before all others. Later objects are rejected
/// without them, or get other defaults, or wait for them with a backoff.
const EARLY_KINDS: [&str; 15] = [
    "Namespace",
    DEFINITION_KIND,
    "PriorityClass",
    "RuntimeClass",
    "StorageClass",
    "IngressClass",
    "LimitRange",
    "ResourceQuota",
    "ServiceAccount",
    "ClusterRole",
    "Role",
    "ClusterRoleBinding",
    "RoleBinding",
    "ConfigMap",
    "Secret",
];

/// Metadata that an object has if it was read from a cluster, and that an apply must not carry.
const SERVER_FIELDS: [&str; 4] = [
    "creationTimestamp",
    "managedFields",
    "resourceVersion",
    "uid",
];

pub(crate) type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// A writer for one batch of manifests, which must come in the order of [`rank`].
#[allow(missing_debug_implementations, reason = "`Client` has none")]
pub struct Applier {
    client: Client,
    field_manager: &'static str,
    /// The namespace of objects that name none.
    default_namespace: String,
    /// The resources of each `apiVersion` that was looked up.
    discovered: BTreeMap<String, ApiGroup>,
}

impl Applier {
    /// Creates a writer whose default namespace is `default`.
    pub fn new(client: Client, field_manager: &'static str) -> Self {
        Self {
            client,
            field_manager,
            default_namespace: "default".to_owned(),
            discovered: BTreeMap::new(),
        }
    }

    /// Sets the namespace of objects that name none.
    pub fn with_default_namespace(mut self, namespace: &str) -> Self {
        namespace.clone_into(&mut self.default_namespace);
        self
    }

    /// Writes an object by a forced server-side apply, and returns it as it was stored.
    #[compiled_once]
    pub async fn write(&mut self, manifest: &Manifest) -> Result<Value> {
        let request = Request::new(self.collection_path(manifest).await?);
        let mut object = manifest.object.clone();
        // A scaffolded sample has an empty `spec:`, which `kubectl apply` accepts.
        if let Some(fields) = object.as_object_mut() {
            fields.retain(|_, value| !value.is_null());
        }
        if let Some(metadata) = object["metadata"].as_object_mut() {
            metadata.retain(|field, _| !SERVER_FIELDS.contains(&field.as_str()));
        }
        let request = match manifest.text("/metadata/name") {
            // An object with `generateName` can only be created.
            "" => {
                let params = PostParams {
                    field_manager: Some(self.field_manager.into()),
                    ..PostParams::default()
                };
                let mut request = request.create(&params, serde_json::to_vec(&object)?)?;
                *request.uri_mut() = format!("{}&fieldValidation=Strict", request.uri()).parse()?;
                request
            }
            name => {
                let params = PatchParams::apply(self.field_manager).force();
                request.patch(name, &params.validation_strict(), &Patch::Apply(object))?
            }
        };
        Ok(self.client.request(request).await?)
    }

    async fn collection_path(&mut self, manifest: &Manifest) -> Result<String> {
        let (version, kind) = (manifest.text("/apiVersion"), manifest.text("/kind"));
        let unknown = || {
            let remedy = "check apiVersion and kind, or apply its CustomResourceDefinition";
            format!("the cluster does not serve this kind in {version}; {remedy}")
        };
        let parsed: GroupVersion = version.parse()?;
        if !self.discovered.contains_key(version) {
            let group = match discovery::pinned_group(&self.client, &parsed).await {
                Err(kube::Error::Api(status)) if status.code == 404 => return Err(unknown().into()),
                other => other?,
            };
            self.discovered.insert(version.to_owned(), group);
        }
        let resources = self.discovered[version].versioned_resources(&parsed.version);
        let found = resources.iter().find(|(resource, _)| resource.kind == kind);
        let (resource, capabilities) = found.ok_or_else(unknown)?;
        let namespace = match manifest.text("/metadata/namespace") {
            "" => self.default_namespace.as_str(),
            namespace => namespace,
        };
        let namespace = (capabilities.scope == Scope::Namespaced).then_some(namespace);
        Ok(DynamicObject::url_path(resource, namespace))
    }
}

/// Returns the sort key that puts an object after those that it may need.
pub fn rank(manifest: &Manifest) -> usize {
    let early = EARLY_KINDS
        .iter()
        .position(|kind| *kind == manifest.text("/kind"));
    early.unwrap_or(usize::MAX)
}

/// Returns whether a definition's kind is served yet. Fails if its names are taken.
pub fn is_established(definition: &CustomResourceDefinition) -> Result<bool> {
    let condition = |type_: &str, status: &str| {
        let mut conditions = definition
            .status
            .iter()
            .flat_map(|s| &s.conditions)
            .flatten();
        let found = conditions.find(|c| c.type_ == type_ && c.status == status)?;
        Some(found.message.as_deref().unwrap_or_default())
    };
    match condition("NamesAccepted", "False") {
        Some(why) => Err(format!("its names are not accepted: {why}").into()),
        None => Ok(condition("Established", "True").is_some()),
    }
}

/// Formats an error with its causes, and a refusal of the API as its message and code.
pub fn described(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = String::new();
    for cause in std::iter::successors(Some(error), |error| error.source()) {
        if let Some(kube::Error::Api(status)) = cause.downcast_ref() {
            return format!("{} ({})", status.message, status.code);
        }
        // Many errors repeat their source.
        let part = cause.to_string();
        if !text.contains(&part) {
            text.push_str(if text.is_empty() { "" } else { ": " });
            text.push_str(&part);
        }
    }
    text
}
