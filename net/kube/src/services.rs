use crate::{endpoints::Here, table::Table};
use async_trait::async_trait;
use futures::StreamExt;
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use luthier_core::{ControlLoop, Ctx, Next, Retry, Sources};
use luthier_env::Mono;
use luthier_kube::{Informers, Objects};
use luthier_net::{Error, ErrorKind, ServiceDataplane};
use std::{
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

const VERIFY_PERIOD: Duration = Duration::from_secs(3);
/// For a dataplane that cannot verify its state.
const BLIND_RESYNC_PERIOD: Duration = Duration::from_secs(30);

/// The one key of [`Services`]: tell the dataplane what is new.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SyncKey;

/// Tells a dataplane where Services lead: cluster, external and load balancer addresses, and node ports.
///
/// Traffic policies `Local` and session affinity are obeyed. Services that are labelled for another proxy are left to it.
///
/// # Guarantees
/// A change costs work for the Service that changed alone. Every 3 seconds the dataplane is asked to
/// [verify](ServiceDataplane::verify) its state, and gets a resync if something is lost; one that
/// cannot verify gets a resync every 30 seconds.
///
/// Of several claims to one frontend, a ClusterIP wins, then a load balancer address, then an
/// externalIP; among equals, the first Service by namespace and name.
#[derive(Debug)]
pub struct Services {
    services: Objects<Service>,
    slices: Objects<EndpointSlice>,
    dataplane: Arc<dyn ServiceDataplane>,
    table: Arc<Mutex<Table>>,
    /// `None` until the dataplane is known to have the table's state.
    in_step: Mutex<Option<InStep>>,
    /// Keeps the caches alive.
    _informers: Option<Informers>,
}

#[derive(Copy, Clone, Debug)]
struct InStep {
    resynced_at: Mono,
    verify_at: Mono,
}

impl Services {
    /// Feeds `dataplane` on the node that has `addresses`: endpoints there are the local ones.
    pub fn new(
        informers: &Informers,
        dataplane: Arc<dyn ServiceDataplane>,
        addresses: impl IntoIterator<Item = IpAddr>,
    ) -> Self {
        Self {
            _informers: Some(informers.clone()),
            ..Self::over(informers.all(), informers.all(), dataplane, addresses)
        }
    }

    /// The same over caches that one fills oneself.
    pub fn over(
        services: Objects<Service>,
        slices: Objects<EndpointSlice>,
        dataplane: Arc<dyn ServiceDataplane>,
        addresses: impl IntoIterator<Item = IpAddr>,
    ) -> Self {
        let here = Here {
            node: None,
            addresses: addresses.into_iter().collect(),
        };
        Self {
            services,
            slices,
            dataplane,
            table: Arc::new(Mutex::new(Table::new(here))),
            in_step: Mutex::default(),
            _informers: None,
        }
    }

    /// Knows local endpoints by their node's name, as it must where pods have addresses of their own.
    pub fn on_node(
        self,
        name: impl Into<String>,
        addresses: impl IntoIterator<Item = IpAddr>,
    ) -> Self {
        let here = Here {
            node: Some(name.into()),
            addresses: addresses.into_iter().collect(),
        };
        lock(&self.table).here = here;
        self
    }
}

#[async_trait]
impl ControlLoop for Services {
    type Key = SyncKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "services"
    }

    fn sources(&self, sources: &mut Sources<SyncKey>) {
        let table = self.table.clone();
        sources.stream(self.services.subscribe().map(move |delta| {
            lock(&table).service(delta);
            vec![SyncKey]
        }));
        let table = self.table.clone();
        sources.stream(self.slices.subscribe().map(move |delta| {
            lock(&table).slice(delta);
            vec![SyncKey]
        }));
    }

    async fn reconcile(&self, cx: &Ctx, _: &SyncKey) -> Result<Next, Error> {
        let delta = lock(&self.table).news();
        // Taken, because it is unknown what the dataplane has if this call is dropped.
        let mut in_step = lock(&self.in_step).take();
        if let (Some(delta), Some(_)) = (delta, in_step)
            && let Err(error) = self.dataplane.apply(&delta).await
        {
            tracing::warn!("resyncing Services after a failed change: {error}");
            in_step = None;
        }
        let now = cx.env.now();
        if let Some(step) = in_step.filter(|step| now >= step.verify_at) {
            in_step = self.verify(step, now).await;
        }
        let step = match in_step {
            Some(step) => step,
            None => {
                let full = lock(&self.table).full();
                if full.generation == 0 {
                    return Ok(Next::Done); // The caches are still filling.
                }
                self.dataplane.resync(&full).await?;
                InStep {
                    resynced_at: now,
                    verify_at: now + VERIFY_PERIOD,
                }
            }
        };
        *lock(&self.in_step) = Some(step);
        Ok(Next::After(step.verify_at - now))
    }

    /// A port that another program has must not hold up the other services.
    fn on_error(&self, _: &SyncKey, _: &Error) -> Retry {
        Retry::After(Duration::from_secs(5))
    }
}

impl Services {
    /// Returns `None` if the dataplane needs a resync.
    async fn verify(&self, step: InStep, now: Mono) -> Option<InStep> {
        let intact = match self.dataplane.verify().await {
            Ok(()) => true,
            Err(error) if matches!(error.kind, ErrorKind::Unsupported(_)) => {
                now - step.resynced_at < BLIND_RESYNC_PERIOD
            }
            Err(error) => {
                tracing::warn!("resyncing Services: {error}");
                false
            }
        };
        intact.then_some(InStep {
            verify_at: now + VERIFY_PERIOD,
            ..step
        })
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
