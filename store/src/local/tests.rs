use super::*;
use crate::StoreExt;

/// A sequencer that applies immediately and responds a second later.
#[derive(Debug)]
struct SlowResponder(StateMachine, Env);

#[async_trait]
impl Sequencer for SlowResponder {
    async fn submit(&self, command: Command) -> Result<ApplyResult> {
        let response = self.0.apply(&command);
        self.1.sleep(SECOND).await;
        response
    }
}

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn lease_expires_even_if_the_grant_call_was_cancelled() {
    let env = Env::simulated(1);
    let machine = StateMachine::default();
    let sequencer = SlowResponder(machine.clone(), env.clone());
    let store = LocalStore::with(&env, machine, sequencer, Limits::default());
    let grant = store.grant(SECOND * 5, None);
    assert!(env.timeout(SECOND / 2, grant).await.is_err());
    assert_eq!(Leases::list(&store).await.unwrap().len(), 1);
    env.sleep(SECOND * 10).await;
    assert_eq!(Leases::list(&store).await.unwrap(), []);
}

/// A sequencer that delays lease expiry by a second, and then fails once if the flag is set.
#[derive(Debug)]
struct SlowExpirer(StateMachine, Env, AtomicBool);

#[async_trait]
impl Sequencer for SlowExpirer {
    async fn submit(&self, command: Command) -> Result<ApplyResult> {
        if matches!(command, Command::Expire(_)) {
            self.1.sleep(SECOND).await;
            if self.2.swap(false, Ordering::Relaxed) {
                return Err(Error::new(ErrorKind::Unavailable, "write"));
            }
        }
        self.0.apply(&command)
    }
}

#[tokio::test(start_paused = true)]
async fn regranted_lease_id_is_unaffected_by_late_expiry_of_the_old_lease() {
    for fails in [false, true] {
        let env = Env::simulated(1);
        let machine = StateMachine::default();
        let id = LeaseId(7);
        let sequencer = SlowExpirer(machine.clone(), env.clone(), fails.into());
        let store = LocalStore::with(&env, machine, sequencer, Limits::default());
        store.grant(SECOND, Some(id)).await.unwrap();
        env.sleep(SECOND * 3 / 2).await;
        store.revoke(id).await.unwrap();
        store.grant(SECOND * 10, Some(id)).await.unwrap();
        env.sleep(SECOND * 9).await;
        assert_eq!(Leases::list(&store).await.unwrap(), [id]);
        env.sleep(SECOND * 3).await;
        assert_eq!(Leases::list(&store).await.unwrap(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn history_over_its_limit_loses_only_its_older_half() {
    let env = Env::simulated(1);
    let machine = StateMachine::default();
    let limits = Limits::default().with_history(4 << 20);
    let store = LocalStore::with(&env, machine.clone(), InMemory(machine), limits);
    let mut compactions = std::collections::BTreeSet::new();
    for i in 0..20_000u64 {
        let now = store
            .put(format!("k{}", i % 100), vec![0; 600])
            .await
            .expect("write failed");
        let status = store.status().await.expect("request failed");
        assert!(status.bytes < 6 << 20, "{status:?}");
        assert!(
            i < 10_000 || now.0 - status.compacted.0 > 1000,
            "{status:?}"
        );
        compactions.insert(status.compacted);
        tokio::task::yield_now().await;
    }
    assert!((3..20).contains(&compactions.len()), "{compactions:?}");
}

const EARLY_BYTES: u64 = 64 << 10;

/// Writes 1 KiB `times` times to `keys` keys in turn, and returns the size of the history.
async fn churn<S: Sequencer>(store: &LocalStore<S>, keys: usize, times: usize) -> u64 {
    for i in 0..times {
        let key = format!("k{}", i % keys);
        store.put(key, vec![0; 1024]).await.unwrap();
        tokio::task::yield_now().await;
    }
    store.machine().state().history_bytes()
}

#[tokio::test(start_paused = true)]
async fn early_compaction_waits_for_open_watches_and_grows_with_the_state() {
    let limits = Limits::default().with_early_compaction(EARLY_BYTES);
    let store = MemoryStore::with_limits(&Env::simulated(1), limits);
    assert!(churn(&store, 1, 500).await < 2 * EARLY_BYTES);

    let request = WatchRequest::new(crate::KeyRange::all());
    let mut watch = store.watch(request).await.unwrap();
    assert!(churn(&store, 1, 500).await > 500 << 10);
    for _ in 0..500 {
        let next = futures::StreamExt::next(&mut watch).await;
        assert_eq!(next.unwrap().unwrap().events.len(), 1);
    }
    drop(watch);
    assert!(churn(&store, 1, 500).await < 2 * EARLY_BYTES);

    let kept = churn(&store, 4000, 8000).await;
    assert!((120 << 10..350 << 10).contains(&kept), "{kept}");
}

/// A sequencer that is one of several members.
#[derive(Debug)]
struct Leader(StateMachine);

#[async_trait]
impl Sequencer for Leader {
    async fn submit(&self, command: Command) -> Result<ApplyResult> {
        self.0.apply(&command)
    }

    fn leads(&self) -> Option<bool> {
        Some(true)
    }
}

#[derive(Debug)]
struct SlowLeader(SlowExpirer);

#[async_trait]
impl Sequencer for SlowLeader {
    async fn submit(&self, command: Command) -> Result<ApplyResult> {
        self.0.submit(command).await
    }

    fn leads(&self) -> Option<bool> {
        Some(true)
    }
}

#[tokio::test(start_paused = true)]
async fn lease_has_no_time_left_while_its_expiry_is_replicated() {
    let env = Env::simulated(1);
    let machine = StateMachine::default();
    let leader = SlowLeader(SlowExpirer(machine.clone(), env.clone(), false.into()));
    let store = LocalStore::with(&env, machine, leader, Limits::default());
    let id = store.grant(SECOND * 5, None).await.unwrap().id;

    env.sleep(SECOND * 11 / 2).await;
    assert_eq!(store.lease(id).await.unwrap().remaining, Duration::ZERO);

    env.sleep(SECOND).await;
    assert_eq!(Leases::list(&store).await.unwrap(), []);
}

/// A follower, until it is elected.
#[derive(Debug)]
struct Candidate {
    machine: StateMachine,
    is_elected: AtomicBool,
}

#[async_trait]
impl Sequencer for Candidate {
    async fn submit(&self, command: Command) -> Result<ApplyResult> {
        self.machine.apply(&command)
    }

    fn leads(&self) -> Option<bool> {
        Some(self.is_elected.load(Ordering::Relaxed))
    }
}

#[tokio::test(start_paused = true)]
async fn short_lease_expires_one_ttl_after_an_election() {
    let env = Env::simulated(1);
    let machine = StateMachine::default();
    let candidate = Candidate {
        machine: machine.clone(),
        is_elected: AtomicBool::new(false),
    };
    let store = LocalStore::with(&env, machine, candidate, Limits::default());
    let id = store.grant(SHORT_LEASE, None).await.unwrap().id;

    // Just after a scan for leases.
    env.sleep(LEASE_POLL_INTERVAL + SECOND / 20).await;
    store.sequencer().is_elected.store(true, Ordering::Relaxed);

    env.sleep(SHORT_LEASE - ELECTION_POLL_INTERVAL).await;
    assert_eq!(Leases::list(&store).await.unwrap(), [id]);
    env.sleep(3 * ELECTION_POLL_INTERVAL).await;
    assert_eq!(Leases::list(&store).await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn store_with_other_members_does_not_compact_early() {
    let env = Env::simulated(1);
    let machine = StateMachine::default();
    let limits = Limits::default().with_early_compaction(EARLY_BYTES);
    let store = LocalStore::with(&env, machine.clone(), Leader(machine), limits);
    assert!(churn(&store, 1, 500).await > 500 << 10);
}
