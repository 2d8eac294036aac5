//! Requests for one object of any kind and scope. They are compiled once for all kinds.

use crate::{
    ApiError,
    location::Location,
    own_writes::{OwnWrites, Write},
    requests::{Stored, decode, list_metadata, name_selector},
};
use kube::{
    Client, Error, Resource,
    api::{
        DeleteParams, GetParams, ListParams, Patch, PatchParams, PostParams, Preconditions,
        VersionMatch,
    },
    core::{ObjectMeta, Request, request},
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::sync::Arc;

/// The location of one object. Responses are JSON text.
pub(crate) struct Target<'a> {
    client: &'a Client,
    collection: Request,
    location: Location,
    /// The record of the reconcile that sends the requests.
    writes: Option<&'a Arc<OwnWrites>>,
}

/// The response to a write. It is decoded once: as its object, or else as far as the record of the
/// write needs it.
pub(crate) struct Reply {
    text: String,
    write: Option<Write>,
}

impl Reply {
    /// Returns the object, and the effect of the write, which is known also if `K` does not fit.
    pub(crate) fn decode<K: Resource + DeserializeOwned>(mut self) -> (Result<K, Error>, Stored) {
        let object = serde_json::from_str::<K>(&self.text).map_err(Error::SerdeError);
        let stored = match &object {
            Ok(object) => Stored::from(object.meta()),
            Err(_) => Stored::of(&self.text).unwrap_or_default(),
        };
        if let Some(write) = self.write.take() {
            write.end(200, &stored);
        }
        (object, stored)
    }

    pub(crate) fn text(&self) -> &str {
        &self.text
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if let Some(write) = self.write.take() {
            write.end(200, &Stored::of(&self.text).unwrap_or_default());
        }
    }
}

impl<'a> Target<'a> {
    pub(crate) fn new<K: Resource>(
        client: &'a Client,
        kind: &K::DynamicType,
        namespace: Option<&str>,
        name: &str,
    ) -> Self {
        let collection = Request::new(K::url_path(kind, namespace));
        let mut location = Location::of_collection(&collection.url_path);
        name.clone_into(&mut location.key.name);
        Self {
            client,
            collection,
            location,
            writes: None,
        }
    }

    /// Records the writes to the object in `writes`.
    pub(crate) fn recorded_in(self, writes: Option<&'a Arc<OwnWrites>>) -> Self {
        Self { writes, ..self }
    }

    pub(crate) fn location(&self) -> &Location {
        &self.location
    }

    fn name(&self) -> &str {
        &self.location.key.name
    }

    /// Reads the object's metadata with the verb `list`.
    pub(crate) async fn find(&self) -> Result<Option<ObjectMeta>, Error> {
        let params = ListParams::default().fields(&name_selector(self.name()));
        let page = list_metadata(self.client, &self.collection, &params).await?;
        let mut found = page.items.into_iter().flatten().map(|item| item.metadata);
        Ok(found.find(|metadata| metadata.name.as_deref() == Some(self.name())))
    }

    /// Reads the object with the verb `patch`.
    pub(crate) async fn patch_nothing(&self) -> Result<String, Error> {
        let params = PatchParams::default().dry_run();
        let patch = Patch::Merge(&json!({}));
        let request = self.collection.patch(self.name(), &params, &patch);
        Ok(self.write("patch", request).await?.text.clone())
    }

    /// Reads the object with the verb `patch` on its status.
    pub(crate) async fn patch_nothing_in_status(&self) -> Result<String, Error> {
        let params = PatchParams::default().dry_run();
        let patch = Patch::Merge(&json!({}));
        let collection = &self.collection;
        let request = collection.patch_subresource("status", self.name(), &params, &patch);
        Ok(self.write("patch_status", request).await?.text.clone())
    }

    /// Returns the result of a `dry_run` as the object's present state, or `None` if it is gone.
    /// A role for applies need not allow `get`, which is therefore only the fallback.
    pub(crate) async fn read_by(
        &self,
        dry_run: Result<String, Error>,
    ) -> Result<Option<String>, Error> {
        match dry_run {
            Ok(text) => Ok(Some(text)),
            Err(error) if error.is_not_found() => Ok(None),
            // Admission may reject the present state, which the apply is about to correct.
            Err(error) if matches!(error.status(), Some(400 | 403 | 422)) => {
                self.get().await.map(Some).map_err(|_| error)
            }
            Err(error) => Err(error),
        }
    }

    /// Reads the object as it was at `version`, with the verb `list`. It is null if there was none.
    pub(crate) async fn find_at(&self, version: &str) -> Result<Value, Error> {
        let params = ListParams::default().fields(&name_selector(self.name()));
        let params = params.at(version).matching(VersionMatch::Exact);
        let list = self.read("list", self.collection.list(&params)).await?;
        Ok(decode::<Value>(&list)?["items"][0].clone())
    }

    pub(crate) async fn create(&self, object: &Value) -> Result<Reply, Error> {
        let body = object.to_string().into_bytes();
        let request = self.collection.create(&PostParams::default(), body);
        self.write("create", request).await
    }

    /// Deletes the object and its dependents, or fails with a conflict if it is not as `known`.
    pub(crate) async fn delete_unchanged(&self, known: &ObjectMeta) -> Result<Reply, Error> {
        let params = DeleteParams::background().preconditions(Preconditions {
            uid: known.uid.clone(),
            resource_version: known.resource_version.clone(),
        });
        let request = self.collection.delete(self.name(), &params);
        self.write("delete", request).await
    }

    pub(crate) async fn get(&self) -> Result<String, Error> {
        let request = self.collection.get(self.name(), &GetParams::default());
        self.read("get", request).await
    }

    pub(crate) async fn merge(&self, patch: &Value) -> Result<Reply, Error> {
        let params = PatchParams::default();
        let patch = Patch::Merge(patch);
        let request = self.collection.patch(self.name(), &params, &patch);
        self.write("patch", request).await
    }

    pub(crate) async fn apply(&self, manager: &str, object: &Value) -> Result<Reply, Error> {
        let params = PatchParams::apply(manager).force();
        let patch = Patch::Apply(object);
        let request = self.collection.patch(self.name(), &params, &patch);
        self.write("patch", request).await
    }

    pub(crate) async fn apply_status(&self, manager: &str, object: &Value) -> Result<Reply, Error> {
        let params = PatchParams::apply(manager).force();
        let patch = Patch::Apply(object);
        let collection = &self.collection;
        let request = collection.patch_subresource("status", self.name(), &params, &patch);
        self.write("patch_status", request).await
    }

    async fn read(
        &self,
        verb: &'static str,
        request: Result<http::Request<Vec<u8>>, request::Error>,
    ) -> Result<String, Error> {
        let mut request = request.map_err(Error::BuildRequest)?;
        request.extensions_mut().insert(verb);
        self.client.request_text(request).await
    }

    async fn write(
        &self,
        verb: &'static str,
        request: Result<http::Request<Vec<u8>>, request::Error>,
    ) -> Result<Reply, Error> {
        let mut request = request.map_err(Error::BuildRequest)?;
        request.extensions_mut().insert(verb);
        let mut write = self.writes.and_then(|it| Write::begin(it, &mut request));
        if let Some(write) = &mut write {
            write.learn_body(request.body());
        }

        match self.client.request_text(request).await {
            Ok(text) => Ok(Reply { text, write }),
            Err(error) => {
                if let (Some(write), Error::Api(status)) = (write, &error) {
                    write.end(status.code, &Stored::default());
                }
                Err(error)
            }
        }
    }
}
