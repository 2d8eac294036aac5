//! A directory in which a shell has `arena` on its path.

use luthier_env::Env;
use luthier_lab::{Daemon, wait};
use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};
use tempfile::TempDir;

/// It only ends a test that would hang.
const PATIENCE: Duration = Duration::from_secs(120);

pub(crate) struct Sandbox {
    directory: TempDir,
}

/// `arena dev`. Dropping it stops its runs too, unlike a kill.
pub(crate) struct Dev(Option<Daemon>);

impl Sandbox {
    pub(crate) fn new() -> Self {
        let directory = TempDir::new().unwrap();
        fs::create_dir(directory.path().join("tmp")).unwrap();
        fs::write(directory.path().join("exports"), "").unwrap();
        Self { directory }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(crate) fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.path(name), content).unwrap();
    }

    /// Starts `dev`, and gives later scripts the variables that it has printed.
    pub(crate) fn dev(&self, flags: &str) -> Dev {
        let daemon = self.start("dev", &format!("dev {flags}"), "Ready.");
        let log = daemon.log();
        let exports = log.lines().filter(|line| line.starts_with("export "));
        self.write("exports", Vec::from_iter(exports).join("\n"));
        Dev(Some(daemon))
    }

    /// Starts a server in the directory `name`, and returns it with its address.
    pub(crate) fn server(&self, name: &str, flags: &str) -> (Daemon, String) {
        let line = format!("server --data-dir {name} {flags}");
        let daemon = self.start(name, &line, "the server is ready");
        let address = || {
            let log = daemon.log();
            let mut lines = log.lines().map(str::to_owned);
            lines.find(|line| line.starts_with("127.0.0.1:"))
        };
        until("the address is printed", || address().is_some());
        let address = address().unwrap();
        (daemon, address)
    }

    /// Makes later scripts call `servers`, with the client token in the directory `name`.
    pub(crate) fn connect(&self, servers: &str, name: &str) {
        let exports =
            format!("export ARENA_SERVERS={servers} ARENA_TOKEN_FILE={name}/client.token");
        self.write("exports", exports);
    }

    pub(crate) fn start(&self, name: &str, arguments: &str, ready: &str) -> Daemon {
        let mut command = self.command("bash");
        command.args(["-c", &format!(". ./exports; exec arena {arguments}")]);
        Daemon::start(command, &self.path(&format!("{name}.log")), ready).unwrap()
    }

    /// Runs a script that must succeed, and returns its stdout.
    #[track_caller]
    pub(crate) fn sh(&self, script: &str) -> String {
        let (code, stdout, stderr) = self.run(script);
        assert_eq!(code, 0, "{script}\n{stdout}{stderr}");
        stdout
    }

    /// Runs a script that must exit with `expected`, and returns its stderr.
    #[track_caller]
    pub(crate) fn fails(&self, expected: i32, script: &str) -> String {
        let (code, stdout, stderr) = self.run(script);
        assert_eq!(code, expected, "{script}\n{stdout}{stderr}");
        stderr
    }

    fn run(&self, script: &str) -> (i32, String, String) {
        let mut command = self.command("timeout");
        command.arg(PATIENCE.as_secs().to_string());
        command.args(["bash", "-euo", "pipefail", "-c"]);
        let output = command
            .arg(format!(". ./exports\n{script}"))
            .output()
            .unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        let code = output.status.code().unwrap();
        (code, text(output.stdout), text(output.stderr))
    }

    fn command(&self, program: &str) -> Command {
        let inherited = env::var_os("PATH").unwrap();
        let directories = [examples()].into_iter().chain(env::split_paths(&inherited));
        let mut command = Command::new(program);
        command.env("PATH", env::join_paths(directories).unwrap());
        command.env("TMPDIR", self.path("tmp"));
        command.current_dir(self.directory.path());
        command
    }
}

impl Dev {
    pub(crate) fn log(&self) -> String {
        self.0.as_ref().unwrap().log()
    }

    /// Presses Ctrl-C, and returns whether it has exited with 0.
    pub(crate) fn stop(&mut self) -> bool {
        self.0.take().is_some_and(|mut daemon| {
            daemon.signal("INT");
            daemon.wait()
        })
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Returns the directory into which `cargo test` builds examples.
fn examples() -> PathBuf {
    let test = env::current_exe().unwrap();
    let directory = test
        .parent()
        .and_then(Path::parent)
        .unwrap()
        .join("examples");
    let hint = "build it with `cargo test -p luthier-program --no-run`";
    assert!(directory.join("arena").exists(), "{hint}");
    directory
}

pub(crate) fn until(what: &str, holds: impl Fn() -> bool) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_time().build().unwrap().block_on(async {
        let env = Env::real();
        let interval = Duration::from_millis(100);
        wait::until(
            what,
            PATIENCE,
            interval,
            |it| env.sleep(it),
            async || holds(),
        )
        .await;
    });
}

#[track_caller]
pub(crate) fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in:\n{text}");
}
