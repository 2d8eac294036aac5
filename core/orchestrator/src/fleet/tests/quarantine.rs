//! Agents on which runs fail.

use super::{site::SECOND, *};
use luthier_env::{MonotonicTime, lock};
use std::{collections::BTreeMap, sync::Mutex};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Batch {
    is_bad: bool,
    retries: u32,
    place: Option<String>,
    is_run_once: bool,
    has_deadline: bool,
}

impl Spec for Batch {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        let pod = pod.with_requests(Resources::new(1, 0));
        match &self.place {
            Some(place) => pod.with_selector(NodeSelector::label("place", place.as_str())),
            None => pod,
        }
    }

    fn policy(&self) -> Policy {
        let mut policy = Policy::new();
        if self.is_run_once {
            policy = policy.with_run_limit(1);
        }
        if self.has_deadline {
            policy = policy.with_deadline(2 * MINUTE);
        }
        policy
            .with_restart(Restart::OnFailure)
            .with_restart_limit(self.retries)
            .with_start_limit(3)
    }
}

/// A driver whose runs are rows of a table.
struct Table {
    env: Env,
    /// Whether its runs exit, and it blames the machine.
    lacks_program: Arc<Mutex<bool>>,
    ends: Mutex<BTreeMap<String, (MonotonicTime, i32)>>,
}

#[async_trait::async_trait]
impl Driver<Batch> for Table {
    async fn start(&self, id: &str, spec: &Batch) -> Result<(), DriverError> {
        let end = if spec.is_bad || *lock(&self.lacks_program) {
            (self.env.now(), 127)
        } else {
            (self.env.now() + 20 * SECOND, 0)
        };
        lock(&self.ends).entry(id.to_owned()).or_insert(end);
        Ok(())
    }

    async fn stop(&self, id: &str) -> Result<(), DriverError> {
        lock(&self.ends).remove(id);
        Ok(())
    }

    async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
        let state = |&(end, code): &(MonotonicTime, i32)| {
            if end <= self.env.now() {
                State::Exited(code)
            } else {
                State::Running(vec![])
            }
        };
        let ends = lock(&self.ends);
        Ok(ends
            .iter()
            .map(|(id, end)| (id.clone(), state(end)))
            .collect())
    }

    fn blames_machine(&self, _: &str) -> bool {
        *lock(&self.lacks_program)
    }
}

/// A fleet with the agents `a`, `b` and `c` of four slots, of which the last may be sick.
struct Ward {
    env: Env,
    machines: SimulatedMachines,
    server: Server,
    client: Client<Batch>,
    lacks_program: Arc<Mutex<bool>>,
}

fn ward(sickness: Option<Sickness>, test: impl AsyncFnOnce(Ward) + Send + 'static) {
    let simulation = Simulation::new(1).with_time_limit(90 * MINUTE);
    simulation.run(async move |sim: Sim| {
        let machines = SimulatedMachines::new(&sim);
        let server = Server::builder::<Batch>(&machines.boot("server"), FIRST);
        let server = server.start().await.unwrap();
        if let Some(sickness) = sickness {
            machines.sicken("c", sickness);
        }
        let lacks_program = Arc::new(Mutex::new(false));
        let never = Arc::new(Mutex::new(false));
        for (name, lacks_program) in [("a", &never), ("b", &never), ("c", &lacks_program)] {
            let table = Table {
                env: sim.env.clone(),
                lacks_program: lacks_program.clone(),
                ends: Mutex::default(),
            };
            let machine = machines.boot(name);
            let driver = machines.driver(name, table);
            let agent = Agent::new(&machine, name, Resources::new(4, 0), driver);
            let agent = agent.with_label("place", name);
            let token = server.token(Role::Agent);
            let run = async move { agent.run(FIRST, &token).await };
            machine.env().spawn("agent", run).detach();
        }
        sim.env.sleep(5 * SECOND).await;

        let token = server.token(Role::Client);
        let ward = Ward {
            env: sim.env.clone(),
            client: Client::new(&machines.boot("laptop"), FIRST, &token).unwrap(),
            machines,
            server,
            lacks_program,
        };
        test(ward).await;
    });
}

impl Ward {
    /// Runs `count` works to their ends, and returns the number of those that have failed.
    async fn failures(&self, prefix: &str, count: usize, spec: &Batch) -> usize {
        let names = Vec::from_iter((0..count).map(|n| format!("{prefix}-{n}")));
        for name in &names {
            self.client.create(name, spec).await.unwrap();
        }
        let mut failures = 0;
        for name in &names {
            let has_ended = |it: &Work<Batch>| matches!(it.state, State::Exited(_));
            let work = self.client.until(name, has_ended).await.unwrap();
            failures += usize::from(work.state != State::Exited(0));
        }
        failures
    }

    /// Keeps the fleet busy until `c` is quarantined.
    async fn quarantine(&self, spec: &Batch) {
        for round in 0.. {
            self.failures(&format!("early-{round}"), 12, spec).await;
            if self.states().await == "healthy healthy quarantined" {
                break;
            }
        }
    }

    /// Returns the most runs that a work with this prefix has had.
    async fn most_runs(&self, prefix: &str) -> u64 {
        let all = self.client.list().await.unwrap().into_iter();
        let named = all.filter(|work| work.name.starts_with(prefix));
        named.map(|work| work.runs).max().unwrap()
    }

    async fn states(&self) -> String {
        let agents = self.client.agents().await.unwrap();
        Vec::from_iter(agents.iter().map(|it| it.health().state.to_string())).join(" ")
    }

    async fn restart(&mut self, configure: fn(ServerBuilder<Batch>) -> ServerBuilder<Batch>) {
        let builder = Server::builder(&self.machines.boot("server"), FIRST);
        self.server = configure(builder).start().await.unwrap();
        self.env.sleep(30 * SECOND).await;
    }
}

#[test]
fn agent_whose_runs_exit_is_quarantined_under_any_leader_until_it_is_well() {
    ward(Some(Sickness::RunsFail), async |mut ward| {
        let failures = ward.failures("job", 60, &Batch::default()).await;
        assert!(failures <= 10, "{failures}");
        ward.restart(|builder| builder).await;
        assert_eq!(ward.states().await, "healthy healthy quarantined");
        let line = r#"luthier_fleet_agent_health{state="quarantined"} 1"#;
        assert!(ward.client.metrics().await.unwrap().contains(line));

        ward.machines.cure("c");
        assert_eq!(ward.failures("later", 24, &Batch::default()).await, 0);
        assert_eq!(ward.states().await, "healthy healthy healthy");
    });
}

#[test]
fn failed_starts_on_a_restrained_agent_use_up_no_start_limit() {
    ward(Some(Sickness::StartsFail), async |ward| {
        assert_eq!(ward.failures("job", 60, &Batch::default()).await, 0);
        assert_eq!(ward.states().await, "healthy healthy quarantined");
    });
}

#[test]
fn retry_goes_to_another_agent_unless_none_can_take_it() {
    ward(None, async |ward| {
        for (name, place) in [("free", None), ("pinned", Some("c".to_owned()))] {
            let spec = Batch {
                is_bad: true,
                retries: 1,
                place: place.clone(),
                ..Batch::default()
            };
            ward.failures(name, 1, &spec).await;
            let work = ward
                .client
                .get(&format!("{name}-0"))
                .await
                .unwrap()
                .unwrap();
            let has_stayed = work.agent == work.last_exit.map(|exit| exit.agent);
            assert_eq!((work.runs, has_stayed), (2, place.is_some()));
        }
    });
}

#[test]
fn bad_jobs_close_neither_the_fleet_nor_the_only_agent_that_fits() {
    ward(None, async |ward| {
        for (name, place) in [("pinned", Some("c".to_owned())), ("free", None)] {
            let started = ward.env.now();
            let good = Batch {
                place,
                ..Batch::default()
            };
            let bad = Batch {
                is_bad: true,
                ..good.clone()
            };
            ward.failures(&format!("bad-{name}"), 40, &bad).await;
            assert_eq!(ward.states().await.matches("healthy").count(), 2);

            assert_eq!(ward.failures(name, 12, &good).await, 0);
            assert!(ward.env.now() - started < 2 * MINUTE);
        }
    });
}

#[test]
fn released_agent_gets_work_at_once() {
    ward(Some(Sickness::RunsFail), async |ward| {
        ward.failures("job", 40, &Batch::default()).await;
        ward.machines.cure("c");
        ward.client.release_agent("c").await.unwrap();
        assert_eq!(ward.states().await, "healthy healthy healthy");

        let started = ward.env.now();
        ward.failures("later", 12, &Batch::default()).await;
        assert!(ward.env.now() - started < 30 * SECOND);
        let unknown = ward.client.release_agent("d").await;
        assert_fails(unknown, ErrorKind::NotFound, "no such agent");
    });
}

#[test]
fn leader_without_quarantine_releases_all_agents_and_restrains_none() {
    ward(Some(Sickness::RunsFail), async |mut ward| {
        ward.failures("job", 12, &Batch::default()).await;
        assert_ne!(ward.states().await, "healthy healthy healthy");

        ward.restart(ServerBuilder::without_quarantine).await;
        assert!(ward.failures("later", 40, &Batch::default()).await >= 30);
        assert_eq!(ward.states().await, "healthy healthy healthy");
    });
}

#[test]
fn quarantined_agent_fails_one_job_after_each_pause_and_none_that_has_a_restart() {
    let cases = [
        (Sickness::RunsFail, 0, 4),
        (Sickness::RunsFail, 1, 0),
        (Sickness::StartsFail, 0, 0),
        (Sickness::StartsHang, 0, 1),
    ];
    for (sickness, retries, most_failures) in cases {
        ward(Some(sickness), async move |ward| {
            let spec = Batch {
                has_deadline: true,
                retries,
                ..Batch::default()
            };
            ward.quarantine(&spec).await;

            let failures = ward.failures("job", 80, &spec).await;
            assert!(failures <= most_failures, "{sickness:?}: {failures}");
        });
    }
}

#[test]
fn bad_jobs_that_quarantine_a_sound_agent_run_once() {
    ward(None, async |ward| {
        let spec = Batch {
            is_bad: true,
            place: Some("c".to_owned()),
            ..Batch::default()
        };
        for round in 0..6 {
            assert_eq!(ward.failures(&format!("bad-{round}"), 1, &spec).await, 1);
            ward.env.sleep(2 * MINUTE).await;
        }
        assert_eq!(ward.states().await, "healthy healthy quarantined");
        assert_eq!(ward.most_runs("bad").await, 1);
    });
}

#[test]
fn blame_repeats_a_bad_job_once_and_no_job_beyond_its_run_limit() {
    for (is_run_once, runs) in [(false, 2), (true, 1)] {
        ward(None, async move |ward| {
            *lock(&ward.lacks_program) = true;
            ward.quarantine(&Batch::default()).await;
            ward.env.sleep(5 * MINUTE).await;

            let spec = Batch {
                is_bad: true,
                is_run_once,
                place: Some("c".to_owned()),
                ..Batch::default()
            };
            assert_eq!(ward.failures("bad", 1, &spec).await, 1);
            assert_eq!(ward.most_runs("bad").await, runs);
        });
    }
}

#[test]
fn job_leaves_an_agent_after_one_start_has_timed_out() {
    ward(Some(Sickness::StartsHang), async |ward| {
        let started = ward.env.now();
        assert_eq!(ward.failures("job", 3, &Batch::default()).await, 0);
        assert_eq!(ward.most_runs("job").await, 2);
        assert!(ward.env.now() - started < 11 * MINUTE);
    });
}

#[test]
fn exit_that_the_driver_blames_on_the_machine_is_excused_once() {
    ward(None, async |ward| {
        *lock(&ward.lacks_program) = true;
        assert_eq!(ward.failures("job", 6, &Batch::default()).await, 0);
        assert_eq!(ward.most_runs("job").await, 2);
        assert_eq!(ward.states().await, "healthy healthy suspect");

        let pinned = Batch {
            place: Some("c".to_owned()),
            ..Batch::default()
        };
        assert_eq!(ward.failures("pinned", 1, &pinned).await, 1);
        assert_eq!(ward.most_runs("pinned").await, 2);
    });
}

#[test]
fn excused_job_does_not_return_to_the_blamed_agent_while_the_others_are_full() {
    ward(None, async |ward| {
        *lock(&ward.lacks_program) = true;
        for (number, place) in ["a", "b"].repeat(4).into_iter().enumerate() {
            let pinned = Batch {
                place: Some(place.to_owned()),
                ..Batch::default()
            };
            ward.client
                .create(&format!("full-{number}"), &pinned)
                .await
                .unwrap();
        }
        // They end before the first trial.
        ward.env.sleep(10 * SECOND).await;

        assert_eq!(ward.failures("job", 1, &Batch::default()).await, 0);
        assert_eq!(ward.most_runs("job").await, 2);
    });
}
