//! Private images, logs and probes, with a real registry and real containers.

use super::*;
use futures::TryStreamExt;
use luthier::{
    fleet::{
        Agent, PodInfo, Resources, Role, Server, Spec,
        containers::{
            Check, ContainerConfig, ContainerSpec, Containers, Credentials, LogOptions,
            LogSettings, Probe, ProbeType, Rotation, Timing, oci,
        },
    },
    runtime::{Auth, Shim},
};
use luthier_lab::Registry;
use std::path::Path;

const REGISTRY: &str = "127.0.0.1:5000";
const PRIVATE: &str = "127.0.0.1:5000/private:1";
const HOST: usize = AGENT_HOSTS[0];

fn lab() -> Lab {
    require::root();
    require::programs(&["busybox", "docker-registry", "ip"]);
    Lab::new()
}

/// Starts a registry with the private image on the calling thread's loopback.
fn registry(directory: &Path) -> Registry {
    let script = "trap exit TERM; httpd -f -p 80 & wait";
    let image = Image::busybox()
        .unwrap()
        .with_command(&["sh", "-c", script]);
    let address = REGISTRY.parse().unwrap();
    let open = Registry::start(directory, address).unwrap();
    open.push(&image.archive(PRIVATE).unwrap()).unwrap();
    drop(open);
    Registry::start_private(directory, address).unwrap()
}

fn until<W: Spec>(
    lab: &Lab,
    client: &Client<W>,
    name: &str,
    condition: impl Fn(&Work<W>) -> bool,
) -> Work<W> {
    lab.wait(name, async || {
        client.get(name).await.ok()?.filter(&condition)
    })
}

fn assert_is_denied<W: Spec>(lab: &Lab, client: &Client<W>, name: &str, cause: &str) {
    let has_failed = |work: &Work<W>| work.state == State::Starting && !work.message.is_empty();
    let message = until(lab, client, name, has_failed).message;
    assert!(message.contains(cause), "{message}");
    assert!(
        message.contains(PRIVATE) && message.contains("401"),
        "{message}"
    );
    assert!(!message.contains("hunter2"), "{message}");
}

#[test]
fn wrong_password_of_an_agent_is_reported_and_the_right_one_pulls_without_a_restart() {
    let lab = lab();
    let storage = lab.directory(HOST).join("registry");
    lab.network
        .within(HOST, || {
            let _registry = registry(&storage);
            let docker = lab.directory(HOST).join("docker");
            fs::create_dir_all(&docker).unwrap();
            let log_in = |password: &str| {
                let login = format!(r#"{{"username": "u", "password": "{password}"}}"#);
                let config = format!(r#"{{"auths": {{"{REGISTRY}": {login}}}}}"#);
                fs::write(docker.join("config.json"), config).unwrap();
            };
            log_in("hunter2");

            let address = address_of(0);
            let server = lab.start(0, &["server", &address], "client token");
            let log = server.log();
            let client_token = token(&log, "client");
            let args = ["agent", &address, token(&log, "agent"), &lab.name_of(HOST)];
            let _agent = lab.start(HOST, &args, "");
            output(&mut lab.command(1, &["create", &address, client_token, "web", PRIVATE]))
                .unwrap();

            let machine = Machine::real(&lab.env, lab.directory(5));
            let client = Client::<App>::new(&machine, &address, client_token).unwrap();
            assert_is_denied(&lab, &client, "web", "agent has no login");
            log_in("secret");
            assert_eq!(
                until(&lab, &client, "web", |work| lab.serves(work)).message,
                ""
            );
        })
        .unwrap();
}

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Script {
    text: String,
    password: Option<String>,
    is_probed: bool,
}

impl Spec for Script {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        pod
    }
}

impl ContainerSpec for Script {
    fn container(&self) -> ContainerConfig {
        ContainerConfig::new("main", PRIVATE)
            .with_command(["sh", "-c", &self.text].map(String::from))
    }

    fn pull_auth(&self) -> Option<Auth> {
        Some(Auth::Basic("u".into(), self.password.clone()?))
    }

    fn probe(&self, probe_type: ProbeType) -> Option<Probe> {
        // A slow machine must fail no probe. A long timeout of the startup probe would delay liveness.
        let timing = Timing::default().with_period(Duration::from_secs(1));
        let timing = match probe_type {
            ProbeType::Startup => timing.with_failure_threshold(180),
            _ => timing.with_timeout(PATIENCE),
        };
        self.is_probed
            .then(|| Probe::new(Check::http(8080, "/up")).with_timing(timing))
    }
}

fn script(text: &str, password: Option<&str>) -> Script {
    Script {
        text: text.into(),
        password: password.map(Into::into),
        is_probed: false,
    }
}

/// A server and an agent in this process, whose containers share the namespace of the switch.
struct Embedded {
    _server: Server,
    agent: luthier::env::Task<()>,
    driver: Containers,
    client: Client<Script>,
}

impl Embedded {
    async fn start(lab: &Lab) -> Self {
        let env = &lab.env;
        let directory = lab.directory(HOST);
        let process = ProcessOptions::new(directory.join(format!("run-{}", lab.name_of(HOST))))
            .with_shim(Shim::Path(
                env!("CARGO_BIN_EXE_luthier-example-fleet").into(),
            ));
        let options = oci::Options::new(directory.join("images"), process);
        let options = options.with_registries(Default::default());
        let runtime = oci::open(env.clone(), options).await.unwrap();
        let logs = LogSettings::new(directory.join("logs"))
            .with_rotation(Rotation::default().with_max_file_bytes(1000))
            .with_max_ended_runs(1);
        let machine = Machine::real(env, directory);
        let driver = Containers::new(runtime)
            .with_credentials(Credentials::new(env))
            .with_logs(env, logs)
            .with_probes(&machine);

        let address = "127.0.0.1:7000";
        let server = Server::builder::<Script>(&machine, address)
            .start()
            .await
            .unwrap();
        let agent = Agent::<Script>::new(&machine, "a", Resources::new(1, 1), driver.clone());
        let token = server.token(Role::Agent);
        Self {
            agent: env.spawn("agent", async move {
                match agent.run(address, &token).await.unwrap() {}
            }),
            client: Client::new(&machine, address, &server.token(Role::Client)).unwrap(),
            driver,
            _server: server,
        }
    }

    fn create(&self, lab: &Lab, name: &str, spec: &Script) {
        lab.runtime
            .block_on(self.client.create(name, spec))
            .unwrap();
    }

    fn exit_of(&self, lab: &Lab, name: &str) -> State {
        until(lab, &self.client, name, |work| {
            matches!(work.state, State::Exited(_))
        })
        .state
    }
}

impl Drop for Embedded {
    fn drop(&mut self) {
        self.agent.abort();
    }
}

#[test]
fn image_that_one_work_has_pulled_opens_only_to_its_login() {
    let lab = lab();
    let registry = registry(&lab.directory(0));
    let fleet = lab.runtime.block_on(Embedded::start(&lab));
    fleet.create(&lab, "right", &script("exit 3", Some("secret")));
    assert_eq!(fleet.exit_of(&lab, "right"), State::Exited(3));

    for (name, password, cause) in [
        ("wrong", Some("hunter2"), "work's login"),
        ("none", None, "agent has no login"),
    ] {
        fleet.create(&lab, name, &script("true", password));
        assert_is_denied(&lab, &fleet.client, name, cause);
    }

    drop(registry);
    fleet.create(&lab, "offline", &script("exit 4", Some("secret")));
    assert_eq!(fleet.exit_of(&lab, "offline"), State::Exited(4));
}

#[test]
fn log_is_rotated_and_outlasts_a_run_that_its_probe_ends_until_a_later_run_ends() {
    let lab = lab();
    let _registry = registry(&lab.directory(0));
    let fleet = lab.runtime.block_on(Embedded::start(&lab));
    let logs = lab.directory(HOST).join("logs");
    fs::create_dir_all(logs.join("foreign")).unwrap();
    fs::write(logs.join("foreign/0.log"), "").unwrap();

    // A connection to the second port breaks the server.
    let text = "trap 'echo bye; exit 0' TERM; seq 100; touch /up; httpd -f -p 8080 -h / & \
        nc -l -p 8081; rm /up; wait";
    fleet.create(
        &lab,
        "web",
        &Script {
            is_probed: true,
            ..script(text, Some("secret"))
        },
    );
    let id = until(&lab, &fleet.client, "web", |work| work.runs > 0)
        .run_id()
        .unwrap();
    lab.wait("readiness", async || {
        fleet.driver.is_ready(&id).await.unwrap().then_some(())
    });
    lab.wait("a rotation", async || {
        (fs::read_dir(logs.join(&id)).unwrap().count() == 2).then_some(())
    });

    lab.wait("the second port", async || {
        TcpStream::connect("127.0.0.1:8081").ok()
    });
    assert_eq!(fleet.exit_of(&lab, "web"), State::Exited(137));
    let chunks: Vec<_> = lab.runtime.block_on(async {
        let log = fleet
            .driver
            .read_log(&id, LogOptions::default().with_tail(3))
            .await;
        log.unwrap().try_collect().await.unwrap()
    });
    assert_eq!(String::from_utf8_lossy(&chunks.concat()), "99\n100\nbye\n");

    fleet.create(&lab, "later", &script("echo", Some("secret")));
    lab.wait("the log's removal", async || {
        (!logs.join(&id).exists()).then_some(())
    });
    assert!(logs.join("foreign/0.log").exists());
}
