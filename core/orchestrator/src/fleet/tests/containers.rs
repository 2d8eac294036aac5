//! The logs and probes of the container driver.

use super::*;
use futures::TryStreamExt;
use luthier_containers::{
    logs::LogOptions,
    probes::{Check, Probe, ProbeType},
};
use std::io;
use tempfile::TempDir;

const SECOND: Duration = Duration::from_secs(1);

/// A shell script, with one check for the probes of these types.
struct Script(&'static str, &'static [ProbeType], Check);

impl ContainerSpec for Script {
    fn container(&self) -> ContainerConfig {
        ContainerConfig::new("main", "busybox").with_command(["sh", "-c", self.0].map(String::from))
    }

    fn probe(&self, probe_type: ProbeType) -> Option<Probe> {
        self.1
            .contains(&probe_type)
            .then(|| Probe::new(self.2.clone()))
    }
}

/// Returns a script whose probes pass while the file `/up` contains 1.
fn script(text: &'static str, probes: &'static [ProbeType]) -> Script {
    Script(
        text,
        probes,
        Check::command(["sh", "-c", "test $(cat /up) = 1"]),
    )
}

/// Returns a runtime whose containers exit with 0 when they are stopped.
fn node() -> (Env, TempDir, Simulated) {
    let env = Env::simulated(1);
    let runtime = Simulated::new(env.clone()).with_shell();
    (
        env,
        TempDir::new().unwrap(),
        runtime.with_programs(|_| Program::new().with_stop(Some((SECOND, 0)))),
    )
}

async fn state(driver: &Containers) -> State {
    Driver::<Script>::list(driver).await.unwrap()["a"].clone()
}

async fn text(driver: &Containers, id: &str, options: LogOptions) -> io::Result<String> {
    let chunks: Vec<_> = driver.read_log(id, options).await?.try_collect().await?;
    Ok(String::from_utf8(chunks.concat()).unwrap())
}

#[tokio::test(start_paused = true)]
async fn readiness_follows_its_probe_and_stops_nothing() {
    let (env, directory, runtime) = node();
    let driver = Containers::new(runtime).with_probes(&Machine::real(&env, directory.path()));
    let flaps = "for up in 0 1 0 1; do echo $up > /up; sleep 100; done";
    driver
        .start("a", &script(flaps, &[ProbeType::Readiness]))
        .await
        .unwrap();

    // One failure is below the threshold.
    for (seconds, is_ready) in [
        (95, false),
        (10, true),
        (107, true),
        (30, false),
        (63, true),
    ] {
        env.sleep(seconds * SECOND).await;
        assert_eq!(driver.is_ready("a").await.unwrap(), is_ready, "{seconds}");
    }
}

#[tokio::test(start_paused = true)]
async fn failed_startup_or_liveness_probe_ends_an_adopted_run_without_success() {
    for spec in [
        script("echo 0 > /up; sleep 999", &[ProbeType::Startup]),
        script(
            "echo 1 > /up; sleep 15; echo 0 > /up; sleep 999",
            &ProbeType::ALL,
        ),
    ] {
        let (env, directory, runtime) = node();
        let earlier =
            Containers::new(runtime.clone()).with_probes(&Machine::real(&env, directory.path()));
        earlier.start("a", &spec).await.unwrap();
        drop(earlier);
        env.sleep(5 * SECOND).await;

        let machine = Machine::real(&env, directory.path());
        let driver = Containers::new(runtime.clone()).with_probes(&machine);
        driver.start("a", &spec).await.unwrap();
        env.sleep(29 * SECOND).await;
        assert_eq!(state(&driver).await, State::Running(vec![]));
        env.sleep(MINUTE).await;
        assert_eq!(state(&driver).await, State::Exited(137));

        let later = Containers::new(runtime).with_probes(&machine);
        assert_eq!(state(&later).await, State::Exited(137));
        Driver::<Script>::stop(&later, "a").await.unwrap();
        assert_eq!(
            directory.path().join("probes").read_dir().unwrap().count(),
            0
        );
    }
}

#[tokio::test(start_paused = true)]
async fn run_that_succeeds_keeps_its_exit_code_although_its_port_closes() {
    let (env, directory, runtime) = node();
    let driver = Containers::new(runtime).with_probes(&Machine::real(&env, directory.path()));
    let spec = Script("sleep 5", &[ProbeType::Liveness], Check::http(80, "/"));
    driver.start("a", &spec).await.unwrap();
    env.sleep(2 * MINUTE).await;
    assert_eq!(state(&driver).await, State::Exited(0));
}

#[tokio::test(start_paused = true)]
async fn probe_that_would_never_run_is_refused_before_anything_starts() {
    let (env, directory, runtime) = node();
    let plain = Containers::new(runtime.clone());
    let probing =
        Containers::new(runtime.clone()).with_probes(&Machine::real(&env, directory.path()));
    for (driver, check, cause) in [
        (&plain, Check::tcp(80), "with_probes"),
        (&probing, Check::tcp(0), "port must be"),
        (&probing, Check::command([""; 0]), "command is empty"),
    ] {
        let spec = Script("true", &[ProbeType::Liveness], check);
        let error = driver.start("a", &spec).await.unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
    assert_eq!(runtime.views().await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn followed_log_ends_with_its_run_and_the_last_ended_runs_keep_theirs() {
    let (env, _, runtime) = node();
    let settings = LogSettings::new("/logs").with_max_ended_runs(2);
    let driver = Containers::new(runtime).with_logs(&env, settings);
    driver
        .start("live", &script("echo; sleep 999", &[]))
        .await
        .unwrap();
    for id in ["c", "b", "a"] {
        driver
            .start(id, &script("echo 1; sleep 5; echo 2", &[]))
            .await
            .unwrap();
        let follow = LogOptions::default().with_follow(true);
        assert_eq!(text(&driver, id, follow).await.unwrap(), "1\n2\n");
        Driver::<Script>::stop(&driver, id).await.unwrap();
        env.sleep(MINUTE).await;
    }

    assert_eq!(driver.logged_runs().await.unwrap(), ["a", "b", "live"]);
    let last = LogOptions::default().with_tail(1);
    assert_eq!(text(&driver, "b", last.clone()).await.unwrap(), "2\n");
    let removed = text(&driver, "c", last.clone()).await.unwrap_err();
    assert_eq!(removed.kind(), io::ErrorKind::NotFound);
    let outside = text(&driver, "../b", last).await.unwrap_err();
    assert_eq!(outside.kind(), io::ErrorKind::InvalidInput);
}

#[tokio::test(start_paused = true)]
async fn restarted_agent_does_not_repeat_a_startup_probe_that_has_passed() {
    let (env, directory, runtime) = node();
    let machine = Machine::real(&env, directory.path());
    let spec = script(
        "echo 1 > /up; sleep 15; echo 0 > /up; sleep 999",
        &[ProbeType::Startup],
    );
    for _ in 0..2 {
        let driver = Containers::new(runtime.clone()).with_probes(&machine);
        driver.start("a", &spec).await.unwrap();
        env.sleep(2 * MINUTE).await;
        assert!(driver.is_ready("a").await.unwrap());
    }
}
