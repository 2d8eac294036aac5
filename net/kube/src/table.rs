use crate::endpoints::{Here, frontends};
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use luthier_core::Delta;
use luthier_kube::{ObjectKey, key_of};
use luthier_net::{Frontend, Service as Target, ServiceDelta, ServiceState};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// What the API says of services, and what the dataplane was told. No call and no clock.
#[derive(Debug, Default)]
pub(crate) struct Table {
    pub(crate) here: Here,
    services: BTreeMap<ObjectKey, Arc<Service>>,
    /// By service, then by name.
    slices: BTreeMap<ObjectKey, BTreeMap<String, Arc<EndpointSlice>>>,
    services_known: bool,
    slices_known: bool,
    /// Services to be looked at again.
    changed: BTreeSet<ObjectKey>,
    /// By frontend, who claims it: the first by kind, then by name, has it.
    claims: BTreeMap<Frontend, BTreeMap<ObjectKey, Target>>,
    claimed: BTreeMap<ObjectKey, BTreeSet<Frontend>>,
    told: ServiceState,
}

impl Table {
    pub(crate) fn new(here: Here) -> Self {
        Self {
            here,
            ..Self::default()
        }
    }

    pub(crate) fn service(&mut self, delta: Delta<Service>) {
        match delta {
            Delta::Upsert { new, .. } => {
                let key = key_of(&*new);
                self.services.insert(key.clone(), new);
                self.changed.insert(key);
            }
            Delta::Delete(old) => {
                let key = key_of(&*old);
                self.services.remove(&key);
                self.changed.insert(key);
            }
            Delta::Synced => self.services_known = true,
            _ => {}
        }
    }

    pub(crate) fn slice(&mut self, delta: Delta<EndpointSlice>) {
        let (old, new) = match delta {
            Delta::Upsert { old, new } => (old, Some(new)),
            Delta::Delete(old) => (Some(old), None),
            Delta::Synced => return self.slices_known = true,
            _ => return,
        };
        if let Some((service, name)) = old.as_deref().and_then(serves) {
            if let Some(slices) = self.slices.get_mut(&service) {
                slices.remove(&name);
                if slices.is_empty() {
                    self.slices.remove(&service);
                }
            }
            self.changed.insert(service);
        }
        if let Some((new, (service, name))) = new.and_then(|n| serves(&n).map(|s| (n, s))) {
            let slices = self.slices.entry(service.clone()).or_default();
            slices.insert(name, new);
            self.changed.insert(service);
        }
    }

    /// What the dataplane has not been told yet. `None` when there is nothing, or not everything is known.
    pub(crate) fn news(&mut self) -> Option<ServiceDelta> {
        if !(self.services_known && self.slices_known) {
            return None;
        }
        let mut touched = BTreeSet::new();
        for key in std::mem::take(&mut self.changed) {
            let slices = self.slices.get(&key).into_iter().flat_map(|s| s.values());
            let service = self.services.get(&key);
            let now = service
                .map(|s| frontends(s, slices, &self.here))
                .unwrap_or_default();
            let before = self.claimed.remove(&key).unwrap_or_default();
            for frontend in before.into_iter().filter(|f| !now.contains_key(f)) {
                if let Some(claims) = self.claims.get_mut(&frontend) {
                    claims.remove(&key);
                    if claims.is_empty() {
                        self.claims.remove(&frontend);
                    }
                }
                touched.insert(frontend);
            }
            if !now.is_empty() {
                self.claimed
                    .insert(key.clone(), now.keys().copied().collect());
            }
            for (frontend, target) in now {
                touched.insert(frontend);
                let claims = self.claims.entry(frontend).or_default();
                claims.insert(key.clone(), target);
            }
        }
        let holder = |f: &Frontend| self.claims.get(f)?.values().min_by_key(|claim| claim.kind);
        let news = touched.into_iter().map(|f| (f, holder(&f).cloned()));
        let news = news.filter(|(f, target)| self.told.services.get(f) != target.as_ref());
        let (from, set) = (self.told.generation, news.collect::<Vec<_>>());
        if set.is_empty() && from > 0 {
            return None;
        }
        let delta = ServiceDelta::new(from, from + 1, set);
        self.told
            .apply(&delta)
            .expect("it begins at the state that it was made from");
        Some(delta)
    }

    /// Everything that the dataplane should have.
    pub(crate) fn full(&self) -> ServiceState {
        self.told.clone()
    }
}

/// The service that a slice belongs to, and the slice's name.
fn serves(slice: &EndpointSlice) -> Option<(ObjectKey, String)> {
    let labels = slice.metadata.labels.as_ref()?;
    let service = labels.get("kubernetes.io/service-name")?;
    let key = key_of(slice);
    Some((ObjectKey::new(key.namespace, service), key.name))
}
