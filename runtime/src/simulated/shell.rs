//! A small POSIX shell for simulated containers. [`Simulated::with_shell`](crate::Simulated) lists
//! what it has. It never guesses: anything else is a [`Gap`].

mod expand;
mod files;
mod parse;
mod programs;
mod streams;

pub(super) use files::Files;
pub(super) use streams::{Sink, Stdin};

use super::{Program, process::Process};
use futures::{FutureExt, future::BoxFuture};
use luthier_env::Backoff;
use parse::{Command, Link, ParseError, Redirect, Script, Step, parse};
use std::{collections::BTreeMap, mem::replace, path::PathBuf, sync::Arc, time::Duration};

/// The capacity of a pipe, and the maximum size of a command's words.
const MAX_TEXT_BYTES: usize = 1 << 20;
/// The maximum nesting of compound commands, substitutions and shells.
const MAX_DEPTH: usize = 24;
/// The number of commands after which a script that has not slept is paused.
const MAX_BUSY_COMMANDS: u32 = 1000;
/// The first pause of a busy script. Each further one is twice as long, up to the maximum.
const MIN_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_secs(60);
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The reason for running a command, which decides what a [`Gap`] does.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The container's command. A gap ends the shell.
    Main,
    /// A probe or a hook. A gap ends the shell, and so does a file that the image's program may
    /// have written.
    Check,
    /// An exec session. A gap is printed, and fails its command with 127.
    Exec,
}

/// The description of something that a real container has and this shell lacks.
#[derive(Debug)]
pub(super) struct Gap(pub(super) String);

/// The reason for leaving a script early.
enum Leave {
    Exit(i32),
    Break,
    Continue,
    Gap(Gap),
}

/// The exit code of a command, unless it leaves the script.
type Flow<T = i32> = Result<T, Leave>;

pub(super) struct Shell {
    process: Arc<Process>,
    purpose: Purpose,
    program: Program,
    used_script: bool,
    scope: Scope,
    stdin: Stdin,
    stdout: Sink,
    stderr: Sink,
    /// The exit code of the last command.
    status: i32,
    /// Whether the command is tested, so that its failure does not end a script with `set -e`.
    tested: bool,
    depth: usize,
    busy_commands: u32,
    pauses: Backoff,
}

/// The state that a subshell cannot change for its parent.
#[derive(Clone, Default)]
struct Scope {
    /// The value of each variable, and whether it is exported.
    variables: BTreeMap<String, (String, bool)>,
    /// `$0`, `$1` and so on.
    arguments: Vec<String>,
    directory: PathBuf,
    exit_on_error: bool,
}

/// Returns the name of a program without the system directory that holds it.
pub(super) fn program_name(path: &str) -> &str {
    let name = path.strip_prefix("/usr").unwrap_or(path);
    name.strip_prefix("/bin/").unwrap_or(path)
}

pub(super) fn is_shell(path: &str) -> bool {
    matches!(program_name(path), "sh" | "ash" | "bash" | "dash")
}

impl Shell {
    pub(super) fn new(
        process: Arc<Process>,
        purpose: Purpose,
        program: Program,
        (stdin, stdout, stderr): (Stdin, Sink, Sink),
    ) -> Self {
        process.files.create_root();
        let config = &process.config;
        let standard = [
            ("HOME", "/root"),
            ("HOSTNAME", &process.hostname),
            ("PATH", DEFAULT_PATH),
        ];
        let own = process.environment.variables();
        let own = own.map(|(name, value)| (&**name, &**value));
        let export = |(name, value): (&str, &str)| (name.to_owned(), (value.to_owned(), true));
        let scope = Scope {
            variables: standard.into_iter().chain(own).map(export).collect(),
            directory: PathBuf::from("/").join(&config.working_dir),
            ..Scope::default()
        };
        Self {
            process,
            purpose,
            program,
            used_script: false,
            scope,
            stdin,
            stdout,
            stderr,
            status: 0,
            tested: false,
            depth: 0,
            busy_commands: 0,
            pauses: Backoff::new(MIN_PAUSE, MAX_PAUSE),
        }
    }

    /// Runs one program with its arguments, and returns its exit code.
    pub(super) async fn run(&mut self, command: &[String]) -> Result<i32, Gap> {
        match self.call(command).await {
            Ok(code) | Err(Leave::Exit(code)) => Ok(code),
            Err(Leave::Break | Leave::Continue) => Ok(0),
            Err(Leave::Gap(gap)) => Err(gap),
        }
    }

    /// Returns whether a result came from [`Program::execs`].
    pub(super) fn used_script(&self) -> bool {
        self.used_script
    }

    async fn gap(&mut self, why: String) -> Flow {
        match self.purpose {
            Purpose::Exec => self.fail(127, format!("sh: {why}")).await,
            Purpose::Main | Purpose::Check => Err(Leave::Gap(Gap(why))),
        }
    }

    async fn fail(&mut self, code: i32, message: String) -> Flow {
        self.stderr.write((message + "\n").as_bytes()).await;
        Ok(code)
    }

    /// Ends the script for an error that a real shell has too.
    async fn abort<T>(&mut self, why: &str) -> Flow<T> {
        Err(Leave::Exit(self.fail(2, format!("sh: {why}")).await?))
    }

    /// Runs the text of a script, which is continued from stdin if `more`.
    async fn source(&mut self, mut text: String, mut more: bool) -> Flow {
        self.status = 0;
        loop {
            match parse(&text) {
                Ok(script) => {
                    self.script(&script).await?;
                    text.clear();
                }
                Err(ParseError::Incomplete) if more && text.len() < MAX_TEXT_BYTES => {}
                Err(ParseError::Incomplete) => return self.abort("unexpected end of file").await,
                Err(ParseError::Unsupported(what)) => {
                    let why = format!("the simulated shell does not support {what}");
                    self.status = self.gap(why).await?;
                    text.clear();
                }
            }
            if !more {
                return Ok(self.status);
            }
            match self.stdin.line().await {
                Some(line) => text += &(line + "\n"),
                None => more = false,
            }
        }
    }

    fn script<'a>(&'a mut self, script: &'a Script) -> BoxFuture<'a, Flow> {
        async move {
            if self.depth >= MAX_DEPTH {
                return self.abort("commands are nested too deeply").await;
            }
            self.depth += 1;
            let flow = self.steps(script).await;
            self.depth -= 1;
            flow
        }
        .boxed()
    }

    async fn steps(&mut self, script: &Script) -> Flow {
        for (index, step) in script.iter().enumerate() {
            match step.link {
                Link::And if self.status != 0 => continue,
                Link::Or if self.status == 0 => continue,
                _ => {}
            }
            let is_linked = script.get(index + 1).is_some_and(|s| s.link != Link::Then);
            let tested = self.tested || is_linked || step.negated;
            let before = replace(&mut self.tested, tested);
            let flow = self.pipeline(step).await;
            self.tested = before;
            self.status = if step.negated {
                (flow? == 0).into()
            } else {
                flow?
            };
            // A compound command has ended the script already if it had to.
            let is_compound = matches!(
                step.commands[..],
                [(
                    Command::Group(_) | Command::If(..) | Command::For(..) | Command::While(..),
                    _
                )]
            );
            if self.status != 0 && self.scope.exit_on_error && !tested && !is_compound {
                return Err(Leave::Exit(self.status));
            }
        }
        Ok(self.status)
    }

    async fn pipeline(&mut self, step: &Step) -> Flow {
        if let [(command, redirects)] = &step.commands[..] {
            return self.redirected(command, redirects).await;
        }
        let (stdout, mut stdin, mut flow) = (self.stdout.clone(), None, Ok(0));
        for (index, (command, redirects)) in step.commands.iter().enumerate() {
            if index > 0 {
                let piped = replace(&mut self.stdin, Stdin::from_data(self.stdout.take()));
                stdin.get_or_insert(piped);
            }
            let is_last = index + 1 == step.commands.len();
            self.stdout = if is_last {
                stdout.clone()
            } else {
                Sink::buffer()
            };
            let scope = self.scope.clone();
            flow = self.redirected(command, redirects).await;
            flow = self.leave_subshell(scope, flow);
            if flow.is_err() {
                break;
            }
        }
        self.stdout = stdout;
        stdin.into_iter().for_each(|stdin| self.stdin = stdin);
        flow
    }

    fn leave_subshell(&mut self, parent: Scope, flow: Flow) -> Flow {
        self.scope = parent;
        match flow {
            Err(Leave::Exit(code)) => Ok(code),
            Err(Leave::Break | Leave::Continue) => Ok(0),
            other => other,
        }
    }

    async fn subshell(&mut self, script: &Script) -> Flow {
        let scope = self.scope.clone();
        let flow = self.script(script).await;
        self.leave_subshell(scope, flow)
    }

    async fn redirected(&mut self, command: &Command, redirects: &[Redirect]) -> Flow {
        self.pace().await;
        let (stdout, stderr, mut stdin) = (self.stdout.clone(), self.stderr.clone(), None);
        let flow = async {
            for redirect in redirects {
                if let Some(code) = self.redirect(redirect, &mut stdin).await? {
                    return Ok(code);
                }
            }
            self.command(command).await
        };
        let flow = flow.await;
        (self.stdout, self.stderr) = (stdout, stderr);
        stdin.into_iter().for_each(|stdin| self.stdin = stdin);
        flow
    }

    /// Applies a redirection, and keeps a replaced stdin in `saved`. Returns the code of a failure.
    async fn redirect(&mut self, to: &Redirect, saved: &mut Option<Stdin>) -> Flow<Option<i32>> {
        let (stderr, sink) = match to {
            Redirect::Input(word) => {
                let name = self.joined(word).await?;
                let Some(data) = self.read_file(&name)? else {
                    return self.no_such_file("sh", &name).await.map(Some);
                };
                saved.get_or_insert(replace(&mut self.stdin, Stdin::from_data(data)));
                return Ok(None);
            }
            Redirect::Duplicate { stderr, to_stderr } => {
                let other = if *to_stderr {
                    &self.stderr
                } else {
                    &self.stdout
                };
                (stderr, other.clone())
            }
            Redirect::Output {
                stderr,
                append,
                file,
            } => {
                let name = self.joined(file).await?;
                match self.open_file(&name, *append) {
                    Ok(sink) => (stderr, sink),
                    Err(why) => return self.fail(1, format!("sh: {name}: {why}")).await.map(Some),
                }
            }
        };
        *if *stderr {
            &mut self.stderr
        } else {
            &mut self.stdout
        } = sink;
        Ok(None)
    }

    async fn pace(&mut self) {
        self.busy_commands += 1;
        if self.busy_commands >= MAX_BUSY_COMMANDS {
            self.process.env.sleep(self.pauses.next_delay()).await;
            self.busy_commands = 0;
        }
    }

    async fn command(&mut self, command: &Command) -> Flow {
        match command {
            Command::Simple { assignments, words } => {
                let words = self.fields(words).await?;
                let (mut before, mut code) = (Vec::new(), 0);
                for (name, word) in assignments {
                    let value = self.joined(word).await?;
                    code = if parse::has_substitution(word) {
                        self.status
                    } else {
                        code
                    };
                    before.push((name, self.scope.variables.get(name).cloned()));
                    self.set(name, value, !words.is_empty());
                }
                if words.is_empty() {
                    return Ok(code);
                }
                let flow = self.call(&words).await;
                for (name, old) in before.into_iter().rev() {
                    self.scope.variables.remove(name);
                    self.scope
                        .variables
                        .extend(old.map(|old| (name.clone(), old)));
                }
                flow
            }
            Command::Group(script) => self.script(script).await,
            Command::Subshell(script) => self.subshell(script).await,
            Command::If(condition, then, otherwise) => {
                if self.holds(condition).await? {
                    self.script(then).await
                } else if otherwise.is_empty() {
                    Ok(0)
                } else {
                    self.script(otherwise).await
                }
            }
            Command::For(name, words, body) => {
                let mut code = 0;
                for value in self.fields(words).await? {
                    self.set(name, value, false);
                    let Some(last) = self.round(body).await? else {
                        return Ok(0);
                    };
                    code = last;
                }
                Ok(code)
            }
            Command::While(wanted, condition, body) => {
                let mut code = 0;
                while self.holds(condition).await? == *wanted {
                    let Some(last) = self.round(body).await? else {
                        return Ok(0);
                    };
                    code = last;
                }
                Ok(code)
            }
        }
    }

    async fn holds(&mut self, condition: &Script) -> Flow<bool> {
        let before = replace(&mut self.tested, true);
        let flow = self.script(condition).await;
        self.tested = before;
        Ok(flow? == 0)
    }

    /// Runs the body of a loop once. Returns `None` after a `break`.
    async fn round(&mut self, body: &Script) -> Flow<Option<i32>> {
        match self.script(body).await {
            Err(Leave::Break) => Ok(None),
            Err(Leave::Continue) => Ok(Some(0)),
            flow => flow.map(Some),
        }
    }

    fn set(&mut self, name: &str, value: String, export: bool) {
        let variable = self.scope.variables.entry(name.to_owned()).or_default();
        *variable = (value, export || variable.1);
    }
}
