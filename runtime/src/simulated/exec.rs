//! Exec, probes, hooks and attach in simulated containers.

use super::{
    Program, Simulated, not_found,
    process::Process,
    shell::{Gap, Purpose, Shell, Sink, Stdin},
};
use crate::{Command, ContainerId, Error, ErrorKind, ExecOutput, Output, Result, Session};
use luthier_env::Cancel;
use std::{sync::Arc, time::Duration};

/// The exit code of a command whose container ends first.
const KILLED: i32 = 137;

/// The state of a running container at the start of a command.
struct Target {
    ready: bool,
    program: Program,
    process: Option<Arc<Process>>,
    ended: Cancel,
}

impl Simulated {
    fn target(&self, op: &'static str, id: &ContainerId) -> Result<Target> {
        let ready = self.is_ready(op, id)?;
        let pods = self.inner.lock();
        let found = pods.containers.get(id);
        let found = found.ok_or_else(|| not_found(op, &id.0))?;
        Ok(Target {
            ready,
            program: found.program.clone(),
            process: found.process.clone(),
            ended: found.ended.clone(),
        })
    }

    /// Runs the command of a probe or a hook.
    pub(super) async fn check(
        &self,
        id: &ContainerId,
        command: &[String],
        limit: Duration,
    ) -> Result<ExecOutput> {
        let target = self.target("exec", id)?;
        let timeout = || Error::new(ErrorKind::Timeout, "exec", &id.0);
        let Some(process) = target.process else {
            let (duration, output) = without_shell(command, &target);
            self.env.sleep(duration.min(limit)).await;
            return (duration < limit).then_some(output).ok_or_else(timeout);
        };
        let is_hook = process.config.hook_commands.iter().any(|c| c == command);
        let (stdout, stderr) = (Sink::buffer(), Sink::buffer());
        let streams = (Stdin::default(), stdout.clone(), stderr.clone());
        let mut shell = Shell::new(process, Purpose::Check, target.program, streams);
        let code = luthier_env::select! {
            () = target.ended.cancelled() => KILLED,
            ran = self.env.timeout(limit, shell.run(command)) => match ran.map_err(|_| timeout())? {
                Ok(0) if is_hook || shell.used_script() => 0,
                Ok(0) | Err(Gap(_)) => i32::from(!is_hook && !target.ready),
                Ok(code) => code,
            },
        };
        Ok(ExecOutput {
            code,
            stdout: stdout.take(),
            stderr: stderr.take(),
        })
    }

    pub(super) fn exec(
        &self,
        id: &ContainerId,
        command: Vec<String>,
        stdin: bool,
        tty: bool,
    ) -> Result<Session> {
        let target = self.target("exec", id)?;
        let (session, peer) = Session::new();
        let (env, output) = (self.env.clone(), peer.output);
        let work = async move {
            let Some(process) = target.process else {
                let (duration, result) = without_shell(&command, &target);
                env.sleep(duration).await;
                for message in [
                    Output::Stdout(result.stdout.into()),
                    Output::Stderr(result.stderr.into()),
                    Output::End(Ok(result.code)),
                ] {
                    let _ = output.send(message).await;
                }
                // The caller's input is accepted, and ignored, until here.
                return drop(peer.input);
            };
            let [stdout, stderr] = [false, true].map(|stderr| Sink::Session {
                output: output.clone(),
                stderr,
                tty,
            });
            let input = if stdin {
                Stdin::from_session(peer.input, tty)
            } else {
                Stdin::default()
            };
            let streams = (input, stdout, stderr);
            let mut shell = Shell::new(process, Purpose::Exec, target.program, streams);
            let code = luthier_env::select! {
                () = output.closed() => return,
                () = target.ended.cancelled() => KILLED,
                code = shell.run(&command) => code.unwrap_or(127),
            };
            let _ = output.send(Output::End(Ok(code))).await;
        };
        self.env.spawn(format!("exec in {id}"), work).detach();
        Ok(session)
    }

    pub(super) fn attach(&self, id: &ContainerId, stdin: bool) -> Result<Session> {
        let process = self.target("attach", id)?.process;
        let (session, mut peer) = Session::new();
        if let Some(process) = &process {
            process.attach(&peer.output);
        }
        let process = process.filter(|process| stdin && process.config.stdin);
        let (inner, hints, of) = (self.inner.clone(), self.inner.hints.subscribe(), id.clone());
        let work = async move {
            let copy_input = async {
                let mut open = true;
                while open {
                    let message = peer.input.recv().await;
                    open = message.is_some();
                    let message = message.unwrap_or(Command::Close);
                    if let Some(process) = &process
                        && let Some(input) = &process.input
                        && (message != Command::Close || process.config.stdin_once)
                    {
                        let _ = input.send(message).await;
                    }
                }
                std::future::pending::<()>().await;
            };
            let code = luthier_env::select! {
                code = inner.ended(&of, hints) => code,
                () = peer.output.closed() => return,
                () = copy_input => return,
            };
            let _ = peer.output.send(Output::End(Ok(code))).await;
        };
        self.env.spawn(format!("attach {id}"), work).detach();
        Ok(session)
    }
}

/// Returns the duration and the output of an exec in a runtime without a shell.
fn without_shell(command: &[String], target: &Target) -> (Duration, ExecOutput) {
    if let Some(scripted) = target.program.exec(command) {
        return (Duration::ZERO, scripted.clone());
    }
    let mut output = ExecOutput::default();
    let mut duration = Duration::ZERO;
    let words: Vec<_> = command.iter().map(String::as_str).collect();
    match words[..] {
        ["exit", code] => output.code = code.parse().unwrap_or(1),
        ["sleep", seconds] => duration = Duration::from_secs(seconds.parse().unwrap_or(0)),
        ["say", out, err] => {
            output.stdout = format!("{out}\n").into();
            output.stderr = format!("{err}\n").into();
        }
        _ => output.code = i32::from(!target.ready),
    }
    (duration, output)
}
