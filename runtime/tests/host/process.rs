//! Tests of the process runtime beyond the contract. The `system` tests include this file.

pub(crate) use crate::test_node::TestNode;
use luthier_runtime::{
    ContainerBackend, ContainerConfig, ContainerId, ContainerRuntime, ContainerRuntimeExt,
    ErrorKind, Exit, Mount, Output, PrepareContext, PreparedContainer, ProcessRuntime, Result,
    SandboxConfig, SandboxId, SeLinux, Seccomp, StreamRequest,
};
use std::{fs, time::Duration};

pub(crate) const MINUTE: Duration = Duration::from_secs(60);

/// Runs a shell script as a container of a pod `p`.
pub(crate) async fn run(
    node: &TestNode,
    runtime: &ProcessRuntime,
    script: &str,
    with: impl FnOnce(ContainerConfig) -> ContainerConfig,
) -> Result<(SandboxId, ContainerId)> {
    let pod = SandboxConfig::new("p", 0u32).with_log_directory(node.logs());
    let sandbox = runtime.create_sandbox(&pod).await?.id;
    let config = ContainerConfig::new("main", "host:/bin/sh")
        .with_args(["-c".to_owned(), script.to_owned()])
        .with_log_path("main.log");
    let id = runtime.create(&sandbox, &with(config)).await?;
    runtime.start(&id).await?;
    Ok((sandbox, id))
}

pub(crate) async fn ended(runtime: &ProcessRuntime, id: &ContainerId) -> Exit {
    let exit = runtime.until("p", |pod| pod.by_id(id)?.state.exit().cloned());
    exit.await.unwrap()
}

/// Returns the container's log lines, without timestamps and stream names.
fn output(node: &TestNode) -> Vec<String> {
    let text = fs::read_to_string(node.logs().join("main.log")).unwrap_or_default();
    let text = text.lines().map(|l| l.splitn(4, ' ').last().unwrap());
    text.map(str::to_owned).collect()
}

/// Waits until the container has logged at least `count` lines.
pub(crate) async fn lines(node: &TestNode, count: usize) -> Vec<String> {
    loop {
        let lines = output(node);
        if lines.len() >= count {
            return lines;
        }
        node.env.sleep(Duration::from_millis(2)).await;
    }
}

pub(crate) fn is_alive(pid: &str) -> bool {
    let memory = fs::read_to_string(format!("/proc/{pid}/statm")).unwrap_or_default();
    // An exiting process releases its memory just before it becomes a zombie
    !memory.is_empty() && !memory.starts_with("0 ")
}

pub(crate) fn shim(node: &TestNode) -> i32 {
    let all = fs::read_dir("/proc").unwrap().flatten();
    let mut shims = all.filter_map(|entry| {
        let line = fs::read_to_string(entry.path().join("cmdline")).ok()?;
        let (name, dir) = line.trim_end_matches('\0').split_once('\0')?;
        let ours = name == "luthier-shim" && dir.starts_with(node.options().run_dir.to_str()?);
        ours.then(|| entry.file_name().to_str()?.parse().ok())?
    });
    shims.next().expect("no shim process was found")
}

pub(crate) fn kill_shim(node: &TestNode) {
    let pid = nix::unistd::Pid::from_raw(shim(node));
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn container_whose_shim_is_killed_before_the_start_has_exited_for_every_agent() {
    let node = TestNode::new();
    let runtime = node.open().await;
    let (sandbox, first) = run(&node, &runtime, "sleep 1000", |c| c).await.unwrap();
    let config = ContainerConfig::new("second", "host:/bin/sh");
    let second = runtime.create(&sandbox, &config).await.unwrap();
    kill_shim(&node);
    ended(&runtime, &first).await;
    let view = runtime.view("p").await.unwrap();
    let state = &view.by_id(&second).unwrap().state;
    assert_eq!(state.exit().map(|e| (e.code, e.started)), Some((137, None)));

    drop(runtime);
    let adopted = node.open().await.view("p").await.unwrap();
    assert_eq!(&adopted.by_id(&second).unwrap().state, state);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_agent_adopts_the_running_process() {
    let node = TestNode::new();
    let runtime = node.open().await;
    let script = "echo $$; read line; echo $line";
    let stdin = |c: ContainerConfig| c.with_stdin(true);
    let (_, id) = run(&node, &runtime, script, stdin).await.unwrap();
    let pid = lines(&node, 1).await.remove(0);
    drop(runtime);
    let runtime = node.open().await;
    assert!(is_alive(&pid));
    let attach = StreamRequest::Attach {
        container: id.clone(),
        stdin: true,
    };
    let session = runtime.open(attach).await.unwrap();
    session.input.send("still here\n").await;
    assert_eq!(ended(&runtime, &id).await.code, 0);
    assert_eq!(output(&node), [pid, "still here".into()]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attached_reader_that_pauses_gets_all_output() {
    let node = TestNode::new();
    let runtime = node.open().await;
    let script = "read go; head -c 8000000 /dev/zero";
    let stdin = |c: ContainerConfig| c.with_stdin(true);
    let (_, container) = run(&node, &runtime, script, stdin).await.unwrap();
    let attach = StreamRequest::Attach {
        container,
        stdin: true,
    };
    let mut session = runtime.open(attach).await.unwrap();
    session.input.send("go\n").await;
    node.env.sleep(Duration::from_millis(500)).await;
    let mut bytes = 0;
    let code = loop {
        match session.output.next().await.unwrap() {
            Output::Stdout(piece) => bytes += piece.len(),
            Output::End(code) => break code.unwrap(),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!((bytes, code), (8_000_000, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_with_tty_gets_a_resizable_terminal() {
    let node = TestNode::new();
    let runtime = node.open().await;
    let (_, container) = run(&node, &runtime, "sleep 1000", |c| c).await.unwrap();
    let script = "read go; test -t 0 && test -t 1 && stty size; echo done >/dev/tty; exit 4";
    let exec = StreamRequest::Exec {
        container,
        command: vec!["sh".into(), "-c".into(), script.into()],
        stdin: true,
        tty: true,
    };
    let mut session = runtime.open(exec).await.unwrap();
    session.input.resize(100, 30).await;
    session.input.send("go\n").await;
    let mut text = String::new();
    let code = loop {
        match session.output.next().await.unwrap() {
            Output::Stdout(piece) => text += std::str::from_utf8(&piece).unwrap(),
            Output::End(code) => break code.unwrap(),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!((&*text, code), ("go\r\n30 100\r\ndone\r\n", 4));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn container_with_tty_is_resized_through_attach() {
    let node = TestNode::new();
    let runtime = node.open().await;
    let tty = |c: ContainerConfig| c.with_tty(true).with_stdin(true);
    let script = "read go; stty size; exit 3";
    let (_, container) = run(&node, &runtime, script, tty).await.unwrap();
    let attach = StreamRequest::Attach {
        container,
        stdin: true,
    };
    let session = runtime.open(attach).await.unwrap();
    session.input.resize(90, 20).await;
    session.input.send("go\n").await;
    let (out, _, code) = session.collect().await.unwrap();
    assert_eq!((&*out, code), (&b"go\r\n20 90\r\n"[..], 3));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropping_an_exec_session_kills_its_process() {
    let node = TestNode::new();
    let runtime = node.open().await;
    let (_, id) = run(&node, &runtime, "sleep 1000", |c| c).await.unwrap();
    let exec = StreamRequest::Exec {
        container: id.clone(),
        command: ["sh", "-c", "echo $$; sleep 1000"].map(Into::into).into(),
        stdin: false,
        tty: false,
    };
    let mut session = runtime.open(exec).await.unwrap();
    let Some(Output::Stdout(pid)) = session.output.next().await else {
        panic!("expected the process to print its PID")
    };
    let pid = std::str::from_utf8(&pid).unwrap().trim().to_owned();
    assert!(is_alive(&pid));
    drop(session);
    let gone = async {
        while is_alive(&pid) {
            node.env.sleep(Duration::from_millis(2)).await;
        }
    };
    node.env.timeout(MINUTE, gone).await.unwrap();
    assert!(
        runtime
            .view("p")
            .await
            .unwrap()
            .by_id(&id)
            .unwrap()
            .state
            .is_running()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn host_program_gets_its_environment_working_directory_and_mounts() {
    let node = TestNode::new();
    let runtime = node.open().await;
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("file"), "mounted").unwrap();
    let at = dir.path().to_str().unwrap().to_owned();
    let with = |c: ContainerConfig| {
        c.with_env([("A".to_owned(), "one two".to_owned())])
            .with_working_dir(at.clone())
            .with_mounts([Mount::new(&at, "/etc/config")])
    };
    let script = "echo $A; pwd; cat $CONTAINER_SANDBOX_MOUNT_POINT/etc/config/file; echo; env | grep -c CARGO";
    let (_, id) = run(&node, &runtime, script, with).await.unwrap();
    ended(&runtime, &id).await;
    assert_eq!(output(&node), ["one two", &at, "mounted", "0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn port_forward_copies_data_in_both_directions() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let node = TestNode::new();
    let runtime = node.open().await;
    let (sandbox, _) = run(&node, &runtime, "sleep 1000", |c| c).await.unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let request = StreamRequest::PortForward { sandbox, port };
    let session = runtime.open(request).await.unwrap();
    let server = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut request = String::new();
        stream.read_to_string(&mut request).await.unwrap();
        stream
            .write_all(request.to_uppercase().as_bytes())
            .await
            .unwrap();
    };
    session.input.send("hello").await;
    let (response, ()) = tokio::join!(session.collect(), server);
    assert_eq!(response.unwrap(), (b"HELLO".to_vec(), vec![], 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_executable_is_an_image_error() {
    let node = TestNode::new();
    let runtime = node.open().await;
    let pod = SandboxConfig::new("p", 0u32);
    let sandbox = runtime.create_sandbox(&pod).await.unwrap().id;
    for image in ["host:/no/such", "host:sh", "busybox"] {
        let config = ContainerConfig::new("main", image);
        let refused = runtime.create(&sandbox, &config).await.unwrap_err();
        assert!(matches!(refused.kind, ErrorKind::Image(..)), "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn host_programs_can_be_turned_off() {
    let node = TestNode::new();
    let options = node.options().with_deny_host_programs(true);
    let runtime = ProcessRuntime::open(node.env.clone(), options);
    let runtime = runtime.await.unwrap();
    let error = run(&node, &runtime, "true", |c| c).await.unwrap_err();
    assert!(error.to_string().contains("turned off"), "{error}");
    assert!(runtime.capabilities().check("host:/bin/sh", []).is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restricted_host_program_with_a_generated_volume_runs_confined() {
    let node = TestNode::new();
    let runtime = node.open().await;
    let token = Mount::new(node.logs(), "/run/token").with_read_only(true);
    let restricted = |c: ContainerConfig| {
        c.with_drop_capabilities(["ALL".to_owned()])
            .with_seccomp(Seccomp::RuntimeDefault)
            .with_mounts([token.with_generated(true)])
    };
    let script = "grep -E '^(CapEff|Seccomp):' /proc/self/status";
    let (_, id) = run(&node, &runtime, script, restricted).await.unwrap();
    ended(&runtime, &id).await;
    assert_eq!(output(&node), ["CapEff:\t0000000000000000", "Seccomp:\t2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn setting_that_a_host_program_cannot_get_is_rejected_by_name() {
    let node = TestNode::new();
    let runtime = node.open().await;
    let mut cases: Vec<(_, fn(&mut ContainerConfig))> = vec![
        ("readOnlyRootFilesystem", |c| c.read_only_root = true),
        ("capabilities.drop", |c| {
            c.drop_capabilities.push("X".into());
        }),
        ("seLinuxOptions", |c| c.se_linux = Some(SeLinux::new())),
    ];
    if !luthier_lab::is_root() {
        cases.push(("runAsUser", |c| c.user.uid = Some(4242)));
        cases.push(("fsGroup", |c| c.user.supplemental_groups.push(4242)));
        cases.push(("memory", |c| c.resources.memory_limit = Some(1 << 30)));
    }
    for (field, change) in cases {
        let with = |mut config| {
            change(&mut config);
            config
        };
        let error = run(&node, &runtime, "true", with).await.unwrap_err();
        assert!(error.to_string().contains(field), "{error}");
    }
}

/// A backend whose containers need a newer shim than any that exists.
#[derive(Debug)]
struct FutureBackend;

#[async_trait::async_trait]
impl ContainerBackend for FutureBackend {
    fn takes(&self, image: &str) -> bool {
        image == "future"
    }

    async fn prepare(&self, _: &PrepareContext<'_>) -> Result<PreparedContainer> {
        let mut prepared = PreparedContainer::new("host", "", "future");
        prepared.min_shim_version = u32::MAX;
        Ok(prepared)
    }

    fn images(&self) -> Option<&dyn luthier_runtime::ImageService> {
        None
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shim_that_is_too_old_rejects_a_new_container_and_is_stopped_for_a_restart() {
    let node = TestNode::new();
    let kinds = vec![std::sync::Arc::new(FutureBackend) as _];
    let runtime = ProcessRuntime::open_with(node.env.clone(), node.options(), kinds);
    let runtime = runtime.await.unwrap();
    let (sandbox, _) = run(&node, &runtime, "sleep 1000", |c| c).await.unwrap();
    for (attempt, stays) in [(0u32, true), (1, false)] {
        let config = ContainerConfig::new("other", "future").with_attempt(attempt);
        let error = runtime.create(&sandbox, &config).await.unwrap_err();
        assert!(error.to_string().contains("earlier release"), "{error}");
        assert_eq!(runtime.view("p").await.unwrap().sandboxes[0].ready, stays);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn program_has_the_limits_of_the_agent_if_it_inherits_them() {
    let node = TestNode::new();
    let options = node.options().with_inherit_limits(true);
    let runtime = ProcessRuntime::open(node.env.clone(), options)
        .await
        .unwrap();
    let own = fs::read_to_string("/proc/self/limits").unwrap();
    let own = Vec::from_iter(own.lines());

    run(&node, &runtime, "cat /proc/self/limits", |c| c)
        .await
        .unwrap();

    assert_eq!(lines(&node, own.len()).await, own);
}
