//! Servers with a wrong clock or a sick disk, and servers that are removed or moved.

use super::*;
use luthier_membership::{MachineReason, MachineState, ServerMonitor};
use luthier_store::{MemoryStore, Quota, Store, StoreExt, StoreWrapper, WrappedStore};

const WEEK: Duration = Duration::from_secs(7 * 86_400);
const AHEAD: Sickness = Sickness::ClockAhead(WEEK);
const BEHIND: Sickness = Sickness::ClockBehind(WEEK);
const HOUR: Duration = Duration::from_secs(3600);
const HEALTHY: &str = "healthy";
const LOST: &str = "lost: it sends no heartbeats";

/// A job that exits after 5 s, and whose result stays for ten minutes.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Batch;

impl Spec for Batch {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        pod
    }

    fn policy(&self) -> Policy {
        Policy::new().with_deadline(HOUR).with_expiry(10 * MINUTE)
    }
}

impl ContainerSpec for Batch {
    fn container(&self) -> ContainerConfig {
        ContainerConfig::new("main", "batch")
    }
}

/// Servers that each have a clock of their own. The first leads, and callers try it first.
struct Fleet {
    sim: Sim,
    machines: SimulatedMachines,
    /// The store that they share, unless they use Raft.
    store: Option<Arc<dyn Store>>,
    servers: Vec<Server<dyn Store>>,
    /// The number of addresses that servers have had.
    address_count: usize,
    removes_lost_voters: bool,
}

fn address(number: usize) -> String {
    format!("10.0.0.{number}:7000")
}

fn with_servers(count: usize, is_raft: bool, test: impl AsyncFnOnce(Fleet) + Send + 'static) {
    let simulation = Simulation::new(1).with_time_limit(2 * HOUR);
    simulation.run(async move |sim: Sim| {
        let mut fleet = Fleet {
            machines: SimulatedMachines::new(&sim),
            store: (!is_raft).then(|| Arc::new(MemoryStore::new(&sim.env)) as _),
            servers: vec![],
            address_count: 0,
            removes_lost_voters: true,
            sim,
        };
        for _ in 0..count {
            fleet.add_server().await;
            fleet.sleep(10).await;
        }
        test(fleet).await;
    });
}

impl Fleet {
    async fn add_server(&mut self) {
        let number = self.servers.len() + 1;
        let machine = self.machines.boot(&format!("s{number}"));
        let mut builder = Server::builder::<Batch>(&machine, &address(number))
            .with_lost_voter_removal(self.removes_lost_voters);
        if let Some(first) = self.servers.first() {
            builder = builder.with_join(FIRST, &first.token(Role::Server));
        }
        self.servers.push(match self.store.clone() {
            Some(store) => builder.with_store(store).start().await.unwrap(),
            None => builder.start().await.unwrap().into(),
        });
        self.address_count = self.address_count.max(number);
    }

    fn addresses(&self) -> String {
        Vec::from_iter((1..=self.address_count).map(address)).join(",")
    }

    fn client_with(&self, name: &str, token: &str) -> Client<Batch> {
        Client::new(&self.machines.boot(name), &self.addresses(), token).unwrap()
    }

    fn client(&self) -> Client<Batch> {
        self.client_with("laptop", &self.servers[0].token(Role::Client))
    }

    fn start_agent(&self) {
        let machine = self.machines.boot("a");
        let host = Host::new(machine.env());
        let driver = Containers::new(host.runtime).with_network(host.network);
        let agent: Agent<Batch> = Agent::new(&machine, "a", Resources::new(1_000, 0), driver);
        let servers = self.addresses();
        let token = self.servers[0].token(Role::Agent);
        let run = async move { agent.run(&servers, &token).await };
        machine.env().spawn("agent", run).detach();
    }

    async fn sleep(&self, seconds: u64) {
        self.sim.env.sleep(Duration::from_secs(seconds)).await;
    }
}

async fn health(client: &Client<Batch>) -> Vec<String> {
    let servers = client.servers().await.unwrap().into_iter();
    servers.map(|it| it.health.unwrap().to_string()).collect()
}

async fn states(client: &Client<Batch>) -> Vec<State> {
    let works = client.list().await.unwrap();
    works.into_iter().map(|it| it.state).collect()
}

/// Lets the leader's clock be wrong for three minutes, from an instant at which one job has ended
/// and another runs.
fn check_wrong_leader(count: usize, is_raft: bool, clock: Sickness, expected: MachineState) {
    with_servers(count, is_raft, async move |fleet| {
        let client = fleet.client();
        let token = fleet.servers[0].issue_token(Role::Client, HOUR).await;
        let holder = fleet.client_with("desk", &token.unwrap());
        fleet.start_agent();
        client.create("ended", &Batch).await.unwrap();
        fleet.sleep(20).await;
        client.create("running", &Batch).await.unwrap();
        let is_running = |it: &Work<Batch>| matches!(it.state, State::Running(_));
        client.until("running", is_running).await.unwrap();
        assert_eq!(client.leader().await.unwrap().unwrap(), FIRST);

        fleet.machines.sicken("s1", clock);
        let issued = fleet.servers[0].issue_token(Role::Reader, MINUTE).await;
        // A token is dated only by a clock that no other is ahead of.
        let is_datable = expected == MachineState::Suspect && clock == BEHIND;
        assert_eq!(issued.is_ok(), is_datable);
        client.create("later", &Batch).await.unwrap();
        fleet.sleep(180).await;

        assert_eq!(states(&holder).await, vec![State::Exited(3); 3]);
        assert_ne!(client.leader().await.unwrap().unwrap(), FIRST);
        let wrong = client.servers().await.unwrap()[0].health.unwrap();
        assert_eq!(wrong.state, expected);
        assert_eq!(wrong.reason, Some(MachineReason::ClockWrong));
        assert_eq!(health(&client).await[1..], vec![HEALTHY; count - 1]);

        fleet.machines.cure("s1");
        fleet.sleep(60).await;
        assert_eq!(health(&client).await, vec![HEALTHY; count]);
        assert_eq!(states(&holder).await.len(), 3);
        fleet.sleep(600).await;
        assert_eq!(states(&holder).await, []);
    });
}

#[test]
fn wrong_clock_among_three_is_quarantined_and_removes_nothing() {
    check_wrong_leader(3, true, AHEAD, MachineState::Quarantined);
    check_wrong_leader(3, false, BEHIND, MachineState::Quarantined);
}

#[test]
fn clock_that_jumped_among_two_is_suspect_and_removes_nothing() {
    check_wrong_leader(2, false, AHEAD, MachineState::Suspect);
    check_wrong_leader(2, false, BEHIND, MachineState::Suspect);
}

#[test]
fn result_that_ended_while_the_steadier_clock_was_behind_stays_for_its_time() {
    with_servers(0, false, async |mut fleet| {
        fleet.machines.sicken("s1", BEHIND);
        fleet.add_server().await;
        fleet.add_server().await;
        let client = fleet.client();
        fleet.start_agent();
        client.create("job", &Batch).await.unwrap();
        fleet.sleep(120).await;

        fleet.machines.cure("s1");
        fleet.sleep(540).await;
        assert_eq!(states(&client).await, [State::Exited(3)]);
        fleet.sleep(120).await;
        assert_eq!(states(&client).await, []);
    });
}

#[test]
fn last_live_server_removes_nothing_after_its_clock_jumps() {
    with_servers(2, false, async |mut fleet| {
        let client = fleet.client();
        fleet.start_agent();
        client.create("job", &Batch).await.unwrap();
        fleet.servers.pop().unwrap().stop().await;
        fleet.sleep(60).await;

        fleet.machines.sicken("s1", AHEAD);
        fleet.sleep(360).await;

        assert_eq!(states(&client).await, [State::Exited(3)]);
        assert_eq!(health(&client).await[1], LOST);
        assert_eq!(client.leader().await.unwrap().unwrap(), FIRST);
    });
}

#[test]
fn server_that_returns_first_and_a_week_ahead_waits_for_the_others() {
    with_servers(3, false, async |mut fleet| {
        let client = fleet.client();
        fleet.start_agent();
        client.create("job", &Batch).await.unwrap();
        fleet.sleep(30).await;
        for server in fleet.servers.drain(..) {
            server.stop().await;
        }

        fleet.machines.sicken("s1", AHEAD);
        for _ in 0..3 {
            fleet.add_server().await;
            fleet.sleep(60).await;
        }

        assert_eq!(states(&client).await, [State::Exited(3)]);
        assert_eq!(health(&client).await[1..], [HEALTHY; 2]);
    });
}

#[test]
fn server_that_joins_a_week_ahead_unlists_no_other() {
    with_servers(2, false, async |mut fleet| {
        fleet.machines.sicken("s3", AHEAD);
        fleet.add_server().await;
        fleet.sleep(400).await;
        let listed = health(&fleet.client()).await;
        assert_eq!(listed[..2], [HEALTHY; 2]);
        assert!(listed[2].starts_with("quarantined"), "{listed:?}");
    });
}

#[test]
fn single_server_stops_trusting_its_clock_as_soon_as_another_joins() {
    with_servers(0, true, async |fleet| {
        let builder = |number| {
            let machine = fleet.machines.boot(&format!("s{number}"));
            Server::builder::<Batch>(&machine, &address(number))
        };
        let first = builder(1).start().await.unwrap();
        assert!(first.has_agreed_time());

        let joining = builder(2).with_join(FIRST, &first.token(Role::Server));
        let watching = async {
            while first.store().serves_alone() {
                fleet.sim.env.sleep(Duration::from_micros(100)).await;
            }
            assert!(!first.has_agreed_time());
        };
        let (second, ()) = futures::join!(joining.start(), watching);
        assert!(second.unwrap().has_agreed_time() && first.has_agreed_time());
    });
}

#[test]
fn server_that_started_a_week_ahead_serves_once_its_clock_is_set() {
    with_servers(0, true, async |mut fleet| {
        fleet.machines.sicken("s1", AHEAD);
        fleet.add_server().await;
        fleet.machines.cure("s1");
        assert_eq!(health(&fleet.client()).await, [HEALTHY]);
    });
}

#[test]
fn servers_with_steady_clocks_do_not_write_them_again() {
    with_servers(3, false, async |fleet| {
        let store = fleet.store.clone().unwrap();
        let (_, before) = store.list("fleet/vitals/").await.unwrap();
        fleet.sleep(1800).await;
        assert_eq!(before.len(), 3);
        assert_eq!(store.list("fleet/vitals/").await.unwrap().1, before);
    });
}

#[test]
fn leader_with_a_slow_disk_hands_over_the_loops_and_recovers() {
    with_servers(3, true, async |fleet| {
        let client = fleet.client();
        let slow = Sickness::SlowDisk(Duration::from_millis(300));
        fleet.machines.sicken("s1", slow);
        fleet.sleep(60).await;
        assert_eq!(health(&client).await[0], "suspect: its disk is slow");
        assert_ne!(client.leader().await.unwrap().unwrap(), FIRST);

        fleet.machines.cure("s1");
        fleet.sleep(60).await;
        assert_eq!(health(&client).await, [HEALTHY; 3]);
    });
}

#[test]
fn client_leaves_a_server_that_responds_slowly() {
    with_servers(3, true, async |fleet| {
        let client = fleet.client();
        let slow = Sickness::SlowDisk(Duration::from_millis(300));
        fleet.machines.sicken("s1", slow);
        for number in 0..10 {
            client.create(&format!("a{number}"), &Batch).await.unwrap();
        }
        fleet.sleep(10).await;

        let begun = fleet.sim.env.now();
        for number in 0..10 {
            client.create(&format!("b{number}"), &Batch).await.unwrap();
        }
        assert!(fleet.sim.env.now() - begun < Duration::from_secs(2));
    });
}

#[test]
fn server_with_a_full_disk_leads_while_no_other_is_healthier() {
    with_servers(0, false, async |fleet| {
        let env = &fleet.sim.env;
        let store = fleet.store.clone().unwrap();
        let disk = || Some(luthier_store_raft::Sickness::FullDisk);
        let full = ServerMonitor::start(env, store.clone(), "own", "a", &["x", "y"], disk).await;
        assert!(full.may_lead("x"));

        let sound = ServerMonitor::start(env, store, "own", "b", &["x"], || None).await;
        fleet.sleep(10).await;
        assert!(sound.may_lead("x") && !full.may_lead("x"));
        assert!(full.may_lead("y"));
    });
}

#[test]
fn leader_whose_disk_hangs_is_lost_until_it_responds() {
    with_servers(3, true, async |fleet| {
        let client = fleet.client();
        fleet.machines.sicken("s1", Sickness::HangingDisk);
        fleet.sleep(60).await;
        assert_eq!(health(&client).await, [LOST, HEALTHY, HEALTHY]);
        let metrics = fleet.servers[1].metrics();
        for sample in [r#"{state="lost"} 1"#, r#"{state="healthy"} 2"#] {
            let line = format!("luthier_fleet_server_health{sample}");
            assert!(metrics.contains(&line), "{metrics}");
        }
        assert_ne!(client.leader().await.unwrap().unwrap(), FIRST);

        fleet.machines.cure("s1");
        fleet.sleep(60).await;
        assert_eq!(health(&client).await, [HEALTHY; 3]);
    });
}

#[test]
fn client_removes_a_server_only_once_it_has_stopped() {
    for is_raft in [true, false] {
        with_servers(3, is_raft, async |mut fleet| {
            let client = fleet.client();
            let reader = fleet.client_with("desk", &fleet.servers[0].token(Role::Reader));
            let third = address(3);
            assert_fails(
                client.remove_server(&third).await,
                ErrorKind::Invalid,
                "is live",
            );

            drop(fleet.servers.pop());
            fleet.machines.boot("s3");
            fleet.sleep(30).await;
            assert_eq!(health(&reader).await, [HEALTHY, HEALTHY, LOST]);
            assert_fails(
                reader.remove_server(&third).await,
                ErrorKind::Denied,
                "Reader",
            );

            client.remove_server(&third).await.unwrap();
            client.remove_server(&third).await.unwrap();
            assert_eq!(health(&client).await, [HEALTHY; 2]);
        });
    }
}

#[test]
fn client_gives_a_lost_server_a_new_address() {
    with_servers(3, true, async |mut fleet| {
        use ErrorKind::{Invalid, NotFound};
        let client = fleet.client();
        let [old, new] = [3, 9].map(address);
        assert_fails(client.move_server(&old, &new).await, Invalid, "is live");
        assert_fails(
            client.move_server(&address(8), &new).await,
            NotFound,
            "no server",
        );

        fleet.servers.pop().unwrap().stop().await;
        for taken in ["10.0.0.1:6999", FIRST, "10.0.0.1:7001"] {
            let moved = client.move_server(&old, taken).await;
            assert_fails(moved, Invalid, "another member, listed as 10.0.0.1:7000");
        }
        for free in ["10.0.0.1:6998", "10.0.0.1:7002", "10.0.0.3:7001"] {
            client.move_server(&old, free).await.unwrap();
        }
        client.move_server(&old, &new).await.unwrap();
        let moved = Server::builder::<Batch>(&fleet.machines.boot("s3"), &new);
        let _moved = moved.start().await.unwrap();
        fleet.sleep(10).await;

        client.move_server(&old, &new).await.unwrap();
        let last = client.servers().await.unwrap().pop().unwrap();
        assert_eq!((last.address, last.votes), (new, true));
        assert_eq!(health(&client).await, [HEALTHY; 3]);
    });
}

#[test]
fn server_that_the_majority_needs_is_not_advised_to_stop() {
    for (count, advice) in [(1, "restart it with the new"), (2, "first add servers")] {
        with_servers(count, true, async move |fleet| {
            let client = fleet.client();
            let moved = client.move_server(FIRST, &address(9)).await;
            assert_fails(moved, ErrorKind::Invalid, advice);
            let removed = client.remove_server(FIRST).await;
            assert_fails(removed, ErrorKind::Invalid, advice);
        });
    }
}

/// A store whose alarm the fleet cannot disarm.
#[derive(Debug)]
struct KeptAlarm(MemoryStore);

impl StoreWrapper for KeptAlarm {
    fn inner(&self) -> &dyn Store {
        &self.0
    }

    fn quota(&self) -> Option<&dyn Quota> {
        None
    }
}

#[test]
fn live_servers_on_a_full_store_are_not_lost_and_cannot_be_removed() {
    with_servers(0, false, async |mut fleet| {
        let store = Arc::new(WrappedStore(KeptAlarm(MemoryStore::new(&fleet.sim.env))));
        fleet.store = Some(store.clone());
        for _ in 0..3 {
            fleet.add_server().await;
        }
        let client = fleet.client();
        store.0.0.set_alarm(true).await.unwrap();

        // The third has to write its record again, and the others have once an hour has passed.
        fleet
            .machines
            .sicken("s3", Sickness::ClockAhead(MINUTE / 2));
        fleet.sleep(3700).await;

        let listed = client.servers().await.unwrap();
        let states = Vec::from_iter(listed.iter().map(|it| it.health.map(|it| it.state)));
        let healthy = Some(MachineState::Healthy);
        assert_eq!(states, [healthy, healthy, None]);
        let removed = client.remove_server(&address(3)).await;
        assert_fails(removed, ErrorKind::Invalid, "the store is full");
    });
}

#[test]
fn replaced_server_loses_its_vote_unless_the_removal_is_turned_off() {
    for (removes, voters) in [(true, 3), (false, 4)] {
        with_servers(0, true, async move |mut fleet| {
            fleet.removes_lost_voters = removes;
            for _ in 0..3 {
                fleet.add_server().await;
            }
            fleet.servers.pop().unwrap().stop().await;
            let successor = Server::builder::<Batch>(&fleet.machines.boot("s4"), &address(4))
                .with_lost_voter_removal(removes)
                .with_join(FIRST, &fleet.servers[0].token(Role::Server));
            let _successor = successor.start().await.unwrap();

            fleet.sleep(360).await;
            assert_eq!(fleet.client().servers().await.unwrap().len(), voters);
        });
    }
}

#[test]
fn outvoted_clock_does_not_give_the_time_while_a_sound_server_is_down() {
    with_servers(3, false, async |mut fleet| {
        let token = fleet.servers[1].issue_token(Role::Client, HOUR).await;
        let holder = fleet.client_with("desk", &token.unwrap());
        fleet.machines.sicken("s1", AHEAD);
        fleet.sleep(30).await;
        // As a restart would, this correction makes the second clock less steady than the first.
        fleet
            .machines
            .sicken("s2", Sickness::ClockAhead(MINUTE / 2));
        fleet.sleep(30).await;

        fleet.servers.pop().unwrap().stop().await;
        fleet.sleep(60).await;

        let listed = health(&holder).await;
        assert!(listed[0].starts_with("suspect"), "{listed:?}");
        assert_eq!(listed[1], HEALTHY);
        assert_eq!(holder.leader().await.unwrap().unwrap(), address(2));
    });
}

#[test]
fn wrong_clock_removes_no_result_and_gives_way_when_the_other_server_restarts() {
    for is_raft in [false, true] {
        with_servers(1, is_raft, async move |mut fleet| {
            fleet
                .machines
                .sicken("s2", Sickness::ClockAhead(30 * MINUTE));
            fleet.add_server().await;
            let client = fleet.client();
            fleet.start_agent();
            client.create("job", &Batch).await.unwrap();
            fleet.sleep(30).await;

            fleet.servers.remove(0).stop().await;
            fleet.sleep(400).await;
            let builder = Server::builder::<Batch>(&fleet.machines.boot("s1"), FIRST);
            let _first: Server<dyn Store> = match fleet.store.clone() {
                Some(store) => builder.with_store(store).start().await.unwrap(),
                None => builder.start().await.unwrap().into(),
            };
            fleet.sleep(60).await;

            assert_eq!(states(&client).await, [State::Exited(3)]);
            assert_eq!(client.leader().await.unwrap().unwrap(), FIRST);
            assert_eq!(health(&client).await[0], HEALTHY);
        });
    }
}

#[test]
fn result_expires_late_while_two_clocks_stay_minutes_apart() {
    with_servers(1, false, async |mut fleet| {
        fleet
            .machines
            .sicken("s2", Sickness::ClockAhead(2 * MINUTE));
        fleet.add_server().await;
        let client = fleet.client();
        fleet.start_agent();
        client.create("job", &Batch).await.unwrap();

        fleet.sleep(700).await;
        assert_eq!(states(&client).await, [State::Exited(3)]);
        fleet.sleep(120).await;
        assert_eq!(states(&client).await, []);
    });
}

#[test]
fn server_keeps_leading_when_all_disks_become_slow_together() {
    with_servers(0, false, async |fleet| {
        let env = &fleet.sim.env;
        let store = fleet.store.clone().unwrap();
        let slow_from = env.now() + Duration::from_secs(11);
        let clock = env.clone();
        let slow = luthier_store_raft::Sickness::SlowDisk;
        let disk = move || (clock.now() >= slow_from).then_some(slow);
        let monitors = [
            ServerMonitor::start(env, store.clone(), "own", "a", &["x"], disk.clone()).await,
            ServerMonitor::start(env, store, "own", "b", &["x"], disk).await,
        ];

        for second in 0..60 {
            assert!(monitors.iter().all(|it| it.may_lead("x")), "at {second} s");
            fleet.sleep(1).await;
        }
    });
}
