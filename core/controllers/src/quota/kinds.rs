//! The watches that start when a quota first counts their kind.

use super::{
    monitor::{Keys, Monitor},
    usage,
};
use crate::{
    discovery::{self, DiscoveryResult},
    error::Result,
};
use futures::{StreamExt, future::ready, stream};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::{Client, ResourceExt, core::PartialObjectMeta, discovery::ApiResource};
use luthier_core::{Ctx, Delta};
use luthier_env::{MonotonicTime, lock};
use luthier_kube::{Informers, Objects, ObjectsExt, key_of};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::{mpsc, oneshot};

/// The interval of discovery, which finds the kinds of aggregated API servers.
pub(super) const DISCOVERY_INTERVAL: Duration = Duration::from_secs(30);

/// The source of an object count.
pub(super) enum Counted {
    Cached(ApiResource, Objects<PartialObjectMeta>),
    NotServed,
    /// The discovery of the kind's group has failed.
    Unknown,
}

#[derive(Debug)]
pub(super) struct Kinds {
    informers: Informers,
    monitor: Monitor,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    new_sources: Option<mpsc::Sender<Keys>>,
    /// The running watches, by kind and version. Dropping a sender ends its watch.
    watches: BTreeMap<(String, String), oneshot::Sender<()>>,
    /// The latest discovery, and the time at which it expires.
    discovered: Option<(Arc<DiscoveryResult>, MonotonicTime)>,
}

impl Kinds {
    pub(super) fn new(informers: Informers, monitor: Monitor) -> Self {
        Self {
            informers,
            monitor,
            state: Arc::default(),
        }
    }

    /// Returns the keys of all the watches that start from now on.
    pub(super) fn source(&self) -> Keys {
        let (sender, mut receiver) = mpsc::channel::<Keys>(64);
        *lock(&self.state) = State {
            new_sources: Some(sender),
            ..State::default()
        };
        stream::poll_fn(move |cx| receiver.poll_recv(cx))
            .flatten_unordered(None)
            .boxed()
    }

    /// Adds a watch to the controller's sources, unless one of this name and version runs.
    pub(super) async fn watch(&self, name: &str, version: &str, start: impl FnOnce() -> Keys) {
        let sender = lock(&self.state).new_sources.clone();
        let Some(sender) = sender else {
            return;
        };
        let Ok(permit) = sender.reserve().await else {
            return; // The controller has stopped.
        };

        let id = (name.to_owned(), version.to_owned());
        let mut state = lock(&self.state);
        if state.watches.contains_key(&id) {
            return;
        }
        let (stop, stopped) = oneshot::channel();
        state.watches.retain(|(other, _), _| other != name);
        state.watches.insert(id, stop);
        permit.send(start().take_until(stopped).boxed());
    }

    /// Finds and watches the kind that the resource `name` counts. `is_used` is whether admission
    /// has charged for it, which overrides an earlier discovery that lacks the kind.
    pub(super) async fn find(
        &self,
        cx: &Ctx,
        client: &Client,
        name: &str,
        is_used: bool,
    ) -> Result<Counted> {
        let wanted = kind_of(name);
        let (plural, group) = wanted.split_once('.').unwrap_or((wanted, ""));
        // The group of a custom resource has a dot.
        if group.contains('.') {
            self.watch("definitions", "", || self.definitions()).await;
        }

        let now = cx.env.now();
        let known = lock(&self.state).discovered.clone();
        let discovered = match known {
            Some((all, end))
                if now < end && (!is_used || served(&all, plural, group).is_some()) =>
            {
                all
            }
            _ => {
                let all = Arc::new(discovery::discover(client).await?);
                lock(&self.state).discovered = Some((all.clone(), now + DISCOVERY_INTERVAL));
                all
            }
        };
        let Some(resource) = served(&discovered, plural, group) else {
            if discovered.is_incomplete(group) {
                return Ok(Counted::Unknown);
            }
            lock(&self.state)
                .watches
                .retain(|(kind, _), _| kind != wanted);
            return Ok(Counted::NotServed);
        };

        let objects = self.informers.metadata(resource);
        let start = || self.existence(&objects, wanted.to_owned());
        self.watch(wanted, &resource.version, start).await;
        Ok(Counted::Cached(resource.clone(), objects))
    }

    /// Watches the creations and deletions of a kind.
    fn existence(&self, objects: &Objects<PartialObjectMeta>, kind: String) -> Keys {
        let changes = objects.when(|_, _| false);
        self.monitor
            .watch(&changes, |_, _| false, move |_, name| kind_of(name) == kind)
    }

    /// Ends the watch of a kind whose definition changes, since its cache may be replaced.
    fn definitions(&self) -> Keys {
        let resource = ApiResource::erase::<CustomResourceDefinition>(&());
        let changes = self.informers.metadata(&resource).subscribe();
        let changes = changes.skip_while(|delta| ready(!matches!(delta, Delta::Synced)));
        let state = self.state.clone();
        let quotas = self.monitor.quotas.clone();

        let keys = changes.map(move |delta| {
            let (Delta::Upsert { new: changed, .. } | Delta::Delete(changed)) = delta else {
                return vec![];
            };
            let changed = changed.name_any();
            let mut counting = quotas.list();
            counting.retain(|quota| {
                let mut names = quota.spec.iter().flat_map(usage::limited);
                names.any(|name| kind_of(name) == changed)
            });

            let mut state = lock(&state);
            state.discovered = None;
            state.watches.retain(|(kind, _), _| *kind != changed);
            counting.iter().map(|quota| key_of(&**quota)).collect()
        });
        keys.boxed()
    }
}

/// Returns the kind that a resource counts, such as `secrets` or `jobs.batch`.
fn kind_of(name: &str) -> &str {
    name.strip_prefix("count/").unwrap_or(name)
}

fn served<'a>(all: &'a DiscoveryResult, plural: &str, group: &str) -> Option<&'a ApiResource> {
    let mut kinds = all.kinds.iter();
    let kind = kinds.find(|k| k.resource.plural == plural && k.resource.group == group)?;
    (kind.namespaced && kind.supports(&["list", "watch"])).then_some(&kind.resource)
}
