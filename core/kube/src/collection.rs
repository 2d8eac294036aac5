//! The list and watch requests of an informer.

use crate::{
    ObjectKey,
    location::Location,
    requests::{list_metadata, name_selector},
};
use kube::{
    Client, Error, Resource,
    api::{ListParams, WatchParams},
    core::{Request, TypeMeta},
};
use std::collections::BTreeMap;

const PAGE_OBJECTS: u32 = 500;

/// The objects of one resource that the selectors match.
#[derive(Clone)]
pub(crate) struct Collection {
    /// The path of the resource in all namespaces.
    pub(crate) path: String,
    /// The kind of the objects, which the items of a list may omit.
    pub(crate) types: TypeMeta,
    /// The resource, and the namespace if there is only one.
    pub(crate) location: Location,
    requests: Request,
    metadata_only: bool,
    fields: Option<String>,
    labels: Option<String>,
}

/// The versions in a list. One that is no number is 0.
#[derive(Default)]
pub(crate) struct Versions {
    pub(crate) version: u64,
    /// The version of each object, by name.
    pub(crate) objects: BTreeMap<String, u64>,
}

impl Collection {
    /// Selects objects of kind `K`. An empty selector matches every object. If the field selector
    /// names one namespace, requests use that namespace's path, for which a Role suffices.
    pub(crate) fn of<K: Resource>(kind: &K::DynamicType, fields: &str, labels: &str) -> Self {
        let selector = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let namespace = fields.split(',').find_map(|term| {
            let value = term.strip_prefix("metadata.namespace=")?;
            let value = value.strip_prefix('=').unwrap_or(value);
            let is_name = value
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b == b'-');
            (is_name && !value.is_empty()).then_some(value)
        });
        Self {
            path: K::url_path(kind, None),
            types: TypeMeta {
                api_version: K::api_version(kind).into_owned(),
                kind: K::kind(kind).into_owned(),
            },
            location: Location::of_collection(&K::url_path(kind, namespace)),
            requests: Request::new(K::url_path(kind, namespace)),
            metadata_only: K::metadata_api(),
            fields: selector(fields),
            labels: selector(labels),
        }
    }

    /// Returns whether the selectors may exclude an object of [`location`](Self::location).
    pub(crate) fn is_filtered(&self) -> bool {
        let terms = self.fields.iter().flat_map(|fields| fields.split(','));
        let namespace_terms = usize::from(!self.location.key.namespace.is_empty());
        self.labels.is_some() || terms.count() > namespace_terms
    }

    /// Lists the selected objects in the namespace of `key` that have its name, if it has one.
    pub(crate) async fn versions(
        &self,
        client: &Client,
        key: &ObjectKey,
    ) -> Result<Versions, Error> {
        let (group, plural) = self.path.rsplit_once('/').unwrap_or_default();
        let requests = Request::new(match &*key.namespace {
            "" => self.path.clone(),
            namespace => format!("{group}/namespaces/{namespace}/{plural}"),
        });
        let mut fields = Vec::from_iter(self.fields.clone());
        // A role may allow the list only for the one name that the cache selects.
        if !key.name.is_empty() && !fields.iter().any(|terms| terms.contains("metadata.name=")) {
            fields.push(name_selector(&key.name));
        }
        let mut params = ListParams {
            label_selector: self.labels.clone(),
            field_selector: Some(fields.join(",")),
            limit: Some(PAGE_OBJECTS),
            ..ListParams::default()
        };

        let number = |version: Option<String>| version.unwrap_or_default().parse().unwrap_or(0);
        let mut versions = Versions::default();
        loop {
            let page = list_metadata(client, &requests, &params).await?;
            for item in page.items.into_iter().flatten() {
                let name = item.metadata.name.unwrap_or_default();
                let version = number(item.metadata.resource_version);
                versions.objects.insert(name, version);
            }
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                versions.version = number(page.metadata.resource_version);
                return Ok(versions);
            }
        }
    }

    pub(crate) fn list(
        &self,
        continue_token: Option<String>,
    ) -> Result<http::Request<Vec<u8>>, Error> {
        let params = ListParams {
            label_selector: self.labels.clone(),
            field_selector: self.fields.clone(),
            limit: Some(PAGE_OBJECTS),
            continue_token,
            ..ListParams::default()
        };
        let request = if self.metadata_only {
            self.requests.list_metadata(&params)
        } else {
            self.requests.list(&params)
        };
        let mut request = request.map_err(Error::BuildRequest)?;
        request.extensions_mut().insert("list");
        Ok(request)
    }

    /// Builds a watch request. Without a version, the watch starts with an event for each object.
    pub(crate) fn watch(
        &self,
        version: Option<&str>,
        timeout_seconds: Option<u32>,
    ) -> Result<http::Request<Vec<u8>>, Error> {
        let mut params = WatchParams {
            label_selector: self.labels.clone(),
            field_selector: self.fields.clone(),
            timeout: timeout_seconds,
            ..WatchParams::default()
        };
        if version.is_none() {
            params = params.initial_events();
        }
        let version = version.unwrap_or_default();
        let request = if self.metadata_only {
            self.requests.watch_metadata(&params, version)
        } else {
            self.requests.watch(&params, version)
        };
        let mut request = request.map_err(Error::BuildRequest)?;
        request.extensions_mut().insert("watch");
        // kube's gzip layer decodes only the first member of a stream.
        let identity = http::HeaderValue::from_static("identity");
        let headers = request.headers_mut();
        headers.insert(http::header::ACCEPT_ENCODING, identity);
        Ok(request)
    }
}
