//! Containers as a client sees them: logs, commands, readiness and stops.

use super::{site::SECOND, *};
use luthier_containers::{
    logs::LogOptions,
    probes::{Check, Probe, ProbeType},
};
use tokio::io::AsyncReadExt;

/// A shell script, which is ready while the file `/up` contains 1.
#[derive(Clone, Serialize, Deserialize)]
struct Script(Job);

impl Spec for Script {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        pod
    }
}

impl ContainerSpec for Script {
    fn container(&self) -> ContainerConfig {
        ContainerConfig::new("main", "busybox").with_command(shell(&self.0.image))
    }

    fn probe(&self, probe_type: ProbeType) -> Option<Probe> {
        let check = Check::command(shell("test $(cat /up) = 1"));
        (probe_type == ProbeType::Readiness).then(|| Probe::new(check))
    }

    fn stop_grace(&self) -> Duration {
        MINUTE
    }
}

fn shell(script: &str) -> [String; 3] {
    ["sh", "-c", script].map(String::from)
}

/// Returns a runtime whose containers ignore their stop signal.
fn runtime(world: &World) -> Simulated {
    let runtime = Simulated::new(world.sim.env.clone()).with_shell();
    runtime.with_programs(|_| Program::new().with_stop(None))
}

fn boot(world: &World, runtime: &Simulated) {
    let machine = world.machines.boot("a");
    let env = machine.env();
    let driver = Containers::new(runtime.clone())
        .with_logs(env, LogSettings::new("/logs"))
        .with_probes(&machine)
        .with_exec(env)
        .with_stop_delay(env, 5 * SECOND);
    let agent = Agent::<Script>::new(&machine, "a", Resources::new(1_000, 0), driver);
    let agent = agent.with_address([10, 0, 1, 1].into());
    let token = world.server.token(Role::Agent);
    env.spawn("agent", async move { agent.run(FIRST, &token).await })
        .detach();
}

async fn log(world: &World, options: LogOptions) -> String {
    let mut text = String::new();
    let mut stream = world.client.logs("web", options).await.unwrap();
    stream.read_to_string(&mut text).await.unwrap();
    text
}

#[test]
fn log_is_followed_to_the_exit_and_read_after_it() {
    simulate(async |world| {
        boot(&world, &runtime(&world));
        world.run("web", &job("echo one; sleep 70; echo two")).await;
        assert_eq!(
            log(&world, LogOptions::default().with_follow(true)).await,
            "one\ntwo\n"
        );
        world.sim.env.sleep(SECOND).await;
        assert_eq!(world.get("web").await.state, State::Exited(0));
        assert_eq!(
            log(&world, LogOptions::default().with_tail(1)).await,
            "two\n"
        );
        assert_fails(
            world.client.exec("web", &shell("true")).await,
            ErrorKind::Failed,
            "not running",
        );
    });
}

#[test]
fn command_has_stdin_both_outputs_and_an_exit_code_unless_its_agent_dies() {
    simulate(async |world| {
        boot(&world, &runtime(&world));
        world.run("web", &job("sleep 999")).await;
        let session = world
            .client
            .exec("web", &shell("cat; echo bad >&2; exit 3"))
            .await
            .unwrap();
        assert!(session.input.send("hello").await);
        assert_eq!(
            session.collect().await.unwrap(),
            (b"hello".to_vec(), b"bad\n".to_vec(), 3)
        );

        let session = world.client.exec("web", &shell("sleep 9")).await.unwrap();
        world.machines.boot("a");
        let error = luthier_env::error_chain(&session.collect().await.unwrap_err());
        assert!(error.contains("the agent a is lost"), "{error}");
    });
}

#[test]
fn default_driver_refuses_logs_commands_and_unknown_requests() {
    simulate(async |world| {
        world.agent("a", &Host::new(&world.sim.env)).detach();
        world.run("web", &job("web")).await;
        let client = &world.client;
        assert_fails(
            client.exec("web", &shell("true")).await,
            ErrorKind::Failed,
            "with_exec",
        );
        assert_fails(
            client.logs("web", LogOptions::default()).await,
            ErrorKind::Failed,
            "with_logs",
        );
        assert_fails(
            client.open("web", 7.into()).await,
            ErrorKind::Failed,
            "expected a request",
        );
    });
}

#[test]
fn readiness_arrives_at_once_and_outlasts_a_restart_of_the_agent() {
    simulate(async |world| {
        let runtime = runtime(&world);
        boot(&world, &runtime);
        let script = job("sleep 1; echo 1 > /up; sleep 14; echo 0 > /up; sleep 999");
        assert!(!world.run("web", &script).await.is_ready());
        world.sim.env.sleep(16 * SECOND).await;
        assert!(world.get("web").await.is_ready());
        assert_eq!(
            world.client.agents().await.unwrap()[0].address,
            Some([10, 0, 1, 1].into())
        );

        // The probe must fail three times.
        boot(&world, &runtime);
        let restarted = world.sim.env.now();
        world.until("web", |work| !work.is_ready()).await;
        assert!(world.sim.env.now() - restarted >= 20 * SECOND);
    });
}

#[test]
fn deleted_container_gets_the_delay_and_its_grace_period_from_a_later_agent() {
    simulate(async |world| {
        let runtime = runtime(&world);
        boot(&world, &runtime);
        world.run("web", &job("sleep 999")).await;
        world.machines.boot("a");
        world.client.delete("web").await.unwrap();

        boot(&world, &runtime);
        let began = world.sim.env.now();
        world.client.until("web", |_| false).await.unwrap_err();
        assert_eq!((world.sim.env.now() - began).as_secs(), 65);
    });
}

#[test]
fn command_for_a_replaced_run_is_refused() {
    simulate(async |world| {
        boot(&world, &runtime(&world));
        let client = &world.client;
        let earlier = world.run("web", &job("sleep 999")).await;
        client.delete("web").await.unwrap();
        client.until("web", |_| false).await.unwrap_err();
        let later = world.run("web", &job("sleep 999")).await;

        let command = shell("exit 3");
        assert_fails(
            client.exec_in_run(&earlier, &command).await,
            ErrorKind::NotFound,
            "another run",
        );
        let session = client.exec_in_run(&later, &command).await.unwrap();
        assert_eq!(session.collect().await.unwrap().2, 3);
    });
}
