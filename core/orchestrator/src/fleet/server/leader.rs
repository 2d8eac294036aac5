//! The election of one server, and the control loops that it runs: scheduling, quarantine,
//! eviction, policies, leases, gangs and those of the user.

mod candidacy;
mod deposal;
mod eviction;
mod gangs;
mod leases;
mod liveness;
mod loops;
mod policies;
mod quarantine;
mod readiness;
mod transitions;
mod trials;

pub(super) use loops::{UserLoop, adding_user_loops};

use super::{backend::Servers, census::Census, metrics::Metrics, records::Registration};
use crate::{
    Mirror, SchedulingLoop,
    fleet::{
        error::{Error, Result},
        protocol::{Offer, Probation},
        status::{Entry, seat_all},
        work::Spec,
    },
    scheduling::{Restraint, Rules},
};
use candidacy::Candidacy;
use deposal::{depose_silent_leaders, end_earlier_term};
use eviction::Eviction;
use futures::{future::join3, stream::BoxStream};
use gangs::Gangs;
use leases::Leases;
use luthier_core::{Delta, Leadership, MetricRecorder, Options, Runner, lead};
use luthier_env::{Cancel, Env, Task};
use luthier_membership::ServerMonitor;
use luthier_sched::Scheduler;
use luthier_store::Store;
use policies::Policies;
use quarantine::Quarantine;
use readiness::Readiness;
use std::{sync::Arc, time::Duration};

/// The changes of the restraints that a scheduler obeys.
type Restraints = BoxStream<'static, Delta<Restraint>>;

pub(super) type AddScheduler<W> = Box<
    dyn Fn(&mut Runner, Mirror<Entry<W>>, Mirror<Offer>, MetricRecorder, Rules, Restraints)
        + Send
        + Sync,
>;

/// The caches of a leader's loops.
pub(super) struct Mirrors<W> {
    pub(super) work: Mirror<Entry<W>>,
    pub(super) census: Arc<Census>,
    pub(super) hosts: Mirror<Offer>,
    pub(super) agents: Mirror<Registration>,
    pub(super) probations: Mirror<Probation>,
    pub(super) servers: Servers,
    pub(super) monitor: Arc<ServerMonitor>,
}

/// Campaigns in a task, and runs the control loops while elected.
pub(super) fn campaign<W: Spec>(
    env: &Env,
    store: &Arc<dyn Store>,
    address: &str,
    add_user_loops: impl Fn(&mut Runner, &Leadership) + Send + Sync + 'static,
    mirrors: Mirrors<W>,
    metrics: Arc<Metrics>,
    (add_scheduler, rules, has_quarantine): (AddScheduler<W>, Rules, bool),
    agent_timeout: Duration,
    stop: &Cancel,
) -> Result<Task<()>> {
    let elector = Candidacy::new(
        env,
        store.clone(),
        address,
        mirrors.census.clone(),
        mirrors.monitor.clone(),
    );
    let elector = elector.map_err(Error::store)?;

    let readiness = Readiness::runner(env, &mirrors).run(stop.clone());
    let inheritance = {
        let store = store.clone();
        let servers = mirrors.servers.clone();
        let address = address.to_owned();
        let stopped = stop.cancelled();
        async move {
            luthier_env::select! {
                () = stopped => {}
                () = end_earlier_term(&*store, &servers, &address) => {}
            }
        }
    };
    let deposals = {
        let env = env.clone();
        let servers = mirrors.servers.clone();
        let stopped = stop.cancelled();
        async move {
            luthier_env::select! {
                () = stopped => {}
                never = depose_silent_leaders(&env, &servers) => match never {},
            }
        }
    };
    let (own, store) = (env.clone(), store.clone());
    let loops = move |term: &Leadership| {
        let mut runner = Runner::new(own.clone());
        metrics.lead(term, &mut runner);
        add_user_loops(&mut runner, term);

        let work = mirrors.work.fenced(term);
        let recorder = &metrics.recorder;
        let quarantine = Quarantine::new(&own, &mirrors, term, has_quarantine);
        add_scheduler(
            &mut runner,
            work.clone(),
            mirrors.hosts.clone(),
            recorder.clone(),
            rules.clone(),
            quarantine.restraints(),
        );
        runner.add(quarantine, Options::default());
        let eviction = Eviction::new(&own, &store, &mirrors, term, agent_timeout, recorder);
        runner.add(eviction, Options::default());
        Leases::add(&mut runner, work.clone(), mirrors.hosts.clone());
        Gangs::add(&mut runner, work.clone());
        Policies::add(
            &mut runner,
            work,
            mirrors.servers.clone(),
            mirrors.monitor.clone(),
        );
        runner
    };
    let terms = lead(env.clone(), elector, stop.clone(), loops);
    Ok(env.spawn("fleet leadership", async move {
        let terms = async {
            inheritance.await;
            terms.await
        };
        drop(join3(terms, readiness, deposals).await);
    }))
}

pub(super) fn adding_scheduler<W: Spec, S: Scheduler>(
    new: impl Fn() -> S + Send + Sync + 'static,
) -> AddScheduler<W> {
    Box::new(move |runner, work, hosts, metrics, rules, restraints| {
        let scheduling = SchedulingLoop::new(new(), work, hosts)
            .supervised(Entry::demand, seat_all, rules)
            .restrained(restraints)
            .counting(metrics);
        runner.add(scheduling, Options::default());
    })
}
