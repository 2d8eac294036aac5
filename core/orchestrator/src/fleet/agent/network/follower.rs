//! The loop that advertises an agent to the servers, and passes their changes to its network.

use super::{AgentNetwork, Running, failed, names::Names, saved::Saved};
use crate::fleet::{
    connection::Connection,
    error::{Error, ErrorKind, Result},
    network::{Advertisement, Changes, Cursor, Endpoint},
    protocol::{Process, Request},
};
use luthier_env::{Impact, error_chain};
use luthier_net::NodeRoute;
use luthier_net_node::Topology;
use std::{collections::BTreeMap, convert::Infallible, mem, net::SocketAddr, time::Duration};

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time that a start waits for a server, before it uses what it has saved.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Heartbeats change their server too, so this must not happen often.
const PASS_OVER_DELAY: Duration = Duration::from_secs(4);

struct Follower<'a> {
    network: &'a AgentNetwork,
    connection: Connection,
    name: &'a str,
    process: Process,
    cursor: Option<Cursor>,
    /// Whether the last page has left changes on the server.
    has_more: bool,
    agents: BTreeMap<String, NodeRoute>,
    have_agents_changed: bool,
    /// The last complete description, if it had a range for this agent.
    known: Option<Saved>,
    is_saved: bool,
    names: Names,
    /// Whether the changes of names replace all that the network has.
    replaces_names: bool,
}

/// Keeps `network` in step with the servers, for the agent `name`.
pub(in crate::fleet) async fn follow(
    network: &AgentNetwork,
    connection: Connection,
    name: &str,
    process: Process,
) -> Infallible {
    let env = connection.machine.env.clone();
    let check = env.check("network", "the fleet's network", Impact::Unready);
    let mut follower = Follower {
        network,
        connection,
        name,
        process,
        cursor: None,
        has_more: false,
        agents: BTreeMap::new(),
        have_agents_changed: false,
        known: Saved::read(&network.directory).filter(|saved| saved.topology.own.node == name),
        is_saved: true,
        names: Names::default(),
        replaces_names: false,
    };

    // The saved network may be that of another fleet. The loop reports a failure that lasts.
    let _ = env.timeout(FIRST_RESPONSE_TIMEOUT, follower.fetch()).await;
    loop {
        let applied = follower.apply().await;
        match applied.and(follower.fetch().await) {
            Ok(()) => check.passed(),
            Err(error) => {
                check.failed(error_chain(&error));
                env.sleep(RETRY_DELAY).await;
            }
        }
    }
}

impl Follower<'_> {
    async fn fetch(&mut self) -> Result<()> {
        // `apply` reports one that the servers would refuse, and changes must still arrive.
        let advertisement = self
            .network
            .running
            .get()
            .and_then(|running| advertisement(running).ok());
        let request = Request::Network {
            process: self.process,
            advertisement,
            held: self
                .known
                .as_ref()
                .and_then(|known| known.topology.own.pods.first().copied()),
            cursor: self.cursor,
        };
        let changes = self.connection.call::<Option<Changes>>(&request).await;
        // A server of an earlier release cannot decode the request, and another may.
        if changes
            .as_ref()
            .is_err_and(|error| *error.kind() == ErrorKind::Invalid)
        {
            self.connection.machine.env.sleep(PASS_OVER_DELAY).await;
            self.connection.pass_over();
        }
        if let Some(changes) = changes? {
            self.receive(changes);
        }
        Ok(())
    }

    fn receive(&mut self, mut changes: Changes) {
        self.cursor = Some(changes.cursor);
        self.has_more = changes.has_more;
        if changes.is_first {
            self.agents.clear();
            self.have_agents_changed = true;
            self.names = Names::default();
            self.replaces_names = true;
        }
        for (name, addresses) in changes.names {
            let service = changes.services.remove(&name);
            let endpoint = addresses.map(|addresses| Endpoint { addresses, service });
            self.names.set(name, endpoint);
        }
        if self.replaces_names && !self.has_more {
            self.names.forget_removals();
        }
        for (name, route) in changes.agents {
            self.have_agents_changed = true;
            match route {
                Some(route) => self.agents.insert(name, route),
                None => self.agents.remove(&name),
            };
        }

        // A part of the list would cut off the peers that it lacks.
        if !self.is_listing() && mem::take(&mut self.have_agents_changed) {
            let mut peers = self.agents.clone();
            let own = peers.remove(self.name);
            let topology = own.map(|own| Topology::new(own, peers.into_values().collect()));
            let known = topology.map(|topology| Saved::new(changes.layout, topology));
            self.is_saved &= known == self.known;
            self.known = known;
        }
    }

    fn is_listing(&self) -> bool {
        self.replaces_names && self.has_more
    }

    async fn apply(&mut self) -> Result<()> {
        let Some(known) = &self.known else {
            return Ok(());
        };
        let env = &self.connection.machine.env;
        let servers = self
            .connection
            .servers()
            .iter()
            .map(SocketAddr::ip)
            .collect();
        let running = self.network.start(env, known, servers).await?;

        // A full disk must not keep changes from the network.
        let mut result = Ok(());
        if !self.is_saved {
            if running.layout == known.layout {
                running.node.set_topology(known.topology.clone());
                running.ranges.set(known.topology.own.pods.clone());
            }
            result = known.write(env, &self.network.directory).await;
            self.is_saved = result.is_ok();
        }
        if self.is_listing() {
            return result;
        }

        let mut usable = check(running, known);
        if usable.is_ok() {
            usable = self
                .network
                .catch_up()
                .await
                .map_err(|error| failed("clean up", error));
        }
        self.network
            .is_confirmed
            .set(usable.is_ok() && self.cursor.is_some());
        let result = usable.and(result);

        if let Some(ports) = self.names.take_ports() {
            running.node.set_node_ports(ports);
        }
        let mut names = self.names.take_changes();
        let named = if mem::take(&mut self.replaces_names) {
            let all = names.filter_map(|(name, backend)| Some((name, backend?)));
            running.node.replace_backends(all.collect())
        } else {
            names.try_for_each(|(name, backend)| running.node.set_backend(&name, backend))
        };
        result.and(named.map_err(|error| failed("update", error)))
    }
}

/// Fails unless new containers may join `running`, given that the servers describe `known`.
fn check(running: &Running, known: &Saved) -> Result<()> {
    if running.layout == known.layout {
        return advertisement(running).map(drop);
    }
    // The overlay and the address of DNS are chosen at the start.
    let why = format!("the servers now have {}; restart the agent", known.layout);
    Err(Error::new(ErrorKind::Failed, "follow", "the network", why))
}

fn advertisement(running: &Running) -> Result<Advertisement> {
    let advertisement = Advertisement::of(running.node.advertised());
    advertisement.check(&running.layout)?;
    Ok(advertisement)
}
