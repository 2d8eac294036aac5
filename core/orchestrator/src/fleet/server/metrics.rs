//! A server's metrics. Work is counted as it changes, so a scrape reads none of it.

use super::{
    backend::Backend,
    census::Census,
    records::{BACKLOG, Registration},
};
use crate::{
    Mirror,
    fleet::{
        error::Error,
        protocol::{Availability, Offer, Probation, Request, agent_health},
        status::Entry,
        work::Spec,
    },
};
use luthier_core::{Cache, CounterFamily, Leadership, MetricRecorder, MetricSet, Runner};
use luthier_env::{Cancel, Env, lock};
use luthier_membership::MachineState;
use std::{
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

const REQUESTS: CounterFamily<1> = CounterFamily::new(
    "luthier_fleet_requests_total",
    "Requests that the server has received",
    ["request"],
);
const REFUSALS: CounterFamily<1> = CounterFamily::new(
    "luthier_fleet_refusals_total",
    "Connections and requests that were refused or have failed",
    ["kind"],
);
const SERVER_COUNT_INTERVAL: Duration = Duration::from_secs(15);
const AGENT_STATES: [&str; 5] = ["active", "cordoned", "draining", "failing", "silent"];
const HEALTH_STATES: [(MachineState, &str); 4] = [
    (MachineState::Healthy, "healthy"),
    (MachineState::Suspect, "suspect"),
    (MachineState::Quarantined, "quarantined"),
    (MachineState::Lost, "lost"),
];

pub(super) struct Metrics {
    env: Env,
    pub(super) recorder: MetricRecorder,
    loops: luthier_core::Metrics,
    /// The server's last term, which may have ended.
    term: Mutex<Option<Leadership>>,
}

impl Metrics {
    pub(super) fn start<W: Spec>(
        env: &Env,
        work: Mirror<Entry<W>>,
        census: Arc<Census>,
        hosts: Mirror<Offer>,
        agents: Mirror<Registration>,
        probations: Mirror<Probation>,
    ) -> Arc<Self> {
        let recorder = MetricRecorder::enabled();
        recorder.add_source(move |set| {
            let works = census
                .works_by_state()
                .map(|(state, n)| ([("state", state)], n as f64));
            let states = Vec::from_iter(
                agents
                    .list()
                    .iter()
                    .map(|it| agent_state(&hosts, it.name())),
            );
            let healths = Vec::from_iter(agents.list().iter().map(|agent| {
                let offer = hosts.get(agent.name());
                let probation = probations.get(agent.name());
                let probation = probation.as_ref().map(|it| it.value());
                agent_health(offer.as_ref().map(|it| it.value()), probation).state
            }));
            let healths = count_states(&healths);
            let agents = AGENT_STATES.map(|state| {
                (
                    [("state", state)],
                    states.iter().filter(|it| **it == state).count() as f64,
                )
            });
            set.with_gauge("luthier_fleet_works", "Works by state", works)
                .with_gauge(
                    "luthier_fleet_backlog",
                    "Works that wait for an agent",
                    [([], work.count(BACKLOG, "") as f64)],
                )
                .with_gauge("luthier_fleet_agents", "Agents by state", agents)
                .with_gauge("luthier_fleet_agent_health", "Agents by health", healths)
        });
        Arc::new(Self {
            env: env.clone(),
            recorder,
            loops: luthier_core::Metrics::default(),
            term: Mutex::default(),
        })
    }

    pub(super) fn count_streams(&self, count: impl Fn() -> usize + Send + Sync + 'static) {
        self.recorder.add_source(move |set| {
            let help = "Streams through the server";
            set.with_gauge("luthier_fleet_streams", help, [([], count() as f64)])
        });
    }

    /// Counts the servers by health until `stop`, since a scrape cannot wait for the store.
    pub(super) fn count_servers(&self, backend: &Backend, stop: Cancel) {
        let counts = Arc::new(Mutex::new(None));
        let latest = counts.clone();
        self.recorder.add_source(move |set| {
            let counts = (*lock(&latest)).into_iter().flatten();
            set.with_gauge("luthier_fleet_server_health", "Servers by health", counts)
        });

        let env = self.env.clone();
        let servers = backend.servers.clone();
        let monitor = backend.monitor.clone();
        let counting = async move {
            loop {
                let listed = servers.list(&monitor).await.ok();
                *lock(&counts) = listed.map(|all| {
                    let states = all.iter().filter_map(|it| Some(it.health?.state));
                    count_states(&Vec::from_iter(states))
                });
                env.sleep(SERVER_COUNT_INTERVAL).await;
            }
        };
        let counting = async move {
            luthier_env::select! {
                () = stop.cancelled() => {}
                () = counting => {}
            }
        };
        self.env.spawn("fleet server count", counting).detach();
    }

    /// Records that the server leads for `term`, with the loops of `runner`.
    pub(super) fn lead(&self, term: &Leadership, runner: &mut Runner) {
        *lock(&self.term) = Some(term.clone());
        runner.count_into(self.loops.clone());
    }

    pub(super) fn count_request(&self, request: &Request) {
        self.recorder.add(&REQUESTS, [name_of(request)], 1);
    }

    pub(super) fn count_refusal(&self, error: &Error) {
        self.recorder
            .add(&REFUSALS, [&format!("{:?}", error.kind())], 1);
    }
}

impl fmt::Display for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_leader = lock(&self.term)
            .as_ref()
            .is_some_and(|term| !term.lost.is_cancelled());
        let own = MetricSet::default()
            .with_gauge(
                "luthier_fleet_leader",
                "Whether the server schedules",
                [([], f64::from(is_leader))],
            )
            .with_health(self.env.health());
        write!(f, "{}{own}{}", self.recorder, self.loops)
    }
}

fn count_states(states: &[MachineState]) -> [([(&'static str, &'static str); 1], f64); 4] {
    HEALTH_STATES.map(|(state, label)| {
        let count = states.iter().filter(|it| **it == state).count();
        ([("state", label)], count as f64)
    })
}

fn agent_state(hosts: &Mirror<Offer>, name: &str) -> &'static str {
    let Some(offer) = hosts.get(name) else {
        return "silent";
    };
    match offer.availability {
        Availability::Draining => "draining",
        _ if !offer.is_healthy() => "failing",
        Availability::Cordoned => "cordoned",
        Availability::Active => "active",
    }
}

fn name_of(request: &Request) -> &'static str {
    match request {
        Request::Wait { .. } => "wait",
        Request::SetAvailability { .. } => "set_availability",
        Request::Open { .. } => "open",
        Request::Servers | Request::RemoveServer { .. } | Request::MoveServer { .. } => "servers",
        Request::Metrics => "metrics",
        Request::Rights | Request::IssueToken { .. } | Request::RevokeToken { .. } => "tokens",
        Request::BackUp { .. } => "backup",
        Request::Store(_) => "store",
        Request::Heartbeat { .. } => "heartbeat",
        Request::RenewLeases { .. } => "leases",
        Request::Network { .. } => "network",
        Request::Report { .. } | Request::Reports { .. } => "report",
        _ => request.describe().0,
    }
}
