use super::elections::Elections;
use crate::{Inbox, Peer, PeerMessage, Transport};
use bytes::Bytes;
use luthier_env::{Env, Mono, Rng};
use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::sync::{Notify, oneshot};

/// A network under virtual time, for the members of one cluster. [`Simulation`](super::Simulation) makes it lose, delay, repeat and
/// reorder letters, and cuts it.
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
    /// Elsewhere an address is known by its position here.
    inboxes: Vec<(String, Option<Inbox>)>,
    /// Encoded letters with their receivers, in the order of their arrival.
    under_way: VecDeque<(Mono, usize, Bytes)>,
    chance: Rng,
    /// A link is here as often as it was cut.
    cut: Vec<(usize, usize)>,
    elections: Elections,
    violation: Option<String>,
    weather: Weather,
    /// Told of the next member that votes for another.
    on_vote: Option<oneshot::Sender<String>>,
}

/// How bad a network is.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct Weather {
    /// Of 1000 letters, so many are lost,
    pub(super) lost: u64,
    /// so many come twice,
    pub(super) twice: u64,
    /// and so many are late by up to a second.
    pub(super) late: u64,
}

impl SimulatedNetwork {
    /// A good one: a letter takes a millisecond.
    pub fn new(env: &Env) -> Self {
        let state = State {
            inboxes: vec![],
            under_way: VecDeque::new(),
            chance: env.rng("network"),
            cut: vec![],
            elections: Elections::default(),
            violation: None,
            weather: Weather::default(),
            on_vote: None,
        };
        let this = Self(Arc::new(Inner {
            env: env.clone(),
            state: Mutex::new(state),
            more: Notify::new(),
        }));
        env.spawn("network", this.clone().carry()).detach();
        this
    }

    /// The end of the network at an address, which can be any name.
    pub fn at(&self, address: &str) -> Arc<dyn Transport> {
        Arc::new(End {
            network: self.clone(),
            position: self.state().position(address),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn set(&self, weather: Weather) {
        self.state().weather = weather;
    }

    /// The address of the next member that votes for another.
    pub(super) fn next_vote(&self) -> oneshot::Receiver<String> {
        let (tell, told) = oneshot::channel();
        self.state().on_vote = Some(tell);
        told
    }

    /// The first letter that broke a rule of elections.
    pub(super) fn violation(&self) -> Option<String> {
        self.state().violation.clone()
    }

    /// From now on nothing goes from one address to the other.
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

    /// A whole run has one task for all letters: one for each would be most of the work.
    async fn carry(self) {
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

    /// Delivers what is due; when the next letter is.
    fn deliver(&mut self, now: Mono) -> Option<Mono> {
        while let Some((_, to, bytes)) = self.under_way.pop_front_if(|(at, ..)| *at <= now) {
            let letter = PeerMessage::decode(bytes).expect("members send only what members accept");
            if let Some(inbox) = &self.inboxes[to].1 {
                inbox.deliver(letter);
            }
        }
        self.under_way.front().map(|(at, ..)| *at)
    }

    fn overhear(&mut self, from: usize, letter: &PeerMessage) {
        if let Err(violation) = self.elections.check(letter) {
            self.violation.get_or_insert(violation);
        }
        if let Some(tell) = self.on_vote.take_if(|_| letter.is_vote()) {
            let _ = tell.send(self.inboxes[from].0.clone());
        }
    }

    fn latency(&mut self) -> Duration {
        let late = self.chance.below(1000) < self.weather.late;
        let most = if self.chance.below(4) == 0 { 1000 } else { 20 };
        Duration::from_millis(1 + self.chance.below(if late { most } else { 1 }))
    }
}

#[derive(Debug)]
struct End {
    network: SimulatedNetwork,
    position: usize,
}

impl Transport for End {
    fn open(&self, inbox: Inbox) {
        self.network.state().inboxes[self.position].1 = Some(inbox);
    }

    fn send(&self, to: &Peer, letter: PeerMessage) {
        let mut state = self.network.state();
        state.overhear(self.position, &letter);
        let (to, weather) = (state.position(&to.address), state.weather);
        if state.cut.contains(&(self.position, to)) || state.chance.below(1000) < weather.lost {
            return;
        }
        let copies = 1 + usize::from(state.chance.below(1000) < weather.twice);
        for bytes in std::iter::repeat_n(letter.encode(), copies) {
            let at = self.network.0.env.now() + state.latency();
            let place = state.under_way.partition_point(|(other, ..)| *other <= at);
            state.under_way.insert(place, (at, to, bytes));
            if place == 0 {
                self.network.0.more.notify_one();
            }
        }
    }
}
