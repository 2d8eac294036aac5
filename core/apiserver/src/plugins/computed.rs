//! Read-only kinds whose objects are computed on each request and never stored.

use crate::{
    custom,
    extend::{Context, Handler, Input, Outcome, Resource},
    request::{Identity, Request},
};
use async_trait::async_trait;
use luthier_macros::async_impl;
use luthier_object::{
    kinds::{Kind, Verbs},
    status::{Result, Status},
    tree::Tree,
};
use serde_json::Value;
use std::{fmt::Debug, sync::Arc};

/// A kind that supports only `get`, implemented by the embedding program. Adding one is
/// deprecated: use [`Resource::computed`](crate::extend::Resource::computed) instead.
///
/// Discovery, OpenAPI, Tables and authorization work as for a custom resource.
///
/// ```
/// # #![allow(deprecated)]
/// use luthier_apiserver::{ApiServer, Computed, Identity};
/// use luthier_env::Env;
/// use luthier_store::MemoryStore;
/// use serde_json::{Value, json};
/// use std::sync::Arc;
///
/// #[derive(Debug)]
/// struct Greetings;
///
/// #[async_trait::async_trait]
/// impl Computed for Greetings {
///     fn definition(&self) -> &str {
///         r#"{"metadata": {"name": "greetings.example.com"}, "spec": {
///             "group": "example.com", "scope": "Namespaced",
///             "names": {"kind": "Greeting", "listKind": "GreetingList",
///                 "plural": "greetings", "singular": "greeting"},
///             "versions": [{"name": "v1", "served": true, "storage": true,
///                 "schema": {"openAPIV3Schema": {"type": "object",
///                     "properties": {"text": {"type": "string"}}}}}]}}"#
///     }
///
///     fn reader(&self) -> Identity {
///         Identity::new("greeter")
///     }
///
///     async fn get(
///         &self,
///         _client: kube::Client,
///         namespace: &str,
///         name: &str,
///     ) -> Result<Option<Value>, String> {
///         let metadata = json!({"namespace": namespace, "name": name});
///         Ok(Some(json!({"metadata": metadata, "text": format!("Hello, {name}")})))
///     }
/// }
///
/// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
/// let env = Env::real();
/// let store = Arc::new(MemoryStore::new(&env));
/// let api = ApiServer::builder(env, store).with_computed(Greetings).build().await?;
///
/// let path = "/apis/example.com/v1/namespaces/default/greetings/ann";
/// let request = http::Request::get(path).body(Vec::new())?;
/// let greeting: Value = api.client(Identity::admin()).request(request).await?;
/// assert_eq!(greeting["text"], "Hello, ann");
/// # Ok::<_, Box<dyn std::error::Error>>(()) }).unwrap();
/// ```
#[async_trait]
pub trait Computed: Debug + Send + Sync + 'static {
    /// Returns the kind's names, scope, schema and columns, as the JSON of a
    /// CustomResourceDefinition that sets all its names and serves exactly one version.
    fn definition(&self) -> &str;

    /// Returns the identity of the client that is passed to [`get`](Self::get). Every user who may
    /// get this kind sees the data derived with that identity's permissions.
    fn reader(&self) -> Identity;

    /// Computes an object, without `apiVersion` and `kind`. The client receives 404 for `None` and
    /// 500 for an error.
    async fn get(
        &self,
        client: kube::Client,
        namespace: &str,
        name: &str,
    ) -> std::result::Result<Option<Value>, String>;
}

/// Returns the resource that serves `source`.
pub(crate) fn resource(source: Box<dyn Computed>) -> std::result::Result<Resource, String> {
    let kind = read_only_kind(source.definition().to_owned(), &["get"]);
    let kind = kind.map_err(|why| format!("the definition of {source:?}: {why}"))?;
    let mut resource = Resource::computed(kind.clone(), Getter { kind, source });
    resource.printer = custom::printer_of(&resource.kind).unwrap_or_default();
    Ok(resource)
}

/// Returns the one kind that a CustomResourceDefinition serves, without storage or subresources.
pub(super) fn read_only_kind(
    definition: String,
    verbs: &[&str],
) -> std::result::Result<Arc<Kind>, String> {
    let definition = Tree::parse(definition.into()).map_err(|e| e.to_string())?;
    let Ok([mut kind]) = <[Kind; 1]>::try_from(custom::kinds(&definition)) else {
        return Err("spec.versions must have one served version".into());
    };
    kind.verbs = Verbs::new(verbs.iter().copied());
    kind.subresources.clear();
    kind.storage_hash = "".into();
    Ok(Arc::new(kind))
}

struct Getter {
    kind: Arc<Kind>,
    source: Box<dyn Computed>,
}

#[async_impl]
impl Handler for Getter {
    async fn call(&self, cx: &Arc<Context>, request: &Request, _: Input) -> Result<Outcome> {
        let source = &self.source;
        let namespace = &request.info.namespace;
        let name = &request.info.name;
        let client = cx.client(source.reader())?;
        let found = source
            .get(client, namespace, name)
            .await
            .map_err(Status::internal)?;
        let object =
            found.ok_or_else(|| Status::not_found(&self.kind.group, &self.kind.plural, name))?;
        let Value::Object(mut object) = object else {
            return Err(Status::internal(format!("{source:?} gave no object")));
        };
        object.insert("apiVersion".into(), self.kind.api_version().into());
        object.insert("kind".into(), (*self.kind.kind).into());
        let tree = Tree::from_serialize(&Value::Object(object));
        Ok(Outcome::Object(200, tree.map_err(Status::internal)?))
    }
}
