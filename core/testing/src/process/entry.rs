//! A program that runs from its own `main`, in a process of the operating system.

use super::{
    Instance, Pod, PodOptions, Process, instance::Supervisor, ledger::OnExit, log::plain_text,
    pod::Files, server::Server,
};
use crate::{FailureKind, TestCluster, faults::Gap, transport::STOPPED};
use futures::FutureExt;
use kube::Client;
use luthier_apiserver::Identity;
use luthier_env::lock;
use luthier_sim::interposition::{Dialer, Host, Main, Socket, is_interposed};
use std::{
    future::pending,
    io,
    process::ExitStatus,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

/// The time in which a program may exit after a task's panic: a pod's default grace period.
const PANIC_GRACE: Duration = Duration::from_secs(30);
const MAX_RECORDED_REFUSALS: usize = 20;
/// SIGSTOP, SIGTSTP, SIGTTIN and SIGTTOU (signal(7)), after which a program would keep its turn.
const STOP_SIGNALS: [i32; 4] = [19, 20, 21, 22];
const MAX_SIGNAL: i32 = 31;

impl TestCluster {
    /// Starts `main` as the process `name`, in which `Client::try_default()` of any version of kube
    /// leads to this cluster as `identity`. The test binary needs `interpose!()`.
    ///
    /// # Guarantees
    /// - Each start is a new process of the operating system, with its own statics, runtime, global
    ///   subscriber, signal handlers and `exit`. A kill ends all of its tasks and threads.
    /// - Its clocks show the cluster's time. The seed determines its random numbers, its hash
    ///   seeds, and the order of its threads, of which one runs at a time.
    /// - As in a pod, it has a service account's files, the in-cluster configuration, and a
    ///   temporary directory that is empty at each start.
    /// - Its TCP connections reach the API, the [mocks](Self::mock_host) and the
    ///   [Services of programs](Process::expose). All others are refused, and so is UDP.
    /// - Its output is in the [`log`](Self::log).
    /// - A panic of `main` is an exit with an error. One of a task or thread fails the test, unless
    ///   the program then exits and is [restarted](Process::restart_on_exit).
    ///
    /// # Caveats
    /// - It shares the machine's other files, and the paths under `/tmp` that the test hands it.
    ///   Where the system forbids a mount namespace, `TMPDIR` is private and `/tmp` is not.
    /// - The clock stands still while a subprocess computes.
    ///
    /// # Panics
    /// Panics if `main` is a function and the binary lacks `interpose!`, or if a process, node or
    /// master has that name.
    #[track_caller]
    pub fn process_main(&self, name: &str, identity: Identity, main: Main) -> Process {
        self.process_pod(name, identity, main, PodOptions::default())
    }

    /// Starts `main` as [`process_main`](Self::process_main) does, with the files and labels that
    /// its pod would have. It creates no Pod object. Options that cannot be met fail the run.
    ///
    /// # Panics
    /// As for `process_main`.
    #[track_caller]
    pub fn process_pod(
        &self,
        name: &str,
        identity: Identity,
        main: Main,
        options: PodOptions,
    ) -> Process {
        assert!(
            main.is_executable() || is_interposed(),
            "process_main needs the line `luthier::testing::interpose!();` in the test binary"
        );
        let main = options.paced(main, self.pace());
        let user = identity.name.clone();
        let run = |instance, client| run(instance, client).boxed();
        let supervisor = Supervisor::new(self, name, identity, Box::new(run));
        lock(&supervisor.ledger).has_own_main = true;
        self.shared()
            .add_pod(Pod::new(&supervisor, user, main, options));
        supervisor.start();
        Process(supervisor)
    }
}

impl Process {
    /// Sends a signal, such as 15 for SIGTERM, unless the process is down. If the program then
    /// exits, that fails the test as any exit does: see [`allow_exit`](Self::allow_exit).
    ///
    /// # Panics
    /// Panics unless the process is from [`TestCluster::process_main`], and `number` is a standard
    /// signal that does not suspend it.
    #[track_caller]
    pub fn signal(&self, number: i32) {
        assert!(
            (1..=MAX_SIGNAL).contains(&number) && !STOP_SIGNALS.contains(&number),
            "cannot send signal {number}: expected 1 to {MAX_SIGNAL}, except {STOP_SIGNALS:?}"
        );
        let mut ledger = lock(&self.0.ledger);
        assert!(
            ledger.has_own_main,
            "cannot send a signal to {:?}, which runs inside the test: start it with process_main",
            self.name()
        );
        ledger.send_signal(number);
    }
}

/// Runs one instance, and returns the message of its error.
async fn run(instance: Arc<Instance>, client: Client) -> Option<String> {
    let supervisor = &instance.supervisor;
    match launch(&instance, client).await {
        Ok(status) => {
            instance.handshakes.finish().await;
            let obstacle = format!("it ended before that, with {status}");
            lock(&supervisor.ledger).obstacle = Some(obstacle);
            (!status.success()).then(|| status.to_string())
        }
        // Not the program's fault, so `restart_on_exit` must not hide it.
        Err(error) => {
            lock(&supervisor.ledger).obstacle = Some("it could not be run".to_owned());
            let name = &supervisor.name;
            let message = format!("cannot run the process {name:?}: {error}");
            instance.report(FailureKind::ProcessEnded, message);
            pending().await
        }
    }
}

async fn launch(instance: &Arc<Instance>, api: Client) -> io::Result<ExitStatus> {
    let name = &instance.supervisor.name;
    let pod = instance.supervisor.shared.pod(name);
    let pod = pod.ok_or_else(|| io::Error::other(STOPPED))?;
    if instance.supervisor.shared.plan.pace.is_real() {
        super::leases::release(instance).await;
    }
    let files = Files::create(&pod, instance).await?;

    let mut host = Surroundings {
        instance: instance.clone(),
        pod: pod.clone(),
        unfinished_line: None,
        server: Server {
            instance: instance.clone(),
            api,
            handed_paths: files.handed_paths.clone(),
        },
    };
    luthier_env::select! {
        status = files.main.run(name, &instance.env, &mut host) => status,
        error = files.maintain(&pod, instance) => Err(error),
    }
}

impl Instance {
    /// Adds a line of the test's own to the log of the process.
    pub(super) fn note(&self, text: &str) {
        let supervisor = &self.supervisor;
        (supervisor.shared.log).push(&supervisor.name, &format!("[test] {text}"));
    }

    /// Records the cause of a failed connection in the log, and for the reports of a run and of a
    /// search.
    pub(super) fn record_refusal(&self, cause: String, gap: Gap) {
        self.note(&cause);
        self.supervisor.traffic.note_untested(gap);
        let refusals = &mut lock(&self.supervisor.ledger).refusals;
        if refusals.len() < MAX_RECORDED_REFUSALS {
            refusals.insert(cause);
        }
    }

    /// Fails the test for a task's panic, unless the program soon exits and may be restarted.
    fn judge_panic(self: &Arc<Self>, message: String) {
        let ledger = &self.supervisor.ledger;
        if lock(ledger).on_exit != OnExit::Restart {
            return self.report(FailureKind::Panic, message);
        }
        lock(ledger).panic.get_or_insert(message);

        // The end of the instance ends this task.
        let instance = self.clone();
        let verdict = async move {
            instance.env.sleep(PANIC_GRACE).await;
            let first = lock(&instance.supervisor.ledger).panic.take();
            if let Some(message) = first {
                instance.report(FailureKind::Panic, message);
            }
        };
        self.env.spawn("panic", verdict).detach();
    }

    /// Fails the test, unless the cluster has stopped.
    fn report(&self, kind: FailureKind, message: String) {
        if !self.supervisor.shared.stopped.is_cancelled() {
            self.supervisor.traffic.report(kind, message);
        }
    }
}

struct Surroundings {
    instance: Arc<Instance>,
    pod: Arc<Pod>,
    server: Server,
    /// The entry of the log that the program's next output replaces.
    unfinished_line: Option<String>,
}

impl Host for Surroundings {
    fn connect(&mut self, host: &str, socket: Socket) -> bool {
        self.server.accept(&self.pod, host, socket)
    }

    fn started(&mut self, dialer: Dialer) {
        self.pod.set_listeners(&self.instance, dialer);
    }

    fn log(&mut self, line: &str) {
        let supervisor = &self.instance.supervisor;
        let log = &supervisor.shared.log;
        log.replace(self.unfinished_line.take(), &supervisor.name, line);
    }

    fn log_unfinished(&mut self, text: &str) {
        let supervisor = &self.instance.supervisor;
        let earlier = self.unfinished_line.take();
        self.unfinished_line = Some(
            supervisor
                .shared
                .log
                .replace(earlier, &supervisor.name, text),
        );
    }

    fn panicked(&mut self, message: &str) {
        let name = &self.instance.supervisor.name;
        let message = format!("a task of the process {name:?} {}", plain_text(message));
        self.instance.judge_panic(message);
    }

    fn poll_signal(&mut self, cx: &mut Context<'_>) -> Poll<i32> {
        let mut ledger = lock(&self.instance.supervisor.ledger);
        ledger.signal_reader.register(cx.waker());
        ledger
            .signals
            .pop_front()
            .map_or(Poll::Pending, Poll::Ready)
    }

    fn is_stopped(&self) -> bool {
        let cluster = &self.instance.supervisor.shared;
        cluster.stopped.is_cancelled() || self.instance.dead.is_cancelled()
    }
}
