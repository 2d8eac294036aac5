//! The authorization and the effect of each request.

mod agents;
mod assignments;
mod backups;
mod changes;
mod creation;
mod deletion;
mod network;
mod pages;
mod releases;
mod reports;
mod restore;
mod streams;
mod summary;
mod updates;
mod user_keys;
mod watch;

pub(super) use network::record as record_network;
pub(super) use restore::prepare as prepare_store;

use super::{
    backend::{Backend, Servers},
    metrics::Metrics,
    port::{Handler, Leg},
    records::{LEADER, WORK, decode, name_of, write_entry},
    space::Space,
    tokens,
};
use crate::{
    FencedStore, Mirror, Workload,
    fleet::{
        error::{Error, ErrorKind, Result},
        grant::{Grant, Scope},
        names::{RunId, check_name},
        protocol::{MAX_BATCH_CREATIONS, Request, check_spec, store::Operation},
        spec::{self, Json, json},
        status::Entry,
        work::{Spec, Work},
    },
    scheduling::QueueRules,
};
use agents::Agents;
use assignments::Sessions;
use async_trait::async_trait;
use backups::Saving;
use luthier_env::Env;
use luthier_membership::{AgentId, Authority, Caller, Role, ServerMonitor};
use luthier_store::{Compare, KeyRange, KeyValue, Revision, Store, StoreExt, Txn};
use network::Network;
use std::{sync::Arc, time::Duration};
use streams::Streams;

pub(super) struct Api<W> {
    pub(super) env: Env,
    servers: Servers,
    monitor: Arc<ServerMonitor>,
    store: Arc<dyn Store>,
    space: Arc<Space>,
    pub(super) authority: Arc<Authority>,
    agents: Agents,
    saving: Arc<Saving>,
    streams: Arc<Streams>,
    metrics: Arc<Metrics>,
    network: Network<W>,
    sessions: Arc<Sessions<W>>,
    work: Mirror<Entry<W>>,
    backlog_limit: Option<usize>,
    queues: QueueRules,
    /// The revision of the store's last restore, or 0.
    restored: u64,
}

#[async_trait]
impl<W: Spec> Handler for Api<W> {
    fn validate(&self, request: &Request, grant: Option<&Grant>) -> Result<()> {
        match request {
            Request::Create { name, spec } | Request::CreateWithPolicy { name, spec, .. } => {
                check_spec("create", name, spec)?;
                spec::decode::<W>(spec)
                    .map_err(|cause| request.error(ErrorKind::Invalid, cause))?;
                check_name(name)?;
                let policy = match request {
                    Request::CreateWithPolicy { policy, .. } => Some(&**policy),
                    _ => None,
                };
                check_grant(request, grant, spec, |grant, spec: W| {
                    let differs = policy.is_some_and(|it| *it != spec.policy());
                    grant.objection(name, &spec, differs)
                })
            }
            Request::Update { name, update } => {
                check_spec("update", name, &update.spec)?;
                check_name(name)?;
                check_grant(request, grant, &update.spec, |grant, spec: W| {
                    grant.objection(name, &spec, !update.effect.leads_to(&spec))
                })
            }
            Request::Get { name }
            | Request::DeleteUnchanged { name, .. }
            | Request::Relocate { name, .. }
            | Request::Wait { name, .. }
            | Request::Open { name, .. }
            | Request::SetAvailability { name, .. }
            | Request::ReleaseAgent { name }
            | Request::Delete { name, .. }
            | Request::RemoveAgent { name } => check_name(name),
            Request::JoinAgent { request, .. } => AgentId::from_request(request)
                .map(drop)
                .map_err(Error::membership),
            _ => Ok(()),
        }
    }

    fn concurrent_creations(&self) -> usize {
        // Concurrent ones would all find the same room in the backlog.
        self.backlog_limit.map_or(MAX_BATCH_CREATIONS, |_| 1)
    }

    async fn is_decided(&self, request: &Request) -> Result<bool> {
        Ok(match request {
            Request::Create { name, .. } | Request::CreateWithPolicy { name, .. } => {
                self.read(name).await?.is_some()
            }
            Request::Update { name, update } => {
                let found = self.read(name).await?;
                found.is_none_or(|kv| kv.modified.0 > update.revision)
            }
            _ => false,
        })
    }

    async fn upgrade(&self, caller: &Caller<'_>, request: &Request) -> Result<Leg> {
        match (caller, request) {
            (Caller::Token(Role::Client), Request::Open { name, run_id }) => {
                let missing = |why| request.error(ErrorKind::NotFound, why);
                let kv = self
                    .read(name)
                    .await?
                    .ok_or_else(|| missing("no such work"))?;
                let entry: Entry<W> = decode(&kv)?;
                let latest = entry.status.latest_run();
                let (agent, run) =
                    latest.ok_or_else(|| missing("the work has no run on any agent"))?;
                let id = RunId {
                    name,
                    uid: entry.uid(kv.created),
                    run,
                };
                let id = id.to_string();
                if run_id.as_ref().is_some_and(|wanted| *wanted != id) {
                    return Err(missing("another run has taken the place of this one"));
                }
                // It may hold the data of a client whose claim the restore has lost.
                if entry.status.is_unchecked() && !entry.is_finished() {
                    let why = "the fleet was restored, and the run's agent has not yet reported it";
                    return Err(request.error(ErrorKind::Unavailable, why));
                }

                self.streams.open(&*self.store, agent, &id).await
            }
            (Caller::Agent(agent), Request::Answer { process, ticket }) => {
                let permit = self.agents.permit(agent, *process).await?;
                self.streams.answer(permit.name, *ticket)
            }
            _ => Err(request.error(ErrorKind::Denied, "an agent may only answer invitations")),
        }
    }

    fn fail(&self, operation: &Operation, error: luthier_store::Error) -> Result<Json> {
        user_keys::respond(operation, &Scope::default(), Err::<(), _>(error))
    }

    fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    async fn handle(&self, caller: &Caller<'_>, scope: &Scope, request: &Request) -> Result<Json> {
        use Caller::{Agent, Token};
        match (caller, request) {
            (Token(Role::Client), Request::Create { name, spec }) => {
                json(self.create(name, spec, None).await?)
            }
            (Token(Role::Client), Request::CreateWithPolicy { name, spec, policy }) => {
                json(self.create(name, spec, Some(&**policy)).await?)
            }
            (Token(Role::Client), Request::Get { name }) => {
                let found = self.read(name).await?;
                json(found.map(|kv| work_of::<W>(scope, &kv)).transpose()?)
            }
            (Token(Role::Client), Request::List { after }) => json(self.page(scope, after).await?),
            (Token(Role::Client), Request::Summary { phase, after }) => {
                json(summary::of_work(&self.env, &self.work, scope, *phase, after).await?)
            }
            (Token(Role::Client), Request::Usage { agents }) => {
                json(summary::of_agents(&self.work, agents)?)
            }
            // The port has the grant, and returns it now that the token is confirmed.
            (Token(Role::Client), Request::Rights) => json(()),
            (Token(Role::Client), Request::Delete { name, uid }) => {
                json(self.delete(name, *uid, None).await?)
            }
            (
                Token(Role::Client),
                Request::DeleteUnchanged {
                    name,
                    uid,
                    revision,
                },
            ) => json(self.delete(name, *uid, Some(*revision)).await?),
            (Token(Role::Client), Request::Update { name, update }) => {
                let mut work = self.update(name, update).await?;
                work.name = scope.strip(name).to_owned();
                json(work)
            }
            (Token(Role::Client), Request::Relocate { name, uid, place }) => {
                json(self.relocate(name, *uid, *place).await?)
            }
            (Token(Role::Client), Request::Wait { name, seen }) => {
                json(watch::wait::<W>(&self.env, &*self.store, scope, name, *seen).await?)
            }
            (Token(Role::Client), Request::Watch { topic, bookmark }) => {
                let page =
                    watch::page::<W>(&self.env, &*self.store, scope, *topic, bookmark.as_ref());
                json(page.await.map_err(Error::store)?)
            }
            (Token(Role::Client), Request::Agents) => json(self.agents.list().await?),
            (Token(Role::Client), Request::RemoveAgent { name }) => {
                json(self.agents.remove(name).await?)
            }
            (Token(Role::Client), Request::ReleaseAgent { name }) => {
                json(self.agents.release(name).await?)
            }
            (Token(Role::Client), Request::SetAvailability { name, availability }) => {
                json(self.agents.set_availability(name, *availability).await?)
            }
            (Token(Role::Client), Request::Servers) => {
                json(self.servers.list(&self.monitor).await?)
            }
            (Token(Role::Client), Request::RemoveServer { address }) => json(
                self.servers
                    .remove(&self.monitor, &*self.store, address)
                    .await?,
            ),
            (Token(Role::Client), Request::MoveServer { from, to }) => {
                json(self.servers.relocate(&self.monitor, from, to).await?)
            }
            (Token(Role::Client), Request::Metrics) => json(self.metrics.to_string()),
            (Token(Role::Client), Request::ConfirmRestore) => json(self.confirm_restore().await?),
            (Token(Role::Client), Request::Leader) => {
                let leader = self.store.get(LEADER).await.map_err(Error::store)?;
                json(leader.map(|kv| String::from_utf8_lossy(&kv.value).into_owned()))
            }
            (Token(Role::Client), Request::Store(operation)) => {
                user_keys::serve(&self.env, &*self.store, scope, operation).await
            }
            (Token(Role::Server), Request::IssueToken { role, grant, ttl }) => {
                json(tokens::issue(&self.authority, *role, grant.as_ref(), *ttl).await?)
            }
            (Token(Role::Server), Request::RevokeToken { token }) => {
                json(tokens::revoke(&self.authority, token).await?)
            }
            (Token(Role::Server), Request::Tokens) => json(tokens::list(&self.authority).await?),
            (Token(Role::Server), Request::BackUp { nonce }) => {
                json(self.saving.wait(*nonce).await?)
            }
            (Token(Role::Server), Request::JoinServer) => {
                self.check_earlier_join().await?;
                json(self.authority.keys())
            }
            (Token(Role::Server), Request::JoinServerV2 | Request::JoinPluggedServer) => {
                json(self.authority.keys())
            }
            (
                Token(Role::Agent),
                Request::JoinAgent {
                    request,
                    renews,
                    former,
                },
            ) => {
                self.monitor.check_clock().map_err(Error::membership)?;
                let admitted = self
                    .agents
                    .roster
                    .admit(request, former.as_deref(), *renews)
                    .await;
                json(admitted.map_err(Error::membership)?)
            }
            (Agent(agent), Request::Renew { process, request }) => {
                let permit = self.agents.permit(agent, *process).await?;
                self.monitor.check_clock().map_err(Error::membership)?;
                let renewed = self.agents.roster.renew(&permit, request).await;
                json(renewed.map_err(Error::membership)?)
            }
            (
                Agent(agent),
                Request::Heartbeat {
                    process,
                    offer,
                    known,
                    takes_deltas,
                },
            ) => {
                let permit = self.agents.permit(agent, *process).await?;
                let changed =
                    self.sessions
                        .heartbeat(&self.agents, &permit, offer, known, *takes_deltas);
                let mut changed = changed.await?;
                if let Some(assignments) = &mut changed {
                    assignments.restored = self.restored;
                }
                json(changed)
            }
            (Agent(agent), Request::RenewLeases { process }) => {
                let permit = self.agents.permit(agent, *process).await?;
                json(self.agents.renew_run_leases(&permit).await?)
            }
            (Agent(agent), Request::Report { process, report }) => {
                json(self.report(agent, *process, report).await?)
            }
            (
                Agent(agent),
                Request::Reports {
                    process,
                    reports,
                    takes_pages,
                },
            ) => json(
                self.report_all(agent, *process, reports, *takes_pages)
                    .await?,
            ),
            (
                Agent(agent),
                Request::Network {
                    process,
                    advertisement,
                    held,
                    cursor,
                },
            ) => {
                let permit = self.agents.permit(agent, *process).await?;
                let changes = self
                    .network
                    .follow(&permit, advertisement.as_ref(), *held, *cursor);
                json(changes.await?)
            }
            // The port has refused the tokens of other roles.
            _ => {
                let why = "an agent may only send heartbeats and report on its own work";
                Err(request.error(ErrorKind::Denied, why))
            }
        }
    }
}

impl<W: Spec> Api<W> {
    pub(super) fn start(
        env: &Env,
        backend: &Backend,
        space: Arc<Space>,
        address: &str,
        work: Mirror<Entry<W>>,
        metrics: Arc<Metrics>,
        agent_timeout: Duration,
        (backlog_limit, queues): (Option<usize>, QueueRules),
        restored: u64,
    ) -> Arc<Self> {
        let store = space.store();
        let streams = Arc::new(Streams::new(env, store.clone(), address.to_owned()));
        let counted = streams.clone();
        metrics.count_streams(move || counted.count());
        Arc::new(Self {
            env: env.clone(),
            servers: backend.servers.clone(),
            monitor: backend.monitor.clone(),
            space,
            authority: backend.authority.clone(),
            agents: Agents {
                store: store.clone(),
                roster: backend.roster.clone().with_store(store.clone()),
                timeout: agent_timeout,
            },
            saving: Arc::new(Saving::new(env, address, backend.save.clone())),
            network: Network::new(env, store.clone(), work.clone()),
            sessions: Arc::new(Sessions::new(env, work.clone(), streams.clone())),
            streams,
            metrics,
            work,
            backlog_limit,
            queues,
            restored,
            store,
        })
    }

    /// Returns the API for the user's loops. Each field that can write must be fenced by `term`.
    pub(super) fn fenced(&self, term: &luthier_core::Leadership) -> Self {
        let store: Arc<dyn Store> = Arc::new(FencedStore::new(self.store.clone(), term));
        Self {
            env: self.env.clone(),
            servers: self.servers.clone(),
            monitor: self.monitor.clone(),
            space: self.space.clone(),
            authority: self.authority.clone(),
            agents: Agents {
                store: store.clone(),
                roster: self.agents.roster.clone().with_store(store.clone()),
                timeout: self.agents.timeout,
            },
            network: Network::new(&self.env, store.clone(), self.work.fenced(term)),
            saving: self.saving.clone(),
            sessions: self.sessions.clone(),
            streams: self.streams.clone(),
            metrics: self.metrics.clone(),
            work: self.work.fenced(term),
            backlog_limit: self.backlog_limit,
            queues: self.queues.clone(),
            restored: self.restored,
            store,
        }
    }

    async fn page(&self, scope: &Scope, after: &str) -> Result<Vec<Json>> {
        let all = KeyRange::prefix(format!("{WORK}{scope}"));
        let mut keys = all.after(format!("{WORK}{scope}{after}").as_bytes());
        loop {
            let found = pages::read(&*self.store, keys, None).await;
            let found = found.map_err(Error::store)?;
            // The mirror's health check reports a value that is no entry.
            let works = found.kvs.iter().flat_map(|kv| work_of::<W>(scope, kv));
            let mut page = works.map(json).collect::<Result<Vec<_>>>()?;
            page.truncate(pages::fitting(page.iter().map(|work| work.get().len())));
            match found.kvs.last() {
                Some(last) if page.is_empty() => keys = all.after(&last.key),
                _ => return Ok(page),
            }
        }
    }

    async fn read(&self, name: &str) -> Result<Option<KeyValue>> {
        let key = format!("{WORK}{name}");
        self.store.get(key).await.map_err(Error::store)
    }

    /// Stores `entry` if the conditions of `txn` hold, and its last change was at `seen`.
    async fn write(&self, txn: Txn, name: &str, seen: Revision, entry: &Entry<W>) -> Result<bool> {
        let unchanged = Compare::modified(format!("{WORK}{name}"), seen);
        let write = write_entry(name, entry).map_err(Error::store)?;
        let response = self.store.txn(txn.when(unchanged).then(write)).await;
        Ok(response.map_err(Error::store)?.succeeded)
    }
}

/// Rejects a request to whose `spec` the grant objects.
fn check_grant<W: Spec>(
    request: &Request,
    grant: Option<&Grant>,
    spec: &Json,
    objection: impl FnOnce(&Grant, W) -> Option<String>,
) -> Result<()> {
    let Some(grant) = grant.filter(|it| it.limits_specs()) else {
        return Ok(());
    };
    match spec::read(spec, |spec| objection(grant, spec)) {
        Ok(None) => Ok(()),
        Ok(Some(why)) => Err(request.error(ErrorKind::Denied, why)),
        Err(cause) => Err(request.error(ErrorKind::Invalid, cause)),
    }
}

/// Returns a work of `scope` as its callers see it.
fn work_of<W: Spec>(scope: &Scope, kv: &KeyValue) -> Result<Work<Json>> {
    let entry: Entry<W> = decode(kv)?;
    let uid = entry.uid(kv.created);
    Ok(entry.into_work(work_name(scope, kv), uid, kv.modified.0))
}

fn work_name(scope: &Scope, kv: &KeyValue) -> String {
    let mut name = name_of(WORK, kv);
    name.drain(..name.len() - scope.strip(&name).len());
    name
}
