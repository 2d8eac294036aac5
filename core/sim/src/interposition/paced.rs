//! A program without hooks, which runs in real time in a sandbox.
//!
//! The simulation stays what it is. The program's task holds back its clock, and looks for traffic
//! between two ticks.

mod clock;
mod names;

use super::{
    listener::Dialer,
    notifier::Redirector,
    output::{Output, PanicReader},
    real,
    sandbox::{Process, Sandbox},
    socket::Sockets,
    turns::Host,
};
use clock::Clock;
use luthier_env::Env;
use names::NameServer;
use std::{
    future::poll_fn,
    io,
    process::{Command, ExitStatus, Stdio},
    sync::Arc,
    task::{Context, Poll},
};

/// A running program. Dropping it kills the process and all that it has started.
pub(super) struct Paced {
    process: Process,
    sandbox: Sandbox,
    redirector: Redirector,
    name_server: NameServer,
    sockets: Arc<Sockets>,
    output: Output,
    panics: PanicReader,
}

impl Paced {
    pub(super) fn spawn(mut command: Command, sandbox: Sandbox) -> io::Result<Self> {
        let output = Output::new()?;
        command.stdin(Stdio::null());
        command.stdout(output.writer()?);
        command.stderr(output.writer()?);
        let name_server = NameServer::open(sandbox.entrance())?;
        let pending = Redirector::install(&mut command)?;

        let program = command.get_program().display().to_string();
        let process = sandbox.spawn(command).map_err(|error| {
            io::Error::new(error.kind(), format!("cannot start {program}: {error}"))
        })?;
        Ok(Self {
            redirector: Redirector::new(pending, sandbox.entrance())?,
            process,
            sandbox,
            name_server,
            sockets: Arc::default(),
            output,
            panics: PanicReader::default(),
        })
    }

    pub(super) async fn run(mut self, env: &Env, host: &mut dyn Host) -> io::Result<ExitStatus> {
        let entrance = self.sandbox.entrance().clone();
        host.started(Dialer::over_tcp(self.sockets.clone(), entrance));
        let mut clock = Clock::new(self.process.id());
        loop {
            let status = self.process.try_wait()?;
            self.forward_output(host)?;
            let has_traffic = poll_fn(|cx| Poll::Ready(self.exchange(cx, host))).await;
            if let Some(status) = status {
                self.output.finish(&mut |line| host.log(line))?;
                return Ok(status);
            }
            clock.advance(env, has_traffic).await;
        }
    }

    /// Passes on all that waits in either direction, and returns whether there was anything.
    fn exchange(&mut self, cx: &mut Context<'_>, host: &mut dyn Host) -> bool {
        while let Poll::Ready(signal) = host.poll_signal(cx) {
            self.process.signal(signal);
        }

        let has_resolved = self.name_server.serve();
        let has_connected = self.redirector.serve(&mut |address, stream| {
            let name = self.name_server.host_of(address);
            Ok(host.connect(&name, self.sockets.add(stream)?))
        });
        let has_sent = real::is_any_ready(&mut self.sockets.awaited());
        if has_sent {
            self.sockets.wake_ready();
        }
        self.sockets.take_change(cx) || has_resolved || has_connected || has_sent
    }

    fn forward_output(&mut self, host: &mut dyn Host) -> io::Result<()> {
        self.output.forward(&mut |line| {
            host.log(line);
            if let Some(message) = self.panics.read(line) {
                host.panicked(&message);
            }
        })?;
        if let Some(text) = self.output.unfinished_line() {
            host.log_unfinished(&text);
        }
        Ok(())
    }
}
