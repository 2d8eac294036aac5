//! The OpenAPI documents of aggregated APIs, which are read when a client asks for them.
//!
//! Sources: `k8s.io/kube-aggregator/pkg/controllers/openapi` and
//! `k8s.io/kube-aggregator/pkg/controllers/openapiv3`.

use super::{Aggregator, Backend};
use crate::{dial::exchange::with_query, extend::Context};
use bytes::Bytes;
use futures::{FutureExt, future::join_all};
use luthier_env::MonotonicTime;
use luthier_object::tree::Tree;
use std::time::Duration;

const MAX_AGE: Duration = Duration::from_secs(60);

/// `/openapi/v2` and the index `/openapi/v3`, each with the time of the last attempt to read it.
pub(super) type Documents = [(Option<MonotonicTime>, Option<Bytes>); 2];

impl Aggregator {
    /// Returns `apis/GROUP/VERSION` of each aggregated API.
    pub(crate) fn paths(&self, cx: &Context) -> Vec<String> {
        self.services(cx)
            .backends
            .iter()
            .map(|backend| backend.path())
            .collect()
    }

    pub(crate) async fn openapi_v2(&self, cx: &Context) -> Vec<Bytes> {
        self.documents(cx, 2)
            .await
            .into_iter()
            .map(|(_, document)| document)
            .collect()
    }

    /// Returns the path and the URL of each aggregated API that has an OpenAPI v3 document.
    pub(crate) async fn openapi_index(&self, cx: &Context) -> Vec<(String, String)> {
        let entries = self
            .documents(cx, 3)
            .await
            .into_iter()
            .filter_map(|(path, index)| {
                let index = Tree::parse(index).ok()?;
                let url = index.str(index.path(&["paths", &path, "serverRelativeURL"])?)?;
                // A backend chooses only the hash, and cannot send clients to another path.
                let url = with_query(
                    &format!("/openapi/v3/{path}"),
                    url.split_once('?').unwrap_or_default().1,
                );
                Some((path, url))
            });
        entries.collect()
    }

    async fn documents(&self, cx: &Context, version: usize) -> Vec<(String, Bytes)> {
        let services = self.services(cx);
        let reads = Vec::from_iter(
            services
                .backends
                .iter()
                .map(|backend| self.document(cx, backend, version).boxed()),
        );
        join_all(reads).await.into_iter().flatten().collect()
    }

    /// Returns the path and the latest document of a backend, which outlasts a failure.
    async fn document(
        &self,
        cx: &Context,
        backend: &Backend,
        version: usize,
    ) -> Option<(String, Bytes)> {
        let (read_at, mut document) = backend.state().openapi[version - 2].clone();
        let is_available = backend.state().fault.is_none();
        if is_available && read_at.is_none_or(|at| cx.env.now() >= at + MAX_AGE) {
            match self
                .fetch(cx, backend, &format!("/openapi/v{version}"))
                .await
            {
                Ok(new) => document = document.filter(|old| *old == new).or(Some(new)),
                Err(cause) => {
                    tracing::warn!(apiservice = backend.name(), cause, "cannot read OpenAPI");
                }
            }
            backend.state().openapi[version - 2] = (Some(cx.env.now()), document.clone());
        }
        Some((backend.path(), document?))
    }
}
