//! The sessions in which a server sends agents the changes of their runs.
//!
//! As in `Assignments` of SwarmKit's `manager/dispatcher/dispatcher.go`, a session begins with the
//! complete set, and each later message applies to the one before. An agent that has missed one, or
//! comes from another server, gets a new session. Unlike there, no timer collects changes: a
//! message has those that are ready.

use super::{agents::Agents, streams::Streams};
use crate::{
    Mirror, Record,
    fleet::{
        error::Result,
        names::{RELEASE, RunId},
        protocol::{Assignments, EXCHANGE_TIMEOUT, Extent, HEARTBEAT_INTERVAL, Invitation, Offer},
        server::records::BY_AGENT,
        status::Entry,
        work::{Spec, State},
    },
};
use futures::{FutureExt, StreamExt, stream::BoxStream};
use luthier_core::{Cache, Delta};
use luthier_env::{Env, HashMap, MonotonicTime, Task, lock};
use luthier_membership::Permit;
use luthier_store::Revision;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};
use tokio::{sync::Semaphore, task::yield_now};

/// The sessions that start between two turns of the server's other tasks. Each reads all runs of its
/// agent. Thousands at once would outlast the agents' timeouts, who would then ask for new ones.
const MAX_OPENING_SESSIONS: usize = 4;
/// The changes of work after which a delta is sent, although more are ready.
const MAX_DELTA_CHANGES: usize = 4096;

pub(super) struct Sessions<W> {
    env: Env,
    work: Mirror<Entry<W>>,
    streams: Arc<Streams>,
    /// The sessions between two heartbeats, by agent.
    idle: Arc<Mutex<HashMap<String, Session<W>>>>,
    /// It starts at random, so that no digest of another server or start is taken for one of these.
    next_digest: AtomicU64,
    opening: Semaphore,
    expiry: Task<()>,
}

struct Session<W> {
    /// The digest of the last message, which `changes` continue.
    digest: Vec<u8>,
    changes: BoxStream<'static, Delta<Record<Entry<W>>>>,
    invitations: BoxStream<'static, Invitation>,
    renewal: Renewal,
}

/// The last renewal of an agent's lease.
struct Renewal {
    epoch: Revision,
    offer: Offer,
    next: MonotonicTime,
}

/// The facts about a run whose change makes its agent report on it.
#[derive(Copy, Clone, PartialEq)]
struct Assignment {
    is_wanted: bool,
    /// The version of the spec, if the run is the current one.
    version: Option<u64>,
}

/// The runs that have changed, by ID. One that is no longer assigned has `None`.
type Changed = BTreeMap<String, Option<Assignment>>;

impl<W: Spec> Sessions<W> {
    pub(super) fn new(env: &Env, work: Mirror<Entry<W>>, streams: Arc<Streams>) -> Self {
        let idle = Arc::default();
        Self {
            env: env.clone(),
            work,
            streams,
            expiry: env.spawn("fleet sessions", expire(env.clone(), Arc::clone(&idle))),
            idle,
            opening: Semaphore::new(MAX_OPENING_SESSIONS),
            next_digest: env.fresh_rng("fleet sessions").next_u64().into(),
        }
    }

    /// Keeps the agent alive, and waits until its runs differ from `known` or a renewal is due.
    pub(super) async fn heartbeat(
        &self,
        agents: &Agents,
        permit: &Permit<'_>,
        offer: &Offer,
        known: &[u8],
        takes_deltas: bool,
    ) -> Result<Option<Assignments>> {
        let agent = permit.name;
        let session = lock(&self.idle).remove(agent);
        let session = session.filter(|it| it.digest == known && it.renewal.epoch == permit.epoch);
        let Some(mut session) = session else {
            let renewal = self.renew(agents, permit, offer).await?;
            return Ok(self.open(agent, renewal).await);
        };

        // A renewal is a write, and each delta brings another heartbeat.
        if self.env.now() >= session.renewal.next || session.renewal.offer != *offer {
            match self.renew(agents, permit, offer).await {
                Ok(renewal) => session.renewal = renewal,
                Err(error) => {
                    self.keep(agent, session);
                    return Err(error);
                }
            }
        }

        let due = self.env.sleep_until(session.renewal.next);
        let mut invitations = vec![];
        let changed = luthier_env::select! {
            changed = next_changes(&mut session.changes, agent) => changed,
            Some(first) = session.invitations.next() => {
                invitations.push(first);
                Changed::new()
            }
            () = due => {
                self.keep(agent, session);
                return Ok(None);
            }
        };
        if !takes_deltas {
            return Ok(self.open(agent, session.renewal).await);
        }
        invitations.extend(std::iter::from_fn(|| {
            session.invitations.next().now_or_never().flatten()
        }));
        let delta = self.send(agent, session, Extent::Delta, changed);
        Ok(Some(Assignments {
            invitations,
            ..delta
        }))
    }

    async fn renew(&self, agents: &Agents, permit: &Permit<'_>, offer: &Offer) -> Result<Renewal> {
        agents.renew(permit, offer).await?;
        Ok(Renewal {
            epoch: permit.epoch,
            offer: offer.clone(),
            next: self.env.now() + HEARTBEAT_INTERVAL,
        })
    }

    /// Starts a session and returns all runs, unless that cannot begin within a heartbeat.
    async fn open(&self, agent: &str, renewal: Renewal) -> Option<Assignments> {
        let turn = async {
            self.work.ready().await;
            self.opening.acquire().await
        };
        let _turn = self.env.timeout(HEARTBEAT_INTERVAL, turn).await.ok()?;
        yield_now().await;

        let mut changes = self.work.subscribe_index(BY_AGENT, agent);
        let mut all = Changed::new();
        let mut settled = BTreeSet::new();
        while let Some(delta) = changes
            .next()
            .await
            .filter(|it| !matches!(it, Delta::Synced))
        {
            if let Delta::Upsert { new, .. } = &delta {
                settled.extend(settled_run(new, agent));
            }
            note(&mut all, agent, delta);
        }
        let session = Session {
            digest: vec![],
            changes,
            invitations: self.streams.invitations(agent),
            renewal,
        };
        Some(Assignments {
            settled,
            ..self.send(agent, session, Extent::Complete, all)
        })
    }

    fn send(
        &self,
        agent: &str,
        mut session: Session<W>,
        extent: Extent,
        changed: Changed,
    ) -> Assignments {
        let digest = self.next_digest.fetch_add(1, Ordering::Relaxed);
        session.digest = digest.to_be_bytes().into();
        let mut message = Assignments {
            digest: session.digest.clone(),
            extent,
            ..Assignments::default()
        };
        self.keep(agent, session);

        for (id, assignment) in changed {
            match assignment {
                Some(assignment) => drop(message.runs.insert(id, assignment.is_wanted)),
                None => message.removed.push(id),
            }
        }
        message
    }

    fn keep(&self, agent: &str, session: Session<W>) {
        // One that is there already comes from a heartbeat that has overtaken this one.
        lock(&self.idle).entry(agent.to_owned()).or_insert(session);
    }
}

impl<W> Drop for Sessions<W> {
    fn drop(&mut self) {
        self.expiry.abort();
    }
}

/// Waits for a change of a run, and adds those that are ready. Dropping the future loses none.
async fn next_changes<W: Spec>(
    changes: &mut BoxStream<'static, Delta<Record<Entry<W>>>>,
    agent: &str,
) -> Changed {
    let mut changed = Changed::new();
    while changed.is_empty() {
        match changes.next().await {
            Some(delta) => note(&mut changed, agent, delta),
            None => std::future::pending().await,
        }
    }
    let ready = std::iter::from_fn(|| changes.next().now_or_never().flatten());
    for delta in ready.take(MAX_DELTA_CHANGES) {
        note(&mut changed, agent, delta);
    }
    changed
}

/// Drops the sessions of agents that have left, since changes would pile up in them.
async fn expire<W>(env: Env, idle: Arc<Mutex<HashMap<String, Session<W>>>>) {
    loop {
        let began = env.now();
        env.sleep(EXCHANGE_TIMEOUT).await;
        lock(&idle).retain(|_, session| session.renewal.next > began);
    }
}

/// Adds the runs of `agent` that `delta` changes.
fn note<W: Spec>(changed: &mut Changed, agent: &str, delta: Delta<Record<Entry<W>>>) {
    let (old, new) = match delta {
        Delta::Upsert { old, new } => (old, Some(new)),
        Delta::Delete(old) => (Some(old), None),
        _ => return,
    };
    // An external store can be restored under a running server, and then lacks reports.
    let went_back =
        matches!((&old, &new), (Some(old), Some(new)) if new.revision() <= old.revision());
    let before = old.as_ref().map_or(vec![], |old| runs_of(old, agent));
    let after = new.as_ref().map_or(vec![], |new| runs_of(new, agent));

    // An agent that has reported an exit goes on until it has reported the stop. A prompt would
    // only make it repeat both.
    let exited = new.as_ref().and_then(|new| new.status.exited_run(agent));
    let is_exit = |id: &RunId| {
        Some(id.run) == exited
            && before.iter().any(|(it, _)| it == id)
            && after.iter().any(|(it, _)| it == id)
    };

    let left = before.iter().filter(|run| !after.contains(run));
    for (id, _) in left.filter(|(id, _)| !is_exit(id)) {
        changed.insert(id.to_string(), None);
    }
    let is_news = |run: &&(RunId, _)| went_back || !(before.contains(run) || is_exit(&run.0));
    for (id, assignment) in after.iter().filter(is_news) {
        changed.insert(id.to_string(), Some(*assignment));
    }
}

fn settled_run<W: Spec>(entry: &Record<Entry<W>>, agent: &str) -> Option<String> {
    let id = RunId {
        name: entry.name(),
        uid: entry.uid(entry.kv.created),
        run: entry.wanted_run(agent)?,
    };
    let is_running = matches!(entry.status.state(), State::Running(_));
    (is_running && entry.status.version() == 0).then(|| id.to_string())
}

fn runs_of<'a, W: Spec>(entry: &'a Record<Entry<W>>, agent: &str) -> Vec<(RunId<'a>, Assignment)> {
    let strays = entry.status.strays().filter(|(on, _)| *on == agent);
    let strays = strays.map(|(_, run)| (run, false));
    let wanted = entry.wanted_run(agent).map(|run| (run, true));
    let release = entry
        .status
        .has_release_for(agent)
        .then_some((RELEASE, false));

    let runs = strays
        .chain(release)
        .chain(wanted)
        .map(|(run, is_current)| {
            let id = RunId {
                name: entry.name(),
                uid: entry.uid(entry.kv.created),
                run,
            };
            // Nothing but a change of this flag makes an agent of an earlier release report.
            let is_wanted =
                is_current && !entry.status.is_outdated() && !entry.status.is_marked_overdue();
            let version = is_current.then(|| entry.status.version());
            (id, Assignment { is_wanted, version })
        });
    runs.collect()
}
