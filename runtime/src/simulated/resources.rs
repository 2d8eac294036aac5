//! The limits and the resource usage of simulated containers.

use super::{Program, Simulated, SimulatedContainer};
use crate::{ContainerId, Error, Resources, Result, SandboxId};
use luthier_env::MonotonicTime;

impl Simulated {
    /// Sets a container's [usage](Program::with_usage) from now on. Returns `false` if the
    /// container does not exist.
    pub fn set_usage(&self, id: &ContainerId, millicores: u64, memory_bytes: u64) -> bool {
        let mut pods = self.inner.lock();
        let Some(c) = pods.containers.get_mut(id) else {
            return false;
        };
        let program = c.program.clone().with_usage(millicores, memory_bytes);
        c.set_program(program, self.env.now());
        true
    }

    /// Returns a container's limits after all updates.
    pub fn resources(&self, id: &ContainerId) -> Option<Resources> {
        let pods = self.inner.lock();
        Some(pods.containers.get(id)?.config.resources.clone())
    }

    /// Returns a sandbox's limits after all updates.
    pub fn sandbox_resources(&self, id: &SandboxId) -> Option<Resources> {
        Some(self.inner.lock().sandboxes.get(id)?.resources.clone())
    }

    /// Returns the limits that [`update_parent`](crate::ContainerRuntime::update_parent) has set.
    pub fn parent_resources(&self, parent: &str) -> Option<Resources> {
        self.inner.lock().parent_resources.get(parent).cloned()
    }

    pub(super) fn check_limits(
        &self,
        op: &'static str,
        subject: &str,
        resources: &Resources,
    ) -> Result<()> {
        let checked = self.capabilities.check("", resources.features());
        checked.map_err(|kind| Error::new(kind, op, subject))
    }
}

impl SimulatedContainer {
    /// Replaces the program, and keeps the CPU time that the previous one has used.
    pub(super) fn set_program(&mut self, program: Program, now: MonotonicTime) {
        self.cpu_checkpoint = self.started.map(|_| (now, self.cpu_nanos(now)));
        self.program = program;
    }

    pub(super) fn cpu_nanos(&self, now: MonotonicTime) -> u64 {
        let (since, used) = self
            .cpu_checkpoint
            .unwrap_or((self.started.unwrap_or(now), 0));
        let micros = (now - since).as_micros() as u64;
        used.saturating_add(micros.saturating_mul(self.program.cpu_millicores))
    }
}
