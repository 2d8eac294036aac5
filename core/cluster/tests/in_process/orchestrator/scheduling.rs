use super::{World, run};
use futures::StreamExt;
use luthier::{
    core::{Options, Runner, lead},
    env::{Cancel, Env},
    orchestrator::{Host, Mirror, SchedulingLoop, StoreElector, Workload},
    sched::{
        Decision, Explanation, FirstFit, NodeId, NodeInfo, PodInfo, Resources, Scheduler, Snapshot,
        Ticket, plugins,
    },
    store::{EventKind, KeyRange, Revision, StoreExt, WatchRequest},
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// A job that needs one slot.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Job {
    priority: i32,
    host: Option<String>,
    done: bool,
    reason: String,
}

impl Workload for Job {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        pod.with_requests(Resources::new(1, 0))
            .with_priority(self.priority)
    }
    fn host(&self) -> Option<&str> {
        self.host.as_deref()
    }
    fn set_host(&mut self, host: Option<String>) {
        (self.host, self.reason) = (host, String::new());
    }
    fn is_finished(&self) -> bool {
        self.done
    }
    fn set_unschedulable(&mut self, reason: &str) {
        reason.clone_into(&mut self.reason);
    }
}

#[derive(Deserialize)]
struct Slots(i64);

impl Host for Slots {
    fn describe(&self, node: NodeInfo) -> NodeInfo {
        node.with_allocatable(Resources::new(self.0, 0))
    }
}

impl World {
    fn master<S: Scheduler>(&self, name: &str, scheduler: fn() -> S) -> Env {
        let (env, store) = self.node(name);
        let jobs = Mirror::<Job>::start(&env, store.clone(), "jobs/");
        let hosts = Mirror::<Slots>::start(&env, store.clone(), "hosts/");
        let elector = StoreElector::new(&env, store, "leader", name).expect("there are leases");
        let own = env.clone();
        let terms = lead(env.clone(), elector, Cancel::new(), move |term| {
            let mut runner = Runner::new(own.clone());
            let placer = SchedulingLoop::new(scheduler(), jobs.fenced(term), hosts.clone());
            runner.add(placer, Options::default());
            runner
        });
        env.spawn("master", terms).detach();
        env
    }

    async fn put(&self, key: &str, value: impl Serialize) {
        let value = serde_json::to_vec(&value).expect("the value should encode");
        self.store
            .put(key.to_owned(), value)
            .await
            .expect("the write should succeed");
    }

    async fn submit(&self, name: &str, priority: i32) {
        let job = Job {
            priority,
            ..Job::default()
        };
        self.put(&format!("jobs/{name}"), job).await;
    }

    async fn job(&self, name: &str) -> Job {
        let found = self
            .store
            .get(format!("jobs/{name}"))
            .await
            .expect("the read should succeed");
        serde_json::from_slice(&found.expect("the job exists").value).expect("it is a job")
    }

    /// Waits, and returns each job as `name@host`.
    async fn placement_after(&self, seconds: u64) -> Vec<String> {
        self.sleep(seconds).await;
        let jobs = Mirror::<Job>::start(&self.env, self.store.clone(), "jobs/");
        jobs.ready().await;
        let jobs = jobs.list().into_iter();
        jobs.map(|job| format!("{}@{}", job.name(), job.host().unwrap_or("-")))
            .collect()
    }

    /// Returns the most jobs that any host had at any revision.
    async fn peak_load(&self) -> usize {
        let end = self
            .store
            .put("end", "")
            .await
            .expect("the write should succeed");
        let request = WatchRequest::new(KeyRange::all()).with_after(Revision(1));
        let mut history = self
            .store
            .watch(request)
            .await
            .expect("nothing is compacted");
        let (mut hosts, mut peak) = (BTreeMap::new(), 0);
        while let Some(Ok(changes)) = history.next().await
            && changes.revision < end
        {
            for event in changes
                .events
                .iter()
                .filter(|e| e.kv.key.starts_with(b"jobs/"))
            {
                assert_eq!(event.kind, EventKind::Put);
                let job: Job = serde_json::from_slice(&event.kv.value).expect("it is a job");
                hosts.insert(event.kv.key.clone(), job.host.filter(|_| !job.done));
            }
            for host in hosts.values().filter(|host| host.is_some()) {
                peak = peak.max(hosts.values().filter(|other| *other == host).count());
            }
        }
        peak
    }
}

#[test]
fn waiting_jobs_are_bound_by_priority_when_room_appears() {
    run(1, async |w| {
        w.put("hosts/h1", 1).await;
        for (name, priority) in [("a", 1), ("b", 4), ("c", 3), ("d", 2)] {
            w.submit(name, priority).await;
        }
        w.master("m", plugins::kubernetes);
        assert_eq!(w.placement_after(20).await, ["a@-", "b@h1", "c@-", "d@-"]);
        assert!(w.job("a").await.reason.contains("Insufficient cpu"));

        w.put(
            "jobs/b",
            Job {
                done: true,
                ..w.job("b").await
            },
        )
        .await;
        assert_eq!(w.placement_after(1).await, ["a@-", "b@h1", "c@h1", "d@-"]);
        w.sleep(20).await;
        w.put("hosts/h2", 1).await;
        assert_eq!(w.placement_after(1).await, ["a@-", "b@h1", "c@h1", "d@h2"]);
        w.put("hosts/h2", 2).await;
        assert_eq!(w.placement_after(1).await, ["a@h2", "b@h1", "c@h1", "d@h2"]);
    });
}

#[test]
fn unfinished_jobs_of_a_deleted_host_are_moved() {
    run(1, async |w| {
        w.put("hosts/h1", 2).await;
        w.master("m", || FirstFit);
        w.submit("a", 0).await;
        w.submit("b", 0).await;
        assert_eq!(w.placement_after(1).await, ["a@h1", "b@h1"]);
        w.put(
            "jobs/b",
            Job {
                done: true,
                ..w.job("b").await
            },
        )
        .await;
        w.store.delete("hosts/h1").await.unwrap();
        assert_eq!(w.placement_after(1).await, ["a@-", "b@h1"]);
        w.sleep(60).await;
        w.put("hosts/h2", 1).await;
        assert_eq!(w.placement_after(1).await, ["a@h2", "b@h1"]);
    });
}

#[test]
fn preemption_swaps_victim_and_preemptor_in_one_revision() {
    run(1, async |w| {
        w.put("hosts/h1", 1).await;
        w.master("m", plugins::kubernetes);
        w.submit("batch", 0).await;
        assert_eq!(w.placement_after(1).await, ["batch@h1"]);
        w.submit("urgent", 9).await;
        assert_eq!(w.placement_after(1).await, ["batch@-", "urgent@h1"]);
        w.put("hosts/h2", 1).await;
        assert_eq!(w.placement_after(1).await, ["batch@h2", "urgent@h1"]);
        assert_eq!(w.peak_load().await, 1);
    });
}

#[test]
fn rejected_binding_is_reported_and_frees_its_room() {
    run(1, async |w| {
        w.put("hosts/h1", 1).await;
        let master = w.master("m", || FirstFit);
        w.submit("stuck", 0).await;
        w.put("hosts/h1", 0).await;
        w.sleep(1).await;
        // The mirror keeps the last decodable version, so each binding of it conflicts.
        w.store.put("jobs/stuck", "?").await.unwrap();
        w.put("hosts/h1", 1).await;
        w.sleep(30).await;
        assert!(
            master
                .health()
                .failure("binding")
                .unwrap()
                .starts_with("stuck: ")
        );
        w.submit("next", 0).await;
        assert_eq!(w.placement_after(1).await, ["next@h1"]);
        w.store.delete("jobs/stuck").await.unwrap();
        w.sleep(1).await;
        assert_eq!(master.health().failure("binding"), None);
    });
}

/// A scheduler that misbehaves for some names.
#[derive(Debug)]
struct Faulty;

impl Scheduler for Faulty {
    fn schedule(&mut self, pods: &[Arc<PodInfo>], cluster: &Snapshot) -> Decision {
        match &*pods[0].name {
            "asks" => Decision::Ask {
                ticket: Ticket(0),
                candidates: vec![],
            },
            "invents" => Decision::Bind(NodeId(99)),
            // Unlike `panic!`, this does not reach the panic hook of the simulation.
            "panics" => std::panic::resume_unwind(Box::new("on purpose")),
            _ => FirstFit.schedule(pods, cluster),
        }
    }
    fn explain(&mut self, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Explanation {
        FirstFit.explain(pod, cluster)
    }
}

#[test]
fn faulty_decision_affects_only_its_job() {
    run(1, async |w| {
        w.put("hosts/h1", 9).await;
        for name in ["asks", "invents", "panics", "sound"] {
            w.submit(name, 0).await;
        }
        let master = w.master("m", || Faulty);
        let expected = ["asks@-", "invents@-", "panics@-", "sound@h1"];
        assert_eq!(w.placement_after(30).await, expected);
        assert_eq!(master.health().metrics()["binding"].failing, 3);
    });
}

#[test]
fn new_leader_with_a_lagging_mirror_accounts_for_earlier_bindings() {
    run(1, async |w| {
        w.put("hosts/h1", 1).await;
        let first = w.master("m1", || FirstFit);
        w.sleep(1).await;
        w.master("m2", || FirstFit);
        w.sleep(1).await;
        // Each change now takes 0.5 s to reach m2, and the binding is behind a hundred others.
        let slow = Duration::from_millis(500);
        w.network
            .set("db", "m2", |link| link.latency = (slow, slow));
        w.put("hosts/h1", 0).await;
        w.submit("early", 0).await;
        for _ in 0..100 {
            w.put(
                "jobs/noise",
                Job {
                    done: true,
                    ..Job::default()
                },
            )
            .await;
        }
        w.submit("urgent", 9).await;
        w.sleep(5).await;
        w.put("hosts/h1", 1).await;
        w.sleep(1).await;
        let bound = w.placement_after(0).await;
        assert_eq!(bound, ["early@-", "noise@-", "urgent@h1"]);
        first.kill();
        assert_eq!(w.placement_after(90).await, bound);
        assert_eq!(w.store.get("leader").await.unwrap().unwrap().value, "m2");
    });
}

#[test]
fn no_host_is_overfilled_despite_lost_messages_and_leader_changes() {
    for seed in 1..=5 {
        run(seed, async |w| {
            for host in ["hosts/h1", "hosts/h2", "hosts/h3"] {
                w.put(host, 4).await;
            }
            let names = ["m1", "m2"];
            let masters = names.map(|name| w.master(name, plugins::kubernetes));
            let mut rng = w.env.rng("faults");
            for n in 0..20 {
                w.network.heal();
                masters.iter().for_each(Env::thaw);
                for name in names {
                    w.network.set(name, "db", |link| link.loss = 0.3);
                    w.network.set("db", name, |link| link.loss = 0.3);
                }
                let victim = rng.below(2) as usize;
                match rng.below(5) {
                    0 => w.network.set("db", names[victim], |link| link.cut = true),
                    1 => w.network.set(names[victim], "db", |link| link.cut = true),
                    2 => masters[victim].freeze(),
                    _ => {}
                }
                w.submit(&format!("{n:02}"), n).await;
                w.sleep(rng.below(40)).await;
            }
            w.network.heal();
            masters.iter().for_each(Env::thaw);
            let placement = w.placement_after(90).await;
            let (waiting, bound) = placement.split_at(8);
            assert!(
                waiting.iter().all(|job| job.ends_with('-')),
                "{placement:?}"
            );
            assert!(!bound.iter().any(|job| job.ends_with('-')), "{placement:?}");
            assert_eq!(w.peak_load().await, 4);
        });
    }
}
