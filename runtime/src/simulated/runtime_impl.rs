//! The [`ContainerRuntime`] implementation of [`Simulated`].

use super::{
    Inner, Simulated, SimulatedContainer, SimulatedSandbox, exited, killed, latency, not_found,
    process::{Place, Process},
};
use crate::{
    Capabilities, Command, ContainerConfig, ContainerId, ContainerRuntime, ContainerStats,
    ContainerStatus, ContainerUser, Error, ErrorKind, ExecOutput, Exit, Hint, ImageService,
    MemoryDisk, NetworkOwner, Output, PodStats, PodStatus, Resources, Result, RuntimeStatus,
    Sandbox, SandboxConfig, SandboxId, SandboxNetwork, SandboxStatus, Session, State,
    StreamRequest,
};
use async_trait::async_trait;
use futures::stream::BoxStream;
use luthier_env::Cancel;
use std::{borrow::Cow, collections::BTreeMap, sync::Arc, time::Duration};

#[async_trait]
impl ContainerRuntime for Simulated {
    fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    async fn status(&self) -> Result<RuntimeStatus> {
        Ok(RuntimeStatus::ready(env!("CARGO_PKG_VERSION")))
    }

    async fn create_sandbox(&self, config: &SandboxConfig) -> Result<Sandbox> {
        self.check_limits("create", &config.pod_uid, &config.resources)?;
        latency(&self.env, &format!("{}/{}", config.pod_uid, config.attempt)).await;
        let mut guard = self.inner.lock();
        let pods = &mut *guard;
        pods.next += 1;
        let id = SandboxId(format!("{}s{:08x}", self.id_prefix, pods.next));
        let pod = pods
            .pods
            .entry(config.pod_uid.clone())
            .or_insert_with(|| PodStatus::new(&config.pod_uid));
        if let Some(old) = pod.sandboxes.iter().find(|s| s.attempt == config.attempt) {
            return Ok(Sandbox {
                id: old.id.clone(),
                network: old.network.clone(),
            });
        }
        let network = match self.capabilities.network {
            _ if config.host_network => SandboxNetwork::Host,
            NetworkOwner::Host => SandboxNetwork::Host,
            NetworkOwner::Agent => SandboxNetwork::Simulated(id.0.clone()),
            NetworkOwner::Runtime => SandboxNetwork::Done(vec![[127, 0, 0, 1].into()]),
        };
        let mut view =
            SandboxStatus::new(id.clone(), config.attempt, network.clone(), self.env.wall());
        view.namespace.clone_from(&config.namespace);
        view.name.clone_from(&config.name);
        pod.sandboxes.reserve_exact(1); // most pods have one
        pod.sandboxes.push(view);
        pod.sandboxes.sort_by_key(|s| s.attempt);
        pods.changes += 1;
        pod.generation = pods.changes;
        let sandbox = SimulatedSandbox {
            pod: config.pod_uid.clone(),
            resources: config.resources.clone(),
            labels: to_list(&config.labels),
            annotations: to_list(&config.annotations),
            place: self.disk.is_some().then(|| Place::of(config)),
        };
        pods.sandboxes.insert(id.clone(), Box::new(sandbox));
        drop(guard);
        self.inner.hints.changed(&config.pod_uid);
        Ok(Sandbox { id, network })
    }

    async fn stop_sandbox(&self, id: &SandboxId) -> Result<()> {
        let (uid, inside) = {
            let mut guard = self.inner.lock();
            let pods = &mut *guard;
            let Some(uid) = pods.sandboxes.get(id).map(|s| s.pod.clone()) else {
                return Ok(());
            };
            let Some(pod) = pods.pods.get_mut(&uid) else {
                return Ok(());
            };
            let Some(sandbox) = pod.sandboxes.iter_mut().find(|s| s.id == *id) else {
                return Ok(());
            };
            sandbox.ready = false;
            pods.changes += 1;
            pod.generation = pods.changes;
            let inside: Vec<_> = pod
                .containers
                .iter()
                .filter(|c| c.sandbox == *id)
                .map(|c| c.id.clone())
                .collect();
            (uid, inside)
        };
        for container in inside {
            self.stop(&container, Duration::ZERO).await?;
        }
        self.inner.hints.changed(&uid);
        Ok(())
    }

    async fn remove_sandbox(&self, id: &SandboxId) -> Result<()> {
        let uid = {
            let mut guard = self.inner.lock();
            let pods = &mut *guard;
            let Some(uid) = pods.sandboxes.remove(id).map(|s| s.pod) else {
                return Ok(());
            };
            if let Some(pod) = pods.pods.get_mut(&uid) {
                pod.sandboxes.retain(|s| s.id != *id);
                pod.containers.retain(|c| {
                    if c.sandbox == *id {
                        pods.containers.remove(&c.id);
                    }
                    c.sandbox != *id
                });
                pods.changes += 1;
                pod.generation = pods.changes;
                if pod.sandboxes.is_empty() {
                    pods.pods.remove(&uid);
                }
            }
            uid
        };
        self.inner.hints.changed(&uid);
        Ok(())
    }

    async fn create(&self, sandbox: &SandboxId, config: &ContainerConfig) -> Result<ContainerId> {
        if let Some(key) = config.extensions.keys().next() {
            let kind = ErrorKind::InvalidConfig(format!("unknown extension {key}"));
            return Err(Error::new(kind, "create", &config.name));
        }
        let checked = self.capabilities.check(&config.image, config.features());
        checked.map_err(|kind| Error::new(kind, "create", &config.name))?;
        let mut guard = self.inner.lock();
        let pods = &mut *guard;
        let around = pods
            .sandboxes
            .get(sandbox)
            .ok_or_else(|| not_found("create", &sandbox.0))?;
        let uid = around.pod.clone();
        let pod = pods
            .pods
            .get_mut(&uid)
            .ok_or_else(|| not_found("create", &sandbox.0))?;
        if let Some(old) = pod
            .containers
            .iter()
            .find(|c| c.sandbox == *sandbox && c.name == config.name && c.attempt == config.attempt)
        {
            return Ok(old.id.clone());
        }
        if !pod.sandboxes.iter().any(|s| s.id == *sandbox && s.ready) {
            let kind = ErrorKind::WrongState("the sandbox is stopped".into());
            return Err(Error::new(kind, "create", &config.name));
        }
        pods.next += 1;
        let id = ContainerId(format!("{}c{:08x}", self.id_prefix, pods.next));
        let mut view = ContainerStatus::new(
            id.clone(),
            sandbox.clone(),
            &config.name,
            config.attempt,
            self.env.wall(),
        );
        view.image.clone_from(&config.image);

        // An image's ID is the name under which it was pulled, and decides what runs.
        let mut config = Cow::Borrowed(config);
        if config.image != config.image_id && self.images.has(&config.image_id) {
            let config = config.to_mut();
            config.image.clone_from(&config.image_id);
        }
        view.image_id.clone_from(&config.image);
        view.labels.clone_from(&config.labels);
        view.annotations.clone_from(&config.annotations);

        // A simulated image names no user and has no groups
        let gid = config.user.gid.unwrap_or(0);
        let groups = config.user.supplemental_groups.iter().copied().chain([gid]);
        view.user = Some(ContainerUser::new(
            config.user.uid.unwrap_or(0),
            gid,
            groups,
        ));

        pod.containers.reserve_exact(1);
        pod.containers.push(view);
        pods.changes += 1;
        pod.generation = pods.changes;

        let program = (self.programs)(&config);
        let environment = self.environments.store(&config.env);
        let pod_name = config.pod_name.clone();
        let mounts = Arc::from(config.mounts.as_slice());
        let config = self.environments.configs.store(&config);
        let ended = Cancel::new();
        let process = self.disk.as_ref().zip(around.place.as_ref());
        let process = process.map(|(disk, place)| {
            Process::new(&self.env, disk, place, &id, &config, &mounts, &environment)
        });
        let running = SimulatedContainer {
            pod: uid.clone(),
            program,
            started: None,
            cpu_checkpoint: None,
            stop_requested: None,
            config,
            pod_name,
            mounts,
            environment,
            process,
            command_exit: None,
            logged: Vec::new(),
            script: ended.child(),
            ended,
        };
        pods.containers.insert(id.clone(), Box::new(running));
        drop(guard);
        self.inner.hints.changed(&uid);
        Ok(id)
    }

    async fn start(&self, id: &ContainerId) -> Result<()> {
        let duration = match self.inner.lock().containers.get(id) {
            None => return Err(not_found("start", &id.0)),
            Some(c) if c.started.is_some() => return Ok(()),
            Some(c) => c.program.start_takes,
        };
        match duration {
            Some(time) => self.env.sleep(time).await,
            None => latency(&self.env, &id.0).await,
        }
        let (now, wall) = (self.env.now(), self.env.wall());
        let mut started = false;
        let mut failed = None;
        self.inner
            .change(id, |c, r| {
                if c.state != State::Created {
                    return false;
                }
                r.started = Some(now);
                if let Some(why) = &r.program.cannot_run {
                    failed = Some(why.clone());
                    let exit = Exit::new(128, None, wall).with_reason("StartError", why);
                    c.state = State::Exited(exit);
                } else {
                    c.state = State::Running { started: wall };
                    c.unready =
                        r.process.is_some() && r.program.ready_after != Some(Duration::ZERO);
                    started = true;
                }
                true
            })
            .ok_or_else(|| not_found("start", &id.0))?;
        if let Some(why) = failed {
            return Err(Error::new(ErrorKind::CannotRun(why), "start", &id.0));
        }
        if started {
            self.follow_program(id);
            self.follow_readiness(id);
            self.run_command(id);
        }
        Ok(())
    }

    async fn stop(&self, id: &ContainerId, grace: Duration) -> Result<()> {
        let (now, wall) = (self.env.now(), self.env.wall());
        let mut end = None;
        self.inner.change(id, |c, r| match c.state {
            State::Created => {
                let exit = Exit::new(137, None, wall).with_signal(9);
                c.state = State::Exited(exit);
                true
            }
            State::Running { started } if grace.is_zero() => {
                c.state = State::Exited(killed(started, wall, 0));
                true
            }
            State::Running { .. } => {
                let requested = *r.stop_requested.get_or_insert(now);
                let kill = now + grace;
                end = Some(match r.program.stop {
                    Some((after, code)) if requested + after <= kill => {
                        (requested + after, exited as fn(_, _, _) -> _, code)
                    }
                    _ => (kill, killed as _, 137),
                });
                false
            }
            State::Exited(_) => false,
        });
        if let Some((at, make_exit, code)) = end {
            self.end_at(id, at, make_exit, code);
        }
        Ok(())
    }

    async fn remove(&self, id: &ContainerId) -> Result<()> {
        let uid = {
            let mut guard = self.inner.lock();
            let pods = &mut *guard;
            let Some(running) = pods.containers.remove(id) else {
                return Ok(());
            };
            if let Some(pod) = pods.pods.get_mut(&running.pod) {
                pod.containers.retain(|c| c.id != *id);
                pods.changes += 1;
                pod.generation = pods.changes;
            }
            running.pod.clone()
        };
        self.inner.hints.changed(&uid);
        Ok(())
    }

    async fn update(&self, id: &ContainerId, resources: &Resources) -> Result<()> {
        self.check_limits("update", &id.0, resources)?;
        let mut pods = self.inner.lock();
        let container = pods.containers.get_mut(id);
        let container = container.ok_or_else(|| not_found("update", &id.0))?;
        let mut config = ContainerConfig::clone(&container.config);
        config.resources.merge(resources);
        container.config = self.environments.configs.store(&config);
        Ok(())
    }

    async fn update_sandbox(&self, id: &SandboxId, resources: &Resources) -> Result<()> {
        self.check_limits("update", &id.0, resources)?;
        let mut pods = self.inner.lock();
        let current = pods.sandboxes.get_mut(id).map(|s| &mut s.resources);
        current
            .ok_or_else(|| not_found("update", &id.0))?
            .merge(resources);
        Ok(())
    }

    async fn update_parent(&self, parent: &str, resources: &Resources) -> Result<()> {
        self.check_limits("update", parent, resources)?;
        let mut pods = self.inner.lock();
        let current = pods.parent_resources.entry(parent.to_owned()).or_default();
        current.merge(resources);
        Ok(())
    }

    async fn view(&self, pod_uid: &str) -> Result<PodStatus> {
        let pods = self.inner.lock();
        let known = pods.pods.get(pod_uid).map(|pod| pods.view(pod));
        Ok(known.unwrap_or_else(|| {
            let mut empty = PodStatus::new(pod_uid);
            empty.generation = pods.changes;
            empty
        }))
    }

    async fn views(&self) -> Result<Vec<PodStatus>> {
        let pods = self.inner.lock();
        Ok(pods.pods.values().map(|pod| pods.view(pod)).collect())
    }

    fn hints(&self) -> BoxStream<'static, Hint> {
        self.inner.hints.subscribe()
    }

    async fn exec_sync(
        &self,
        id: &ContainerId,
        command: &[String],
        limit: Duration,
    ) -> Result<ExecOutput> {
        self.check(id, command, limit).await
    }

    async fn open(&self, request: StreamRequest) -> Result<Session> {
        match request {
            StreamRequest::Exec {
                container,
                command,
                stdin,
                tty,
            } => self.exec(&container, command, stdin, tty),
            StreamRequest::Attach { container, stdin } => self.attach(&container, stdin),
            StreamRequest::PortForward { sandbox, port } => self.forward(&sandbox, port),
        }
    }

    async fn reopen_log(&self, id: &ContainerId) -> Result<()> {
        if self.inner.lock().containers.contains_key(id) {
            Ok(())
        } else {
            Err(not_found("reopen the log of", &id.0))
        }
    }

    async fn stats(&self, pod_uid: Option<&str>) -> Result<Vec<PodStats>> {
        let (now, wall) = (self.env.now(), self.env.wall());
        let pods = self.inner.lock();
        let wanted = pods
            .pods
            .values()
            .filter(|p| pod_uid.is_none_or(|uid| uid == p.pod_uid));
        Ok(wanted
            .map(|pod| {
                let running = pod.containers.iter().filter(|c| c.state.is_running());
                let containers = running.map(|c| {
                    let mut s = ContainerStats::new(c.id.clone(), &c.name, wall);
                    if let Some(container) = pods.containers.get(&c.id) {
                        s.cpu_usage = container.cpu_nanos(now);
                        s.memory_working_set = container.program.memory_bytes;
                    }
                    s.memory_usage = Some(s.memory_working_set);
                    s.memory_rss = s.memory_usage;
                    s.pids = 1;
                    s
                });
                PodStats::new(&pod.pod_uid, containers.collect())
            })
            .collect())
    }

    fn images(&self) -> Option<&dyn ImageService> {
        Some(&self.images)
    }

    fn memory_disk(&self) -> Option<&MemoryDisk> {
        self.disk.as_ref()
    }
}

impl Simulated {
    pub(super) fn is_ready(&self, op: &'static str, id: &ContainerId) -> Result<bool> {
        let pods = self.inner.lock();
        let container = pods
            .containers
            .get(id)
            .ok_or_else(|| not_found(op, &id.0))?;
        let state = pods
            .pods
            .get(&container.pod)
            .and_then(|p| p.by_id(id))
            .map(|c| &c.state);
        match (state, container.started) {
            (Some(State::Running { .. }), Some(started)) => Ok(container
                .program
                .ready_after
                .is_some_and(|after| self.env.now() >= started + after)),
            _ => {
                let kind = ErrorKind::WrongState("the container is not running".into());
                Err(Error::new(kind, op, &id.0))
            }
        }
    }

    /// Opens a port-forward session, which succeeds if any container of the sandbox is ready.
    fn forward(&self, sandbox: &SandboxId, port: u16) -> Result<Session> {
        let inside: Vec<_> = {
            let pods = self.inner.lock();
            let pod = pods
                .sandboxes
                .get(sandbox)
                .and_then(|s| pods.pods.get(&s.pod));
            let pod = pod.ok_or_else(|| not_found("forward to", &sandbox.0))?;
            let inside = pod.containers.iter().filter(|c| c.sandbox == *sandbox);
            inside.map(|c| c.id.clone()).collect()
        };
        if !inside
            .iter()
            .any(|id| self.is_ready("forward to", id).unwrap_or(false))
        {
            let kind = ErrorKind::Failed("connection refused".into());
            return Err(Error::new(kind, "forward to", format!("{sandbox}:{port}")));
        }
        let (session, mut peer) = Session::new();
        let response = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok";
        self.env
            .spawn("simulated connection", async move {
                if let Some(Command::Data(_)) = peer.input.recv().await {
                    let _ = peer.output.send(Output::Stdout(response.into())).await;
                }
                let _ = peer.output.send(Output::End(Ok(0))).await;
            })
            .detach();
        Ok(session)
    }
}

fn to_list(map: &BTreeMap<String, String>) -> Vec<(String, String)> {
    let mut list = Vec::with_capacity(map.len());
    list.extend(map.iter().map(|(key, value)| (key.clone(), value.clone())));
    list
}

impl Inner {
    pub(super) async fn ended(&self, id: &ContainerId, mut hints: BoxStream<'static, Hint>) -> i32 {
        use futures::StreamExt;
        while hints.next().await.is_some() {
            let pods = self.lock();
            let pod = pods.containers.get(id).and_then(|r| pods.pods.get(&r.pod));
            match pod.and_then(|p| p.by_id(id)).map(|c| &c.state) {
                Some(State::Exited(exit)) => return exit.code,
                None => return 137,
                Some(_) => {}
            }
        }
        137
    }
}
