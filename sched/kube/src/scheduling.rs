use crate::{
    Profiles,
    dispatcher::Progress,
    order::{Notice, Order},
    pod_info,
};
use async_trait::async_trait;
use caches::Caches;
use calls::Calls;
use futures::stream;
use kube::Client;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_env::{Env, Mono};
use luthier_kube::Informers;
use luthier_sched::PodUid;
use session::{Bell, Session};
use std::{
    collections::BTreeMap,
    convert::Infallible,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

pub(crate) mod caches;
mod calls;
mod session;

/// The one key of [`Scheduling`]: place whoever can be placed.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SchedulingKey;

/// Places pods. Make a new one for each term of leadership.
#[derive(Debug)]
pub struct Scheduling {
    calls: Arc<Calls>,
    bell: Arc<Bell>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// `None` before the first reconcile, while it is at work, and when it was given up.
    session: Option<Box<Session>>,
    /// By subject, the latest order that has not been started.
    orders: BTreeMap<String, Order>,
    abandoned: Vec<Abandoned>,
}

/// A session that was left to the thread on which it hangs.
#[derive(Debug)]
struct Abandoned {
    /// Alive until that thread is free again.
    running: Weak<()>,
    /// The pod that it hangs on, which is not tried while it does, nor before `until`.
    pod: Option<PodUid>,
    until: Mono,
}

/// With so many threads hanging, nothing is decided until one comes back.
const MOST_HANGING: usize = 8;
/// A pod on which a plugin hung leaves the scheduler to others for so many time limits.
const SUSPENSION: u32 = 6;

impl Scheduling {
    /// Nothing is decided while so many calls are on their way. The bindings of one gang start together, however many.
    pub const MAX_CALLS_IN_FLIGHT: usize = 128;

    /// The `default-scheduler`, with the plugins of Kubernetes. Writes with `client`, reads from `informers`.
    pub fn new(env: &Env, client: Client, informers: &Informers) -> Self {
        Self::with_profiles(env, client, informers, Profiles::default())
    }

    /// Any schedulers, each for the pods that name it.
    pub fn with_profiles(
        env: &Env,
        client: Client,
        informers: &Informers,
        profiles: Profiles,
    ) -> Self {
        let caches = Caches::new(informers, profiles.pod_groups());
        Self {
            calls: Arc::new(Calls::new(env, client, caches, profiles)),
            bell: Arc::default(),
            state: Mutex::default(),
        }
    }

    /// The session to go on with, or a new one. `None`: too many hang.
    fn session(&self, now: Mono) -> Option<Box<Session>> {
        let mut state = self.lock();
        let hangs = |a: &Abandoned| a.running.strong_count() > 0;
        state.abandoned.retain(|a| hangs(a) || now < a.until);
        if state.abandoned.iter().filter(|a| hangs(a)).count() >= MOST_HANGING {
            return None;
        }
        let new = || Box::new(Session::new(self.calls.clone(), self.bell.clone()));
        let mut session = state.session.take().unwrap_or_else(new);
        session.ledger.suspended = state
            .abandoned
            .iter()
            .filter_map(|a| a.pod.clone())
            .collect();
        Some(session)
    }

    /// Lets a session work on a thread where a plugin that never returns holds up nothing else. `None`: it was given up.
    async fn work(
        &self,
        env: &Env,
        mut session: Box<Session>,
    ) -> Option<(Box<Session>, Vec<Order>)> {
        let (progress, over) = (session.ledger.progress().clone(), session.over.clone());
        let token = Arc::new(());
        let running = Arc::downgrade(&token);
        let mut work = pin!(env.blocking(move || {
            let _running = token;
            let orders = session.work();
            (session, orders)
        }));
        let limit = self.calls.profiles.time_limit;
        let what = loop {
            let steps = progress.steps();
            match env.timeout(limit, &mut work).await {
                Ok(Ok(done)) => return Some(done),
                Ok(Err(_)) => break "panicked".to_owned(),
                Err(_) if progress.steps() == steps => {
                    break format!("did not return within {limit:?}");
                }
                Err(_) => {}
            }
        };
        over.cancel();
        self.abandon(&progress, &what, running, env.now() + limit * SUSPENSION);
        None
    }

    fn abandon(&self, progress: &Progress, what: &str, running: Weak<()>, until: Mono) {
        let (uid, why) = (progress.pod(), format!("{} {what}", progress.culprit()));
        let mut pods = self.calls.caches.pods.list().into_iter();
        let pod = pods.find(|p| p.metadata.uid.as_deref() == uid.as_ref().map(|uid| &*uid.0));
        let pod = pod.map(|pod| Arc::new(pod_info(&pod)));
        tracing::error!(
            pod = pod.as_ref().map(|p| &*p.name),
            "{why}; scheduling starts over"
        );
        let mut state = self.lock();
        state.abandoned.push(Abandoned {
            running,
            pod: uid,
            until,
        });
        let notice = pod.map(|pod| Order::Tell(Notice::error(pod, why)));
        state.orders = notice
            .map(|order| (order.subject(), order))
            .into_iter()
            .collect();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_trait]
impl ControlLoop for Scheduling {
    type Key = SchedulingKey;
    type Error = Infallible;

    fn name(&self) -> &'static str {
        "scheduling"
    }

    fn sources(&self, sources: &mut Sources<SchedulingKey>) {
        self.calls.caches.workloads.await_in(sources);
        sources
            .once(SchedulingKey)
            .stream(stream::unfold(self.bell.clone(), async |bell| {
                bell.rung().await;
                Some((vec![SchedulingKey], bell))
            }));
    }

    async fn reconcile(&self, cx: &Ctx, _: &SchedulingKey) -> Result<Next, Infallible> {
        let again = Ok(Next::After(Duration::from_millis(100)));
        let Some(session) = self.session(cx.env.now()) else {
            return again;
        };
        let Some((session, orders)) = self.work(&cx.env, session).await else {
            return again;
        };
        let mut state = self.lock();
        let new = orders.into_iter().map(|order| (order.subject(), order));
        for (subject, order) in std::mem::take(&mut state.orders).into_iter().chain(new) {
            // The end of any call brings the key back
            if cx.running(&subject) {
                state.orders.insert(subject, order);
            } else {
                cx.child(subject, session.carry_out(order));
            }
        }
        let idle = session.ledger.idle(cx.env.now());
        state.session = Some(session);
        Ok(Next::After(idle))
    }
}
