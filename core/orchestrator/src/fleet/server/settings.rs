//! The settings of a server.

use super::{
    ServerBuilder, backend,
    leader::{UserLoop, adding_scheduler},
};
use crate::fleet::{client::Client, network::NetworkSettings, queue::WorkQueue, work::Spec};
use luthier_core::ControlLoop;
use luthier_membership::{Backups, Loss};
use luthier_sched::Scheduler;
use luthier_store::Store;
use std::{sync::Arc, time::Duration};

impl<W: Spec, T: ?Sized> ServerBuilder<W, T> {
    /// Keeps the fleet in `store`, such as an external etcd, instead of Raft.
    ///
    /// # Expected flow
    /// The first server founds the fleet. Further ones get the same store and
    /// [`with_join`](Self::with_join). The store has the fleet's keys, encrypted with the first
    /// [server token](super::Role::Server) until that is revoked. So this token joins even if all servers
    /// are lost. Keep it, and back the store up by its own means.
    ///
    /// A restore of the store [stops](super::Server::stopped) the servers. Start the last that ran with
    /// [`Loss::History`] [accepted](Self::with_accepted_loss), and then the others.
    ///
    /// # Assumptions
    /// The store passes `verify_strict`, with leases. Nothing else writes below `fleet/`.
    ///
    /// # Caveats
    /// - Without [progress notifications](Store::progress), as on etcd before 3.4.31 or 3.5.13, quiet
    ///   watches and mirrors list again after a compaction. A watch of a client's store then fails as
    ///   `Compacted`, and as `Unsupported` when it is asked for its progress.
    /// - The servers compact the whole store: to 5 minutes of history, and to none near the
    ///   [quota](Self::with_quota).
    /// - On a [volatile](Store::is_volatile) store that has become empty, the first server starts
    ///   without a refusal, as if the loss were [accepted](Self::with_accepted_loss).
    ///
    /// # Errors
    /// The start waits while the store is unavailable. It fails as [`Invalid`](super::ErrorKind::Invalid)
    /// if the store lacks a feature, with [`with_backups`](Self::with_backups), and if a directory or
    /// a fleet would change between Raft and such a store.
    pub fn with_store(self, store: Arc<dyn Store>) -> ServerBuilder<W, dyn Store> {
        ServerBuilder {
            open: backend::open_plugged(store),
            loops: self.loops,
            machine: self.machine,
            address: self.address,
            bound: self.bound,
            membership: self.membership,
            agent_timeout: self.agent_timeout,
            backlog_limit: self.backlog_limit,
            overtaking_limit: self.overtaking_limit,
            queues: self.queues,
            has_quarantine: self.has_quarantine,
            network: self.network,
            add_scheduler: self.add_scheduler,
            guests: self.guests,
        }
    }

    /// Adds a control loop that runs on the server that schedules. `new` makes one for each term of
    /// leadership, from a client that needs no token and no network. Give all servers the same.
    ///
    /// # Guarantees
    /// - The store checks the term together with each write of that client, to work, agents or
    ///   [your keys](Client::store). So none is applied once a successor is elected.
    /// - After the term, the client's calls fail as [`Revoked`](super::ErrorKind::Revoked), and its watches
    ///   and streams end. A reconcile is dropped within a second.
    /// - A panic affects only its loop. After one in `new` or `reconcile`, that call is repeated with
    ///   a backoff. After any other, the loop stops for the term, and fails the check `control-loop`.
    /// - Each loop has a tokio runtime of its own, for `new` and its tasks too. So one that blocks its
    ///   thread delays only itself, though it cannot be dropped meanwhile, and fails that check
    ///   within a minute. In the simulator it must not block.
    pub fn with_loop<L: ControlLoop>(
        mut self,
        new: impl Fn(Client<W>) -> L + Send + Sync + 'static,
    ) -> Self {
        self.loops.push(Arc::new(UserLoop::new(new)));
        self
    }

    /// Sets the size of the store in bytes, at least 1 MiB. Give all servers the same. The default is
    /// 2.5 GiB on Raft. For a store of your own it is that store's limit, or else etcd's 2 GiB.
    ///
    /// From 80% on, each token can add only 1% more from one host, and from 90% on nothing. A write
    /// then fails as [`Failed`](super::ErrorKind::Failed), until work or keys are deleted. From 95% on, or
    /// in the last 96 KiB, reports and scheduling wait too. The rest is kept for elections and deletions.
    /// The room of a few deletions may take a minute to return.
    pub fn with_quota(mut self, bytes: u64) -> Self {
        self.membership.quota = Some(bytes);
        self
    }

    /// Sets whether a server that has been silent for five minutes and has a successor is removed, as
    /// it is by default. Give all servers the same. A store of your own has no votes, and ignores it.
    pub fn with_lost_voter_removal(mut self, removes: bool) -> Self {
        self.membership.keeps_lost_voters = !removes;
        self
    }

    /// Binds `address`, an `IP:PORT` such as `0.0.0.0:7000`, and the next port for Raft. The server
    /// still advertises the address of [`Server::builder`](super::Server::builder), whose two ports must lead to these.
    ///
    /// A simulated machine checks `address`, and is reached only at the advertised one.
    pub fn listen(mut self, address: &str) -> Self {
        self.bound = Some(address.to_owned());
        self
    }

    /// Joins the fleet of `servers`, a list of `HOST:PORT` separated by commas, with its
    /// [server token](super::Role::Server). Without this, an empty directory starts a new fleet.
    pub fn with_join(mut self, servers: &str, token: &str) -> Self {
        self.membership.join = Some((servers.to_owned(), token.to_owned()));
        self
    }

    /// Saves the store and the keys on the schedule of `backups`. By default nothing is saved.
    pub fn with_backups(mut self, backups: Backups) -> Self {
        self.membership.backups = Some(backups);
        self
    }

    /// Gives up what the server has lost, instead of refusing to start. Use it for one start of the
    /// only server. Agents then stop the work that it lacks. Left in place, it has no effect on
    /// later starts. A server that remembers others does not give up its store.
    ///
    /// As after a [restore](super::Server::restore), exclusive work then waits for a confirmation.
    pub fn with_accepted_loss(mut self, loss: Loss) -> Self {
        self.membership.accepted.push(loss);
        self
    }

    /// Sets the function that makes a scheduler for each term of leadership. The default is
    /// [`plugins::kubernetes`](luthier_sched::plugins::kubernetes).
    pub fn with_scheduler<S: Scheduler>(
        mut self,
        new: impl Fn() -> S + Send + Sync + 'static,
    ) -> Self {
        self.add_scheduler = adding_scheduler(new);
        self
    }

    /// Sets the silence after which an agent's work moves, from 10 s to a day. The default is 15 s.
    /// Give all servers the same.
    ///
    /// No run moves while most agents are silent. If the leader cannot rule out that they are about
    /// to be, it waits up to 5 s longer.
    pub fn with_agent_timeout(mut self, timeout: Duration) -> Self {
        self.agent_timeout = timeout;
        self
    }

    /// Sets the number of works without an agent at which this server refuses to create more. The
    /// default is no limit. Concurrent requests can exceed it slightly.
    pub fn with_backlog_limit(mut self, works: usize) -> Self {
        self.backlog_limit = Some(works);
        self
    }

    /// Sets the age from which waiting work is no longer overtaken by the work behind it. The
    /// default is 10 minutes, and [`Duration::MAX`] means never. Give all servers the same.
    ///
    /// The first such work that one agent could hold reserves room there, and gets it as the runs
    /// end. A gang does so on several agents, and work in a [queue](Self::with_queue) once that is
    /// next by its share. The reservation lapses after the same time, or 2 minutes if that is longer. The next one
    /// lasts four times as long, and does not wait for a run that has outlasted an earlier one.
    ///
    /// # Guarantees
    /// - Work that no agent could hold reserves nothing.
    /// - A new leader continues these times where the last has left them. No wall clock affects them.
    ///
    /// # Caveats
    /// - Work of a higher priority is never behind it, and may take the room.
    /// - The leader counts in steps of 5 to 60 s. Time without a leader does not count.
    pub fn with_overtaking_limit(mut self, limit: Duration) -> Self {
        self.overtaking_limit = limit;
        self
    }

    /// Declares a queue, which replaces an earlier one of this name. Give all servers the same.
    ///
    /// A work is in the queue that its [policy](crate::fleet::Policy::with_queue) names. Without
    /// one, it is in the queue that has the name of its [scope](super::Grant), if there is one, and
    /// else in `default`. That has the weight 1 and no limit unless you declare it.
    ///
    /// # Caveats
    /// - Work that names an undeclared queue is refused. If it exists, it waits with that reason.
    /// - A lower limit stops no run, and only holds back further ones.
    pub fn with_queue(mut self, name: &str, queue: WorkQueue) -> Self {
        self.queues.insert(name.to_owned(), queue);
        self
    }

    /// Gives agents work however many runs fail on them. Give all servers the same.
    ///
    /// By default, an agent on which three different works fail within their first 30 s, with no
    /// success in between, gets one trial at a time until a run succeeds there. That applies to at
    /// most a third of the agents, or one of two, and not to work that no other agent could hold.
    pub fn without_quarantine(mut self) -> Self {
        self.has_quarantine = false;
        self
    }

    /// Gives the fleet a network. The first server that has this setting stores it for all, and a
    /// server with another fails to start as [`Invalid`](super::ErrorKind::Invalid).
    pub fn with_network(mut self, settings: NetworkSettings) -> Self {
        self.network = Some(settings);
        self
    }
}
