//! An agent's key and certificate, and how it gets them.

use crate::fleet::{
    authority::{AgentId, check_same_fleet},
    connection::Connection,
    error::{Error, ErrorKind, Result},
    machine::Machine,
    protocol::{Admission, Process, Request},
    state_file::StateFile,
};
use luthier_env::error_chain;
use luthier_macros::compiled_once;
use luthier_pki::{Credentials, JoinToken};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// The content of an agent's file.
#[derive(Serialize, Deserialize)]
pub(in crate::fleet) struct Identity {
    name: String,
    key: String,
    request: String,
    admission: Option<Admission>,
    pub(in crate::fleet) process: Process,
    /// The servers that it knew last, in case those that it is given are down.
    servers: Vec<SocketAddr>,
}

impl Identity {
    /// Loads or creates the identity, and counts this start.
    #[compiled_once(Self)]
    pub(in crate::fleet) async fn open(
        machine: &Machine,
        file: &StateFile,
        name: &str,
    ) -> Result<Self> {
        let env = &machine.env;
        let mut identity = match file.load::<Self>()? {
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
                let made = Credentials::request(&AgentId::template(env, name));
                let failed = |e| Error::new(ErrorKind::Failed, "make a key for", name, e);
                let (request, key) = made.map_err(failed)?;
                Self {
                    name: name.to_owned(),
                    key,
                    request,
                    admission: None,
                    process: Process::default(),
                    servers: vec![],
                }
            }
        };

        let mut nonce = [0; 8];
        env.secret("agent process", &mut nonce);
        identity.process.starts += 1;
        identity.process.nonce = u64::from_le_bytes(nonce);

        // This precedes the join, so that a crash cannot lose a key that holds the name.
        file.save(&identity).await?;
        Ok(identity)
    }

    /// Returns a connection under the agent's certificate, and first joins if it has none.
    #[compiled_once]
    pub(in crate::fleet) async fn connect(
        &mut self,
        machine: &Machine,
        file: &StateFile,
        seeds: Vec<SocketAddr>,
        token: &JoinToken,
    ) -> Result<Connection> {
        let admission = if let Some(admission) = &self.admission {
            admission.clone()
        } else {
            let fleet = Connection::new(machine, seeds.clone(), token, None)?;
            let request = self.request.clone();
            let join = Request::JoinAgent { request };
            let admission: Admission = fleet.call_until_available(&join).await?;
            self.admission = Some(admission.clone());
            self.servers = fleet.servers();
            file.save(&*self).await?;
            admission
        };
        check_same_fleet(token, &admission.authority)?;

        let credentials = Credentials::new(admission.certificate, &self.key)
            .map_err(|e| Error::new(ErrorKind::Failed, "load", "the certificate", e))?;
        let connection = Connection::new(machine, seeds, token, Some(&credentials))?;
        connection.learn(&self.servers);
        Ok(connection)
    }

    /// Stores the addresses of the servers, if they have changed. The agent can go on without.
    pub(super) async fn remember(&mut self, file: &StateFile, servers: Vec<SocketAddr>) {
        if self.servers == servers {
            return;
        }
        self.servers = servers;
        if let Err(error) = file.save(&*self).await {
            let error = error_chain(&error);
            tracing::warn!(error, "cannot store the addresses of the servers");
        }
    }
}
