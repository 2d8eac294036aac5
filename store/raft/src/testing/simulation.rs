use super::{
    history::{Answer, History, Operation, Request, Seen, Watched},
    network::{SimulatedNetwork, Weather},
    planted::Planted,
};
use crate::{Network, Options, RaftStore};
use futures::StreamExt;
use luthier_env::{Env, MemoryDisk, Mono, Rng, Skewed, Task};
use luthier_store::{
    Compare, Delete, ErrorKind, Keys, MemberRefusal, Membership, Put, RangeRequest, Revision,
    Store, Txn, WatchRequest,
};
use std::{
    cell::Cell,
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// A cluster with clients, watchers and faults, all from one seed.
///
/// Members lose their power at any moment and at any single step on their disks, which keep what was synced and any part of the
/// rest; disks run full; networks are cut, in one direction too, lose, delay, repeat and reorder; members freeze, are closed,
/// removed, wiped and join again; wall clocks jump; and all the while logs become checkpoints and history is compacted.
#[derive(Clone, Debug)]
#[must_use]
pub struct Simulation {
    seed: u64,
    members: usize,
    operations: usize,
    faults: usize,
    planted: Option<Planted>,
}

impl Simulation {
    /// Three members, 1,000 operations, 20 faults.
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            members: 3,
            operations: 1000,
            faults: 20,
            planted: None,
        }
    }

    /// With so many members.
    pub fn with_members(mut self, count: usize) -> Self {
        self.members = count;
        self
    }

    /// With so many operations, and a fault for each 50 of them.
    pub fn with_operations(mut self, count: usize) -> Self {
        self.operations = count;
        self.faults = count / 50;
        self
    }

    /// With a fault in the store itself, to see whether the checkers notice.
    pub fn with_planted(mut self, fault: Planted) -> Self {
        self.planted = Some(fault);
        self
    }

    /// Runs it to its end, and gives what the clients saw.
    ///
    /// # Panics
    /// Inside a tokio runtime: it has its own, as no time passes there.
    pub fn run(&self) -> History {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("a runtime without a driver for the network needs nothing of the machine");
        runtime.block_on(async {
            let world = World::new(self);
            world.run().await;
            if PANICS.replace(0) > 0 {
                world.failed("a member panicked");
            }
            std::mem::take(&mut *lock(&world.history))
        })
    }
}

thread_local! {
    /// Members of the simulation on this thread that panicked. The runtime catches it, and it would look like a crash.
    static PANICS: Cell<u32> = const { Cell::new(0) };
}

/// Held by a member while it runs.
#[derive(Debug)]
pub(crate) struct Witness;

impl Drop for Witness {
    fn drop(&mut self) {
        if std::thread::panicking() {
            PANICS.set(PANICS.get() + 1);
        }
    }
}

fn lock<T>(m: &Mutex<T>) -> MutexGuard<'_, T> {
    m.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Debug)]
struct World {
    env: Env,
    setup: Simulation,
    network: SimulatedNetwork,
    /// Clients give up then: nobody has served them for long.
    end: Mono,
    places: Vec<Mutex<Machine>>,
    history: Mutex<History>,
    moment: Mutex<u64>,
    begun: Mutex<usize>,
}

/// A machine on which a member runs, or not.
#[derive(Debug)]
struct Machine {
    address: String,
    life: u64,
    node: Env,
    clock: Arc<Skewed>,
    disk: MemoryDisk,
    /// It has been wiped, and has to join again.
    joins: bool,
    store: Option<Arc<RaftStore>>,
    /// What a power cut in the middle of a write left on the disk.
    left: Arc<Mutex<Option<MemoryDisk>>>,
    /// It is on its way to having a store, or waits for its power.
    busy: bool,
}

const CLIENTS: usize = 6;
const KEYS: u64 = 8;
/// Virtual time that costs nothing: whoever waits longer has met a fault that should have been over.
const LONG: Duration = Duration::from_secs(300);

pub(super) fn options() -> Options {
    Options::default()
        .with_log(8 << 10, 32 << 10)
        .with_cluster(7)
}

impl World {
    fn new(setup: &Simulation) -> Arc<Self> {
        let env = Env::simulated(setup.seed);
        let network = SimulatedNetwork::new(&env);
        let place = |i: usize| {
            let address = char::from(b'a' + i as u8).to_string();
            Mutex::new(Machine {
                life: 0,
                node: env.node("none", None),
                clock: Arc::new(Skewed::new(env.clock().clone(), 0)),
                disk: MemoryDisk::new(),
                joins: i > 0,
                store: None,
                left: Arc::default(),
                busy: false,
                address,
            })
        };
        Arc::new(Self {
            places: (0..setup.members).map(place).collect(),
            setup: setup.clone(),
            end: env.now() + LONG * 4,
            network,
            env,
            history: Mutex::default(),
            moment: Mutex::new(0),
            begun: Mutex::new(0),
        })
    }

    fn machine(&self, i: usize) -> MutexGuard<'_, Machine> {
        lock(&self.places[i])
    }

    fn moment(&self) -> u64 {
        let mut moment = lock(&self.moment);
        *moment += 1;
        *moment
    }

    fn note(&self, what: impl Into<String>) {
        let at = self.moment();
        lock(&self.history).notes.push((at, what.into()));
    }

    fn failed(&self, what: impl Into<String>) {
        let at = self.moment();
        lock(&self.history).failures.push((at, what.into()));
    }

    async fn run(self: &Arc<Self>) {
        for i in 0..self.places.len() {
            self.start(i);
        }
        self.all_up().await;
        let watchers = (0..self.places.len() + 1).map(|i| {
            let world = self.clone();
            self.env.spawn(format!("watcher {i}"), world.watch(i))
        });
        let watchers: Vec<_> = watchers.collect();
        let clients = (0..CLIENTS).map(|i| {
            let world = self.clone();
            self.env.spawn(format!("client {i}"), world.client(i))
        });
        let clients: Vec<Task<()>> = clients.collect();
        let world = self.clone();
        let faults = self.env.spawn("faults", world.faults());
        let world = self.clone();
        let operator = async move {
            loop {
                world.env.sleep(Duration::from_secs(2)).await;
                world.repair().await;
            }
        };
        let operator = self.env.spawn("operator", operator);
        for client in clients {
            let _ = client.await;
        }
        let _ = faults.await;
        operator.abort();
        self.network.heal();
        self.all_up().await;
        self.last_reads().await;
        self.env.sleep(Duration::from_secs(1)).await; // the watchers see the last write
        watchers.iter().for_each(Task::abort);
    }

    /// Starts a member, or starts it again with what its disk has.
    fn start(self: &Arc<Self>, i: usize) {
        let others: Vec<_> = (0..self.places.len())
            .filter(|o| *o != i)
            .map(|o| self.machine(o).address.clone())
            .collect();
        let mut m = self.machine(i);
        m.node.kill(); // if it still ran: as SIGKILL does, which leaves the disk as it is
        m.life += 1;
        m.busy = true;
        m.store = None;
        let name = format!("{}{}", m.address, m.life);
        m.node = self.env.node(&name, Some(m.clock.clone()));
        let network = Network::new(self.network.at(&m.address), m.address.clone());
        let network = match m.joins {
            true => network.with_join(others),
            false => network,
        };
        let disk = match self.setup.planted {
            Some(planted) => planted.disk(&m.disk),
            None => Arc::new(m.disk.clone()),
        };
        let (world, node, life) = (self.clone(), m.node.clone(), m.life);
        let open = async move {
            let opened = RaftStore::open_member(&node, disk, options(), network).await;
            let mut m = world.machine(i);
            if m.life != life {
                return;
            }
            m.busy = false;
            match opened {
                Ok(store) => m.store = Some(Arc::new(store)),
                Err(e) if *e.kind() == ErrorKind::Corrupt => {
                    world.failed(format!("{name} cannot be opened: {e}"));
                }
                Err(e) => world.note(format!("{name} does not open: {e}")),
            }
        };
        m.node.spawn("open", open).detach();
    }

    /// Ends a member as a power cut does.
    fn cut_power(&self, i: usize, chance: &mut Rng) {
        let mut m = self.machine(i);
        m.node.kill();
        m.store = None;
        m.busy = true;
        let left = lock(&m.left).take();
        m.disk = left.unwrap_or_else(|| m.disk.after_crash(chance));
        if let Some(planted) = self.setup.planted {
            planted.after_crash(&m.disk);
        }
    }

    /// Starts what has stopped by itself, until all members answer.
    async fn all_up(self: &Arc<Self>) {
        for _ in 0..LONG.as_secs() {
            if self.repair().await {
                return;
            }
            self.env.sleep(Duration::from_secs(1)).await;
        }
        self.failed("the cluster did not recover");
    }

    /// Starts what has stopped by itself; whether all members are up and vote.
    async fn repair(self: &Arc<Self>) -> bool {
        let mut up = 0;
        for i in 0..self.places.len() {
            let (store, busy) = {
                let m = self.machine(i);
                (m.store.clone(), m.busy)
            };
            let answers = match &store {
                Some(store) => {
                    let members = store.members();
                    let members = self.env.timeout(Duration::from_secs(5), members).await;
                    members.unwrap_or(Ok(vec![])).ok() // a frozen one will answer
                }
                None => busy.then(Vec::new),
            };
            let voters = answers
                .as_ref()
                .map_or(0, |all| all.iter().filter(|m| m.votes).count());
            up += usize::from(voters == self.places.len());
            if answers.is_none() {
                self.restart(i).await;
            }
        }
        up == self.places.len()
    }

    /// Starts a member again whose store has ended.
    async fn restart(self: &Arc<Self>, i: usize) {
        let (node, disk, member) = {
            let m = self.machine(i);
            let member = m.store.as_ref().map(|s| s.member());
            (m.node.clone(), m.disk.clone(), member)
        };
        node.kill();
        disk.full(false);
        disk.fail(None);
        let left = lock(&self.machine(i).left).take();
        if let Some(left) = left {
            self.machine(i).disk = left;
        }
        if let Some(member) = member
            && self.is_removed(i, member).await
        {
            self.wipe(i);
        }
        self.start(i);
    }

    /// Whether the others know that a member is none any more.
    async fn is_removed(&self, i: usize, member: u64) -> bool {
        for other in (0..self.places.len()).filter(|o| *o != i) {
            let store = self.machine(other).store.clone();
            if let Some(store) = store
                && let Ok(all) = store.members().await
                && !all.is_empty()
                && !all.iter().any(|m| m.id == member)
                && store.status().await.is_ok()
            {
                return true;
            }
        }
        false
    }

    fn wipe(&self, i: usize) {
        let mut m = self.machine(i);
        m.disk = MemoryDisk::new();
        m.left = Arc::default();
        m.joins = true;
    }

    async fn last_reads(&self) {
        for i in 0..self.places.len() {
            let Some(store) = self.machine(i).store.clone() else {
                continue;
            };
            let request = Request::Range(RangeRequest::new(Keys::all()));
            let client = format!("last {}", self.machine(i).address);
            self.call(&store, client, request).await;
        }
    }

    /// A member that is up, if one is.
    fn any(&self, chance: &mut Rng) -> Option<Arc<RaftStore>> {
        let first = chance.below(self.places.len() as u64) as usize;
        let order = (0..self.places.len()).map(|i| (first + i) % self.places.len());
        order
            .into_iter()
            .find_map(|i| self.machine(i).store.clone())
    }

    async fn call(&self, store: &RaftStore, client: String, request: Request) -> Option<Answer> {
        let operation = Operation::new(client, self.moment(), request.clone());
        let at = {
            let mut history = lock(&self.history);
            history.operations.push(operation);
            history.operations.len() - 1
        };
        let work = async {
            match request {
                Request::Txn(t) => store.txn(t).await.map(Answer::Txn),
                Request::Range(r) => {
                    let planted = self.setup.planted;
                    let r = planted.map_or(r.clone(), |p| p.range(r));
                    store.range(r).await.map(Answer::Range)
                }
            }
        };
        let answer = match self.env.timeout(Duration::from_secs(20), work).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(e)) if *e.kind() == ErrorKind::Indeterminate => return None,
            Ok(Err(e)) => Answer::Refused(e),
            Err(_) => return None,
        };
        let ended = self.moment();
        lock(&self.history).operations[at].ended = Some((ended, answer.clone()));
        Some(answer)
    }

    async fn client(self: Arc<Self>, number: usize) {
        let mut chance = self.env.rng(&format!("client {number}"));
        // what this client last saw of each key, and of all
        let mut seen = vec![Revision(0); KEYS as usize];
        let mut newest = Revision(1);
        loop {
            let count = {
                let mut begun = lock(&self.begun);
                *begun += 1;
                *begun
            };
            if count > self.setup.operations || self.env.now() > self.end {
                return;
            }
            let Some(store) = self.any(&mut chance) else {
                *lock(&self.begun) -= 1;
                self.env.sleep(Duration::from_millis(100)).await;
                continue;
            };
            if chance.below(150) == 0 {
                let to = Revision(newest.0.saturating_sub(chance.below(30)).max(1));
                let at = self.moment();
                lock(&self.history).compactions.push((at, to));
                let compact = store.compact(to);
                let _ = self.env.timeout(Duration::from_secs(20), compact).await;
            }
            let key = chance.below(KEYS);
            let request = request(&mut chance, key, count, seen[key as usize], newest);
            let answer = self.call(&store, format!("client {number}"), request).await;
            match answer {
                Some(Answer::Txn(t)) => {
                    newest = newest.max(t.revision);
                    let found = t.first_kv().map(|kv| kv.modified);
                    seen[key as usize] = if t.succeeded {
                        t.revision
                    } else {
                        found.unwrap_or_default()
                    };
                }
                Some(Answer::Range(r)) => {
                    newest = newest.max(r.revision);
                }
                _ => self.env.sleep(Duration::from_millis(50)).await,
            }
            if chance.below(10) == 0 {
                // mostly they hurry, and now and then they let the faults go on
                self.env
                    .sleep(Duration::from_millis(chance.below(2000)))
                    .await;
            }
        }
    }

    /// Follows all keys, or one, from member to member.
    async fn watch(self: Arc<Self>, number: usize) {
        let mut chance = self.env.rng(&format!("watcher {number}"));
        let keys = match number {
            0 | 1 => Keys::all(),
            n => Keys::one(format!("k{n}")),
        };
        let mut request = WatchRequest::new(keys.clone()).with_after(Revision(1));
        request.prev = number.is_multiple_of(2);
        request.progress = number != 2;
        let at = {
            let mut history = lock(&self.history);
            let new = Watched::new(format!("watcher {number}"), request.clone());
            history.watched.push(new);
            history.watched.len() - 1
        };
        let saw = |seen: Seen| {
            let moment = self.moment();
            lock(&self.history).watched[at].seen.push((moment, seen));
        };
        loop {
            self.env.sleep(Duration::from_millis(10)).await;
            let Some(store) = self.any(&mut chance) else {
                self.env.sleep(Duration::from_millis(200)).await;
                continue;
            };
            let refused = match store.watch(request.clone()).await {
                Err(e) => Some(e),
                Ok(stream) => {
                    let mut stream = match self.setup.planted {
                        Some(planted) => planted.watch(stream, store.clone()),
                        None => stream,
                    };
                    let items = 1 + chance.below(100);
                    let mut ended = None;
                    for _ in 0..items {
                        if chance.below(20) == 0 {
                            let progress = store.progress();
                            let _ = self.env.timeout(Duration::from_secs(1), progress).await;
                        }
                        let next = self
                            .env
                            .timeout(Duration::from_secs(2), stream.next())
                            .await;
                        match next {
                            Ok(Some(Ok(changes))) => {
                                request.after = request.after.max(Some(changes.revision));
                                saw(Seen::Changes(changes));
                            }
                            Ok(Some(Err(e))) => {
                                ended = Some(e);
                                break;
                            }
                            Ok(None) | Err(_) => break,
                        }
                    }
                    ended
                }
            };
            if let Some(ErrorKind::Compacted { oldest }) = refused.as_ref().map(|e| e.kind())
                && let Ok(now) = store.range(RangeRequest::new(keys.clone())).await
            {
                saw(Seen::Compacted(*oldest, now.revision));
                request.after = Some(now.revision);
            }
        }
    }

    async fn faults(self: Arc<Self>) {
        let mut chance = self.env.rng("faults");
        for n in 1..=self.setup.faults {
            // some time after the one before, or when nothing goes on any more
            let next = n * self.setup.operations / (self.setup.faults + 1);
            for _ in 0..100 {
                if *lock(&self.begun) >= next {
                    break;
                }
                self.env.sleep(Duration::from_millis(100)).await;
            }
            self.env
                .sleep(Duration::from_millis(chance.below(30)))
                .await;
            self.fault(&mut chance).await;
        }
    }

    async fn fault(self: &Arc<Self>, chance: &mut Rng) {
        let i = chance.below(self.places.len() as u64) as usize;
        let (name, disk, node, clock, store) = {
            let m = self.machine(i);
            let (disk, node, clock) = (m.disk.clone(), m.node.clone(), m.clock.clone());
            (m.address.clone(), disk, node, clock, m.store.clone())
        };
        let length = Duration::from_millis(chance.below(4000));
        match chance.below(13) {
            0 | 1 => {
                self.note(format!("{name} loses its power for {length:?}"));
                self.cut_power(i, chance);
                self.later(length, move |w| w.start(i));
            }
            2 | 3 => {
                let steps = 1 + chance.below(40);
                self.note(format!(
                    "{name} will lose its power in {steps} steps on its disk"
                ));
                self.cut_power_in(&disk, i, steps, chance);
                let mut chance = chance.fork("later");
                self.later(length, move |w| {
                    w.cut_power(i, &mut chance);
                    w.start(i);
                });
            }
            4 => {
                self.note(format!("{name} is cut off for {length:?}"));
                self.part(i, chance.below(3));
                self.later(length, |w| w.network.heal());
            }
            5 => {
                let other = (i + 1) % self.places.len();
                let other = self.machine(other).address.clone();
                self.note(format!("{name} does not reach {other} for {length:?}"));
                self.network.cut(&name, &other);
                self.later(length, |w| w.network.heal());
            }
            6 => {
                self.note(format!("the network is bad for {length:?}"));
                self.network.set(Weather {
                    lost: chance.below(200),
                    twice: chance.below(200),
                    late: chance.below(500),
                });
                self.later(length, |w| w.network.heal());
            }
            7 => {
                self.note(format!(
                    "{name} freezes for {length:?}, and its clock jumps"
                ));
                node.freeze();
                clock.jump(chance.below(1 << 42) as i64 - (1 << 41));
                self.later(length, move |_| node.thaw());
            }
            8 => {
                self.note(format!("the disk of {name} is full for {length:?}"));
                disk.full(true);
                self.later(length, move |_| disk.full(false));
            }
            9 => {
                let Some(store) = store else { return };
                self.note(format!("{name} is closed, and opened again"));
                let close = self
                    .env
                    .timeout(Duration::from_secs(10), store.close())
                    .await;
                if close.is_ok() {
                    self.start(i);
                }
            }
            10 => self.replace(i, &name, store).await,
            _ => self.disputed_election(length, chance),
        }
    }

    /// The leader goes, several stand for election, and whoever votes loses its power at once and comes back, while old letters
    /// still arrive.
    fn disputed_election(self: &Arc<Self>, length: Duration, chance: &mut Rng) {
        self.note("an election is disputed");
        self.network.set(Weather {
            lost: 0,
            twice: 500,
            late: 700,
        });
        let voter = self.network.next_vote();
        for i in 0..self.places.len() {
            self.cut_power(i, chance);
            self.start(i);
        }
        let (world, mut chance) = (self.clone(), chance.fork("voter"));
        let crash = async move {
            let Ok(voter) = voter.await else { return };
            let places = 0..world.places.len();
            for i in places.filter(|i| world.machine(*i).address == voter) {
                world.note(format!("{voter} voted, and loses its power for a moment"));
                world.cut_power(i, &mut chance);
                world.start(i);
            }
        };
        self.env.spawn("crash of a voter", crash).detach();
        self.later(length, |w| w.network.heal());
    }

    /// Removes a member, wipes it, and has it join again.
    async fn replace(self: &Arc<Self>, i: usize, name: &str, store: Option<Arc<RaftStore>>) {
        let Some(member) = store.map(|s| s.member()) else {
            return;
        };
        self.note(format!("{name} is removed, wiped, and joins again"));
        for attempt in 1..20 {
            let other = (i + attempt) % self.places.len();
            let other = self.machine(other).store.clone();
            if let Some(other) = other.filter(|o| o.member() != member)
                && let Ok(removed) = self.env.timeout(Duration::from_secs(20), other.remove_member(member)).await
                // an earlier attempt may have done it
                && removed.err().is_none_or(|e| *e.kind() == ErrorKind::Member(MemberRefusal::NotFound))
            {
                self.machine(i).node.kill();
                self.wipe(i);
                self.start(i);
                return;
            }
            self.env.sleep(Duration::from_millis(500)).await;
        }
        self.note(format!("{name} could not be removed"));
    }

    fn later(self: &Arc<Self>, after: Duration, what: impl FnOnce(&Arc<Self>) + Send + 'static) {
        let world = self.clone();
        let wait = async move {
            world.env.sleep(after).await;
            what(&world);
        };
        self.env.spawn("later", wait).detach();
    }

    /// Both ways, or one.
    fn part(&self, i: usize, way: u64) {
        let name = self.machine(i).address.clone();
        for other in (0..self.places.len()).filter(|o| *o != i) {
            let other = self.machine(other).address.clone();
            if way != 1 {
                self.network.cut(&name, &other);
            }
            if way != 2 {
                self.network.cut(&other, &name);
            }
        }
    }

    fn cut_power_in(&self, disk: &MemoryDisk, i: usize, steps: u64, chance: &mut Rng) {
        let (left, observed, mut chance) = (
            self.machine(i).left.clone(),
            disk.clone(),
            chance.fork("disk"),
        );
        let mut steps = steps;
        disk.observe(move || {
            steps = steps.saturating_sub(1);
            if steps == 0 && lock(&left).is_none() {
                *lock(&left) = Some(observed.after_crash(&mut chance));
                observed.fail(Some(io::ErrorKind::Other));
            }
        });
    }
}

fn request(chance: &mut Rng, key: u64, count: usize, seen: Revision, newest: Revision) -> Request {
    let name = format!("k{key}");
    let put = |k: &str| Put::new(k.to_owned(), format!("{count}"));
    let all = || RangeRequest::new(Keys::all());
    match chance.below(20) {
        0..7 => Request::Txn(Txn::new().then(put(&name))),
        7..11 => {
            let txn = Txn::new()
                .when(Compare::modified(name.clone(), seen))
                .then(put(&name).with_prev())
                .otherwise(RangeRequest::new(name));
            Request::Txn(txn)
        }
        11..13 => Request::Txn(Txn::new().then(Delete::new(Keys::one(name)).with_prev())),
        13 => {
            let other = format!("k{}", (key + 1) % KEYS);
            Request::Txn(Txn::new().then(put(&name)).then(all()).then(put(&other)))
        }
        14 => {
            let some = Keys::Between("k2".into(), "k4".into());
            Request::Txn(Txn::new().then(Delete::new(some)))
        }
        15 => {
            let past = newest.0.saturating_sub(chance.below(20)).max(1);
            Request::Range(all().with_revision(Revision(past)))
        }
        16 => Request::Range(RangeRequest::new(name)),
        _ => Request::Range(all()),
    }
}
