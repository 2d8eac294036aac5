//! Who runs a member: its own thread, and between two events a lone writer.
//!
//! Waking the thread and being woken by it takes as long as the fdatasync of a fast disk. Many writers share that cost; one who
//! writes again and again by itself would spend half its time on it. So the thread puts the member down while it waits, and such a writer
//! commits in place, as the leader of a write group does in RocksDB.

use super::{Ask, Done, Member, Proposal, SLACK};
use crate::{Input, PeerMessage};
use futures::{FutureExt, future::FusedFuture};
use luthier_env::Mono;
use luthier_store::{Error, ErrorKind, Result};
use std::{
    sync::{Arc, Mutex, Weak},
    time::Duration,
};
use tokio::sync::mpsc;

/// So many asks and letters are taken at a time.
const BATCH: usize = 1024;
/// See [`Input::Tick`]. An election is ten to twenty of them away, which is how long nobody can write when a leader dies.
pub(super) const TICK: Duration = Duration::from_millis(50);
/// An election takes up to 1 s, so a member that has had no leader for this long lacks a quorum.
pub(super) const ELECTION_GRACE: Duration = Duration::from_secs(3);
/// Records that last within this time of each other show a fast disk and a writer in a hurry,
const QUICK: Duration = Duration::from_millis(2);
/// if there are so many of them. A slow one undoes half as many.
pub(crate) const STREAK: u32 = 16;

type Slot = Mutex<Option<Box<Member>>>;

/// Waits for what a member has to act on.
pub(crate) struct Driver {
    asks: mpsc::Receiver<Ask>,
    letters: mpsc::Receiver<Box<PeerMessage>>,
    done: mpsc::UnboundedReceiver<Done>,
    /// Has the member during the wait.
    slot: Arc<Slot>,
}

/// The member, whenever its thread has nothing to do.
#[derive(Debug)]
pub(crate) struct Parked(Weak<Slot>);

/// What came during one wait.
#[derive(Default)]
struct Arrivals {
    asks: Vec<Ask>,
    #[expect(
        clippy::vec_box,
        reason = "a letter keeps its box from the inbox to the node"
    )]
    letters: Vec<Box<PeerMessage>>,
    done: Option<Done>,
}

/// How quickly records have followed each other.
#[derive(Default)]
pub(super) struct Pace {
    last: Mono,
    streak: u32,
}

impl Pace {
    pub(super) fn record(&mut self, now: Mono) {
        self.streak = match now < self.last + QUICK {
            true => (self.streak + 1).min(STREAK + STREAK / 2),
            false => self.streak.saturating_sub(STREAK / 2),
        };
        self.last = now;
    }

    fn is_quick(&self, now: Mono) -> bool {
        self.streak >= STREAK && now < self.last + QUICK
    }
}

impl Driver {
    pub(crate) fn new(
        asks: mpsc::Receiver<Ask>,
        letters: mpsc::Receiver<Box<PeerMessage>>,
        done: mpsc::UnboundedReceiver<Done>,
    ) -> Self {
        Self {
            asks,
            letters,
            done,
            slot: Arc::default(),
        }
    }

    pub(crate) fn parked(&self) -> Parked {
        Parked(Arc::downgrade(&self.slot))
    }

    /// Runs the member until it is closed, abandoned or has failed.
    pub(crate) async fn run(mut self, mut member: Box<Member>) {
        let mut arrivals = Arrivals::default();
        let mut outcome = member.start().await;
        let mut timer = (
            member.next_tick,
            member.env.sleep_until(member.next_tick).fuse(),
        );
        while outcome.is_ok() && (member.closing.is_empty() || member.stays()) {
            if timer.0 != member.next_tick || timer.1.is_terminated() {
                timer = (
                    member.next_tick,
                    member.env.sleep_until(member.next_tick).fuse(),
                );
            }
            let tick = member.ticks().then_some(&mut timer.1);
            self.swap(Some(member));
            let wanted = self.wait(tick, &mut arrivals).await;
            member = self.swap(None).expect("it was put there");
            if !wanted {
                break;
            }
            outcome = member.handle(&mut arrivals).await;
        }
        drop(self.done); // what is in it may have files in the directory
        member.stop(arrivals.asks, self.asks, outcome.err()).await;
    }

    fn swap(&self, member: Option<Box<Member>>) -> Option<Box<Member>> {
        std::mem::replace(&mut self.slot.lock().expect("no commit panicked"), member)
    }

    /// Returns whether somebody still has the store.
    async fn wait(
        &mut self,
        tick: Option<impl Future<Output = ()>>,
        arrivals: &mut Arrivals,
    ) -> bool {
        let wanted = luthier_env::select! {
            Some(done) = self.done.recv() => {
                arrivals.done = Some(done);
                true
            }
            count = self.asks.recv_many(&mut arrivals.asks, BATCH) => count > 0,
            count = self.letters.recv_many(&mut arrivals.letters, BATCH) => count > 0,
            Some(()) = futures::future::OptionFuture::from(tick) => true,
        };
        let waiting = std::iter::from_fn(|| self.letters.try_recv().ok());
        arrivals.letters.extend(waiting.take(BATCH));
        wanted
    }
}

impl Parked {
    /// Commits and answers on the caller's thread, or gives the proposal back.
    pub(crate) fn commit(&self, proposal: Proposal) -> Option<Proposal> {
        if let Some(slot) = self.0.upgrade()
            && let Ok(mut member) = slot.try_lock()
            && let Some(member) = member.as_mut().filter(|m| m.can_commit_in_place(&proposal))
        {
            let input = member.propose(proposal);
            let outcome = member.turn(vec![input]).now_or_never();
            if let Err(why) = outcome.expect("alone and with room in the log, it waits for nothing")
            {
                member.failure = Some(why);
                let _ = member.done.send(Done::Failed);
            }
            return None;
        }
        Some(proposal)
    }
}

impl Member {
    async fn start(&mut self) -> Result<()> {
        if self.node.alone() {
            self.turn(vec![Input::Campaign]).await?;
        }
        let first = self.introduce().into_iter().collect();
        self.turn(first).await?;
        self.check_network()
    }

    async fn handle(&mut self, arrivals: &mut Arrivals) -> Result<()> {
        self.failure.take().map_or(Ok(()), Err)?;
        let ticks = self.ticks();
        let mut inputs = arrivals
            .done
            .take()
            .map(|done| self.done(done))
            .unwrap_or_default();
        for letter in arrivals.letters.drain(..) {
            self.read(letter, &mut inputs).await;
        }
        inputs.extend(self.take(&mut arrivals.asks).await);
        let ticked = ticks && self.env.now() >= self.next_tick;
        if ticked {
            // after what came in: whoever was held up must not take that for silence
            self.next_tick = self.env.now() + TICK;
            inputs.push(Input::Tick);
            if self.env.now() >= self.next_word {
                inputs.extend(self.introduce());
                self.remind();
            }
        }
        self.turn(inputs).await?;
        self.check_quorum(ticked);
        self.begin_checkpoint();
        self.check_network()
    }

    fn check_quorum(&self, ticked: bool) {
        if self.node.has_leader() {
            self.quorum.passed();
        } else if ticked {
            let peers = self.node.place().peers.iter();
            let others = peers.filter(|peer| peer.id != self.node.id());
            let addresses: Vec<&str> = others.map(|peer| peer.address.as_str()).collect();
            self.quorum.failed(format_args!(
                "no leader is elected until a majority of the members is reachable; the others \
                 are at {}",
                addresses.join(", ")
            ));
        }
    }

    /// One that leads alone has nobody to hear from, and nobody waits for its heartbeat.
    fn ticks(&self) -> bool {
        !self.node.alone() || !self.node.leads() || self.node.busy() || self.leaving.is_some()
    }

    /// Whether this member still waits for another to take over.
    fn stays(&self) -> bool {
        let leads = self.node.leads() && self.node.place().voters.len() > 1;
        self.leaving
            .is_some_and(|until| (leads || !self.waiting.is_empty()) && self.env.now() < until)
    }

    fn check_network(&self) -> Result<()> {
        if self.network.is_none() && !self.node.alone() {
            let what = "it has other members, and needs a network to reach them";
            return Err(Error::new(ErrorKind::Invalid, "open").with_subject(what));
        }
        Ok(())
    }

    /// The thread sees to everything else, so at the latest when the segment is full.
    fn can_commit_in_place(&self, proposal: &Proposal) -> bool {
        let length = proposal.encoded.len() + 2 * SLACK;
        self.options.commit_in_place
            && self.failure.is_none()
            && self.node.leads()
            && !self.ticks()
            && self.has_room(length)
            && !self.needs_ahead(length)
            && self.pace.is_quick(self.env.now())
    }
}
