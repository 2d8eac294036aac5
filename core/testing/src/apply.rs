//! Applying manifests and typed objects.

use super::{
    Manifests, RenderOptions, Result, TestCluster,
    report::{described, failure},
};
use kube::CustomResourceExt;
use luthier_apimachinery::name::is_label;
use luthier_assembly::kit::{
    Applier, DEFINITION_KIND, Manifest, flatten, is_established, parse, rank,
};
use luthier_macros::compiled_once;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use std::path::Path;

const FIELD_MANAGER: &str = "luthier-test";

impl TestCluster {
    /// Applies the objects in a file, or in all `.yaml`, `.yml` and `.json` files of a folder and
    /// its subfolders. Under `cargo test`, a relative path starts at the package's folder.
    ///
    /// A file may hold several documents and `List`s. Namespaces and CustomResourceDefinitions go
    /// first, and the latter are awaited until they are established. Classes, accounts, roles,
    /// ConfigMaps and Secrets follow, and then the rest in the order of file names. An object
    /// without a namespace goes to `default`. Hidden files and folders are skipped.
    ///
    /// A folder with a `kustomization.yaml` stands for the output of `kubectl kustomize`; one that
    /// only lists local `resources` needs no kubectl. A folder with a `Chart.yaml`, or a `.tgz`
    /// file, stands for the objects that `helm install` would create, and needs helm. The runs of
    /// one `explore`, `seeds` or `each_crash_point` share the output of these programs. To give a
    /// chart values, use [`Manifests::render`].
    ///
    /// Each object is written by a forced server-side apply, so applying it again updates it.
    ///
    /// # Errors
    /// Fails, naming the file and the document, if a file cannot be parsed (then nothing is
    /// applied), or if an object is rejected, as for an unknown field. Also fails if there is no
    /// object at all, or if kubectl or helm is needed and either fails or is not on `PATH`.
    pub async fn apply(&self, path: impl AsRef<Path>) -> Result {
        self.apply_in("default", path).await
    }

    /// Applies files like [`apply`](Self::apply), and puts the objects that name no namespace into
    /// `namespace`, as `helm install --namespace` does. It must exist, or be among the objects.
    ///
    /// # Errors
    /// As for [`apply`](Self::apply).
    pub async fn apply_in(&self, namespace: &str, path: impl AsRef<Path>) -> Result {
        self.apply_path(namespace, path.as_ref()).await
    }

    /// Applies objects that were read before, like [`apply`](Self::apply). There may be none.
    ///
    /// # Errors
    /// Fails, naming the file and the document, if an object is rejected.
    pub async fn apply_manifests(&self, manifests: &Manifests) -> Result {
        if manifests.is_empty() {
            return Ok(());
        }
        let items = manifests.items.clone();
        self.apply_all(manifests.namespace(), "the list", items)
            .await
    }

    /// Applies the objects in YAML or JSON text, like [`apply`](Self::apply).
    ///
    /// # Errors
    /// As for [`apply`](Self::apply).
    pub async fn apply_yaml(&self, text: &str) -> Result {
        self.apply_yaml_in("default", text).await
    }

    /// Applies the objects in YAML or JSON text, like [`apply_in`](Self::apply_in).
    ///
    /// # Errors
    /// As for [`apply`](Self::apply).
    pub async fn apply_yaml_in(&self, namespace: &str, text: &str) -> Result {
        let manifests = parse("the text", text).map_err(failure)?;
        self.apply_all(namespace, "the text", manifests).await
    }

    /// Applies an object like [`apply`](Self::apply), and returns it as it was stored.
    ///
    /// Any value that serializes with `apiVersion` and `kind` will do: a typed object of any
    /// version of kube or k8s-openapi, a `DynamicObject` or JSON.
    ///
    /// # Errors
    /// Fails if the object has no name, or is rejected.
    pub async fn apply_object<K: Serialize + DeserializeOwned>(&self, object: &K) -> Result<K> {
        let mut manifests = vec![];
        let value = serde_json::to_value(object)?;
        flatten("the object".into(), value, &mut manifests).map_err(failure)?;
        let manifest = manifests.first().ok_or("the object is an empty list")?;
        let stored = self.apply_one(manifest, &mut self.applier()).await?;
        Ok(serde_json::from_value(stored)?)
    }

    /// Applies the CustomResourceDefinition of `K`, and waits until it is established. For a type
    /// of another version of kube, [`apply_object(&K::crd())`](Self::apply_object) does the same.
    ///
    /// # Errors
    /// Fails if the definition is rejected, or its names are taken.
    pub async fn install<K: CustomResourceExt>(&self) -> Result {
        self.apply_object(&K::crd()).await.map(drop)
    }

    #[compiled_once]
    async fn apply_path(&self, namespace: &str, path: &Path) -> Result {
        let source = path.display().to_string();
        let path = path.to_owned();
        let options = RenderOptions::new().with_namespace(namespace);
        let shared = self.shared().clone();
        let load = move || Manifests::load(&path, &options, &shared.plan.renderings);

        // Virtual time stands still while helm runs. In real time, the cluster must go on.
        let manifests = if self.env().is_simulated() {
            load()?
        } else {
            self.env().blocking(load).await??
        };
        self.apply_all(namespace, &source, manifests.items).await
    }

    #[compiled_once]
    async fn apply_all(
        &self,
        namespace: &str,
        source: &str,
        mut manifests: Vec<Manifest>,
    ) -> Result {
        if !is_label(namespace) {
            return Err(failure(format!(
                "{namespace:?} is not the name of a namespace"
            )));
        }
        if manifests.is_empty() {
            return Err(failure(format!("{source} holds no objects to apply")));
        }
        manifests.sort_by_key(rank);
        let mut applier = self.applier().with_default_namespace(namespace);
        for manifest in &manifests {
            self.apply_one(manifest, &mut applier).await?;
        }
        Ok(())
    }

    #[compiled_once]
    async fn apply_one(&self, manifest: &Manifest, applier: &mut Applier) -> Result<Value> {
        let applied = async {
            let stored = applier.write(manifest).await?;
            if manifest.text("/kind") == DEFINITION_KIND {
                let is_decided = |definition: &_| is_established(definition).unwrap_or(true);
                is_established(
                    &self
                        .until(manifest.text("/metadata/name"), is_decided)
                        .await?,
                )?;
            }
            Result::Ok(stored)
        };
        applied
            .await
            .map_err(|error: super::Error| failure(manifest.failure(&described(&*error))))
    }

    fn applier(&self) -> Applier {
        Applier::new(self.client(), FIELD_MANAGER)
    }
}
