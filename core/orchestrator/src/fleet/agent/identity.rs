//! The requests by which an agent gets its certificate and renews it.

use crate::fleet::{
    address::Address,
    connection::{Connection, check_same_fleet},
    error::{Error, ErrorKind, Result},
    machine::Machine,
    protocol::{Process, Request},
};
use luthier_env::{Backoff, Check, Env, Impact, MonotonicTime, Rng, WallTime, error_chain};
use luthier_macros::compiled_once;
use luthier_membership::{Admission, AgentId, Folder};
use luthier_pki::{Credentials, JoinToken, RenewalTimer, ServerIdentity};
use serde::{Deserialize, Serialize};
use std::{
    net::SocketAddr,
    ops::{ControlFlow, Range},
    time::Duration,
};

const RENEWAL_BACKOFF: Backoff = Backoff::new(Duration::from_secs(60), Duration::from_secs(3600));
const JOIN_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// The identity of a running agent, with the lock on its folder.
pub(in crate::fleet) struct Identity {
    pub(in crate::fleet) process: Process,
    env: Env,
    folder: Folder,
    stored: Stored,
    /// The certificate that new connections show.
    shown: ServerIdentity,
    /// The connection under the token.
    joining: Connection,
    renewal: RenewalTimer,
    next_join: MonotonicTime,
    join_backoff: Backoff,
    rng: Rng,
    check: Check,
}

/// The content of an agent's file.
#[derive(Clone, Serialize, Deserialize)]
struct Stored {
    name: String,
    key: String,
    request: String,
    admission: Option<Admission>,
    process: Process,
    /// The servers that it knew last, in case those that it is given are down.
    servers: Vec<SocketAddr>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    server_names: Vec<String>,
}

impl Identity {
    /// Returns the identity and a connection under its certificate, and first joins if it has none.
    #[compiled_once(Self)]
    pub(in crate::fleet) async fn connect(
        machine: &Machine,
        name: &str,
        seeds: Vec<Address>,
        token: &JoinToken,
    ) -> Result<(Self, Connection)> {
        let env = &machine.env;
        let folder = machine.folder("agent")?;
        let stored = Stored::open(env, &folder, name).await?;
        let joining = Connection::new(machine, seeds, token)?.with_witness(folder.witness());
        joining.learn(&stored.servers, &stored.server_names);

        let admission = match &stored.admission {
            Some(admission) => admission.clone(),
            None => joining.call_until_available(&stored.join()).await?,
        };
        check_same_fleet(token, &admission.authority)?;

        let shown = ServerIdentity::pending();
        let connection = joining.certified(token, &shown)?;
        let mut identity = Self {
            process: stored.process,
            env: env.clone(),
            folder,
            stored: stored.clone(),
            shown,
            // This closes the stream, which would take a descriptor of the server for a minute.
            joining: joining.sibling(),
            renewal: RenewalTimer::new(env).with_retries(RENEWAL_BACKOFF),
            next_join: env.now(),
            join_backoff: JOIN_BACKOFF,
            rng: env.rng("agent back-off"),
            check: env.check("certificates", "the agent's key", Impact::Advisory),
        };
        identity.adopt(stored, admission).await?;
        Ok((identity, connection))
    }

    /// Stores the addresses of the servers, and renews the key when that is due. The agent can go
    /// on without either.
    #[compiled_once]
    pub(in crate::fleet) async fn maintain(&mut self, connection: &Connection) {
        self.join_backoff.reset();
        let servers = connection.servers();
        let names = connection.names();
        if self.stored.servers != servers || self.stored.server_names != names {
            self.stored.server_names = names;
            self.stored.servers = servers;
            if let Err(error) = self.folder.save(&self.stored).await {
                let error = error_chain(&error);
                tracing::warn!(error, "cannot store the addresses of the servers");
            }
        }

        if self.renewal.is_due() {
            match self.renew_if_due(connection).await {
                Ok(fresh) => {
                    self.check.passed();
                    self.renewal.succeeded(fresh);
                }
                Err(error) => {
                    self.check.failed(error_chain(&error));
                    self.renewal.failed();
                }
            }
        }
    }

    /// Joins again if a request has failed with `error` because a restore has lost this agent, or
    /// its certificate is refused. Breaks if the agent has no way back into the fleet.
    #[compiled_once]
    pub(in crate::fleet) async fn recover(&mut self, error: Error) -> ControlFlow<Error, Error> {
        let is_valid = self
            .stored
            .admission
            .as_ref()
            .is_some_and(|own| own.is_valid(&self.env));
        match error.kind() {
            ErrorKind::NotFound | ErrorKind::Denied => {}
            ErrorKind::Unavailable if !is_valid => {}
            ErrorKind::Revoked => return ControlFlow::Break(error),
            _ => return ControlFlow::Continue(error),
        }
        // It does not sleep, because the next heartbeat may succeed without a join.
        if self.env.now() < self.next_join {
            return ControlFlow::Continue(error);
        }
        self.next_join = self.env.now() + self.join_backoff.next_with_jitter(&mut self.rng);

        let joined = async {
            let admission = self.joining.sibling().call(&self.stored.join()).await?;
            self.adopt(self.stored.clone(), admission).await
        };
        let Err(refusal) = joined.await else {
            self.check.passed();
            return ControlFlow::Continue(error);
        };
        self.check.failed(error_chain(&refusal));
        match (error.kind(), refusal.kind()) {
            // A restored fleet does not wait for this agent's runs, so they must not go on.
            (ErrorKind::NotFound, ErrorKind::Denied | ErrorKind::Exists)
            | (_, ErrorKind::Revoked) => ControlFlow::Break(refusal),
            _ => ControlFlow::Continue(error),
        }
    }

    /// Returns the times at which the certificate in use is fresh.
    async fn renew_if_due(&mut self, connection: &Connection) -> Result<Range<WallTime>> {
        if let Some(fresh) = self.stored.admission.as_ref().map(Admission::fresh)
            && self.env.wall() < fresh.end
        {
            return Ok(fresh);
        }
        let made = AgentId::from_request(&self.stored.request).and_then(|id| id.request());
        let (request, key) = made.map_err(Error::membership)?;
        let renew = Request::Renew {
            process: self.process,
            request: request.clone(),
        };
        let admission: Admission = connection.call(&renew).await?;
        let fresh = admission.fresh();
        let stored = Stored {
            key,
            request,
            ..self.stored.clone()
        };
        self.adopt(stored, admission).await?;
        Ok(fresh)
    }

    /// Saves a key together with its certificate, and then shows them.
    async fn adopt(&mut self, mut stored: Stored, admission: Admission) -> Result<()> {
        let failed = |e| Error::new(ErrorKind::Failed, "load", "the certificate", e);
        let credentials = Credentials::new(&admission.certificate, &stored.key).map_err(failed)?;
        stored.admission = Some(admission);
        stored.servers = self.joining.servers();
        stored.server_names = self.joining.names();
        self.folder.save(&stored).await.map_err(Error::membership)?;
        self.stored = stored;
        self.shown.replace(&credentials).map_err(failed)
    }
}

impl Stored {
    /// Loads or creates the content, and counts this start.
    async fn open(env: &Env, folder: &Folder, name: &str) -> Result<Self> {
        let mut stored = match folder.load::<Self>().map_err(Error::membership)? {
            Some(stored) if stored.name == name => stored,
            Some(Self {
                name: other,
                admission: Some(_),
                ..
            }) => {
                let why = format!("the directory belongs to the agent {other}");
                return Err(Error::new(ErrorKind::Invalid, "start", name, why));
            }
            // There is none, or it has not joined, perhaps because its name was taken.
            _ => {
                let (request, key) = AgentId::new(env, name)
                    .request()
                    .map_err(Error::membership)?;
                Self {
                    name: name.to_owned(),
                    key,
                    request,
                    admission: None,
                    process: Process::default(),
                    servers: vec![],
                    server_names: vec![],
                }
            }
        };
        let has_joined = stored.admission.is_some();
        folder.claim_place(has_joined).map_err(Error::membership)?;
        if !has_joined {
            folder.forget_position().map_err(Error::membership)?;
        }

        // This precedes the join, so that a crash cannot lose a key that holds the name.
        stored.process = stored.process.next(env);
        folder.save(&stored).await.map_err(Error::membership)?;
        Ok(stored)
    }

    fn join(&self) -> Request {
        Request::JoinAgent {
            request: self.request.clone(),
            renews: true,
            former: self.admission.as_ref().map(|own| own.certificate.clone()),
        }
    }
}
