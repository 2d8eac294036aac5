//! The main process of a simulated container with a shell: its command, files and streams.

use super::{
    Program,
    configs::SharedConfig,
    environment::Environment,
    shell::{Files, Gap, Purpose, Shell, Sink, Stdin, is_shell, program_name},
};
use crate::{
    Command, ContainerConfig, ContainerId, MemoryDisk, Mount, Output, SandboxConfig, Session,
    timestamp::format_timestamp,
};
use luthier_env::{Env, lock};
use std::{
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::sync::mpsc;

/// The run time of an image's program that is expected to exit.
const COMPLETION_TIME: Duration = Duration::from_secs(1);

/// The settings of a sandbox that its containers need.
#[derive(Debug)]
pub(super) struct Place {
    hostname: String,
    log_directory: PathBuf,
}

impl Place {
    pub(super) fn of(config: &SandboxConfig) -> Self {
        Self {
            hostname: match &*config.hostname {
                "" => "localhost".to_owned(),
                name => name.to_owned(),
            },
            log_directory: config.log_directory.clone(),
        }
    }
}

#[derive(Debug)]
pub(super) struct Process {
    pub(super) env: Env,
    pub(super) config: Arc<SharedConfig>,
    pub(super) environment: Environment,
    pub(super) hostname: String,
    pub(super) files: Files,
    /// The input of attached sessions, if the container has stdin or a TTY.
    pub(super) input: Option<mpsc::Sender<Command>>,
    stdin: Mutex<Option<mpsc::Receiver<Command>>>,
    attached: Mutex<Vec<mpsc::WeakSender<Output>>>,
    log: Option<PathBuf>,
    /// Whether the image's program runs, which may have written any file.
    opaque: AtomicBool,
}

impl Process {
    pub(super) fn new(
        env: &Env,
        disk: &MemoryDisk,
        place: &Place,
        id: &ContainerId,
        config: &Arc<SharedConfig>,
        mounts: &Arc<[Mount]>,
        environment: &Environment,
    ) -> Arc<Self> {
        let has_input = config.stdin || config.tty;
        let channel = has_input.then(|| mpsc::channel(Session::CHANNEL_CAPACITY));
        let (input, stdin) = channel.unzip();
        let log = [&place.log_directory, &config.log_path];
        let has_log = log.iter().all(|part| !part.as_os_str().is_empty());
        Arc::new(Self {
            env: env.clone(),
            config: config.clone(),
            environment: environment.clone(),
            hostname: place.hostname.clone(),
            files: Files::new(disk.clone(), id, mounts.clone()),
            input,
            stdin: Mutex::new(stdin),
            attached: Mutex::default(),
            log: has_log.then(|| log.iter().collect()),
            opaque: AtomicBool::new(command(config).is_none()),
        })
    }

    pub(super) fn is_opaque(&self) -> bool {
        self.opaque.load(Relaxed)
    }

    /// Runs the command. Returns its exit code, or `None` if it stands for a server.
    pub(super) async fn run(self: Arc<Self>) -> Option<i32> {
        let input = lock(&self.stdin).take();
        if let Some(command) = command(&self.config) {
            let stdin = input.map(|input| Stdin::from_session(input, self.config.tty));
            let [stdout, stderr] = [false, true].map(|stderr| Sink::Log(self.clone(), stderr));
            let streams = (stdin.unwrap_or_default(), stdout, stderr);
            let mut shell = Shell::new(self.clone(), Purpose::Main, Program::new(), streams);
            let Gap(why) = match shell.run(&command).await {
                Ok(code) => return Some(code),
                Err(gap) => gap,
            };
            self.opaque.store(true, Relaxed);
            if is_shell(&command[0]) {
                let note = format!("luthier: the rest of the script is not run: {why}\n");
                self.print(true, note.as_bytes()).await;
            }
        }
        if !self.config.runs_to_completion {
            return None;
        }
        self.env.sleep(COMPLETION_TIME).await;
        Some(0)
    }

    pub(super) fn attach(&self, output: &mpsc::Sender<Output>) {
        let mut attached = lock(&self.attached);
        attached.retain(|earlier| earlier.strong_count() > 0);
        attached.push(output.downgrade());
    }

    /// Writes to the log, in the CRI format, and to the attached sessions.
    pub(super) async fn print(&self, stderr: bool, data: &[u8]) {
        let tty = self.config.tty;
        if let Some(log) = &self.log {
            let time = format_timestamp(self.env.wall().0);
            let stream = if stderr && !tty { "stderr" } else { "stdout" };
            let mut entries = Vec::new();
            for line in data.split_inclusive(|byte| *byte == b'\n') {
                let (tag, text) = line.strip_suffix(b"\n").map_or(("P", line), |l| ("F", l));
                entries
                    .extend([format!("{time} {stream} {tag} ").as_bytes(), text, b"\n"].concat());
            }
            self.files.disk.append(log, &entries);
        }
        let attached = lock(&self.attached).clone();
        for output in attached.iter().filter_map(mpsc::WeakSender::upgrade) {
            Sink::send(&output, stderr, tty, data).await;
        }
    }
}

/// Returns the command line, unless it starts with the image's entrypoint. Arguments alone count if
/// they could hardly be meant for one.
fn command(config: &ContainerConfig) -> Option<Vec<String>> {
    let stands_alone = |first: &String| {
        is_shell(first) || matches!(program_name(first), "echo" | "false" | "sleep" | "true")
    };
    let known = !config.command.is_empty() || config.args.first().is_some_and(stands_alone);
    known.then(|| [&config.command[..], &config.args].concat())
}
