//! Applying manifests and typed objects.

use super::{
    Kind, Result, TestCluster,
    manifest::{self, Manifest},
    report::{described, failure},
};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::{
    CustomResourceExt,
    api::{Patch, PatchParams, PostParams},
    core::{DynamicObject, GroupVersion, Request, Resource},
    discovery::{self, ApiGroup, Scope},
};
use serde_json::Value;
use std::{collections::BTreeMap, path::Path};

const FIELD_MANAGER: &str = "luthier-test";
const DEFINITION_KIND: &str = "CustomResourceDefinition";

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

/// The resources of each `apiVersion` that was looked up.
type Discovered = BTreeMap<String, ApiGroup>;

impl TestCluster {
    /// Applies the objects in a file, or in all `.yaml`, `.yml` and `.json` files of a folder and
    /// its subfolders. Under `cargo test`, a relative path starts at the package's folder.
    ///
    /// A file may hold several documents and `List`s. Namespaces and CustomResourceDefinitions go
    /// first, and the latter are awaited until they are established. Classes, accounts, roles,
    /// ConfigMaps and Secrets follow, and then the rest in the order of file names. An object
    /// without a namespace goes to `default`. Hidden files and folders are skipped. A folder with a
    /// `kustomization.yaml` stands for the `resources` that it lists.
    ///
    /// Each object is written by a forced server-side apply, so applying it again updates it.
    ///
    /// # Errors
    /// Fails, naming the file and the document, if a file cannot be parsed (then nothing is
    /// applied), or if an object is rejected, as for an unknown field. Also fails if there is no
    /// object at all, or if a kustomization would change objects, as by `patches` or `namePrefix`.
    pub async fn apply(&self, path: impl AsRef<Path>) -> Result {
        let path = path.as_ref();
        let manifests = manifest::read(path).map_err(failure)?;
        self.apply_all(&path.display().to_string(), manifests).await
    }

    /// Applies the objects in YAML or JSON text, like [`apply`](Self::apply).
    ///
    /// # Errors
    /// As for [`apply`](Self::apply).
    pub async fn apply_yaml(&self, text: &str) -> Result {
        let manifests = manifest::parse("the text", text).map_err(failure)?;
        self.apply_all("the text", manifests).await
    }

    /// Applies a typed object like [`apply`](Self::apply), and returns it as it was stored.
    ///
    /// # Errors
    /// Fails if the object has no name, or is rejected.
    pub async fn apply_object<K: Kind>(&self, object: &K) -> Result<K> {
        let mut manifests = vec![];
        let value = serde_json::to_value(object)?;
        manifest::flatten("the object".into(), value, &mut manifests).map_err(failure)?;
        let manifest = manifests.first().ok_or("the object is an empty list")?;
        let stored = self.apply_one(manifest, &mut Discovered::new()).await?;
        Ok(serde_json::from_value(stored)?)
    }

    /// Applies the CustomResourceDefinition of `K`, and waits until it is established.
    ///
    /// # Errors
    /// Fails if the definition is rejected, or its names are taken.
    pub async fn install<K: CustomResourceExt>(&self) -> Result {
        self.apply_object(&K::crd()).await.map(drop)
    }

    async fn apply_all(&self, source: &str, mut manifests: Vec<Manifest>) -> Result {
        if manifests.is_empty() {
            return Err(failure(format!("{source} holds no objects to apply")));
        }
        manifests.sort_by_key(|manifest| {
            let mut kinds = EARLY_KINDS.iter();
            (kinds.position(|kind| *kind == manifest.text("/kind"))).unwrap_or(usize::MAX)
        });
        let mut discovered = Discovered::new();
        for manifest in &manifests {
            self.apply_one(manifest, &mut discovered).await?;
        }
        Ok(())
    }

    async fn apply_one(&self, manifest: &Manifest, discovered: &mut Discovered) -> Result<Value> {
        let (kind, name) = (manifest.text("/kind"), manifest.text("/metadata/name"));
        let applied = async {
            let stored = self.write(manifest, discovered).await?;
            if kind == DEFINITION_KIND {
                self.established(name).await?;
            }
            Result::Ok(stored)
        };
        applied.await.map_err(|error: super::Error| {
            let (origin, why) = (&manifest.origin, described(&*error));
            failure(format!("{origin}: cannot apply {kind} {name:?}: {why}"))
        })
    }

    async fn write(&self, manifest: &Manifest, discovered: &mut Discovered) -> Result<Value> {
        let request = Request::new(self.collection_path(manifest, discovered).await?);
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
                    field_manager: Some(FIELD_MANAGER.into()),
                    ..PostParams::default()
                };
                let mut request = request.create(&params, serde_json::to_vec(&object)?)?;
                *request.uri_mut() = format!("{}&fieldValidation=Strict", request.uri()).parse()?;
                request
            }
            name => {
                let params = PatchParams::apply(FIELD_MANAGER).force();
                request.patch(name, &params.validation_strict(), &Patch::Apply(object))?
            }
        };
        Ok(self.client().request(request).await?)
    }

    async fn collection_path(
        &self,
        manifest: &Manifest,
        discovered: &mut Discovered,
    ) -> Result<String> {
        let (version, kind) = (manifest.text("/apiVersion"), manifest.text("/kind"));
        let unknown = || {
            let remedy = "check apiVersion and kind, or apply its CustomResourceDefinition";
            format!("the cluster does not serve this kind in {version}; {remedy}")
        };
        let parsed: GroupVersion = version.parse()?;
        if !discovered.contains_key(version) {
            let group = match discovery::pinned_group(&self.client(), &parsed).await {
                Err(kube::Error::Api(status)) if status.code == 404 => return Err(unknown().into()),
                other => other?,
            };
            discovered.insert(version.to_owned(), group);
        }
        let resources = discovered[version].versioned_resources(&parsed.version);
        let found = resources.iter().find(|(resource, _)| resource.kind == kind);
        let (resource, capabilities) = found.ok_or_else(unknown)?;
        let namespace = match manifest.text("/metadata/namespace") {
            "" => "default",
            namespace => namespace,
        };
        let namespace = (capabilities.scope == Scope::Namespaced).then_some(namespace);
        Ok(DynamicObject::url_path(resource, namespace))
    }

    async fn established(&self, name: &str) -> Result {
        let condition = |definition: &CustomResourceDefinition, type_: &str, status: &str| {
            let conditions = definition.status.iter().flat_map(|s| &s.conditions);
            let mut conditions = conditions.flatten();
            let found = conditions.find(|c| c.type_ == type_ && c.status == status)?;
            Some(found.message.clone().unwrap_or_default())
        };
        let conflict = |d: &CustomResourceDefinition| condition(d, "NamesAccepted", "False");
        let is_decided = |d: &CustomResourceDefinition| {
            condition(d, "Established", "True").is_some() || conflict(d).is_some()
        };
        match conflict(&self.until(name, is_decided).await?) {
            Some(why) => Err(format!("its names are not accepted: {why}").into()),
            None => Ok(()),
        }
    }
}
