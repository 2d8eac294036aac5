//! Conditions that must hold after every change of the cluster.

use crate::{FailureKind, Kind, Result, TestCluster, faults::Traffic};
use bytes::Bytes;
use futures::StreamExt;
use luthier_store::{Event, EventKind, KeyRange, StoreExt, WatchRequest};
use std::{collections::BTreeMap, fmt};

const REGISTRY: &str = "/registry/";

/// The objects of a cluster at one moment, which [`TestCluster::always`] passes to an invariant.
///
/// They are read as they are stored: a custom kind in its storage version.
pub struct Snapshot {
    /// Objects by `GROUP/PLURAL/NAMESPACE/NAME`.
    objects: BTreeMap<String, Bytes>,
}

impl Snapshot {
    /// Returns the objects of `K` in all namespaces.
    ///
    /// # Panics
    /// Panics if one of them does not fit `K`.
    pub fn all<K: Kind>(&self) -> Vec<K> {
        let prefix = prefix::<K>();
        let from = self.objects.range(prefix.clone()..);
        let within = from.take_while(|(key, _)| key.starts_with(&prefix));
        within.map(|(key, stored)| decode(key, stored)).collect()
    }

    /// Returns the object `name`: `NAMESPACE/NAME`, or a plain name in `default` or with cluster
    /// scope.
    ///
    /// # Panics
    /// Panics if it does not fit `K`.
    pub fn get<K: Kind>(&self, name: &str) -> Option<K> {
        let is_in_default = K::IS_NAMESPACED && !name.contains('/');
        let namespace = if is_in_default { "default/" } else { "" };
        let key = format!("{}{namespace}{name}", prefix::<K>());
        Some(decode(&key, self.objects.get(&key)?))
    }

    /// Applies a change, and describes it.
    fn update(&mut self, event: &Event) -> String {
        let key = key_of(&event.kv.key);
        if event.kind == EventKind::Delete {
            self.objects.remove(&key);
            return format!("{key} was deleted");
        }
        match self.objects.insert(key.clone(), event.kv.value.clone()) {
            Some(_) => format!("{key} was changed"),
            None => format!("{key} was created"),
        }
    }
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.objects.keys()).finish()
    }
}

fn key_of(stored: &[u8]) -> String {
    let key = String::from_utf8_lossy(stored);
    key.strip_prefix(REGISTRY).unwrap_or(&key).to_owned()
}

fn prefix<K: Kind>() -> String {
    let group = K::group(&());
    let group = if group.is_empty() { "core" } else { &*group };
    format!("{group}/{}/", K::plural(&()))
}

fn decode<K: Kind>(key: &str, stored: &[u8]) -> K {
    serde_json::from_slice(stored).unwrap_or_else(|error| {
        let type_name = std::any::type_name::<K>();
        panic!("the stored object {key} does not fit {type_name}: {error}")
    })
}

fn is_suspended(traffic: &Traffic) -> bool {
    traffic
        .interceptor()
        .is_some_and(|interceptor| interceptor.has_left_scenario())
}

impl TestCluster {
    /// Checks `invariant` now, and after every later change of any object. The first time that it
    /// returns false, the run fails with `name` and the change. In real time,
    /// [`verify`](Self::verify) reports that.
    ///
    /// It sees every state, however brief. It may keep state of its own, and read mocks.
    /// A [search](crate::Builder::explore) stops checking it once it has itself deleted or edited
    /// an object, since the scenario does not expect that.
    ///
    /// ```
    /// use k8s_openapi::api::core::v1::ConfigMap;
    /// use luthier::testing::{FailureKind, TestCluster};
    ///
    /// let run = TestCluster::builder().api_only().try_run(1, async |c| {
    ///     c.apply_yaml("{ apiVersion: v1, kind: ConfigMap, metadata: { name: a } }").await?;
    ///     c.always("a exists", |now| now.get::<ConfigMap>("a").is_some()).await?;
    ///     c.api::<ConfigMap>().delete("a", &Default::default()).await?;
    ///     c.settle().await
    /// });
    /// assert_eq!(run.unwrap_err().kind(), FailureKind::InvariantBroken);
    /// ```
    ///
    /// # Errors
    /// Fails if the invariant does not hold now.
    pub async fn always(
        &self,
        name: &str,
        mut invariant: impl FnMut(&Snapshot) -> bool + Send + 'static,
    ) -> Result {
        let (revision, stored) = self.store().list(REGISTRY).await?;
        let objects = stored.into_iter().map(|kv| (key_of(&kv.key), kv.value));
        let mut snapshot = Snapshot {
            objects: objects.collect(),
        };
        let subject = format!("the invariant {name:?}");
        let traffic = self.faults().traffic().clone();
        if is_suspended(&traffic) {
            return Ok(());
        }
        if !invariant(&snapshot) {
            return Err(format!("{subject} does not hold at its start").into());
        }

        let request = WatchRequest::new(KeyRange::prefix(REGISTRY)).with_after(revision);
        let mut changes = self.store().watch(request).await?;
        traffic.lock().is_verified = false;
        let name = name.to_owned();
        let check = async move {
            while let Some(batch) = changes.next().await {
                let events = match batch {
                    Ok(batch) => batch.events,
                    Err(error) => {
                        let message = format!("cannot check {subject}: {error}");
                        return traffic.report(FailureKind::Error, message);
                    }
                };
                if is_suspended(&traffic) {
                    return;
                }
                let changed: Vec<_> = events.iter().map(|e| snapshot.update(e)).collect();
                if !invariant(&snapshot) {
                    let message = format!("{subject} is broken\nwhen {}", changed.join(", "));
                    if let Some(interceptor) = traffic.interceptor() {
                        interceptor.state().broken_invariant.get_or_insert(name);
                    }
                    return traffic.report(FailureKind::InvariantBroken, message);
                }
            }
        };
        self.env().spawn("invariant", check).detach();
        Ok(())
    }
}
