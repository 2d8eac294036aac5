//! The course of a running container: its [`Program`](super::Program), and its command.

use super::{Simulated, SimulatedContainer, exited, out_of_memory};
use crate::{ContainerId, Exit};

impl Simulated {
    /// Calls the function of [`with_programs`](Self::with_programs) again for each container that
    /// has not exited, so that a script can change while its containers run.
    ///
    /// Times still count from a container's start: a log line or an exit that is due happens now.
    pub fn refresh_programs(&self) {
        let live: Vec<_> = {
            let pods = self.inner.lock();
            let live = pods.containers.iter();
            let live = live.filter(|(_, c)| !c.ended.is_cancelled());
            live.map(|(id, _)| id.clone()).collect()
        };
        for id in live {
            let config = self
                .inner
                .lock()
                .containers
                .get(&id)
                .map(|c| c.complete_config());
            let Some(config) = config else { continue };
            let program = (self.programs)(&config);
            match self.inner.lock().containers.get_mut(&id) {
                Some(c) if c.program != program => c.set_program(program, self.env.now()),
                _ => continue,
            }
            self.follow_program(&id);
            self.follow_readiness(&id);
            self.end_with_command(&id);
        }
    }

    /// Schedules the log lines and the exit of a started container, in place of earlier ones.
    pub(super) fn follow_program(&self, id: &ContainerId) {
        let mut pods = self.inner.lock();
        let Some(c) = pods.containers.get_mut(id) else {
            return;
        };
        let Some(started) = c.started else { return };
        c.script.cancel();
        c.script = c.ended.child();
        let (exit, process) = (c.program.exit, c.process.clone());
        let mut lines = c.program.logs.clone();
        for done in &c.logged {
            let at = lines.iter().position(|line| line == done);
            at.map(|at| lines.remove(at));
        }
        lines.retain(|(at, _)| process.is_some() && exit.is_none_or(|(end, _)| *at <= end));
        lines.sort_by_key(|(at, _)| *at);
        if lines.is_empty() && exit.is_none() {
            return;
        }
        let make_exit = if c.program.oom { out_of_memory } else { exited };
        let replaced = c.script.clone();
        drop(pods);
        let (env, inner, of) = (self.env.clone(), self.inner.clone(), id.clone());
        let script = async move {
            for (after, line) in lines {
                env.sleep_until(started + after).await;
                let text = format!("{line}\n");
                if let Some(c) = inner.lock().containers.get_mut(&of) {
                    c.logged.push((after, line));
                }
                if let Some(process) = &process {
                    process.print(false, text.as_bytes()).await;
                }
            }
            if let Some((after, code)) = exit {
                env.sleep_until(started + after).await;
                inner.end(&of, env.wall(), |started, now| {
                    make_exit(started, now, code)
                });
            }
        };
        let work = async move {
            luthier_env::select! { () = replaced.cancelled() => {}, () = script => {} }
        };
        self.env.spawn(format!("container {id}"), work).detach();
    }

    /// Keeps [`ContainerStatus::unready`](crate::ContainerStatus) current, if there is a shell.
    pub(super) fn follow_readiness(&self, id: &ContainerId) {
        let (now, mut next) = (self.env.now(), None);
        self.inner.change(id, |status, c| {
            let Some(started) = c.started.filter(|_| c.process.is_some()) else {
                return false;
            };
            let ready_at = c.program.ready_after.map(|after| started + after);
            next = ready_at.filter(|at| *at > now).zip(Some(c.script.clone()));
            let unready = ready_at.is_none_or(|at| at > now);
            std::mem::replace(&mut status.unready, unready) != unready
        });
        let Some((at, replaced)) = next else { return };
        let (runtime, of) = (self.clone(), id.clone());
        let work = async move {
            luthier_env::select! {
                () = replaced.cancelled() => {}
                () = runtime.env.sleep_until(at) => runtime.follow_readiness(&of),
            }
        };
        self.env.spawn(format!("readiness of {id}"), work).detach();
    }

    /// Starts the command of a container that has a shell.
    pub(super) fn run_command(&self, id: &ContainerId) {
        let of = |c: &SimulatedContainer| Some((c.process.clone()?, c.ended.clone()));
        let Some((process, ended)) = self
            .inner
            .lock()
            .containers
            .get(id)
            .map(Box::as_ref)
            .and_then(of)
        else {
            return;
        };
        if process.is_opaque() && process.input.is_none() && !process.config.runs_to_completion {
            return; // it stands for a server, and has nothing to run
        }

        let (runtime, of, command) = (self.clone(), id.clone(), process.run());
        let work = async move {
            let code = luthier_env::select! {
                () = ended.cancelled() => return,
                code = command => code,
            };
            if let Some(c) = runtime.inner.lock().containers.get_mut(&of) {
                c.command_exit = code;
            }
            runtime.end_with_command(&of);
        };
        self.env.spawn(format!("command of {id}"), work).detach();
    }

    /// Ends a container whose command has ended, unless its program decides the exit.
    fn end_with_command(&self, id: &ContainerId) {
        let due = |c: &SimulatedContainer| {
            let scripted = c.program.exit.is_some() || c.program.no_exit;
            c.command_exit.filter(|_| !scripted)
        };
        let Some(code) = self
            .inner
            .lock()
            .containers
            .get(id)
            .map(Box::as_ref)
            .and_then(due)
        else {
            return;
        };
        let exit = |started, now| Exit::new(code, Some(started), now);
        self.inner.end(id, self.env.wall(), exit);
    }
}
