//! The parts that requests share: selectors, the decoding of responses, and errors.

use crate::{ApiError, repair};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::{
    Client, Error,
    api::ListParams,
    core::{ListMeta, ObjectMeta, Request, Status, request},
};
use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};

/// The revision of an empty store. No object has it, so an apply with it can only create.
pub(crate) const ABSENT_VERSION: &str = "1";

/// The part of an object's metadata that shows the effect of a write. It is much cheaper to decode
/// than the whole, which has `managedFields`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Stored {
    pub(crate) name: Option<String>,
    pub(crate) uid: Option<String>,
    pub(crate) resource_version: Option<String>,
    pub(crate) owner_references: Option<Vec<OwnerReference>>,
    pub(crate) deletion_timestamp: Option<IgnoredAny>,
    pub(crate) finalizers: Option<Vec<IgnoredAny>>,
}

impl Stored {
    pub(crate) fn of(json: &str) -> Result<Self, Error> {
        #[derive(Deserialize)]
        struct Object {
            #[serde(default)]
            metadata: Stored,
        }
        Ok(decode::<Object>(json)?.metadata)
    }
}

impl From<&ObjectMeta> for Stored {
    fn from(metadata: &ObjectMeta) -> Self {
        let finalizers = metadata.finalizers.as_ref();
        Self {
            name: metadata.name.clone(),
            uid: metadata.uid.clone(),
            resource_version: metadata.resource_version.clone(),
            owner_references: metadata.owner_references.clone(),
            deletion_timestamp: metadata.deletion_timestamp.as_ref().map(|_| IgnoredAny),
            finalizers: finalizers.map(|names| vec![IgnoredAny; names.len()]),
        }
    }
}

/// An object of which only the metadata is decoded.
#[derive(Deserialize)]
pub(crate) struct Item {
    pub(crate) metadata: ObjectMeta,
}

#[derive(Deserialize)]
pub(crate) struct Page {
    #[serde(default)]
    pub(crate) metadata: ListMeta,
    pub(crate) items: Option<Vec<Item>>,
}

pub(crate) async fn list_metadata(
    client: &Client,
    collection: &Request,
    params: &ListParams,
) -> Result<Page, Error> {
    let request = collection.list_metadata(params);
    let mut request = request.map_err(Error::BuildRequest)?;
    request.extensions_mut().insert("list_metadata");
    decode(&client.request_text(request).await?)
}

/// Returns the metadata of the object in `json`.
pub(crate) fn metadata_in(json: &str) -> Result<ObjectMeta, Error> {
    Ok(decode::<Item>(json)?.metadata)
}

pub(crate) fn decode<T: DeserializeOwned>(json: &str) -> Result<T, Error> {
    let decoded = serde_json::from_str(json).or_else(|_| serde_json::from_str(&repair::text(json)));
    decoded.map_err(Error::SerdeError)
}

/// Returns the field selector for one name. That of a role may have the selector's own separators.
pub(crate) fn name_selector(name: &str) -> String {
    let name = name
        .replace('\\', r"\\")
        .replace(',', r"\,")
        .replace('=', r"\=");
    format!("metadata.name={name}")
}

/// Returns the error for a request that is not sent, because of `fault`.
pub(crate) fn invalid(fault: String) -> Error {
    Error::BuildRequest(request::Error::Validation(fault))
}

/// Returns the error for a write whose author saw a state that has passed.
pub(crate) fn outdated(message: &str) -> Error {
    let status = Status::failure(message, "Conflict").with_code(409);
    Error::Api(Box::new(status))
}

/// A conflict of versions names its object in `details`. No read would resolve another.
pub(crate) fn is_conflict_of_object(error: &Error) -> bool {
    error.is_conflict() && matches!(error, Error::Api(status) if status.details.is_some())
}
