use crate::{
    Profiles,
    action::{Action, SchedulingFailure},
    dispatcher::Progress,
    informer_caches::InformerCaches,
    pod::trimmed_pod_info,
};
use executor::Executor;
use futures::stream;
use kube::Client;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_env::{Env, MonotonicTime, lock};
use luthier_kube::Informers;
use luthier_macros::async_impl;
use luthier_sched::PodUid;
use session::{Session, Wakeup};
use std::{
    collections::BTreeMap,
    convert::Infallible,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, Weak},
    time::Duration,
};

mod executor;
mod session;

/// The single work queue key of [`Scheduling`]. Reconciling it schedules the pending pods.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SchedulingKey;

/// The control loop that schedules pods. Create a new one for each leadership term.
///
/// The [crate documentation](crate) has an example.
#[derive(Debug)]
pub struct Scheduling {
    executor: Arc<Executor>,
    wakeup: Arc<Wakeup>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// `None` before the first reconcile, while the session runs, and after it was abandoned.
    session: Option<Box<Session>>,
    /// The latest action of each subject that has not started yet.
    actions: BTreeMap<String, Action>,
    abandoned: Vec<Abandoned>,
}

/// A session that was abandoned on the thread where it hangs.
#[derive(Debug)]
struct Abandoned {
    /// Can be upgraded until that thread returns.
    running: Weak<()>,
    /// The pod that caused the hang. It is not retried until the thread returns and `until` has
    /// passed.
    pod: Option<PodUid>,
    until: MonotonicTime,
}

/// With this many hung threads, scheduling stops until one returns.
const MAX_HUNG_THREADS: usize = 8;
/// The minimum suspension of a pod on which a plugin hung, in multiples of the time limit.
const SUSPENSION_TIME_LIMITS: u32 = 6;

impl Scheduling {
    /// The number of calls in flight at which scheduling pauses. The bindings of one gang start
    /// together, even if they exceed it.
    pub const MAX_CALLS_IN_FLIGHT: usize = 128;

    /// Creates the `default-scheduler` with kube-scheduler's default plugins. It reads from
    /// `informers` and writes with `client`.
    pub fn new(env: &Env, client: Client, informers: &Informers) -> Self {
        Self::with_profiles(env, client, informers, Profiles::default())
    }

    /// Creates a loop that schedules each pod with the profile that its `schedulerName` selects.
    pub fn with_profiles(
        env: &Env,
        client: Client,
        informers: &Informers,
        profiles: Profiles,
    ) -> Self {
        let caches =
            InformerCaches::new(informers, profiles.has_extenders(), profiles.pod_groups());
        Self {
            executor: Arc::new(Executor::new(env, client, caches, profiles)),
            wakeup: Arc::default(),
            state: Mutex::default(),
        }
    }

    /// Takes the current session or creates one. Returns `None` if too many threads hang.
    fn session(&self, now: MonotonicTime) -> Option<Box<Session>> {
        let mut state = self.lock();
        let hangs = |a: &Abandoned| a.running.strong_count() > 0;
        state.abandoned.retain(|a| hangs(a) || now < a.until);
        if state.abandoned.iter().filter(|a| hangs(a)).count() >= MAX_HUNG_THREADS {
            return None;
        }
        let new = || Box::new(Session::new(self.executor.clone(), self.wakeup.clone()));
        let mut session = state.session.take().unwrap_or_else(new);
        session.cache.suspended = state
            .abandoned
            .iter()
            .filter_map(|a| a.pod.clone())
            .collect();
        Some(session)
    }

    /// Runs a session on a blocking thread, so that a hung plugin blocks nothing else. Returns
    /// `None` if the session was abandoned.
    async fn work(
        &self,
        env: &Env,
        mut session: Box<Session>,
    ) -> Option<(Box<Session>, Vec<Action>)> {
        let progress = session.cache.progress().clone();
        let shutdown = session.shutdown.clone();
        let token = Arc::new(());
        let running = Arc::downgrade(&token);
        let mut work = pin!(env.blocking(move || {
            let _running = token;
            let actions = session.work();
            (session, actions)
        }));
        let limit = self.executor.profiles.time_limit;
        let fault = loop {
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
        shutdown.cancel();
        self.abandon(
            &progress,
            &fault,
            running,
            env.now() + limit * SUSPENSION_TIME_LIMITS,
        );
        None
    }

    fn abandon(&self, progress: &Progress, fault: &str, running: Weak<()>, until: MonotonicTime) {
        let uid = progress.pod();
        let message = format!("{} {fault}", progress.running_plugin());
        let mut pods = self.executor.caches.pods.list().into_iter();
        let pod = pods.find(|p| p.metadata.uid.as_deref() == uid.as_ref().map(|uid| &*uid.0));
        let pod = pod.map(|pod| Arc::new(trimmed_pod_info(&pod)));
        tracing::error!(
            pod = pod.as_ref().map(|p| &*p.name),
            "{message}; restarting the scheduler"
        );
        let mut state = self.lock();
        state.abandoned.push(Abandoned {
            running,
            pod: uid,
            until,
        });
        let failure = pod.map(|pod| Action::ReportFailure(SchedulingFailure::error(pod, message)));
        state.actions = failure
            .map(|action| (action.subject(), action))
            .into_iter()
            .collect();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

#[async_impl]
impl ControlLoop for Scheduling {
    type Key = SchedulingKey;
    type Error = Infallible;

    fn name(&self) -> &'static str {
        "scheduling"
    }

    fn sources(&self, sources: &mut Sources<SchedulingKey>) {
        self.executor.caches.workloads.wait_for_sync(sources);
        sources
            .once(SchedulingKey)
            .stream(stream::unfold(self.wakeup.clone(), async |wakeup| {
                wakeup.notified().await;
                Some((vec![SchedulingKey], wakeup))
            }));
    }

    async fn reconcile(&self, cx: &Ctx, _: &SchedulingKey) -> Result<Next, Infallible> {
        let again = Ok(Next::After(Duration::from_millis(100)));
        let Some(session) = self.session(cx.env.now()) else {
            return again;
        };
        let Some((session, actions)) = self.work(&cx.env, session).await else {
            return again;
        };
        let mut state = self.lock();
        let new = actions.into_iter().map(|action| (action.subject(), action));
        for (subject, action) in std::mem::take(&mut state.actions).into_iter().chain(new) {
            // The key is requeued whenever a call completes.
            if cx.running(&subject) {
                state.actions.insert(subject, action);
            } else {
                cx.child(subject, session.execute(action));
            }
        }
        let idle = session.cache.idle(cx.env.now());
        state.session = Some(session);
        Ok(Next::After(idle))
    }
}
