//! What operators do to a cluster, under virtual time: forming it, changing its members, and running into its quota.

use super::{LONG, until, voters};
use luthier_env::{Disk, Env, MemoryDisk};
use luthier_store::{
    ErrorKind, Limits, MemberRefusal, Membership, Put, RangeRequest, Result, State, Store,
    StoreExt, Txn,
};
use luthier_store_raft::{Network, Options, RaftStore, testing::SimulatedNetwork};
use std::{fmt::Debug, sync::Arc, time::Duration};

const NAMES: [&str; 3] = ["a", "b", "c"];
const QUOTA: u64 = 200_000;

struct World {
    env: Env,
    wires: SimulatedNetwork,
    disks: [MemoryDisk; 3],
}

impl World {
    fn new() -> Self {
        let env = Env::simulated(1);
        Self {
            wires: SimulatedNetwork::new(&env),
            disks: NAMES.map(|_| MemoryDisk::new()),
            env,
        }
    }

    fn at(&self, address: &str) -> Network {
        Network::new(self.wires.at(address), address).with_name(address)
    }

    async fn open(&self, disk: &MemoryDisk, network: Network) -> RaftStore {
        let node = self
            .env
            .node(&format!("{} {:?}", network.name, self.env.now()), None);
        let options = super::small().with_limits(Limits::default().with_quota(QUOTA));
        let opens = RaftStore::open_member(&node, Arc::new(disk.clone()), options, network);
        self.env
            .timeout(LONG, opens)
            .await
            .expect("in time")
            .expect("opens")
    }

    async fn three(&self) -> [RaftStore; 3] {
        let open = |i: usize| {
            self.open(
                &self.disks[i],
                self.at(NAMES[i]).with_initial_cluster(NAMES),
            )
        };
        let all: [RaftStore; 3] = futures::join!(open(0), open(1), open(2)).into();
        for store in &all {
            until(&self.env, "all vote", async || voters(store).await == 3).await;
        }
        all
    }
}

#[track_caller]
fn refused<T: Debug>(result: Result<T>, why: MemberRefusal) {
    assert_eq!(result.expect_err("refused").kind(), &ErrorKind::Member(why));
}

#[track_caller]
fn full<T: Debug>(result: Result<T>) {
    assert_eq!(result.expect_err("full").kind(), &ErrorKind::NoSpace);
}

#[tokio::test(start_paused = true)]
async fn the_alarm_holds_on_all_members_and_across_restarts_until_it_is_disarmed() {
    let world = World::new();
    let [a, b, c] = world.three().await;
    for _ in 0..120 {
        a.put("k", vec![0; 1000]).await.expect("there is room");
    }
    full(b.put("large", vec![0; 150_000]).await);
    full(c.put("small", "").await);
    full(a.leases().expect("it has").grant(LONG, None).await);
    let backup = a.backup().expect("it has").save().await.expect("saves");
    let pieces: Vec<_> = futures::StreamExt::collect(backup).await;
    assert!(State::load(pieces).expect("whole").status().no_space);
    futures::join!(a.close(), b.close(), c.close());

    let [a, b, c] = world.three().await;
    assert!(a.delete("k").await.expect("deletions go on"));
    let now = a.status().await.expect("reads go on").revision;
    a.compact(now).await.expect("compactions go on");
    full(a.put("small", "").await);
    c.quota()
        .expect("it has")
        .set_alarm(false)
        .await
        .expect("disarmed");
    b.put("large", vec![0; 150_000])
        .await
        .expect("room that another member made counts");
}

#[tokio::test(start_paused = true)]
async fn an_announced_member_keeps_its_id_and_has_no_vote_before_it_starts() {
    let world = World::new();
    let a = world.open(&world.disks[0], world.at("a")).await;
    let id = a.add_member("b", false).await.expect("announced");
    refused(a.add_member("b", false).await, MemberRefusal::AddressTaken);
    world.env.sleep(LONG * 5).await;
    a.put("k", "").await.expect("it still decides alone");
    let b = world
        .open(&world.disks[1], world.at("b").with_join(["a"]))
        .await;
    assert_eq!(b.member(), id);
    until(&world.env, "it votes", async || voters(&a).await == 2).await;
    let status = a.cluster_status().await.expect("answers");
    assert_eq!(status.get(id).expect("a member").name, "b");
}

#[tokio::test(start_paused = true)]
async fn a_learner_votes_only_when_it_runs_and_is_promoted() {
    let world = World::new();
    let [_a, b, _c] = world.three().await;
    let id = b.add_member("d", true).await.expect("announced");
    refused(b.promote_member(id).await, MemberRefusal::LearnerBehind);
    let d = world
        .open(&MemoryDisk::new(), world.at("d").with_join(["c"]))
        .await;
    world.env.sleep(LONG).await;
    assert_eq!((d.member(), voters(&d).await), (id, 3));
    b.promote_member(id).await.expect("it has caught up");
    assert_eq!(voters(&b).await, 4);
    refused(b.promote_member(id).await, MemberRefusal::NotLearner);
    refused(b.promote_member(7).await, MemberRefusal::NotFound);
}

#[tokio::test(start_paused = true)]
async fn a_removal_that_would_cost_the_majority_is_refused() {
    let world = World::new();
    let [a, b, c] = world.three().await;
    c.close().await;
    world.env.sleep(LONG).await;
    for running in [&a, &b] {
        refused(
            b.remove_member(running.member()).await,
            MemberRefusal::QuorumAtRisk,
        );
    }
    b.remove_member(c.member())
        .await
        .expect("it is gone anyway");
    b.remove_member(b.member()).await.expect("one is left");
    a.put("k", "").await.expect("it goes on");
}

#[tokio::test(start_paused = true)]
async fn the_leader_hands_over_to_the_voter_that_is_named() {
    let world = World::new();
    let [a, b, c] = world.three().await;
    refused(b.move_leader(c.member()).await, MemberRefusal::NotLeader);
    refused(a.move_leader(7).await, MemberRefusal::NotVoter);
    let term = a.term();
    a.move_leader(c.member()).await.expect("moved");
    let status = c.cluster_status().await.expect("answers");
    assert_eq!((status.leader(), c.term()), (Some(c.member()), term + 1));
    b.close().await;
    let late = c
        .move_leader(b.member())
        .await
        .expect_err("it does not run");
    assert_eq!(late.kind(), &ErrorKind::Indeterminate);
    c.put("k", "").await.expect("it goes on");
}

#[tokio::test(start_paused = true)]
async fn a_member_is_found_at_the_address_that_it_was_updated_to() {
    let world = World::new();
    let [a, b, c] = world.three().await;
    refused(
        b.update_member(c.member(), "a").await,
        MemberRefusal::AddressTaken,
    );
    b.update_member(c.member(), "new").await.expect("updated");
    world.env.sleep(LONG).await;
    c.close().await;
    a.put("k", "").await.expect("writes");
    let moved = world.open(&world.disks[2], world.at("new")).await;
    assert!(moved.get("k").await.expect("reads").is_some());
}

#[tokio::test(start_paused = true)]
async fn a_member_that_missed_an_update_answers_at_the_new_address() {
    let world = World::new();
    let [a, b, c] = world.three().await;
    c.close().await;
    a.update_member(a.member(), "new").await.expect("updated");
    b.close().await;
    a.close().await;
    let (_a, c) = tokio::join!(
        world.open(&world.disks[0], world.at("new")),
        world.open(&world.disks[2], world.at("c"))
    );
    c.put("k", "").await.expect("two of three");
}

#[tokio::test(start_paused = true)]
async fn the_founder_of_a_cluster_joins_it_after_losing_its_disk() {
    let world = World::new();
    let [a, b, _c] = world.three().await;
    a.put("k", "").await.expect("writes");
    a.close().await;
    let a = world
        .open(
            &MemoryDisk::new(),
            world.at("a").with_initial_cluster(NAMES),
        )
        .await;
    assert_eq!(a.cluster(), b.cluster());
    assert!(a.get("k").await.expect("reads").is_some());
}

#[tokio::test(start_paused = true)]
async fn a_member_that_was_away_answers_a_leader_that_joined_meanwhile() {
    let world = World::new();
    let [a, _b, c] = world.three().await;
    c.close().await;
    let d = world
        .open(&MemoryDisk::new(), world.at("d").with_join(["a"]))
        .await;
    until(&world.env, "it votes", async || voters(&d).await == 4).await;
    a.move_leader(d.member()).await.expect("moved");
    let c = world.open(&world.disks[2], world.at("c")).await;
    assert_eq!(voters(&c).await, 4);
}

#[tokio::test(start_paused = true)]
async fn a_store_without_a_network_takes_no_members() {
    let (env, disk) = (Env::simulated(1), Arc::new(MemoryDisk::new()));
    let store = RaftStore::open_on(&env, disk, Options::default())
        .await
        .expect("new");
    let e = store.add_member("b", false).await.expect_err("no network");
    assert_eq!(e.kind(), &ErrorKind::Unsupported);
}

#[tokio::test(start_paused = true)]
async fn a_store_is_connected_once_and_to_no_other_cluster() {
    let world = World::new();
    let disk = Arc::new(MemoryDisk::new());
    let a = RaftStore::open_on(&world.env, disk, Options::default())
        .await
        .unwrap();
    let joining = a.connect(world.at("a").with_join(["b"])).await;
    assert_eq!(joining.unwrap_err().kind(), &ErrorKind::Invalid);
    a.connect(world.at("a")).await.unwrap();
    let again = a.connect(world.at("c")).await;
    assert_eq!(again.unwrap_err().kind(), &ErrorKind::Invalid);
    assert_eq!(a.members().await.unwrap()[0].address, "a");
}

#[tokio::test(start_paused = true)]
async fn a_store_that_was_connected_later_ends_the_leases_that_others_grant() {
    let (world, ttl) = (World::new(), Duration::from_secs(5));
    let disk = Arc::new(MemoryDisk::new());
    let a = RaftStore::open_on(&world.env, disk, Options::default())
        .await
        .unwrap();
    world.env.sleep(ttl).await; // it has found no lease, and waits for one of its own
    a.connect(world.at("a")).await.unwrap();
    let b = world
        .open(&world.disks[1], world.at("b").with_join(["a"]))
        .await;
    let lease = b.leases().unwrap().grant(ttl, None).await.unwrap().id;
    let put = Put::new("k", "v").with_lease(lease);
    b.txn(Txn::new().then(put)).await.unwrap();
    world.env.sleep(ttl * 2).await;
    assert_eq!(b.get("k").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_member_that_died_while_joining_finds_the_cluster_by_itself() {
    let world = World::new();
    let a = world.open(&world.disks[0], world.at("a")).await;
    let (wires, disk) = (world.wires.clone(), world.disks[1].clone());
    // it has been welcomed when it first writes, and its request to be added is lost
    let mut cut = Some(move || wires.cut("b", "a"));
    disk.observe(move || cut.take().into_iter().for_each(|cut| cut()));
    let (first, network) = (
        world.env.node("first life", None),
        world.at("b").with_join(["a"]),
    );
    let opens = RaftStore::open_member(&first, Arc::new(disk), super::small(), network);
    world.env.timeout(LONG, opens).await.expect_err("cut off");
    first.kill();
    assert_eq!(a.members().await.expect("runs").len(), 1);

    world.wires.heal("b", "a");
    let _b = world.open(&world.disks[1], world.at("b")).await;
    until(&world.env, "both vote", async || voters(&a).await == 2).await;
}

#[tokio::test(start_paused = true)]
async fn without_a_majority_leases_wait_and_stale_reads_go_on() {
    let (world, ttl) = (World::new(), Duration::from_secs(10));
    let [a, _b, _c] = world.three().await;
    let lease = a.leases().unwrap().grant(ttl, None).await.unwrap();
    a.txn(Txn::new().then(Put::new("lock", "").with_lease(lease.id)))
        .await
        .unwrap();
    let links = || NAMES.iter().flat_map(|from| NAMES.map(|to| (*from, to)));
    links().for_each(|(from, to)| world.wires.cut(from, to));
    world.env.sleep(3 * ttl).await;
    let read = RangeRequest::new("lock");
    a.txn(Txn::new().then(read.clone())).await.unwrap_err();
    a.txn(Txn::new().then(read.with_stale())).await.unwrap();

    links().for_each(|(from, to)| world.wires.heal(from, to));
    world.env.sleep(ttl).await;
    assert!(a.get("lock").await.unwrap().is_some());
    world.env.sleep(ttl).await;
    assert!(a.get("lock").await.unwrap().is_none());
}

/// Its place among [`NAMES`].
async fn leader(store: &RaftStore) -> usize {
    let all = store.members().await.expect("answers");
    let leads = |name: &&str| all.iter().any(|m| m.leads && m.name == *name);
    NAMES.iter().position(leads).expect("one leads")
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_elected_again_while_it_ends_a_lease_gives_the_others_their_time() {
    let world = World::new();
    let all = world.three().await;
    let i = leader(&all[0]).await;
    let grant = |seconds| {
        all[i]
            .leases()
            .unwrap()
            .grant(Duration::from_secs(seconds), None)
    };
    let lock = Put::new("lock", "").with_lease(grant(7).await.unwrap().id);
    all[i].txn(Txn::new().then(lock)).await.unwrap();
    grant(1).await.unwrap();
    world.env.sleep(Duration::from_millis(950)).await;
    for from in NAMES {
        NAMES.iter().for_each(|to| world.wires.cut(from, to));
    }
    world.env.sleep(Duration::from_secs(7)).await;
    // of these two it has the longer log
    let (own, other) = (NAMES[i], NAMES[(i + 1) % 3]);
    world.wires.heal(own, other);
    world.wires.heal(other, own);
    world.env.sleep(Duration::from_secs(4)).await;
    assert_eq!(leader(&all[i]).await, i);
    assert!(all[i].get("lock").await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_follower_has_its_next_segment_before_it_needs_it() {
    let world = World::new();
    let all = world.three().await;
    let i = leader(&all[0]).await;
    let segments = || {
        let names = world.disks[(i + 1) % 3].list().unwrap();
        names.iter().filter(|n| n.starts_with("log-")).count()
    };
    let before = segments();
    while segments() == before {
        all[i].put("k", vec![0; 1000]).await.unwrap();
        world.env.sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(
        segments(),
        before + 1,
        "one that is in use has another after it"
    );
}

#[tokio::test(start_paused = true)]
async fn a_command_that_no_letter_could_hold_is_refused_whatever_the_limits() {
    let options = Options::default().with_limits(Limits::default().with_txn(usize::MAX));
    let world = World::new();
    let store = RaftStore::open_member(
        &world.env,
        Arc::new(MemoryDisk::new()),
        options,
        world.at("a"),
    );
    let refused = store.await.unwrap().put("k", vec![0; 64 << 20]).await;
    assert_eq!(refused.unwrap_err().kind(), &ErrorKind::TooLarge);
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_a_full_disk_takes_deletions_through_a_follower() {
    let world = World::new();
    let [a, b, _c] = world.three().await;
    world.disks[0].full(true);
    while let Ok(at) = a.put("k", "v").await {
        a.compact(at).await.unwrap(); // or the quota would be what is full
    }
    assert!(b.delete("k").await.unwrap());
    assert_eq!(b.cluster_status().await.unwrap().leader(), Some(a.member()));
}

#[tokio::test(start_paused = true)]
async fn a_lease_does_not_inherit_the_end_of_a_former_one_of_its_name() {
    let (world, ttl) = (World::new(), Duration::from_secs(10));
    let [_a, b, _c] = world.three().await;
    let leases = b.leases().unwrap();
    let id = leases.grant(ttl, None).await.unwrap().id;
    world.env.sleep(ttl * 3 / 4).await;
    leases.revoke(id).await.unwrap();
    leases.grant(ttl, Some(id)).await.unwrap();
    world.env.sleep(ttl * 3 / 4).await;
    leases.lease(id).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_member_that_is_removed_before_its_first_state_came_is_told_and_stays_out() {
    let world = World::new();
    let a = world.open(&world.disks[0], world.at("a")).await;
    let (disk, network) = (
        Arc::new(world.disks[1].clone()),
        world.at("b").with_join(["a"]),
    );
    let node = world.env.node("b", None);
    let joins = RaftStore::open_member(&node, disk, super::small(), network);
    let remove = async {
        while world.disks[1].list().expect("lists").is_empty() {
            world.env.sleep(Duration::from_micros(100)).await;
        }
        world.wires.cut("a", "b");
        let members = async || a.members().await.expect("answers");
        until(&world.env, "it learns", async || members().await.len() == 2).await;
        a.remove_member(members().await[1].id)
            .await
            .expect("removed");
        world.env.sleep(LONG).await;
        assert_eq!(members().await.len(), 1);
        world.wires.heal("a", "b");
    };
    let (opened, ()) = futures::join!(world.env.timeout(LONG * 2, joins), remove);
    let why = opened.expect("it is told").expect_err("it is no member");
    assert_eq!(why.kind(), &ErrorKind::Member(MemberRefusal::Removed));
}

#[tokio::test(start_paused = true)]
async fn a_learner_that_was_away_at_its_removal_is_told_when_it_starts() {
    let world = World::new();
    let a = world.open(&world.disks[0], world.at("a")).await;
    let mut network = world.at("b").with_join(["a"]);
    network.learns = true;
    let b = world.open(&world.disks[1], network).await;
    b.close().await;
    a.remove_member(b.member()).await.expect("removed");
    world.env.sleep(LONG).await;
    let (node, disk) = (
        world.env.node("b again", None),
        Arc::new(world.disks[1].clone()),
    );
    let opens = RaftStore::open_member(&node, disk, super::small(), world.at("b"));
    let opened = world.env.timeout(LONG, opens).await.expect("it is told");
    refused(opened, MemberRefusal::Removed);
}
