//! Lists that bypass the caches, for decisions that cannot be undone, and batches of requests.

use crate::{
    error::{Error, Result},
    writer::Kind,
};
use futures::{StreamExt, stream};
use kube::{
    Client,
    api::ListParams,
    core::{ObjectList, PartialObjectMeta, Request},
};
use serde::de::DeserializeOwned;

const PAGE_OBJECTS: u32 = 500;
const MAX_CONCURRENT_REQUESTS: usize = 16;

/// Lists the objects of a kind that `keep` accepts, in one namespace or in all.
pub(crate) async fn list<K: Kind>(
    client: &Client,
    namespace: Option<&str>,
    keep: impl Fn(&K) -> bool,
) -> Result<Vec<K>> {
    list_selected(client, namespace, "", keep).await
}

/// Like [`list`], among the objects that match a field selector. An empty one matches all.
pub(crate) async fn list_selected<K: Kind>(
    client: &Client,
    namespace: Option<&str>,
    fields: &str,
    keep: impl Fn(&K) -> bool,
) -> Result<Vec<K>> {
    let path = K::url_path(&(), namespace);
    let listed = list_pages(client, Request::new(path), fields, false, keep).await;
    listed.map_err(|e| Error::api("list", K::plural(&()), e))
}

/// Lists the metadata of the objects at a collection's `path` that `keep` accepts.
pub(crate) async fn list_metadata(
    client: &Client,
    path: String,
    keep: impl Fn(&PartialObjectMeta) -> bool,
) -> kube::Result<Vec<PartialObjectMeta>> {
    list_pages(client, Request::new(path), "", true, keep).await
}

async fn list_pages<T: Clone + DeserializeOwned>(
    client: &Client,
    requests: Request,
    fields: &str,
    metadata_only: bool,
    keep: impl Fn(&T) -> bool,
) -> kube::Result<Vec<T>> {
    let mut params = ListParams::default().limit(PAGE_OBJECTS);
    params.field_selector = (!fields.is_empty()).then(|| fields.to_owned());
    let mut kept = vec![];
    loop {
        let request = if metadata_only {
            requests.list_metadata(&params)
        } else {
            requests.list(&params)
        };
        let request = request.map_err(kube::Error::BuildRequest)?;
        let page: ObjectList<T> = client.request(request).await?;
        kept.extend(page.items.into_iter().filter(&keep));
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(kept);
        }
    }
}

/// Runs all requests, a bounded number at a time, and returns their results in order.
pub(crate) async fn concurrently<F: Future>(requests: Vec<F>) -> Vec<F::Output> {
    let running = stream::iter(requests).buffered(MAX_CONCURRENT_REQUESTS);
    running.collect().await
}
