//! The driver that runs each job as a process, below a supervisor that outlives the agent.

mod logs;
mod writes;

pub use logs::LogRequest;

use crate::{
    job::Job,
    run_dir::{Outcome, RunDir},
};
use async_trait::async_trait;
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use logs::Logs;
use luthier::{
    env::Cancel,
    fleet::{Driver, DriverError, Env, State, Stream, files},
};
use nix::{errno::Errno, sys::stat::Mode, unistd::mkfifo};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};
use tokio::{io::Interest, net::unix::pipe, process::Command, sync::Notify};

const EXIT_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The [`Driver`] for jobs. They run as the agent's user, without isolation.
#[derive(Debug)]
pub struct Processes {
    env: Env,
    /// The program whose subcommand `supervise` calls [`supervise`](crate::supervise).
    program: PathBuf,
    /// It has a directory for each run, from its start until its stop.
    runs_dir: PathBuf,
    runs: Mutex<BTreeMap<String, Arc<Run>>>,
    logs: Logs,
    changed: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Run {
    stop: Cancel,
    /// It is triggered once `outcome` is set.
    ended: Cancel,
    outcome: OnceLock<Outcome>,
}

impl Processes {
    /// Creates a driver that keeps its files in `directory`, and adopts the runs that it finds there.
    pub fn new(env: &Env, directory: &Path, program: PathBuf) -> io::Result<Self> {
        let directory = std::path::absolute(directory)?;
        let driver = Self {
            env: env.clone(),
            program,
            runs_dir: directory.join("runs"),
            runs: Mutex::default(),
            logs: Logs::new(directory.join("logs"))?,
            changed: Arc::default(),
        };

        fs::create_dir_all(&driver.runs_dir)?;
        for id in files::names(&driver.runs_dir)? {
            let id = id.to_string_lossy();
            driver.track(&id, connect(&driver.run_dir(&id))?);
        }
        Ok(driver)
    }

    /// Starts a supervisor, and returns the writing end of its control FIFO.
    fn spawn(&self, id: &str, job: &Job) -> io::Result<Option<pipe::Sender>> {
        let directory = self.run_dir(id);
        fs::create_dir_all(directory.work())?;
        mkfifo(&directory.control(), Mode::S_IRUSR | Mode::S_IWUSR)?;

        // The supervisor's end is a writer too, so that it reads no end of file when the agent exits.
        let input = File::options()
            .read(true)
            .write(true)
            .open(directory.control())?;
        let control = connect(&directory)?;
        let log = self.logs.create(id)?;

        // In a process group of its own, it does not get the Ctrl-C that ends the agent.
        let mut supervisor = Command::new(&self.program)
            .arg("supervise")
            .arg(&directory.0)
            .arg("--")
            .args(&job.command)
            .stdin(input)
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0)
            .spawn()?;
        let reap = async move { supervisor.wait().await };
        self.env.spawn("reap", reap).detach();
        Ok(control)
    }

    /// Lists a new or an adopted run, and reads its outcome once its supervisor has exited.
    fn track(&self, id: &str, control: Option<pipe::Sender>) {
        let run = Arc::new(Run::default());
        self.runs().insert(id.to_owned(), run.clone());

        let directory = self.run_dir(id);
        let changed = self.changed.clone();
        let env = self.env.clone();
        let watch = async move {
            if let Some(control) = control {
                wait_for_exit(&env, &directory, &control, &run.stop).await;
            }
            let outcome = directory.read_outcome().unwrap_or_else(|error| {
                Outcome::failure(format!(
                    "the run left no outcome, as after a reboot or a kill of its supervisor: {error}"
                ))
            });
            run.outcome.get_or_init(|| outcome);
            run.ended.cancel();
            changed.notify_one();
        };
        self.env.spawn(format!("run {id}"), watch).detach();
    }

    fn runs(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Run>>> {
        self.runs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run(&self, id: &str) -> Option<Arc<Run>> {
        self.runs().get(id).cloned()
    }

    fn run_dir(&self, id: &str) -> RunDir {
        RunDir(self.runs_dir.join(id))
    }
}

#[async_trait]
impl Driver<Job> for Processes {
    // The agent may drop a start at any await. This one has none, so it is never left half done.
    async fn start(&self, id: &str, job: &Job) -> Result<(), DriverError> {
        if self.run(id).is_some() {
            return Ok(());
        }
        match self.spawn(id, job) {
            Ok(control) => {
                self.track(id, control);
                self.changed.notify_one();
                Ok(())
            }
            Err(error) => {
                files::remove(self.run_dir(id).0)?;
                Err(format!("cannot start a supervisor: {error}").into())
            }
        }
    }

    async fn stop(&self, id: &str) -> Result<(), DriverError> {
        if let Some(run) = self.run(id) {
            run.stop.cancel();
            run.ended.cancelled().await;
        }

        // A job can leave any number of files, so another thread removes them.
        let directory = self.run_dir(id);
        let runs_dir = self.runs_dir.clone();
        let logs = self.logs.clone();
        let remove = move || {
            logs.prune(|id| runs_dir.join(id).exists())?;
            files::remove(directory.0)
        };
        self.env.blocking(remove).await??;
        self.runs().remove(id);
        Ok(())
    }

    async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
        let state_of = |run: &Run| match run.outcome.get() {
            Some(outcome) => State::Exited(outcome.code),
            None => State::Running(vec![]),
        };
        let runs = self.runs();
        Ok(runs
            .iter()
            .map(|(id, run)| (id.clone(), state_of(run)))
            .collect())
    }

    fn changes(&self) -> BoxStream<'static, ()> {
        let notices = stream::repeat(self.changed.clone());
        notices.then(Notify::notified_owned).boxed()
    }

    fn exit_message(&self, id: &str) -> Option<String> {
        self.run(id)?.outcome.get()?.message.clone()
    }

    fn blames_machine(&self, id: &str) -> bool {
        self.run(id)
            .is_some_and(|run| run.outcome.get().is_some_and(|it| it.blames_machine))
    }

    /// Returns the job's result, which the servers store with its exit code.
    fn detail(&self, id: &str) -> Value {
        self.run(id)
            .and_then(|run| run.outcome.get()?.result.clone())
            .into()
    }

    async fn open(&self, id: &str, request: Value) -> Result<Stream, DriverError> {
        let LogRequest { follow } = serde_json::from_value(request)?;
        let followed = self.run(id).filter(|_| follow);
        let log = self
            .logs
            .stream(&self.env, id, followed.map(|run| run.ended.clone()));
        Ok(log.map_err(|error| format!("cannot read the log: {error}"))?)
    }
}

/// Opens a run's control FIFO. Returns `None` if no supervisor reads it.
fn connect(directory: &RunDir) -> io::Result<Option<pipe::Sender>> {
    match pipe::OpenOptions::new().open_sender(directory.control()) {
        Ok(control) => Ok(Some(control)),
        Err(error) => match error.raw_os_error().map(Errno::from_raw) {
            Some(Errno::ENXIO | Errno::ENOENT) => Ok(None),
            _ => Err(error),
        },
    }
}

/// Waits until the supervisor has exited, and passes `stop` on to it.
async fn wait_for_exit(env: &Env, directory: &RunDir, control: &pipe::Sender, stop: &Cancel) {
    let pass_on = async {
        stop.cancelled().await;
        // This fails only if the supervisor has just exited.
        let _ = nix::unistd::write(control, b"x");
        std::future::pending::<()>().await;
    };
    let has_no_reader = async {
        while !matches!(connect(directory), Ok(None)) {
            env.sleep(EXIT_CHECK_INTERVAL).await;
        }
    };
    luthier::env::select! {
        // Linux signals an error to a FIFO's writers when its last reader is gone.
        _ = control.ready(Interest::ERROR) => {}
        () = has_no_reader, if cfg!(not(target_os = "linux")) => {}
        () = pass_on => {}
    }
}
