//! The inputs of a page, and the record of the lists that it read.

use crate::{
    api::{Api, Fields, METADATA, WorkHook},
    budget::{Budget, Charge},
    discovery::Kinds,
    error::Result,
    request::{Params, url},
    session::Session,
    usage::History,
    view,
    visitor::on_behalf_of,
};
use futures::{StreamExt, stream::FuturesUnordered};
use http::request::Parts;
use http_body_util::BodyExt;
use k8s_openapi::jiff::Timestamp;
use luthier_env::lock;
use luthier_sched_kube::Profiles;
use maud::Markup;
use serde_json::Value;
use std::sync::{Arc, Mutex};
use tokio::sync::{OnceCell, Semaphore};

/// The state that all sessions share.
pub(crate) struct Shared {
    pub(crate) profiles: Option<Profiles>,
    pub(crate) budget: Budget,
    pub(crate) history: Arc<History>,
    /// Allows one drain preview at a time, because each copies the cluster's state.
    pub(crate) previews: Arc<Semaphore>,
}

impl Shared {
    pub(crate) fn new(profiles: Option<Profiles>) -> Self {
        Self {
            profiles,
            budget: Budget::default(),
            history: Arc::default(),
            previews: Arc::new(Semaphore::new(1)),
        }
    }
}

/// An authenticated request.
pub(crate) struct Context {
    pub(crate) shared: Arc<Shared>,
    pub(crate) session: Arc<Session>,
    pub(crate) api: Api,
    /// The memory of the page.
    pub(crate) memory: Arc<Charge>,
    pub(crate) request: Parts,
    /// The decoded path below the console's.
    pub(crate) segments: Vec<String>,
    /// The query of a `GET`, or the form of a `POST`.
    pub(crate) params: Params,
    kinds: OnceCell<Kinds>,
    watches: Mutex<Vec<String>>,
}

impl Context {
    pub(crate) fn new(
        shared: Arc<Shared>,
        session: Arc<Session>,
        request: Parts,
        segments: Vec<String>,
        params: Params,
        work_hook: Option<WorkHook>,
    ) -> Self {
        let memory = Arc::new(shared.budget.share(session.tenant()).charge());
        let api = Api {
            page: Some(memory.clone()),
            work_hook,
            ..on_behalf_of(&request, &session.api)
        };
        Self {
            shared,
            api,
            memory,
            session,
            request,
            segments,
            params,
            kinds: OnceCell::new(),
            watches: Mutex::default(),
        }
    }

    pub(crate) fn path(&self) -> &str {
        self.request.uri.path()
    }

    pub(crate) fn is_post(&self) -> bool {
        self.request.method == http::Method::POST
    }

    pub(crate) fn csrf_field(&self) -> Markup {
        view::hidden("csrf", &self.session.csrf_token)
    }

    pub(crate) async fn kinds(&self) -> Result<&Kinds> {
        self.kinds.get_or_try_init(|| Kinds::read(&self.api)).await
    }

    /// Returns the kinds if [`kinds`](Self::kinds) has read them.
    pub(crate) fn known_kinds(&self) -> Option<&Kinds> {
        self.kinds.get()
    }

    pub(crate) fn now(&self) -> Timestamp {
        Timestamp::from_nanosecond(self.api.env.wall().0.into()).unwrap_or_default()
    }

    /// Returns whether the user has asked to see the values of Secrets.
    pub(crate) fn reveals_secrets(&self) -> bool {
        self.params.has("reveal")
    }

    /// Lists whole objects, on which the page then depends.
    pub(crate) async fn list(&self, collection: &str) -> Result<Value> {
        let list = self.api.get(collection).await?;
        self.depend_on(collection, list.text("/metadata/resourceVersion"));
        Ok(list)
    }

    /// Makes [`changed`](Self::changed) return when `collection` changes after `version`.
    pub(crate) fn depend_on(&self, collection: &str, version: &str) {
        if !version.is_empty() {
            let watch = url(collection, &[("watch", "1"), ("resourceVersion", version)]);
            lock(&self.watches).push(watch);
        }
    }

    /// Waits for a change of the lists that were read since the last call. A list that cannot be
    /// watched never reports one, so the caller must also poll.
    pub(crate) async fn changed(&self) {
        let urls = std::mem::take(&mut *lock(&self.watches));
        let mut watches = FuturesUnordered::from_iter(urls.into_iter().map(|u| self.has_event(u)));
        while let Some(has_event) = watches.next().await {
            if has_event {
                return;
            }
        }
        std::future::pending::<()>().await;
    }

    async fn has_event(&self, watch: String) -> bool {
        let Ok(mut events) = self.api.open(&watch, METADATA).await else {
            return false;
        };
        while let Some(Ok(frame)) = events.frame().await {
            if frame.data_ref().is_some_and(|data| !data.is_empty()) {
                return true;
            }
        }
        false
    }
}
