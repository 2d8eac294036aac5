use super::elections::Elections;
use crate::{Inbox, Peer, PeerMessage, Transport};
use bytes::Bytes;
use luthier_env::{Env, MonotonicTime, Rng, lock};
use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};
use tokio::sync::{Notify, oneshot};

/// A network for the members of one cluster, under virtual time.
///
/// [`Simulation`](super::Simulation) makes it drop, delay, duplicate and reorder messages, and
/// partitions it.
#[derive(Clone, Debug)]
pub struct SimulatedNetwork(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    env: Env,
    state: Mutex<State>,
    more: Notify,
}

#[derive(Debug)]
struct State {
    /// The address and inbox of each endpoint. Other fields refer to an endpoint by its position
    /// here.
    inboxes: Vec<(String, Option<Inbox>)>,
    /// The encoded messages with their recipients, ordered by arrival time.
    in_flight: VecDeque<(MonotonicTime, usize, Bytes)>,
    rng: Rng,
    /// The links that are cut. A link appears once for each time it was cut.
    cut: Vec<(usize, usize)>,
    elections: Elections,
    violation: Option<String>,
    faults: NetworkFaults,
    /// Receives the address of the next member that grants a vote.
    on_vote: Option<oneshot::Sender<String>>,
}

/// The fault rates of the network.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct NetworkFaults {
    /// Messages dropped, per 1000.
    pub(super) lost: u64,
    /// Messages duplicated, per 1000.
    pub(super) duplicated: u64,
    /// Messages delayed by up to a second, per 1000.
    pub(super) delayed: u64,
}

impl SimulatedNetwork {
    /// Creates a network without faults, on which a message takes one millisecond.
    pub fn new(env: &Env) -> Self {
        let state = State {
            inboxes: vec![],
            in_flight: VecDeque::new(),
            rng: env.rng("network"),
            cut: vec![],
            elections: Elections::default(),
            violation: None,
            faults: NetworkFaults::default(),
            on_vote: None,
        };
        let this = Self(Arc::new(Inner {
            env: env.clone(),
            state: Mutex::new(state),
            more: Notify::new(),
        }));
        env.spawn("network", this.clone().run_delivery()).detach();
        this
    }

    /// Returns the transport for `address`, which can be any string.
    pub fn at(&self, address: &str) -> Arc<dyn Transport> {
        Arc::new(Endpoint {
            network: self.clone(),
            position: self.state().position(address),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0.state)
    }

    pub(super) fn set(&self, faults: NetworkFaults) {
        self.state().faults = faults;
    }

    /// Returns a receiver for the address of the next member that grants a vote.
    pub(super) fn next_vote(&self) -> oneshot::Receiver<String> {
        let (sender, receiver) = oneshot::channel();
        self.state().on_vote = Some(sender);
        receiver
    }

    /// Returns the first violation of election safety, if any.
    pub(super) fn violation(&self) -> Option<String> {
        self.state().violation.clone()
    }

    /// Drops all further messages from `from` to `to`. The opposite direction is unaffected.
    pub fn cut(&self, from: &str, to: &str) {
        let mut state = self.state();
        let link = (state.position(from), state.position(to));
        state.cut.push(link);
    }

    /// Undoes one [`cut`](Self::cut).
    pub fn heal(&self, from: &str, to: &str) {
        let mut state = self.state();
        let link = (state.position(from), state.position(to));
        if let Some(at) = state.cut.iter().position(|cut| *cut == link) {
            state.cut.swap_remove(at);
        }
    }

    /// Delivers all messages from one task, because a task per message would dominate the run time.
    async fn run_delivery(self) {
        loop {
            let next = self.state().deliver(self.0.env.now());
            match next {
                None => self.0.more.notified().await,
                Some(at) => luthier_env::select! {
                    () = self.0.env.sleep_until(at) => {}
                    () = self.0.more.notified() => {}
                },
            }
        }
    }
}

impl State {
    fn position(&mut self, address: &str) -> usize {
        let known = self.inboxes.iter().position(|(a, _)| a == address);
        known.unwrap_or_else(|| {
            self.inboxes.push((address.to_owned(), None));
            self.inboxes.len() - 1
        })
    }

    /// Delivers the messages that are due, and returns the arrival time of the next.
    fn deliver(&mut self, now: MonotonicTime) -> Option<MonotonicTime> {
        while let Some((_, to, bytes)) = self.in_flight.pop_front_if(|(at, ..)| *at <= now) {
            let message = PeerMessage::decode(bytes).expect("a member sent an invalid message");
            if let Some(inbox) = &self.inboxes[to].1 {
                inbox.deliver(message);
            }
        }
        self.in_flight.front().map(|(at, ..)| *at)
    }

    fn inspect(&mut self, from: usize, message: &PeerMessage) {
        if let Err(violation) = self.elections.check(message) {
            self.violation.get_or_insert(violation);
        }
        if let Some(sender) = self.on_vote.take_if(|_| message.is_vote()) {
            let _ = sender.send(self.inboxes[from].0.clone());
        }
    }

    fn latency(&mut self) -> Duration {
        let delayed = self.rng.below(1000) < self.faults.delayed;
        let max_millis = if self.rng.below(4) == 0 { 1000 } else { 20 };
        Duration::from_millis(1 + self.rng.below(if delayed { max_millis } else { 1 }))
    }
}

#[derive(Debug)]
struct Endpoint {
    network: SimulatedNetwork,
    position: usize,
}

impl Transport for Endpoint {
    fn open(&self, inbox: Inbox) {
        self.network.state().inboxes[self.position].1 = Some(inbox);
    }

    fn send(&self, to: &Peer, message: PeerMessage) {
        let mut state = self.network.state();
        state.inspect(self.position, &message);
        let (to, faults) = (state.position(&to.address), state.faults);
        if state.cut.contains(&(self.position, to)) || state.rng.below(1000) < faults.lost {
            return;
        }
        let copies = 1 + usize::from(state.rng.below(1000) < faults.duplicated);
        for bytes in std::iter::repeat_n(message.encode(), copies) {
            let at = self.network.0.env.now() + state.latency();
            let slot = state.in_flight.partition_point(|(other, ..)| *other <= at);
            state.in_flight.insert(slot, (at, to, bytes));
            if slot == 0 {
                self.network.0.more.notify_one();
            }
        }
    }
}
