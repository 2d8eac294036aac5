//! The requests of a scenario, for objects of any kind.
//!
//! Source: `CreateOrUpdate` and `Namespaced` in kuttl's `internal/kubernetes`.

use super::object::Object;
use kube::{
    Client, Resource,
    api::{DeleteParams, GetParams, ListParams, Patch, PatchParams, PostParams},
    core::{ApiResource, DynamicObject, GroupVersion, Request},
    discovery::{Scope, pinned_kind},
};
use serde_json::{Value, json};
use std::{collections::BTreeMap, error::Error};

const FIELD_MANAGER: &str = "luthier-explore";
/// Metadata that an object has if it was saved from a cluster, and that a write must not carry.
const SERVER_FIELDS: [&str; 4] = [
    "creationTimestamp",
    "managedFields",
    "resourceVersion",
    "uid",
];

/// The reason why a part of a step has not succeeded.
#[derive(Debug)]
pub(super) enum Obstacle {
    /// It may pass, as when the operator has yet to act, or its webhook is down.
    Passing(String),
    Lasting(String),
}

pub(super) type Attempt<T = ()> = Result<T, Obstacle>;

impl Obstacle {
    pub(super) fn into_reason(self) -> String {
        let (Self::Passing(why) | Self::Lasting(why)) = self;
        why
    }

    /// Puts the file, the line and the name of `object` before the reason.
    pub(super) fn about(mut self, object: &Object) -> Self {
        let (Self::Passing(why) | Self::Lasting(why)) = &mut self;
        *why = format!("{}: {object}: {why}", object.place);
        self
    }
}

impl<E: Error + 'static> From<E> for Obstacle {
    fn from(error: E) -> Self {
        let error: &(dyn Error + 'static) = &error;
        match error.downcast_ref() {
            Some(kube::Error::Api(status)) if matches!(status.code, 404 | 409 | 429 | 500..) => {
                Self::Passing(status.message.clone())
            }
            Some(kube::Error::Api(status)) => Self::Lasting(status.message.clone()),
            _ => Self::Lasting(luthier_env::error_chain(error)),
        }
    }
}

pub(super) struct Api {
    client: Client,
    /// The namespace of objects that name none.
    namespace: String,
    /// The kinds that were looked up, by `apiVersion` and kind.
    kinds: BTreeMap<(String, String), Kind>,
}

#[derive(Clone)]
struct Kind {
    resource: ApiResource,
    is_namespaced: bool,
    has_status: bool,
}

impl Api {
    pub(super) fn new(client: Client, namespace: &str) -> Self {
        Self {
            client,
            namespace: namespace.to_owned(),
            kinds: BTreeMap::new(),
        }
    }

    /// Returns the object with the name of `pattern`, or without a name, those with its labels.
    pub(super) async fn find(&mut self, pattern: &Object) -> Attempt<Vec<Value>> {
        let collection = self.collection(pattern).await?;
        if !pattern.name().is_empty() {
            let request = collection.get(pattern.name(), &GetParams::default())?;
            return Ok(Vec::from_iter(self.send_unless_missing(request).await?));
        }

        let request = collection.list(&ListParams::default().labels(&pattern.selector()))?;
        let mut list = self.send_unless_missing(request).await?.unwrap_or_default();
        let items = list["items"].as_array_mut().map(std::mem::take);
        let mut items = items.unwrap_or_default();
        for item in &mut items {
            item["apiVersion"] = json!(pattern.api_version());
            item["kind"] = json!(pattern.kind());
        }
        Ok(items)
    }

    /// Returns the object that `reference` names.
    pub(super) async fn get(&mut self, reference: &Object) -> Attempt<Object> {
        let missing = || Obstacle::Passing(format!("{reference} does not exist"));
        Ok(Object {
            place: reference.place.clone(),
            value: self.find(reference).await?.pop().ok_or_else(missing)?,
        })
    }

    /// Creates `object`, or merges it into the one that exists (RFC 7386). An object with nothing
    /// but a status goes to that subresource, so that a step can stand in for another controller.
    pub(super) async fn write(&mut self, object: &Object) -> Attempt {
        let collection = self.collection(object).await?;
        let mut body = object.value.clone();
        if let Some(metadata) = body["metadata"].as_object_mut() {
            metadata.retain(|field, _| !SERVER_FIELDS.contains(&field.as_str()));
        }

        let mut request = if object.has_only_status() && self.kind_of(object).await?.has_status {
            self.get(object).await?;
            collection.patch_subresource(
                "status",
                object.name(),
                &PatchParams::default(),
                &Patch::Merge(body),
            )?
        } else if object.name().is_empty() || self.find(object).await?.is_empty() {
            collection.create(&PostParams::default(), serde_json::to_vec(&body)?)?
        } else {
            collection.patch(object.name(), &PatchParams::default(), &Patch::Merge(body))?
        };
        // A misspelt field would otherwise be dropped, and the scenario would test something else.
        let path = request.uri().path();
        *request.uri_mut() =
            format!("{path}?fieldManager={FIELD_MANAGER}&fieldValidation=Strict").parse()?;
        self.client.request_text(request).await?;
        Ok(())
    }

    /// Deletes the objects that [`find`](Self::find) returns.
    pub(super) async fn delete(&mut self, pattern: &Object) -> Attempt {
        let collection = self.collection(pattern).await?;
        for object in self.find(pattern).await? {
            let name = object["metadata"]["name"].as_str().unwrap_or_default();
            let request = collection.delete(name, &DeleteParams::default())?;
            self.send_unless_missing(request).await?;
        }
        Ok(())
    }

    async fn send_unless_missing(&self, request: http::Request<Vec<u8>>) -> Attempt<Option<Value>> {
        match self.client.request(request).await {
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
            response => Ok(Some(response?)),
        }
    }

    async fn collection(&mut self, object: &Object) -> Attempt<Request> {
        let kind = self.kind_of(object).await?;
        let namespace = kind
            .is_namespaced
            .then(|| object.namespace_or(&self.namespace));
        Ok(Request::new(DynamicObject::url_path(
            &kind.resource,
            namespace,
        )))
    }

    async fn kind_of(&mut self, object: &Object) -> Attempt<Kind> {
        let key = (object.api_version().to_owned(), object.kind().to_owned());
        if !self.kinds.contains_key(&key) {
            let found = self.discover(object).await?;
            self.kinds.insert(key.clone(), found);
        }
        Ok(self.kinds[&key].clone())
    }

    async fn discover(&self, object: &Object) -> Attempt<Kind> {
        let version: GroupVersion = object.api_version().parse()?;
        match pinned_kind(&self.client, &version.with_kind(object.kind())).await {
            Ok((resource, capabilities)) => {
                let mut subresources = capabilities.subresources.iter();
                return Ok(Kind {
                    resource,
                    is_namespaced: capabilities.scope == Scope::Namespaced,
                    has_status: subresources.any(|(it, _)| it.plural == "status"),
                });
            }
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            Err(kube::Error::Discovery(_)) => {}
            Err(error) => return Err(error.into()),
        }
        // The operator may be about to install the definition.
        Err(Obstacle::Passing(format!(
            "the cluster does not serve {} in {}; check apiVersion and kind, or add its \
             CustomResourceDefinition with --install",
            object.kind(),
            object.api_version()
        )))
    }
}
