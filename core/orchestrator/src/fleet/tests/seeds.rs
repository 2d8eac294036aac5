//! Seeded histories of crashes, partitions, restores and mixed versions of the user's program.
//!
//! The model's driver checks that exclusive work never overlaps, that no agent is over its capacity,
//! and that no run is stopped or repeated without a cause. This module checks that specs are
//! unchanged, that a recorded exit is final, and that all work runs in the end.

use super::{model::*, *};
use luthier_env::{MemoryDisk, Rng};
use std::collections::BTreeMap;

const AGENTS: [&str; 3] = ["a", "b", "c"];
const SLOTS: i64 = 2;
const ROUNDS: usize = 4;

struct History {
    model: Model,
    rng: Rng,
    /// The further servers, by their number.
    others: BTreeMap<u64, Server>,
    specs: BTreeMap<String, Newer>,
    /// The number of the run whose exit was recorded.
    exits: BTreeMap<String, u64>,
}

impl History {
    async fn create(&mut self) {
        let rng = &mut self.rng;
        let is_job = rng.below(2) == 0;
        let task = Task {
            priority: -(rng.below(3) as i32 / 2),
            may_preempt: true,
            is_exclusive: rng.below(2) == 0,
            start_seconds: rng.below(3) as u32,
            stop_seconds: rng.below(6) as u32,
            run_seconds: is_job.then(|| rng.below(30) as u32),
            ..Task::default()
        };
        let name = format!("w{}", self.specs.len());
        let spec = Newer::Task {
            task,
            is_offline: true,
        };
        self.model.newer.create(&name, &spec).await.unwrap();
        self.specs.insert(name, spec);
    }

    /// Starts a server with either version, after a power cut if it was running.
    async fn boot_server(&mut self, number: u64) {
        let machine = self.model.machines.boot(&format!("s{number}"));
        let server = if self.rng.below(2) == 0 {
            self.start_server::<Task>(&machine, number).await
        } else {
            self.start_server::<Newer>(&machine, number).await
        };
        if number == 1 {
            self.model.server = server;
        } else {
            self.others.insert(number, server);
        }
    }

    async fn start_server<W: Spec>(&self, machine: &Machine, number: u64) -> Server {
        let mut builder = Server::builder::<W>(machine, &format!("10.0.0.{number}:7000"));
        if number > 1 {
            builder = builder.with_join(FIRST, &self.model.server.token(Role::Server));
        }
        builder.start().await.unwrap()
    }

    /// Replaces the only server from a backup that has all runs. An older one voids the invariants.
    async fn restore(&mut self) {
        let m = &self.model;
        m.sim.network.isolate("s1");
        m.sleep(1).await;
        let backups = Backups::on(Arc::new(MemoryDisk::new()));
        let name = m.server.back_up(&backups).await.unwrap();
        let backup = backups.read(&m.sim.env, &name).await.unwrap();

        let machine = m.machines.boot("s1");
        m.machines.erase_disks("s1");
        Server::restore(&machine, backup).await.unwrap();
        m.sim.network.rejoin("s1");
        self.boot_server(1).await;
    }

    async fn inject_fault(&mut self) {
        let agent = AGENTS[self.rng.below(3) as usize];
        let server = 1 + self.rng.below(1 + self.others.len() as u64);
        let seconds = 5 + self.rng.below(40) as u32;
        let m = &self.model;
        match self.rng.below(7) {
            0 => {
                m.sim.network.isolate(agent);
                m.sleep(seconds).await;
                m.ledger().excuse(agent);
            }
            fault @ (1 | 2) => {
                m.machines.boot(agent);
                m.ledger().excuse(agent);
                let is_power_cut = fault == 2;
                m.ledger()
                    .runs
                    .retain(|_, run| !is_power_cut || run.agent != agent);
                m.sleep(seconds).await;
                m.agent_with::<Task>(agent, SLOTS, |agent| agent);
            }
            3 => {
                AGENTS.iter().for_each(|name| m.sim.network.isolate(name));
                m.sleep(seconds).await;
            }
            4 => {
                m.ledger().defects.insert(agent, Defect::StartFails);
                self.create().await;
                self.model.sleep(seconds).await;
            }
            5 if self.others.is_empty() => self.restore().await,
            5 => {
                m.sim.network.isolate(&format!("s{server}"));
                m.sleep(seconds).await;
            }
            _ => {
                m.machines.boot(&format!("s{server}"));
                m.sleep(seconds).await;
                self.boot_server(server).await;
            }
        }
        self.model.sim.network.heal();
        self.model.ledger().defects.clear();
    }

    /// Checks all work. Returns whether all that fits is running, and nothing else.
    async fn audit(&mut self) -> bool {
        let mut running = vec![];
        let mut unfinished = 0;
        for work in self.model.newer.list().await.unwrap() {
            assert_eq!(work.spec, self.specs[&work.name]);
            if work.state == State::Exited(0) {
                assert_eq!(*self.exits.entry(work.name).or_insert(work.runs), work.runs);
                continue;
            }
            assert!(!self.exits.contains_key(&work.name), "{work:?} had exited");
            unfinished += 1;
            if matches!(work.state, State::Running(_)) && work.unconfirmed.is_empty() {
                running.extend(work.run_id());
            }
        }
        running.sort();
        let ledger = self.model.ledger();
        running.len() == unfinished.min(AGENTS.len() * SLOTS as usize)
            && ledger.runs.keys().eq(&running)
            && ledger
                .runs
                .values()
                .all(|run| run.task.run_seconds.is_none())
    }
}

async fn history(model: Model) {
    let mut history = History {
        rng: model.sim.env.rng("faults"),
        model,
        others: BTreeMap::new(),
        specs: BTreeMap::new(),
        exits: BTreeMap::new(),
    };
    if history.rng.below(2) == 0 {
        history.boot_server(2).await;
        history.boot_server(3).await;
    }
    for name in AGENTS {
        history.model.agent(name, SLOTS);
    }

    for _ in 0..ROUNDS {
        for _ in 0..4 {
            history.create().await;
        }
        history.model.sleep(history.rng.below(4) as u32).await;
        let deleted = history.rng.below(history.specs.len() as u64);
        history.model.delete(&format!("w{deleted}")).await;
        history.inject_fault().await;
        // The agents reconnect, so the next fault does not prolong their silence.
        history.model.sleep(8).await;
        history.audit().await;
    }

    // This is shorter than the periodic retries, which would hide a missed change.
    for _ in 0..40 {
        if history.audit().await {
            return;
        }
        history.model.sleep(5).await;
    }
    panic!(
        "the fleet has not settled: {:#?}",
        history.model.client.list().await
    );
}

#[test]
fn invariants_hold_under_seeded_faults() {
    for seed in luthier_lab::few_or_all(0..6, 0..300) {
        println!("seed {seed}");
        model(seed, history);
    }
}
