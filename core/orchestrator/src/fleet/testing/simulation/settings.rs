//! The user's program and tests, without the types of their closures.

use super::{
    checked::{Checked, convert},
    ledger::{DeclaredQueues, Invariant},
    model::{Behaviour, ModelDriver},
};
use crate::fleet::{
    Agent, Client, Driver, Machine, Result, Server, ServerBuilder, Spec,
    spec::{self, Json},
};
use futures::future::{BoxFuture, LocalBoxFuture};
use luthier_env::{Env, Rng};
use luthier_sched::{
    Decision, Event, Explanation, ExtenderResponse, NodeId, PluginActivity, PodInfo, PodUid,
    Rejection, Resources, Scheduler, Snapshot, Ticket, plugins,
};
use std::{convert::Infallible, sync::Arc, time::Duration};

type Step = LocalBoxFuture<'static, ()>;
type Workload<W> = Arc<dyn Fn(Client<W>, usize, Rng) -> Step + Send + Sync>;
type Check<W> = Arc<dyn Fn(Client<W>) -> Step + Send + Sync>;
type NewScheduler = Arc<dyn Fn() -> Box<dyn Scheduler> + Send + Sync>;
type Exits<W> = Arc<dyn Fn(&W) -> Option<(Duration, i32)> + Send + Sync>;
type PowerOn<W> = Arc<dyn Fn(&Env) -> OpenDriver<W> + Send + Sync>;
pub(super) type OpenDriver<W> = Box<dyn Fn(&Machine) -> Box<dyn Driver<W>>>;
type ServerMain = Arc<dyn Fn(ServerArgs) -> LocalBoxFuture<'static, Result<Server>> + Send + Sync>;
pub(in crate::fleet) type AgentMain<W> =
    Arc<dyn Fn(AgentArgs<W>) -> BoxFuture<'static, Result<Infallible>> + Send + Sync>;

#[derive(Clone)]
pub(super) struct Settings<W> {
    pub(super) workload: Workload<W>,
    pub(super) rounds: usize,
    pub(super) servers: Option<usize>,
    pub(super) agents: usize,
    pub(super) capacity: Resources,
    pub(super) scheduler: NewScheduler,
    pub(super) power_on: PowerOn<W>,
    pub(super) model_exits: Exits<W>,
    pub(super) model_updates_in_place: bool,
    /// The first has the type `W`.
    pub(super) versions: Vec<Version<W>>,
    pub(super) has_restores: bool,
    pub(super) invariants: Vec<Invariant<W>>,
    pub(super) checks: Vec<Check<W>>,
}

/// One version of the user's program.
#[derive(Clone)]
pub(super) struct Version<W> {
    pub(super) server: ServerMain,
    pub(super) agent: AgentMain<W>,
    /// Returns what this version knows of a spec, if it can decode it.
    pub(super) view: fn(&Json) -> Option<W>,
}

pub(super) struct ServerArgs {
    pub(super) machine: Machine,
    pub(super) address: String,
    /// The servers and the token.
    pub(super) join: Option<(String, String)>,
    pub(super) scheduler: NewScheduler,
    /// It gets the queues that the server declares.
    pub(super) queues: DeclaredQueues,
}

pub(in crate::fleet) struct AgentArgs<W> {
    pub(in crate::fleet) machine: Machine,
    pub(in crate::fleet) driver: Checked<W>,
    pub(in crate::fleet) servers: String,
    pub(in crate::fleet) token: String,
}

impl<W: Spec> Settings<W> {
    pub(super) fn new(workload: Workload<W>) -> Self {
        Self {
            workload,
            rounds: 4,
            servers: None,
            agents: 3,
            capacity: Resources::new(4_000, 8 << 30),
            scheduler: Arc::new(|| Box::new(plugins::kubernetes())),
            power_on: Arc::new(|env| {
                let driver = ModelDriver::new(env, |_: &W| Behaviour::new(None));
                Box::new(move |_| Box::new(driver.clone()))
            }),
            model_exits: Arc::new(|_| None),
            model_updates_in_place: false,
            versions: vec![Version::new::<W>(|server| server, |_, agent| agent)],
            has_restores: false,
            invariants: vec![],
            checks: vec![],
        }
    }
}

impl<W: Spec> Version<W> {
    pub(super) fn new<V: Spec>(
        configure_server: impl Fn(ServerBuilder<V>) -> ServerBuilder<V> + Send + Sync + 'static,
        configure_agent: impl Fn(&str, Agent<V>) -> Agent<V> + Send + Sync + 'static,
    ) -> Self {
        Self {
            server: server(configure_server),
            agent: agent(configure_agent),
            view: |json| Some(convert(&spec::decode::<V>(json).ok()?)),
        }
    }
}

pub(super) fn server<V: Spec>(
    configure: impl Fn(ServerBuilder<V>) -> ServerBuilder<V> + Send + Sync + 'static,
) -> ServerMain {
    Arc::new(move |args| {
        let mut builder = Server::builder(&args.machine, &args.address)
            .with_scheduler(move || Boxed((args.scheduler)()));
        if let Some((servers, token)) = &args.join {
            builder = builder.with_join(servers, token);
        }
        let builder = configure(builder);
        args.queues.add(builder.queue_rules());
        Box::pin(builder.start())
    })
}

pub(super) fn agent<W: Spec, V: Spec>(
    configure: impl Fn(&str, Agent<V>) -> Agent<V> + Send + Sync + 'static,
) -> AgentMain<W> {
    Arc::new(move |args| {
        let name = args.driver.agent.clone();
        let capacity = args.driver.capacity.clone();
        let agent = configure(
            &name,
            Agent::new(&args.machine, &name, capacity, args.driver),
        );
        Box::pin(async move { agent.run(&args.servers, &args.token).await })
    })
}

#[derive(Debug)]
struct Boxed(Box<dyn Scheduler>);

#[deny(clippy::missing_trait_methods)]
impl Scheduler for Boxed {
    fn schedule(&mut self, pods: &[Arc<PodInfo>], cluster: &Snapshot) -> Decision {
        self.0.schedule(pods, cluster)
    }

    fn resume(&mut self, ticket: Ticket, answer: ExtenderResponse, cluster: &Snapshot) -> Decision {
        self.0.resume(ticket, answer, cluster)
    }

    fn reserve(&mut self, pod: &Arc<PodInfo>, node: NodeId, cluster: &mut Snapshot) {
        self.0.reserve(pod, node, cluster);
    }

    fn release(&mut self, pod: &PodUid, node: NodeId, cluster: &mut Snapshot) {
        self.0.release(pod, node, cluster);
    }

    fn may_help(&self, pod: &PodInfo, why: &Rejection, event: &Event) -> bool {
        self.0.may_help(pod, why, event)
    }

    fn describe(&mut self, pod: &PodInfo, why: &Rejection, cluster: &Snapshot) -> String {
        self.0.describe(pod, why, cluster)
    }

    fn activity(&self) -> PluginActivity {
        self.0.activity()
    }

    fn explain(&mut self, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Explanation {
        self.0.explain(pod, cluster)
    }
}
