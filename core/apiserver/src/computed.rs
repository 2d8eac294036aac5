//! Kinds whose objects are worked out when they are read, and never stored.

use crate::{
    Identity, custom,
    kinds::{Kind, Verbs},
    server::Server,
    status::{Result, Status},
    tree::Tree,
};
use async_trait::async_trait;
use serde_json::Value;
use std::{fmt::Debug, sync::Arc};

/// A kind with the one verb `get`, answered by code of the embedder's: see [`Builder::with_computed`](crate::Builder::with_computed).
///
/// Discovery, OpenAPI, Tables and authorisation are as for a custom resource.
#[async_trait]
pub trait Computed: Debug + Send + Sync + 'static {
    /// Names, scope, schema and columns, as the JSON of a CustomResourceDefinition with all its names and one version.
    fn definition(&self) -> &str;

    /// As whom [`get`](Self::get) reads. Whoever may get this kind learns what that makes of it.
    fn reader(&self) -> Identity;

    /// The object, without `apiVersion` and `kind`. `None` is answered with 404, an error with 500.
    async fn get(
        &self,
        client: kube::Client,
        namespace: &str,
        name: &str,
    ) -> std::result::Result<Option<Value>, String>;
}

/// A [`Computed`] with its entry in the table of kinds.
#[derive(Debug)]
pub(crate) struct Served {
    pub(crate) kind: Arc<Kind>,
    pub(crate) definition: Tree,
    source: Box<dyn Computed>,
}

impl Served {
    pub(crate) fn new(source: Box<dyn Computed>) -> std::result::Result<Self, String> {
        let definition = Tree::parse(source.definition().to_owned().into());
        let definition = definition.map_err(|e| format!("the definition of {source:?}: {e}"))?;
        let Ok([mut kind]) = <[Kind; 1]>::try_from(custom::kinds(&definition)) else {
            return Err(format!(
                "the definition of {source:?}: spec.versions must have one served version"
            ));
        };
        kind.verbs = Verbs::new(["get"]);
        kind.subresources.clear();
        kind.storage_hash = "".into();
        Ok(Self {
            kind: Arc::new(kind),
            definition,
            source,
        })
    }

    pub(crate) async fn get(
        &self,
        server: &Arc<Server>,
        namespace: &str,
        name: &str,
    ) -> Result<Tree> {
        let client = crate::client::client(server.clone(), self.source.reader());
        let found = self
            .source
            .get(client, namespace, name)
            .await
            .map_err(Status::internal)?;
        let object =
            found.ok_or_else(|| Status::not_found(&self.kind.group, &self.kind.plural, name))?;
        let Value::Object(mut object) = object else {
            return Err(Status::internal(format!(
                "{:?} gave no object",
                self.source
            )));
        };
        object.insert("apiVersion".into(), self.kind.api_version().into());
        object.insert("kind".into(), (*self.kind.kind).into());
        Tree::parse(Value::Object(object).to_string().into()).map_err(Status::internal)
    }
}
