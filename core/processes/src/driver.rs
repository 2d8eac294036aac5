//! The driver that runs each work as a process, below a supervisor that outlives the agent.

mod exec;
mod logs;
mod places;
mod variables;
mod writes;

use crate::{
    ProcessSpec,
    run_dir::{Launch, Outcome, RunDir, create_private},
    supervisor,
    terms::Terms,
};
use async_trait::async_trait;
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use logs::Logs;
use luthier_containers::logs::LogOptions;
use luthier_env::{Cancel, Env, lock};
use luthier_orchestrator::fleet::{self, Driver, DriverError, RunRequest, State, Stream};
use nix::{errno::Errno, sys::stat::Mode, unistd::mkfifo};
use places::Places;
use serde::Deserialize;
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    marker::PhantomData,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};
use tokio::{
    io::Interest,
    net::unix::pipe,
    process::Command,
    sync::{Notify, RwLock},
};
use variables::Variables;

const EXIT_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The [`Driver`] for work of the type `W` that runs as a process on the agent's machine.
///
/// Each run has an empty working directory, a log of its first 16 MiB of output, and a supervisor
/// as its parent. The supervisor is [this program](crate::run_if_asked), and outlives the agent.
/// Clones share their runs.
///
/// # Guarantees
/// - The next agent adopts each run, with the exit code of one that has ended meanwhile.
/// - While a run lives, its detail is `{"ready": true}`. After its exit, the detail is the text
///   that it has written to the file `$JOB_RESULT`, or else null.
/// - A result above 2 KiB, a missing program, a reboot or a killed supervisor gives the code 125.
/// - A run has its [fence](fleet::Run::fence) in `$LUTHIER_FENCE`. In a gang, it has its rank in
///   `$LUTHIER_RANK`, and in `$LUTHIER_PEERS` each member's address, or else its agent's name.
/// - With a kept place, `$LUTHIER_PLACE` is a directory that only [`Driver::release`] deletes.
/// - No run starts after the end of its lease. At that end, the supervisor kills the run's process
///   group with SIGKILL, also without an agent and during a grace period.
/// - An update keeps the run if its [`ProcessConfig`](crate::ProcessConfig) is unchanged.
/// - It serves [`RunRequest::Logs`] with `follow`, `tail` and `limit`, and refuses other options.
///
/// # Assumptions
/// - The directory serves one agent. Put it in the agent's own, which a second agent cannot lock.
/// - A driver that wraps this one forwards [`Driver::start_run`] and [`Driver::release`].
///   [`Driver::start`] knows of no fence, place, gang or lease.
///
/// # Caveats
/// Runs have the agent's user, no isolation and no limits, so they can read the agent's files. A
/// process that leaves its run's process group is not stopped, not even by its lease.
#[derive(Clone, Debug)]
pub struct Processes<W> {
    env: Env,
    /// The supervisor's program, unless that is this one.
    supervisor: Option<PathBuf>,
    inherited: Variables,
    serves_exec: bool,
    /// It has a directory for each run, from its start until its stop.
    runs_dir: PathBuf,
    runs: Arc<Mutex<BTreeMap<String, Arc<Run>>>>,
    logs: Logs,
    places: Places,
    changed: Arc<Notify>,
    spec: PhantomData<fn(&W)>,
}

#[derive(Debug, Default)]
struct Run {
    stop: Cancel,
    /// It is triggered once `outcome` is set.
    ended: Cancel,
    outcome: OnceLock<Outcome>,
    /// Each command of a client shares it until that has been killed, and a stop waits for it.
    commands: Arc<RwLock<()>>,
}

/// The request for a log that the job pool's clients send.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PlainLogRequest {
    follow: bool,
}

impl<W> Processes<W> {
    /// Creates a driver that keeps its files in `directory`, and adopts the runs that it finds
    /// there.
    ///
    /// # Errors
    /// The directory cannot be created or read, or has a run in the format of a newer release.
    pub fn new(env: &Env, directory: impl AsRef<Path>) -> io::Result<Self> {
        let directory = directory.as_ref();
        Self::adopt(env, directory).map_err(|error| {
            let why = format!("cannot use {}: {error}", directory.display());
            io::Error::new(error.kind(), why)
        })
    }

    fn adopt(env: &Env, directory: &Path) -> io::Result<Self> {
        let directory = std::path::absolute(directory)?;
        let runs_dir = directory.join("runs");
        let logs = Logs::new(directory.join("logs"), |id| runs_dir.join(id).exists())?;
        let driver = Self {
            env: env.clone(),
            supervisor: None,
            inherited: Variables::harmless(),
            serves_exec: false,
            runs_dir,
            runs: Arc::default(),
            logs,
            places: Places(directory.join("places")),
            changed: Arc::default(),
            spec: PhantomData,
        };

        create_private(&driver.runs_dir)?;
        for id in luthier_fstree::names(&driver.runs_dir)? {
            let id = id.to_string_lossy();
            let directory = driver.run_dir(&id);
            if directory.has_started()? {
                directory.refuse_newer_format()?;
                driver.track(&id, connect(&directory)?);
            }
        }
        Ok(driver)
    }

    /// Lets clients [run commands](RunRequest::Exec) in a live run's directory and environment.
    ///
    /// A command and its process group are killed when it exits, when its stream is dropped, and
    /// when the run or the agent ends.
    #[must_use]
    pub fn with_exec(mut self) -> Self {
        self.serves_exec = true;
        self
    }

    /// Selects by name the variables of the agent that runs inherit. Leave out any with a token.
    ///
    /// It replaces the default: `HOME`, `LANG`, `LC_*`, `LOGNAME`, `PATH`, `SHELL`, `TMPDIR`, `TZ`
    /// and `USER`.
    #[must_use]
    pub fn with_inherited_env(mut self, is_inherited: impl Fn(&str) -> bool) -> Self {
        self.inherited = Variables::select(is_inherited);
        self
    }

    /// Sets the supervisor's program, which must call [`run_if_asked`](crate::run_if_asked). A test
    /// needs this, because its `main` does not.
    #[must_use]
    pub fn with_supervisor(mut self, program: impl Into<PathBuf>) -> Self {
        self.supervisor = Some(program.into());
        self
    }

    /// Returns the working directory of the run `id`, which its stop or a failed start removes. A
    /// driver that wraps this one can create and fill it before the start.
    pub fn work_dir(&self, id: &str) -> PathBuf {
        self.run_dir(id).work()
    }

    /// Starts the run `id`, unless it exists.
    // The agent may drop a start at any await. This has none, so it is never left half done.
    fn launch(&self, id: &str, launch: &Launch) -> Result<(), DriverError> {
        if self.run(id).is_some() {
            return Ok(());
        }
        match self.spawn(id, launch) {
            Ok(control) => {
                self.track(id, control);
                self.changed.notify_one();
                Ok(())
            }
            Err(error) => {
                luthier_fstree::remove(self.run_dir(id).0)?;
                self.logs.retire(id)?;
                Err(format!("cannot start a supervisor: {error}").into())
            }
        }
    }

    /// Starts a supervisor, and returns the writing end of its control FIFO.
    fn spawn(&self, id: &str, launch: &Launch) -> io::Result<Option<pipe::Sender>> {
        let program = (self.supervisor.clone()).map_or_else(supervisor::this_program, Ok)?;
        let directory = self.run_dir(id);
        fs::create_dir_all(directory.work())?;
        mkfifo(&directory.control(), Mode::S_IRUSR | Mode::S_IWUSR)?;
        directory.write_launch(launch)?;

        // The supervisor's end is a writer too, so that it reads no end of file when the agent
        // exits.
        let input = File::options()
            .read(true)
            .write(true)
            .open(directory.control())?;
        let control = connect(&directory)?;
        let log = self.logs.create(id)?;

        // The run inherits these, so it gets them from a supervisor of any release.
        let mut command = supervisor::command(&program, &directory);
        command.env_clear().envs(&self.inherited.0);
        launch.terms.apply(&mut command);

        // In a process group of its own, it does not get the Ctrl-C that ends the agent.
        let mut supervisor = command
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
        lock(&self.runs).insert(id.to_owned(), run.clone());

        let directory = self.run_dir(id);
        let Some(control) = control else {
            run.end(&directory);
            return;
        };
        let changed = self.changed.clone();
        let env = self.env.clone();
        let watch = async move {
            wait_for_exit(&env, &directory, &control, &run.stop).await;
            run.end(&directory);
            changed.notify_one();
        };
        self.env.spawn(format!("run {id}"), watch).detach();
    }

    fn open_log(&self, id: &str, options: &LogOptions) -> Result<Stream, DriverError> {
        let ended = self.run(id).map(|run| run.ended.clone());
        let log = self.logs.stream(&self.env, id, options, ended);
        Ok(log.map_err(|error| format!("cannot read the log: {error}"))?)
    }

    fn open_exec(&self, id: &str, words: &[String]) -> Result<Stream, DriverError> {
        if !self.serves_exec {
            return Err("the driver runs no commands; call Processes::with_exec".into());
        }
        let run = self.run(id);
        let run = run.ok_or_else(|| format!("the process of {id} is not running"))?;
        let (program, arguments) = words.split_first().ok_or("the command is empty")?;

        let directory = self.run_dir(id);
        let launch = directory.read_launch()?;
        let (variables, terms) = (launch.map(|it| (it.config.env, it.terms))).unwrap_or_default();
        let mut command = Command::new(program);
        command.args(arguments).env_clear().envs(&self.inherited.0);
        terms.apply(&mut command);
        directory.enter(&mut command, &variables);
        exec::open(&self.env, id, &run, command)
    }

    fn run(&self, id: &str) -> Option<Arc<Run>> {
        lock(&self.runs).get(id).cloned()
    }

    fn run_dir(&self, id: &str) -> RunDir {
        RunDir(self.runs_dir.join(id))
    }
}

#[async_trait]
impl<W: ProcessSpec> Driver<W> for Processes<W> {
    async fn start(&self, id: &str, spec: &W) -> Result<(), DriverError> {
        let config = spec.process();
        let terms = Terms::default();
        self.launch(id, &Launch { config, terms })
    }

    async fn start_run(&self, run: &fleet::Run, spec: &W) -> Result<(), DriverError> {
        let place = run.place().map(|id| self.places.open(id)).transpose();
        let place = place.map_err(|error| format!("cannot create the place: {error}"))?;

        let config = spec.process();
        let terms = Terms::of(run, place.as_deref())?;
        self.launch(run.id(), &Launch { config, terms })
    }

    async fn release(&self, place: &str) -> Result<(), DriverError> {
        let places = self.places.clone();
        let place = place.to_owned();
        let removed = self.env.blocking(move || places.remove(&place)).await?;
        Ok(removed.map_err(|error| format!("cannot delete the place: {error}"))?)
    }

    async fn stop(&self, id: &str) -> Result<(), DriverError> {
        if let Some(run) = self.run(id) {
            run.stop.cancel();
            run.ended.cancelled().await;
            drop(run.commands.write().await);
        }

        // A run can leave any number of files, so another thread removes them.
        let directory = self.run_dir(id);
        let logs = self.logs.clone();
        let id_of_log = id.to_owned();
        let remove = move || {
            logs.retire(&id_of_log)?;
            luthier_fstree::remove(directory.0)
        };
        self.env.blocking(remove).await??;
        lock(&self.runs).remove(id);
        Ok(())
    }

    async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
        let state_of = |run: &Run| match run.outcome.get() {
            Some(outcome) => State::Exited(outcome.code),
            None => State::Running(vec![]),
        };
        let runs = lock(&self.runs);
        Ok(runs
            .iter()
            .map(|(id, run)| (id.clone(), state_of(run)))
            .collect())
    }

    /// Keeps the run if `spec` has the configuration with which it has started.
    async fn update(&self, id: &str, spec: &W) -> Result<bool, DriverError> {
        // After `false` the work would run again, so a run that has just exited counts too.
        if self.run(id).is_none() {
            return Ok(false);
        }
        match self.run_dir(id).read_launch() {
            Ok(recorded) => Ok(recorded.is_some_and(|it| it.config == spec.process())),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(false),
            Err(error) => Err(error.into()),
        }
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

    /// Returns `{"ready": true}` while the run lives, and then its result.
    fn detail(&self, id: &str) -> Value {
        let Some(run) = self.run(id) else {
            return Value::Null;
        };
        match run.outcome.get() {
            Some(outcome) => outcome.result.clone().into(),
            None => json!({ "ready": true }),
        }
    }

    /// Serves a [`RunRequest`], and `{"follow": BOOL}` as a request for the whole log.
    async fn open(&self, id: &str, request: Value) -> Result<Stream, DriverError> {
        if let Ok(PlainLogRequest { follow }) = PlainLogRequest::deserialize(&request) {
            return self.open_log(id, &LogOptions::default().with_follow(follow));
        }
        match RunRequest::parse(request)? {
            RunRequest::Logs(options) => self.open_log(id, &options),
            RunRequest::Exec(command) => self.open_exec(id, &command),
            _ => Err("the driver serves only logs and commands".into()),
        }
    }
}

impl Run {
    /// Reads the outcome of a run whose supervisor has exited.
    fn end(&self, directory: &RunDir) {
        let outcome = directory.read_outcome().unwrap_or_else(|error| {
            Outcome::failure(format!(
                "the run left no outcome, as after a reboot or a kill of its supervisor: {error}"
            ))
        });
        self.outcome.get_or_init(|| outcome);
        self.ended.cancel();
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
    luthier_env::select! {
        // Linux signals an error to a FIFO's writers when its last reader is gone.
        _ = control.ready(Interest::ERROR) => {}
        () = has_no_reader, if cfg!(not(target_os = "linux")) => {}
        () = pass_on => {}
    }
}
