//! Leader election with a `coordination.k8s.io` Lease.
//!
//! Source: `k8s.io/client-go/tools/leaderelection/leaderelection.go`.

mod sole_server;
#[cfg(test)]
mod tests;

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
use luthier_env::{Env, Impact, MonotonicTime, WallTime};
use sole_server::{LONG_TERM, Server};
use std::{fmt::Debug, sync::Arc, time::Duration};

const DEFAULT_TERM: Duration = Duration::from_secs(15);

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
    server: Option<Server>,
}

/// A candidate's record of its earlier attempts.
#[derive(Default)]
struct Attempts {
    /// The spec that was last read, and the time at which it was first read.
    observed: Option<(Option<LeaseSpec>, MonotonicTime)>,
    /// The time of the last successful write by both clocks, because the monotonic one stops while
    /// the machine is suspended.
    written: Option<(MonotonicTime, WallTime)>,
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
            term: DEFAULT_TERM,
            server: None,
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

    /// Declares that this candidate runs in the process of the API server that it uses. While
    /// `is_sole` returns `true`, no other server can use that server's store, and terms are long.
    ///
    /// A candidate for which it can return `true` must keep the default term.
    #[doc(hidden)]
    pub fn in_server(self, is_sole: Arc<dyn Fn() -> bool + Send + Sync>) -> Self {
        Self {
            server: Some(Server(is_sole)),
            ..self
        }
    }

    /// Releases a long term that an earlier run of a sole server left behind. Call it instead of
    /// standing for election, so that candidates outside the server need not wait for its end.
    #[doc(hidden)]
    pub async fn release_abandoned(&self) {
        if !self.is_in_sole_server() {
            return;
        }
        let release = self.release_if(sole_server::is_marked);
        if let Err(e) = with_timeout(&self.env, RESIGN_TIMEOUT, release).await {
            tracing::debug!(lease = %self.key, "lease not released: {}", describe(&e));
        }
    }

    fn is_in_sole_server(&self) -> bool {
        self.server.as_ref().is_some_and(Server::is_sole)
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
        attempts: &mut Attempts,
    ) -> Result<Option<Lease>, kube::Error> {
        let found = self.api.get_opt(&self.key.name).await?;
        let now = self.env.now();
        let wall = self.env.wall();
        if let Some(lease) = &found {
            let observed = &mut attempts.observed;
            observed.take_if(|(spec, _)| *spec != lease.spec);
            let (_, since) = observed.get_or_insert_with(|| (lease.spec.clone(), now));

            let holder = holder_of(lease);
            if !holder.is_empty() && holder != self.holder && now - *since < self.patience(lease) {
                return Ok(None);
            }
            let is_fresh = attempts.written.is_some_and(|(then, wall_then)| {
                let by_wall = Duration::from_nanos(wall.0.saturating_sub(wall_then.0));
                (now - then).max(by_wall) < LONG_TERM / 2
            });
            let is_long = sole_server::is_marked(lease) && self.is_in_sole_server();
            if holder == self.holder && is_long && is_fresh {
                return Ok(found);
            }
        }

        let written = self.write(found).await?;
        attempts.written = Some((now, wall));
        Ok(Some(written))
    }

    /// Returns the time for which another holder's `lease` must stay unchanged to be taken over.
    fn patience(&self, lease: &Lease) -> Duration {
        match &self.server {
            Some(server) if sole_server::is_marked(lease) && server.is_sole() => Duration::ZERO,
            // The holder reads and steps down by the default term, whatever this candidate's is.
            Some(_) if sole_server::is_marked(lease) => DEFAULT_TERM,
            _ => term_of(lease),
        }
    }

    /// Writes this candidate's claim over the Lease that was `found`, or creates the Lease.
    async fn write(&self, found: Option<Lease>) -> Result<Lease, kube::Error> {
        let exists = found.is_some();
        let mut lease = found.unwrap_or_else(|| Lease {
            metadata: ObjectMeta {
                name: Some(self.key.name.clone()),
                namespace: Some(self.key.namespace.clone()),
                ..ObjectMeta::default()
            },
            spec: None,
        });
        lease.spec = Some(self.spec(lease.spec.as_ref()));
        if self.is_in_sole_server() {
            sole_server::mark(&mut lease);
        } else {
            sole_server::unmark(&mut lease);
        }

        let params = PostParams::default();
        if exists {
            self.api.replace(&self.key.name, &params, &lease).await
        } else {
            self.api.create(&params, &lease).await
        }
    }

    /// Renews the lease, requested at `acquired_at`, until renewal fails or the term ends.
    async fn renew_loop(
        self,
        acquired_at: MonotonicTime,
        mut attempts: Attempts,
        leadership: Leadership,
    ) {
        let lost = leadership.lost;
        let renew_interval = self.term / 5;
        let mut deadline = acquired_at + self.term * 2 / 3;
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
            let renewal = self.try_acquire_or_renew(&mut attempts);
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
        let is_held = |lease: &Lease| holder_of(lease) == self.holder;
        self.release_if(is_held).await
    }

    async fn release_if(&self, applies: impl Fn(&Lease) -> bool) -> Result<(), kube::Error> {
        let found = self.api.get_opt(&self.key.name).await?;
        let Some(mut lease) = found.filter(applies) else {
            return Ok(());
        };
        sole_server::unmark(&mut lease);
        let spec = lease.spec.get_or_insert_default();
        spec.holder_identity = Some(String::new());
        spec.lease_duration_seconds = Some(1);
        let params = PostParams::default();
        self.api.replace(&self.key.name, &params, &lease).await?;
        Ok(())
    }
}

/// Returns the holder of `lease`, which is empty if it is free.
fn holder_of(lease: &Lease) -> &str {
    let spec = lease.spec.as_ref();
    spec.and_then(|s| s.holder_identity.as_deref())
        .unwrap_or("")
}

fn term_of(lease: &Lease) -> Duration {
    let seconds = lease.spec.as_ref().and_then(|s| s.lease_duration_seconds);
    Duration::from_secs(seconds.unwrap_or(0).max(0) as u64)
}

fn transitions_of(lease: &Lease) -> u64 {
    let transitions = lease.spec.as_ref().and_then(|s| s.lease_transitions);
    transitions.unwrap_or(0) as u64
}

#[async_trait]
impl Elector for LeaseElector {
    async fn elected(&self) -> Leadership {
        let mut rng = self.env.rng(&format!("{} {}", self.key, self.holder));
        let mut attempts = Attempts::default();
        let subject = format!("election by the Lease {}", self.key);
        let check = self.env.check("election", subject, Impact::Unhealthy);
        let limit = self.term * 2 / 3;
        loop {
            let requested_at = self.env.now();
            match self
                .env
                .timeout(limit, self.try_acquire_or_renew(&mut attempts))
                .await
            {
                Ok(Ok(Some(lease))) => {
                    check.passed();
                    let transitions = transitions_of(&lease);
                    let term = Leadership::new(self.key.to_string(), &self.holder, transitions);
                    self.env
                        .spawn(
                            format!("renew lease {}", self.key),
                            self.clone()
                                .renew_loop(requested_at, attempts, term.clone()),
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
