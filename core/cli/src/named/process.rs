//! The start of a named cluster's server in the background, and the wait for its readiness.

use super::{contexts, flags, starting, upkeep};
use crate::{
    Context, Outcome,
    catalog::Cluster,
    health::ask,
    kubeconfig::{self, Kubeconfig},
    output::remark,
    own_parts::OwnParts,
};
use k8s_openapi::api::core::v1::{Node, ServiceAccount};
use kube::Api;
use luthier_env::{Cancel, Env};
use nix::{
    libc,
    sys::signal::{Signal, kill},
    unistd::{Pid, setsid},
};
use std::{
    fs::File,
    io::{BufRead, BufReader},
    net::TcpListener,
    os::unix::process::CommandExt,
    process::{Child, Command, Stdio},
    time::Duration,
};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time limit under `--wait 0`.
const API_TIMEOUT: Duration = Duration::from_secs(180);
const STARTING: &str = "it is still starting";
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The parts that a start waits for, besides the API.
#[derive(Clone, Copy, Default)]
struct Parts {
    node: bool,
    /// The default ServiceAccount, without which no pod can be created.
    account: bool,
}

/// A server that this command has started.
struct Server {
    child: Child,
    log: BufReader<File>,
}

/// Starts the server unless it runs, and waits for at most `wait` until it is ready. After a
/// failure, a server that was started has ended.
pub(super) async fn start(
    env: &Env,
    cluster: &Cluster,
    wait: Duration,
    interrupted: &Cancel,
    own_parts: &OwnParts,
) -> Outcome {
    let words = cluster.record()?.flags;
    let settings = flags::parse_recorded(cluster, &words, own_parts)?;
    let mut parts = Parts::default();
    let mut limit = API_TIMEOUT;
    if !wait.is_zero() {
        parts.node = !settings.disable_agent;
        parts.account = !settings.disable_controller_manager;
        limit = wait;
    }

    let mut server = None;
    if !cluster.is_running() {
        server = Some(Server::spawn(cluster, words)?);
    }

    let mut lack = STARTING.to_owned();
    let ready = until_ready(env, cluster, parts, &mut server, &mut lack);
    let waited = luthier_env::select! {
        () = interrupted.cancelled() => Ok(Err("interrupted".into())),
        waited = env.timeout(limit, ready) => waited,
    };
    let result: Outcome = waited.unwrap_or_else(|_| {
        let remedy = "--wait sets this limit, and --wait 0 does not wait for the node";
        Err(format!("it is not ready after {limit:?}: {lack}. {remedy}").into())
    });

    if let Some(server) = &mut server {
        server.show_log();
        if result.is_err() {
            server.stop(env).await?;
        }
    }
    result
}

/// Keeps the reason for waiting in `lack`. Fails if the server exits.
async fn until_ready(
    env: &Env,
    cluster: &Cluster,
    parts: Parts,
    server: &mut Option<Server>,
    lack: &mut String,
) -> Outcome {
    loop {
        match server {
            Some(server) => server.poll()?,
            None if cluster.is_running() => {}
            None => {
                return Err(
                    format!("its server has ended: see {}", cluster.log().display()).into(),
                );
            }
        }
        match check_ready(env, cluster, parts).await {
            Ok(()) => return Ok(()),
            Err(why) => *lack = why.to_string(),
        }
        env.sleep(POLL_INTERVAL).await;
    }
}

async fn check_ready(env: &Env, cluster: &Cluster, parts: Parts) -> Outcome {
    let is_node_starting = || parts.node && starting::is_marked(cluster);
    if !cluster.is_running() || is_node_starting() {
        return Err(STARTING.into());
    }

    let data_dir = cluster.data_dir();
    let client = Kubeconfig::at(data_dir.join(kubeconfig::FILE_NAME)).client(env)?;
    ask(env, client.apiserver_version()).await?;
    // Again, because only a server that responds is sure to have set the mark.
    if is_node_starting() {
        return Err(STARTING.into());
    }
    if parts.account {
        let accounts = Api::<ServiceAccount>::namespaced(client.clone(), "default");
        ask(env, accounts.get("default")).await?;
    }
    if !parts.node {
        return Ok(());
    }

    let name = luthier_assembly::machine::name_in(&data_dir);
    let nodes = Api::<Node>::all(client);
    let node = ask(env, nodes.get(&name)).await?;
    let conditions = node.status.and_then(|status| status.conditions);
    match conditions
        .into_iter()
        .flatten()
        .find(|one| one.type_ == "Ready")
    {
        Some(ready) if ready.status == "True" => Ok(()),
        Some(ready) => Err(ready.message.unwrap_or(ready.status)).context(format!("node {name}")),
        None => Err(format!("node {name} has no status").into()),
    }
}

impl Server {
    fn spawn(cluster: &Cluster, mut words: Vec<String>) -> Outcome<Self> {
        // Copies of the kubeconfig keep working for as long as the last port is free.
        if let Some(word) = words.iter_mut().find(|word| *word == flags::ANY_API_PORT)
            && let Some(last) = contexts::own(cluster).ok().and_then(|own| own.address())
            && TcpListener::bind(last).is_ok()
        {
            *word = format!("--https-listen-port={}", last.port());
        }

        upkeep::rotate_log(cluster)?;
        let path = cluster.log();
        let output = File::options()
            .append(true)
            .open(&path)
            .context(path.display())?;
        let log = BufReader::new(File::open(&path).context(path.display())?);

        let program = std::env::current_exe().context("cannot find this program")?;
        let mut command = Command::new(&program);
        command
            .args(["server", "--data-dir"])
            .arg(cluster.data_dir())
            .args(words);
        command
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output);
        command.current_dir("/").env_remove("NOTIFY_SOCKET");
        for variable in flags::FOREIGN_VARIABLES {
            command.env_remove(variable);
        }
        detach(&mut command);

        let child = command.spawn().context(program.display())?;
        Ok(Self { child, log })
    }

    /// Prints the progress. Fails if the server has exited.
    fn poll(&mut self) -> Outcome {
        self.show_log();
        if let Some(status) = self.child.try_wait()? {
            return Err(format!("its server has ended ({status})").into());
        }
        Ok(())
    }

    /// Prints the log's new lines, which have the progress, the notes and the cause of a failure.
    fn show_log(&mut self) {
        let mut line = Vec::new();
        while self.log.read_until(b'\n', &mut line).is_ok() && line.ends_with(b"\n") {
            remark(String::from_utf8_lossy(&line).trim_end());
            line.clear();
        }
        // An incomplete line is read again. After a failure, only its start is not shown.
        let _ = self.log.seek_relative(-(line.len() as i64));
    }

    async fn stop(&mut self, env: &Env) -> Outcome {
        if self.child.try_wait()?.is_none() {
            kill(
                Pid::from_raw(self.child.id().cast_signed()),
                Signal::SIGTERM,
            )?;
        }
        let asked = env.now();
        while self.child.try_wait()?.is_none() {
            if env.now() - asked > EXIT_TIMEOUT {
                self.child.kill()?;
            }
            env.sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Makes a process outlive the terminal, and keeps it from holding a calling script's pipes and
/// locks open.
fn detach(command: &mut Command) {
    // SAFETY: both system calls are async-signal-safe, and use no memory of the process.
    #[expect(unsafe_code, reason = "std cannot start a session")]
    unsafe {
        command.pre_exec(|| {
            // Linux before 5.11 lacks the flag, and the descriptors then stay open.
            libc::syscall(
                libc::SYS_close_range,
                3_u32,
                u32::MAX,
                libc::CLOSE_RANGE_CLOEXEC,
            );
            setsid()?;
            Ok(())
        });
    }
}
