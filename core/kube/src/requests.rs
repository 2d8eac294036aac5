//! Requests for one object of any kind and scope. They are compiled once for all kinds.

use kube::{
    Client, Error, Resource,
    api::{GetParams, Patch, PatchParams},
    core::{Request, request},
};
use serde_json::Value;

/// The location of one object. Responses are JSON text.
pub(crate) struct Target<'a> {
    client: &'a Client,
    collection: Request,
    name: &'a str,
}

impl<'a> Target<'a> {
    pub(crate) fn new<K: Resource>(
        client: &'a Client,
        kind: &K::DynamicType,
        namespace: Option<&str>,
        name: &'a str,
    ) -> Self {
        Self {
            client,
            collection: Request::new(K::url_path(kind, namespace)),
            name,
        }
    }

    pub(crate) async fn get(&self) -> Result<String, Error> {
        let request = self.collection.get(self.name, &GetParams::default());
        self.send("get", request).await
    }

    pub(crate) async fn merge(&self, patch: &Value) -> Result<String, Error> {
        let (params, patch) = (PatchParams::default(), Patch::Merge(patch));
        let request = self.collection.patch(self.name, &params, &patch);
        self.send("patch", request).await
    }

    pub(crate) async fn apply(&self, manager: &str, object: &Value) -> Result<String, Error> {
        let params = PatchParams::apply(manager).force();
        let patch = Patch::Apply(object);
        let request = self.collection.patch(self.name, &params, &patch);
        self.send("patch", request).await
    }

    pub(crate) async fn apply_status(
        &self,
        manager: &str,
        object: &Value,
    ) -> Result<String, Error> {
        let params = PatchParams::apply(manager).force();
        let patch = Patch::Apply(object);
        let collection = &self.collection;
        let request = collection.patch_subresource("status", self.name, &params, &patch);
        self.send("patch_status", request).await
    }

    async fn send(
        &self,
        verb: &'static str,
        request: Result<http::Request<Vec<u8>>, request::Error>,
    ) -> Result<String, Error> {
        let mut request = request.map_err(Error::BuildRequest)?;
        request.extensions_mut().insert(verb);
        self.client.request_text(request).await
    }
}

/// Returns the error for a request that is not sent, because of `fault`.
pub(crate) fn invalid(fault: String) -> Error {
    Error::BuildRequest(request::Error::Validation(fault))
}
