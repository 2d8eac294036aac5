//! Executables with the preloaded library. This binary has no `interpose!`, and each test starts a
//! copy of it as an ordinary program.
#![expect(
    clippy::disallowed_methods,
    reason = "the subject is code that uses the system directly"
)]

mod formats;
mod processes;
mod waits;

use super::{Dialer, Host, Main, Socket};
use luthier_env::{Env, lock};
use std::{
    env, process,
    sync::{Arc, Mutex},
    task::{Context, Poll},
    thread,
    time::{Duration, SystemTime},
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The variable that gives a copy of a test its part.
const PART_VARIABLE: &str = "LUTHIER_TEST_PART";
/// The exit status of a part that has run to its end.
const DONE: i32 = 42;
const START: u64 = 1_767_225_600;
const SECOND: Duration = Duration::from_secs(1);
const ECHO: &str = "127.0.0.7:7";
const ECHO_DELAY: Duration = Duration::from_millis(70);

/// A host that echoes each connection to [`ECHO`] after its end and a delay.
struct Recorder {
    env: Env,
    dialer: Arc<Mutex<Option<Dialer>>>,
    lines: Vec<String>,
    panics: Vec<String>,
}

impl Recorder {
    fn new(env: &Env) -> Self {
        Self {
            env: env.clone(),
            dialer: Arc::default(),
            lines: vec![],
            panics: vec![],
        }
    }

    async fn run(mut self, program: Main) -> Self {
        let status = program
            .run("p", &self.env.clone(), &mut self)
            .await
            .unwrap();
        assert_eq!(status.code(), Some(DONE), "{status}: {:#?}", self.lines);
        self
    }
}

impl Host for Recorder {
    fn started(&mut self, dialer: Dialer) {
        *lock(&self.dialer) = Some(dialer);
    }

    fn connect(&mut self, host: &str, mut socket: Socket) -> bool {
        let env = self.env.clone();
        let echo = async move {
            let mut bytes = vec![];
            socket.read_to_end(&mut bytes).await?;
            env.sleep(ECHO_DELAY).await;
            socket.write_all(&bytes).await
        };
        if host == ECHO {
            self.env.spawn("echo", echo).detach();
        }
        host == ECHO
    }

    fn log(&mut self, line: &str) {
        self.lines.push(line.to_owned());
    }

    fn panicked(&mut self, message: &str) {
        self.panics.push(message.to_owned());
    }

    fn poll_signal(&mut self, _: &mut Context<'_>) -> Poll<i32> {
        Poll::Pending
    }

    fn is_stopped(&self) -> bool {
        false
    }
}

/// Returns a command for a copy of this test. In that copy, it runs `work` and exits.
fn part(name: &str, work: impl FnOnce()) -> process::Command {
    if env::var(PART_VARIABLE).is_ok_and(|own| own == name) {
        work();
        process::exit(DONE);
    }
    let mut command = process::Command::new(env::current_exe().unwrap());
    command.args([
        "--exact",
        thread::current().name().unwrap(),
        "--nocapture",
        "--quiet",
    ]);
    // With more threads, the harness would wait with a timeout.
    command.arg("--test-threads=1").env(PART_VARIABLE, name);
    command
}

/// Returns an executable that runs `work`.
fn program(work: impl FnOnce()) -> Main {
    let command = part("program", work);
    Main::executable(command.get_program())
        .with_args(command.get_args())
        .with_env(PART_VARIABLE, "program")
}

fn execute(seed: u64, program: Main) -> Recorder {
    crate::run(seed, async |sim| Recorder::new(&sim.env).run(program).await)
}

fn elapsed() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap() - Duration::from_secs(START)
}
