//! The list and watch requests of an informer.

use kube::{
    Error, Resource,
    api::{ListParams, WatchParams},
    core::{Request, TypeMeta},
};

const PAGE_OBJECTS: u32 = 500;

/// The objects of one resource that the selectors match.
pub(crate) struct Collection {
    /// The path of the resource in all namespaces.
    pub(crate) path: String,
    /// The kind of the objects, which the items of a list may omit.
    pub(crate) types: TypeMeta,
    requests: Request,
    metadata_only: bool,
    fields: Option<String>,
    labels: Option<String>,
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
            requests: Request::new(K::url_path(kind, namespace)),
            metadata_only: K::metadata_api(),
            fields: selector(fields),
            labels: selector(labels),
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
