//! The trigger of a graceful shutdown: a delay lock at systemd-logind, held through
//! `systemd-inhibit`, and its `PrepareForShutdown` signal, received through `busctl`.
//!
//! Both programs exit when their standard input closes, so a killed agent leaves neither behind.
//!
//! Source: `pkg/kubelet/nodeshutdown/systemd/inhibit_linux.go`.

use super::{REPORT_TIMEOUT, shut_down};
use crate::{node::shutdown::NodeShutdown, settings::options::policies::Periods};
use luthier_env::{Check, Env, Impact};
use std::{convert::Infallible, fs, process::Stdio, time::Duration};
use tokio::{
    io::AsyncReadExt,
    process::{Child, Command},
};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// The time that logind gets to reload, and the monitor to subscribe. Neither confirms it.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Drop-ins here last until the next boot.
const DROP_IN_DIRECTORY: &str = "/run/systemd/logind.conf.d";

const INHIBIT_SCRIPT: &str = "exec systemd-inhibit --what=shutdown --mode=delay --who=luthier \
    --why='Pods need time to terminate' sh -c 'echo locked; read -r line'";
const MONITOR_SCRIPT: &str = "busctl --system monitor \
    --match=\"type='signal',interface='org.freedesktop.login1.Manager',member='PrepareForShutdown'\" \
    & exec >&- 2>&-; read -r line; kill $!";

/// Shuts the node down whenever logind announces a shutdown, and delays that meanwhile.
pub(crate) async fn run(shutdown: NodeShutdown<'_>) {
    let check = shutdown
        .env
        .check("node-shutdown", &*shutdown.node.name, Impact::Advisory);
    loop {
        let Err(cause) = watch(shutdown, &check).await;
        check.failed(format!(
            "cannot delay a shutdown through systemd-logind: {cause}"
        ));
        shutdown.env.sleep(RETRY_DELAY).await;
    }
}

async fn watch(shutdown: NodeShutdown<'_>, check: &Check) -> Result<Infallible, String> {
    let env = shutdown.env;
    let periods = negotiate_delay(env, shutdown.options.shutdown.periods()).await?;
    let mut monitor = Script::start(MONITOR_SCRIPT)?;
    loop {
        // logind grants no lock during a shutdown.
        let mut inhibitor = None;
        if !is_preparing(env).await? {
            let lock = inhibitor.insert(Script::start(INHIBIT_SCRIPT)?);
            lock.output().await?;
            check.passed();
            luthier_env::select! {
                announced = until_preparing_is(true, env, &mut monitor) => announced?,
                lost = lock.output() => {
                    lost?;
                    continue;
                }
            }
        }
        shut_down(shutdown, &periods).await;
        drop(inhibitor);
        // The bus goes away during a shutdown, so only an answer from logind counts as its end.
        while until_preparing_is(false, env, &mut monitor).await.is_err() {
            env.sleep(RETRY_DELAY).await;
        }
        shutdown.events.about_node(
            false,
            "Shutdown",
            "Shutdown manager detected shutdown cancellation",
        );
        shutdown.node_state.set_shutting_down(false);
    }
}

/// Waits for logind's state. Any user can send a signal, so one only prompts a read of the state.
async fn until_preparing_is(wanted: bool, env: &Env, monitor: &mut Script) -> Result<(), String> {
    // A failure of the monitor is returned by its next call.
    let _ = env.timeout(SETTLE_TIME, monitor.read()).await;
    while is_preparing(env).await? != wanted {
        monitor.output().await?;
    }
    Ok(())
}

/// Raises logind's `InhibitDelayMaxSec` if it is too short. If that fails, shortens the periods.
async fn negotiate_delay(env: &Env, mut periods: Periods) -> Result<Periods, String> {
    let needed = periods.values().sum::<Duration>() + REPORT_TIMEOUT;
    if max_delay(env).await? >= needed {
        return Ok(periods);
    }
    if let Err(e) = raise_max_delay(env, needed).await {
        tracing::warn!("cannot raise InhibitDelayMaxSec of systemd-logind: {e}");
    }
    let granted = max_delay(env).await?;
    if granted < needed {
        tracing::warn!(
            "systemd-logind delays a shutdown by {granted:?} only, so pods get less time; set its \
             InhibitDelayMaxSec to {needed:?}"
        );
        for period in periods.values_mut() {
            *period = period.mul_f64(granted.div_duration_f64(needed));
        }
    }
    Ok(periods)
}

async fn raise_max_delay(env: &Env, delay: Duration) -> Result<(), String> {
    // The last name wins, and Debian ships `unattended-upgrades-logind-maxdelay.conf`.
    let path = format!("{DROP_IN_DIRECTORY}/zz-luthier.conf");
    let text = format!(
        "[Login]\nInhibitDelayMaxSec={}\n",
        delay.as_secs_f64().ceil()
    );
    fs::create_dir_all(DROP_IN_DIRECTORY)
        .and_then(|()| fs::write(&path, text))
        .map_err(|e| format!("{path}: {e}"))?;
    let send_sighup = "call org.freedesktop.systemd1 /org/freedesktop/systemd1 \
        org.freedesktop.systemd1.Manager KillUnit ssi systemd-logind.service main 1";
    busctl(env, send_sighup).await?;
    env.sleep(SETTLE_TIME).await;
    Ok(())
}

async fn max_delay(env: &Env) -> Result<Duration, String> {
    let text = property(env, "InhibitDelayMaxUSec").await?;
    let micros = text
        .strip_prefix("t ")
        .and_then(|number| number.parse().ok());
    micros
        .map(Duration::from_micros)
        .ok_or_else(|| format!("InhibitDelayMaxUSec is {text:?}, not a number"))
}

async fn is_preparing(env: &Env) -> Result<bool, String> {
    Ok(property(env, "PreparingForShutdown").await? == "b true")
}

async fn property(env: &Env, name: &str) -> Result<String, String> {
    let manager = "org.freedesktop.login1 /org/freedesktop/login1 org.freedesktop.login1.Manager";
    busctl(env, &format!("get-property {manager} {name}")).await
}

async fn busctl(env: &Env, arguments: &str) -> Result<String, String> {
    let mut command = Command::new("busctl");
    command
        .arg("--system")
        .args(arguments.split(' '))
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    match env.timeout(COMMAND_TIMEOUT, command.output()).await {
        Ok(Ok(output)) if output.status.success() => Ok(text(&output.stdout)),
        Ok(Ok(output)) => Err(format!("busctl: {}", text(&output.stderr))),
        Ok(Err(e)) => Err(format!("busctl: {e}")),
        Err(_) => Err(format!("busctl: no response within {COMMAND_TIMEOUT:?}")),
    }
}

/// A shell script that runs until this value is dropped.
struct Script(Child);

impl Script {
    fn start(script: &str) -> Result<Self, String> {
        let mut command = Command::new("sh");
        command
            .args(["-c", script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        // The agent's own service manager must not take the script's exit for the agent's.
        command.env_remove("NOTIFY_SOCKET").process_group(0);
        command.spawn().map(Self).map_err(|e| format!("sh: {e}"))
    }

    /// Waits for output and discards it. Returns false at its end.
    async fn read(&mut self) -> bool {
        match &mut self.0.stdout {
            Some(stdout) => matches!(stdout.read(&mut [0; 1024]).await, Ok(1..)),
            None => false,
        }
    }

    /// Waits for output. Fails with the script's error output if it has ended.
    async fn output(&mut self) -> Result<(), String> {
        if self.read().await {
            return Ok(());
        }
        self.0.stdin = None;
        let mut text = String::new();
        if let Some(stderr) = &mut self.0.stderr {
            let _ = stderr.take(1024).read_to_string(&mut text).await;
        }
        Err(format!(
            "busctl or systemd-inhibit has exited: {}",
            text.trim()
        ))
    }
}
