//! An agent: it joins, sends heartbeats, and runs its work.

mod assigned;
mod confined;
mod deadlines;
mod identity;
mod leases;
#[cfg(feature = "network")]
mod network;
mod reporter;
mod runs;
mod state_file;
mod streams;
mod supervisor;
mod sweep;
mod turn;
mod versions;

#[cfg(test)]
pub(super) use identity::Identity;
#[cfg(feature = "network")]
pub use network::AgentNetwork;

use super::{
    connection::{Connection, RETRY_DELAY, parse_addresses, parse_token},
    driver::Driver,
    error::{Error, Result},
    machine::Machine,
    names::check_name,
    protocol::{Assignments, Offer, Request},
    work::Spec,
};
use luthier_env::{Backoff, Impact, error_chain};
use luthier_sched::Resources;
use runs::{ACTION_TIMEOUT, Runs};
use std::{convert::Infallible, fmt, net::IpAddr, ops::ControlFlow, sync::Arc, time::Duration};
use streams::Streams;

/// The pauses after failed heartbeats. With jitter, they spread the return of agents after an outage.
const HEARTBEAT_BACKOFF: Backoff = Backoff::new(RETRY_DELAY, Duration::from_secs(2));

/// An agent of a fleet, which runs work of the type `W` through a [`Driver`].
///
/// # Expected flow
/// At its first start the agent makes a key, and trades the token for a certificate. Later starts
/// use that identity, adopt the runs that the driver lists, and also try the servers that the agent
/// has learned of. It replaces its key quarterly. The token must be valid again only if the agent
/// was off until its certificate of one year expired, or a restore has lost its record.
///
/// # Assumptions
/// Its directory is not copied to another machine. A copy that starts takes over the identity, and
/// the original stops its runs only when it next reaches a server.
#[must_use = "nothing runs before run()"]
pub struct Agent<W> {
    machine: Machine,
    name: String,
    offer: Offer,
    driver: Arc<dyn Driver<W>>,
    start_timeout: Duration,
    #[cfg(feature = "network")]
    network: Option<AgentNetwork>,
}

impl<W: Spec> Agent<W> {
    /// Creates the agent `name`, which offers `capacity` to the scheduler.
    pub fn new(machine: &Machine, name: &str, capacity: Resources, driver: impl Driver<W>) -> Self {
        Self {
            machine: machine.clone(),
            name: name.to_owned(),
            offer: Offer::new(&capacity),
            driver: Arc::new(driver),
            start_timeout: ACTION_TIMEOUT,
            #[cfg(feature = "network")]
            network: None,
        }
    }

    /// Adds a label, which the constraints of a [`Spec`] can select.
    pub fn with_label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.offer.labels.insert(key.into(), value.into());
        self
    }

    /// Sets the address of the machine, which clients [see](super::AgentStatus::address) and may use to
    /// reach its work. The default is the one that its part of the fleet's network advertises, if any.
    pub fn with_address(mut self, address: IpAddr) -> Self {
        self.offer.address = Some(address);
        self
    }

    /// Sets the time after which a call of [`Driver::start`] is dropped and counts as failed. The
    /// default is 10 minutes.
    pub fn with_start_timeout(mut self, timeout: Duration) -> Self {
        self.start_timeout = timeout;
        self
    }

    /// Takes part in the fleet's network, which the agent follows under its own certificate.
    #[cfg(feature = "network")]
    pub fn with_network(mut self, network: &AgentNetwork) -> Self {
        self.network = Some(network.clone());
        self
    }

    /// Joins the fleet of `servers`, a list of `HOST:PORT` separated by commas, with its
    /// [agent token](super::Role::Agent), and serves it. It outlasts any outage of the servers.
    /// Dropping the future leaves the runs alive.
    ///
    /// # Errors
    /// - [`Invalid`](super::ErrorKind::Invalid) for a malformed name, address, token, capacity or label,
    ///   and if the directory has an agent of another name.
    /// - [`Denied`](super::ErrorKind::Denied) if the token is not the agent token of the fleet that the
    ///   servers, or the directory, belong to.
    /// - [`Exists`](super::ErrorKind::Exists) if another agent has the name.
    /// - [`Revoked`](super::ErrorKind::Revoked) if it was removed or replaced. It stops its runs
    ///   first, as it does if a restored fleet refuses its token or its name.
    /// - [`Failed`](super::ErrorKind::Failed) if the directory cannot be used.
    pub async fn run(mut self, servers: &str, token: &str) -> Result<Infallible> {
        check_name(&self.name)?;
        self.offer.check()?;
        let seeds = parse_addresses(servers)?;
        let token = parse_token(token)?;
        self.driver = confined::confine(&self.machine.env, self.driver);

        let (mut identity, connection) =
            identity::Identity::connect(&self.machine, &self.name, seeds, &token).await?;
        let runs = Runs::new(
            connection.sibling(),
            identity.process,
            self.driver.clone(),
            self.start_timeout,
            deadlines::Deadlines::open(&self.machine.env, self.machine.disk("agent")?),
            versions::Versions::open(&self.machine.env, self.machine.disk("agent")?),
            leases::Leases::open(&self.machine)?,
        );
        let renewals = runs.renew_leases(connection.sibling(), identity.process);

        #[cfg(feature = "network")]
        let process = identity.process;
        let network = async {
            #[cfg(feature = "network")]
            if let Some(own) = &self.network {
                return network::follow(own, connection.sibling(), &self.name, process).await;
            }
            std::future::pending::<Infallible>().await
        };

        let supervise = async {
            #[cfg(feature = "network")]
            if let Some(network) = &self.network {
                network.settle(&self.machine.env).await;
            }
            supervisor::Supervisor::new(&self.machine.env, runs.clone())
                .run()
                .await
        };

        let error = luthier_env::select! {
            never = network => match never {},
            never = supervise => match never {},
            never = runs.enforce_deadlines() => match never {},
            never = runs.enforce_leases() => match never {},
            never = renewals => match never {},
            never = runs.reporter.send_all() => match never {},
            error = self.send_heartbeats(&connection, &runs, &mut identity) => error,
        };
        runs.stop_all().await;
        Err(error)
    }

    /// Sends heartbeats until the agent's identity is revoked.
    async fn send_heartbeats(
        &self,
        connection: &Connection,
        runs: &Runs<W>,
        identity: &mut identity::Identity,
    ) -> Error {
        let env = &self.machine.env;
        let check = env.check("servers", "the heartbeat", Impact::Unready);
        let streams = Streams::new(connection.sibling(), identity.process, self.driver.clone());
        let mut known = vec![];
        let mut backoff = HEARTBEAT_BACKOFF;
        let mut rng = env.rng("heartbeats");
        loop {
            let mut offer = self.offer.clone();
            offer.is_failing = runs.is_driver_failing() || runs.is_blocked();
            offer.has_streams = true;
            runs.sweep().describe(&mut offer);
            #[cfg(feature = "network")]
            if let Some(network) = &self.network {
                network.limit(&mut offer);
                offer.address = offer.address.or_else(|| network.advertised_address());
            }
            let heartbeat = Request::Heartbeat {
                process: identity.process,
                offer,
                known: known.clone(),
                takes_deltas: true,
            };
            match connection.call::<Option<Assignments>>(&heartbeat).await {
                Ok(changed) => {
                    check.passed();
                    backoff = HEARTBEAT_BACKOFF;
                    if let Some(mut assignments) = changed {
                        streams.answer(std::mem::take(&mut assignments.invitations));
                        known = assignments.digest.clone();
                        runs.assign(assignments);
                    }
                    identity.maintain(connection).await;
                }
                Err(error) => {
                    match identity.recover(error).await {
                        ControlFlow::Break(error) => return error,
                        ControlFlow::Continue(error) => check.failed(error_chain(&error)),
                    }
                    env.sleep(backoff.next_with_jitter(&mut rng)).await;
                }
            }
        }
    }
}

impl<W> fmt::Debug for Agent<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Agent({})", self.name)
    }
}
