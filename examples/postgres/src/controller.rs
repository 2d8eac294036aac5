//! The control loop that keeps each database's members, and passes its term on to them.
//!
//! A term is stored before any member learns of it, so a new leader of the fleet goes on where the
//! last one has stopped. The client is fenced, so the last one's writes are rejected.

use crate::{
    database::{Database, MEMBERS, Member},
    failover::{Observed, Report, Term},
};
use luthier::{
    fleet::{
        self, AgentStatus, Availability, Client, ControlLoop, Ctx, ErrorKind, Mirror, Next,
        Sources, Watch, Work, async_trait,
    },
    store::{self, StoreExt},
};
use serde::Deserialize;
use std::sync::Arc;

const DATABASES: &str = "databases/";

pub(crate) struct Controller {
    client: Client<Member>,
    databases: Mirror<Database>,
    /// They are apart from the databases, so that `apply` cannot overwrite one.
    terms: Mirror<Term>,
    members: Watch<Work<Member>>,
    agents: Watch<AgentStatus>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Fleet(#[from] fleet::Error),
    #[error(transparent)]
    Store(#[from] store::Error),
}

#[async_trait]
impl ControlLoop for Controller {
    /// The name of a database.
    type Key = String;
    type Error = Error;

    fn name(&self) -> &'static str {
        "databases"
    }

    fn sources(&self, sources: &mut Sources<String>) {
        sources.watch(&self.databases, |it| vec![it.name().to_owned()]);
        sources.watch(&self.terms, |it| vec![it.name().to_owned()]);
        sources.watch(&self.members, |it| vec![it.spec.database.clone()]);

        // Any database may have a member on an agent that has changed.
        let databases = self.databases.clone();
        sources.watch(&self.agents, move |_| {
            Vec::from_iter(databases.list().iter().map(|it| it.name().to_owned()))
        });
    }

    /// Each write causes another reconcile, and so does the write that wins a conflict.
    async fn reconcile(&self, _: &Ctx, database: &String) -> Result<Next, Error> {
        let Some(settings) = self.databases.get(database) else {
            self.delete(database).await?;
            return Ok(Next::Done);
        };
        let Some(term) = self.terms.get(database) else {
            self.terms.create(database, &Term::default()).await?;
            return Ok(Next::Done);
        };

        let members = Vec::from_iter((0..MEMBERS).map(|it| self.observe(database, it, &term)));
        if let Some(next) = term.next(&members) {
            if self.terms.update(&term, &next).await?.is_some() {
                tracing::info!(database, ?next, "a term has begun");
            }
            return Ok(Next::Done);
        }

        for (index, observed) in members.iter().enumerate() {
            self.apply(Member {
                database: database.clone(),
                index,
                settings: settings.value().clone(),
                address: observed.address,
                term: *term.value(),
            })
            .await?;
        }
        Ok(Next::Done)
    }
}

impl Controller {
    pub(crate) fn new(client: Client<Member>) -> Self {
        Self {
            databases: Mirror::start(client.env(), client.store(), DATABASES),
            terms: Mirror::start(client.env(), client.store(), "terms/"),
            members: client.watch(),
            agents: client.watch_agents(),
            client,
        }
    }

    fn member(&self, database: &str, index: usize) -> Option<Arc<Work<Member>>> {
        self.members.get(&Member::name(database, index))
    }

    fn observe(&self, database: &str, index: usize, term: &Term) -> Observed {
        let Some(work) = self.member(database, index).filter(|it| !it.is_deleting) else {
            return Observed::default();
        };
        let agent = work.agent.as_ref().and_then(|name| self.agents.get(name));
        let agent = agent.filter(|it| it.is_live && it.availability != Availability::Draining);
        let is_current = work.spec.term == *term;

        Observed {
            address: agent.and_then(|it| it.address),
            restarts: if is_current { work.restarts } else { 0 },
            fence: work.fence(),
            // The detail is null until the run has reported.
            report: Report::deserialize(&work.detail).unwrap_or_default(),
        }
    }

    /// Creates or updates a member.
    async fn apply(&self, mut wanted: Member) -> fleet::Result<()> {
        let name = Member::name(&wanted.database, wanted.index);
        let Some(work) = self.members.get(&name) else {
            return self.client.create(&name, &wanted).await;
        };

        // A member whose agent is lost keeps its address, and its part of the URL.
        wanted.address = wanted.address.or(work.spec.address);
        if work.spec == wanted || work.is_deleting {
            return Ok(());
        }
        match self.client.update(&work, &wanted).await {
            Err(error) if *error.kind() != ErrorKind::Conflict => Err(error),
            _ => Ok(()),
        }
    }

    /// Deletes what a deleted database has left. The fleet then releases the members' disks.
    async fn delete(&self, database: &str) -> Result<(), Error> {
        // The mirror also lacks a database that this version of the program cannot decode.
        let key = format!("{DATABASES}{database}");
        if self.client.store().get(key).await?.is_some() {
            return Ok(());
        }

        if let Some(term) = self.terms.get(database) {
            self.terms.delete(&term).await?;
        }
        for work in (0..MEMBERS).filter_map(|index| self.member(database, index)) {
            if !work.is_deleting {
                self.client.delete(&work.name).await?;
            }
        }
        Ok(())
    }
}
