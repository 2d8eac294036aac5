//! The machines of a simulated fleet, and the processes on them.

use super::{
    checked::Checked,
    ledger::{Ledger, follow},
    settings::{AgentArgs, OpenDriver, ServerArgs, Settings, Version},
};
use crate::fleet::{Backup, Client, Machine, Result, Role, Server, SimulatedMachines, Spec};
use futures::future::try_join_all;
use luthier_env::{Env, Rng, lock};
use luthier_sim::Sim;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

/// The server that founds the fleet, and that is restored.
pub(super) const FOUNDER: &str = "s1";

pub(super) struct Deployment<W> {
    pub(super) settings: Settings<W>,
    pub(super) ledger: Arc<Mutex<Ledger<W>>>,
    pub(super) server_names: Vec<String>,
    pub(super) agent_names: Vec<String>,
    pub(super) servers: BTreeMap<String, Server>,
    pub(super) processes: BTreeMap<String, Env>,
    pub(super) machines: SimulatedMachines,
    /// The machines that have power.
    booted: BTreeMap<String, Machine>,
    drivers: BTreeMap<String, OpenDriver<W>>,
    server_token: String,
    rng: Rng,
}

impl<W: Spec> Deployment<W> {
    pub(super) fn new(sim: &Sim, settings: Settings<W>) -> Self {
        let mut rng = sim.env.rng("deployment");
        let servers = settings.servers.unwrap_or(1 + 2 * rng.below(2) as usize);
        Self {
            ledger: Arc::new(Mutex::new(Ledger::new(
                &sim.env,
                settings.invariants.clone(),
            ))),
            server_names: (1..=servers).map(|n| format!("s{n}")).collect(),
            agent_names: (1..=settings.agents).map(|n| format!("a{n}")).collect(),
            settings,
            servers: BTreeMap::new(),
            processes: BTreeMap::new(),
            machines: SimulatedMachines::new(sim),
            booted: BTreeMap::new(),
            drivers: BTreeMap::new(),
            server_token: String::new(),
            rng,
        }
    }

    pub(super) fn client(&self) -> Result<Client<W>> {
        let token = self.servers[FOUNDER].token(Role::Client);
        Client::new(
            &self.machines.boot("client"),
            &self.addresses_for("client"),
            &token,
        )
    }

    /// Starts the founder on a new or restored store, and lets the other servers join.
    pub(super) async fn found(&mut self) -> Result<()> {
        for name in self.server_names.clone() {
            let is_founder = name == FOUNDER;
            let server = self.start_server(&name, !is_founder, is_founder).await?;
            self.server_token = server.token(Role::Server);
            self.servers.insert(name, server);
        }
        Ok(())
    }

    /// Starts the servers that are down, concurrently because each needs a majority.
    pub(super) async fn start_servers(&mut self) -> Result<()> {
        let mut names = self.server_names.clone();
        names.retain(|name| !self.servers.contains_key(name));
        let starts = names
            .iter()
            .map(|name| self.start_server(name, name != FOUNDER, false));
        let servers = try_join_all(starts).await?;
        self.servers.extend(names.into_iter().zip(servers));
        Ok(())
    }

    /// Starts the agents that are down.
    pub(super) fn start_agents(&mut self) {
        for name in self.agent_names.clone() {
            if !self.processes.contains_key(&name) {
                self.start_agent(name);
            }
        }
    }

    pub(super) fn crash(&mut self, name: &str) {
        if let Some(process) = self.processes.remove(name) {
            process.kill();
        }
        self.servers.remove(name);
    }

    pub(super) fn cut_power(&mut self, name: &str) {
        self.crash(name);
        if let Some(machine) = self.booted.remove(name) {
            machine.env.kill();
        }
        self.drivers.remove(name);
        lock(&self.ledger).cut_power(name);
    }

    /// Gives the place of the machine `old` to one with the next number, and returns its name.
    pub(super) fn rename(&mut self, old: &str) -> String {
        let names = if self.server_names.iter().any(|name| name == old) {
            &mut self.server_names
        } else {
            &mut self.agent_names
        };
        let highest = names.iter().flat_map(|name| name[1..].parse::<u32>()).max();
        let new = format!("{}{}", &old[..1], highest.unwrap_or(0) + 1);
        names.retain(|name| name != old);
        names.push(new.clone());
        new
    }

    /// Replaces all servers, which are down, from `backup`.
    pub(super) async fn restore(&mut self, backup: Backup) -> Result<()> {
        for name in &self.server_names {
            self.machines.erase_disks(name);
        }
        Server::restore(&self.boot(FOUNDER), backup).await?;
        self.found().await
    }

    /// Starts the founder, which is down, without its store. If it refuses, it joins the others.
    pub(super) async fn replace_store(&mut self) -> Result<()> {
        self.machines.erase_folder(FOUNDER, "store");
        let server = match self.start_server(FOUNDER, false, false).await {
            Err(refusal) if refusal.loss().is_some() => {
                self.cut_power(FOUNDER);
                self.start_server(FOUNDER, true, false).await?
            }
            started => started?,
        };
        assert!(
            !server.store().is_alone(),
            "a server without its store has founded a second fleet"
        );
        self.servers.insert(FOUNDER.to_owned(), server);
        Ok(())
    }

    fn start_server(
        &mut self,
        name: &str,
        joins: bool,
        is_new: bool,
    ) -> impl Future<Output = Result<Server>> + use<W> {
        let machine = self.new_process(name);
        let args = ServerArgs {
            machine: machine.clone(),
            address: address(name),
            join: joins.then(|| (self.addresses_for(name), self.server_token.clone())),
            scheduler: self.settings.scheduler.clone(),
            queues: lock(&self.ledger).queues.clone(),
        };
        let start = (self.draw_version().server)(args);
        let ledger = self.ledger.clone();
        async move {
            let server = start.await?;
            follow(&machine.env, server.store().clone(), ledger, is_new).await;
            Ok(server)
        }
    }

    pub(super) fn start_agent(&mut self, name: String) {
        let machine = self.new_process(&name);
        let power_on = || (self.settings.power_on)(&self.booted[&name].env);
        let open = self.drivers.entry(name.clone()).or_insert_with(power_on);
        let driver = Checked {
            agent: name.clone(),
            capacity: self.settings.capacity.clone(),
            inner: Arc::new(self.machines.boxed_driver(&name, open(&machine))),
            ledger: self.ledger.clone(),
        };
        let args = AgentArgs {
            machine: machine.clone(),
            driver,
            servers: self.addresses_for(&name),
            token: self.servers[FOUNDER].token(Role::Agent),
        };

        let agent = (self.draw_version().agent)(args);
        let ledger = self.ledger.clone();
        let main = async move {
            let Err(error) = agent.await;
            assert!(
                lock(&ledger).removed.contains(&name),
                "the agent {name} has ended: {error:?}"
            );
        };
        machine.env.spawn("agent", main).detach();
    }

    fn boot(&mut self, name: &str) -> Machine {
        let booted = self.booted.entry(name.to_owned());
        booted.or_insert_with(|| self.machines.boot(name)).clone()
    }

    /// Returns the machine with an environment that can be killed without a power cut.
    fn new_process(&mut self, name: &str) -> Machine {
        let mut machine = self.boot(name);
        machine.env = machine
            .env
            .node(&format!("process {}", self.rng.next_u64()), None);
        self.processes.insert(name.to_owned(), machine.env.clone());
        machine
    }

    fn draw_version(&mut self) -> &Version<W> {
        pick(&mut self.rng, &self.settings.versions)
    }

    fn addresses_for(&self, caller: &str) -> String {
        let others = self.server_names.iter().filter(|name| *name != caller);
        Vec::from_iter(others.map(|name| address(name))).join(",")
    }
}

pub(super) fn address(server: &str) -> String {
    format!("10.0.0.{}:7000", server.trim_start_matches('s'))
}

pub(super) fn pick<'a, T>(rng: &mut Rng, items: &'a [T]) -> &'a T {
    &items[rng.below(items.len() as u64) as usize]
}
