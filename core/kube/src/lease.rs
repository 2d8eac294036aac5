//! Leader election with a `coordination.k8s.io` Lease.

use crate::{
    ApiError, ObjectKey,
    reflector::{describe, with_timeout},
    time,
};
use async_trait::async_trait;
use k8s_openapi::{
    api::coordination::v1::{Lease, LeaseSpec},
    apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta},
};
use kube::{Api, Client, api::PostParams};
use luthier_core::{Elector, Leadership};
use luthier_env::{Env, Impact, MonotonicTime};
use std::{fmt::Debug, time::Duration};

/// Timeout for releasing a lease, so that an unresponsive server does not block shutdown.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(3);

/// An [`Elector`] that uses a Kubernetes Lease.
///
/// # Guarantees
/// A candidate considers a lease expired once it has observed it unchanged for the lease duration,
/// so clocks need not be synchronized. A leader that cannot renew steps down after two thirds of
/// that duration, before another can take over. Use [`fenced`](crate::fenced) to reject writes
/// still in flight. A term also ends if its Lease is replaced by one with other `leaseTransitions`.
#[derive(Clone, Debug)]
pub struct LeaseElector {
    env: Env,
    api: Api<Lease>,
    key: ObjectKey,
    holder: String,
    term: Duration,
}

impl LeaseElector {
    /// Creates a candidate for the Lease `key`. `holder` must be unique among all candidates,
    /// including earlier runs of this process.
    pub fn new(env: Env, client: Client, key: ObjectKey, holder: impl Into<String>) -> Self {
        let api = Api::namespaced(client, &key.namespace);
        Self {
            env,
            api,
            key,
            holder: holder.into(),
            term: Duration::from_secs(15),
        }
    }

    /// Sets the lease duration. The default is 15 s and the minimum is 1 s.
    #[doc(alias = "lease_duration")]
    pub fn with_term(self, term: Duration) -> Self {
        Self {
            term: term.max(Duration::from_secs(1)),
            ..self
        }
    }

    fn spec(&self, before: Option<&LeaseSpec>) -> LeaseSpec {
        let now = Some(MicroTime(time(self.env.wall()).0));
        let is_holder = before.is_some_and(|b| b.holder_identity.as_deref() == Some(&self.holder));
        let transitions = before.and_then(|b| b.lease_transitions).unwrap_or(0);
        let transitions = transitions.saturating_add(i32::from(before.is_some() && !is_holder));
        LeaseSpec {
            holder_identity: Some(self.holder.clone()),
            // Rounded up, or another candidate could take over before this one steps down.
            lease_duration_seconds: Some(self.term.as_secs_f64().ceil() as i32),
            acquire_time: if is_holder {
                before.and_then(|b| b.acquire_time.clone())
            } else {
                now.clone()
            },
            renew_time: now,
            lease_transitions: Some(transitions),
            ..LeaseSpec::default()
        }
    }

    /// Acquires or renews the lease if it is free, held by this candidate or expired.
    async fn try_acquire_or_renew(
        &self,
        observed: &mut Option<(Option<LeaseSpec>, MonotonicTime)>,
    ) -> Result<Option<Lease>, kube::Error> {
        let Some(mut lease) = self.api.get_opt(&self.key.name).await? else {
            let metadata = ObjectMeta {
                name: Some(self.key.name.clone()),
                namespace: Some(self.key.namespace.clone()),
                ..ObjectMeta::default()
            };
            let lease = Lease {
                metadata,
                spec: Some(self.spec(None)),
            };
            return self
                .api
                .create(&PostParams::default(), &lease)
                .await
                .map(Some);
        };
        let now = self.env.now();
        if observed
            .as_ref()
            .is_none_or(|(spec, _)| *spec != lease.spec)
        {
            *observed = Some((lease.spec.clone(), now));
        }
        let spec = lease.spec.as_ref();
        let holder = spec
            .and_then(|s| s.holder_identity.as_deref())
            .unwrap_or("");
        let term = Duration::from_secs(
            spec.and_then(|s| s.lease_duration_seconds)
                .unwrap_or(0)
                .max(0) as u64,
        );
        let since = observed.as_ref().map_or(now, |(_, since)| *since);
        if !holder.is_empty() && holder != self.holder && now - since < term {
            return Ok(None);
        }
        lease.spec = Some(self.spec(lease.spec.as_ref()));
        self.api
            .replace(&self.key.name, &PostParams::default(), &lease)
            .await
            .map(Some)
    }

    /// Renews the lease, requested at `acquired_at`, until renewal fails or the term ends.
    async fn renew_loop(self, acquired_at: MonotonicTime, leadership: Leadership) {
        let lost = leadership.lost;
        let (renew_interval, mut deadline) = (self.term / 5, acquired_at + self.term * 2 / 3);
        let mut observed = None;
        while !lost.is_cancelled() {
            // A slow request may have used most of the term.
            let pause = renew_interval
                .min((deadline - self.env.now()) / 2)
                .max(renew_interval / 10);
            if self.env.timeout(pause, lost.cancelled()).await.is_ok() {
                return;
            }
            let remaining = deadline - self.env.now();
            let requested_at = self.env.now();
            let renewal = self.try_acquire_or_renew(&mut observed);
            let renewed = luthier_env::select! {
                // A renewal that outlived its term would acquire the released lease again.
                () = lost.cancelled() => return,
                renewed = self.env.timeout(remaining, renewal) => renewed,
            };
            match renewed {
                // The lease was deleted or released meanwhile. Fenced writes would fail for as long
                // as this term was renewed.
                Ok(Ok(Some(lease))) if transitions_of(&lease) != leadership.transitions => break,
                Ok(Ok(Some(_))) => deadline = requested_at + self.term * 2 / 3,
                Ok(Ok(None)) => break, // another candidate holds the lease
                Ok(Err(e)) if self.env.now() < deadline => {
                    tracing::warn!(lease = %self.key, "lease not renewed: {}", describe(&e));
                }
                _ => {
                    tracing::warn!(lease = %self.key, "lease not renewed before its deadline");
                    break;
                }
            }
        }
        lost.cancel();
    }

    async fn release(&self) -> Result<(), kube::Error> {
        let Some(mut lease) = self.api.get_opt(&self.key.name).await? else {
            return Ok(());
        };
        let spec = lease.spec.as_mut();
        let Some(spec) = spec.filter(|s| s.holder_identity.as_deref() == Some(&self.holder)) else {
            return Ok(());
        };
        (spec.holder_identity, spec.lease_duration_seconds) = (Some(String::new()), Some(1));
        let params = PostParams::default();
        self.api.replace(&self.key.name, &params, &lease).await?;
        Ok(())
    }
}

fn transitions_of(lease: &Lease) -> u64 {
    let transitions = lease.spec.as_ref().and_then(|s| s.lease_transitions);
    transitions.unwrap_or(0) as u64
}

#[async_trait]
impl Elector for LeaseElector {
    async fn elected(&self) -> Leadership {
        let mut rng = self.env.rng(&format!("{} {}", self.key, self.holder));
        let mut observed = None;
        let subject = format!("election by the Lease {}", self.key);
        let check = self.env.check("election", subject, Impact::Unhealthy);
        let limit = self.term * 2 / 3;
        loop {
            let requested_at = self.env.now();
            match self
                .env
                .timeout(limit, self.try_acquire_or_renew(&mut observed))
                .await
            {
                Ok(Ok(Some(lease))) => {
                    check.passed();
                    let transitions = transitions_of(&lease);
                    let term = Leadership::new(self.key.to_string(), &self.holder, transitions);
                    self.env
                        .spawn(
                            format!("renew lease {}", self.key),
                            self.clone().renew_loop(requested_at, term.clone()),
                        )
                        .detach();
                    return term;
                }
                Ok(Ok(None)) => check.passed(),
                Ok(Err(e)) if e.is_conflict() || e.is_already_exists() => check.passed(),
                Ok(Err(e)) => check.failed(describe(&e)),
                Err(_) => check.failed(format_args!("no response within {limit:?}")),
            }
            self.env
                .sleep((self.term / 8).mul_f64(1.0 + rng.unit() / 5.0))
                .await;
        }
    }

    async fn resign(&self, term: Leadership) {
        term.lost.cancel();
        let release = async {
            match self.release().await {
                // The last renewal was still in flight.
                Err(e) if e.is_conflict() => self.release().await,
                released => released,
            }
        };
        if let Err(e) = with_timeout(&self.env, RESIGN_TIMEOUT, release).await {
            let cause = describe(&e);
            tracing::warn!(lease = %self.key, "lease not released, so it must expire: {cause}");
        }
    }
}
