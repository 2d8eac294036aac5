//! What the process runtime does beyond the contract.
#![allow(clippy::unwrap_used, reason = "tests")]

mod place;

use luthier_runtime::{
    ContainerBackend, ContainerConfig, ContainerId, ContainerRuntime, ContainerRuntimeExt,
    ErrorKind, Exit, Mount, Output, PrepareContext, PreparedContainer, ProcessRuntime, Resources,
    Result, SandboxConfig, SandboxId, SeLinux, Seccomp, StreamRequest,
};
use place::Place;
use std::{fs, os::unix::process::CommandExt, path::Path, process::Command, time::Duration};

const MINUTE: Duration = Duration::from_secs(60);

/// Runs a shell script as a container of a pod `p`.
async fn run(
    place: &Place,
    runtime: &ProcessRuntime,
    script: &str,
    with: impl FnOnce(ContainerConfig) -> ContainerConfig,
) -> Result<(SandboxId, ContainerId)> {
    let pod = SandboxConfig::new("p", 0u32).with_log_directory(place.logs());
    let sandbox = runtime.create_sandbox(&pod).await?.id;
    let config = ContainerConfig::new("main", "host:/bin/sh")
        .with_args(["-c".to_owned(), script.to_owned()])
        .with_log_path("main.log");
    let id = runtime.create(&sandbox, &with(config)).await?;
    runtime.start(&id).await?;
    Ok((sandbox, id))
}

async fn ended(runtime: &ProcessRuntime, id: &ContainerId) -> Exit {
    let exit = runtime.until("p", |pod| pod.by_id(id)?.state.exit().cloned());
    exit.await.unwrap()
}

/// What the container wrote, without times and stream names.
fn said(place: &Place) -> Vec<String> {
    let text = fs::read_to_string(place.logs().join("main.log")).unwrap_or_default();
    let text = text.lines().map(|l| l.splitn(4, ' ').last().unwrap());
    text.map(str::to_owned).collect()
}

/// Waits until the container wrote so many lines.
async fn lines(place: &Place, count: usize) -> Vec<String> {
    loop {
        let lines = said(place);
        if lines.len() >= count {
            return lines;
        }
        place.env.sleep(Duration::from_millis(2)).await;
    }
}

fn is_alive(pid: &str) -> bool {
    let memory = fs::read_to_string(format!("/proc/{pid}/statm")).unwrap_or_default();
    // One that has given up its memory has ended, a moment before it is a zombie
    !memory.is_empty() && !memory.starts_with("0 ")
}

fn shim(place: &Place) -> i32 {
    let all = fs::read_dir("/proc").unwrap().flatten();
    let mut shims = all.filter_map(|entry| {
        let line = fs::read_to_string(entry.path().join("cmdline")).ok()?;
        let (name, dir) = line.trim_end_matches('\0').split_once('\0')?;
        let ours = name == "luthier-shim" && dir.starts_with(place.options().run_dir.to_str()?);
        ours.then(|| entry.file_name().to_str()?.parse().ok())?
    });
    shims.next().expect("there is a shim")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_program_leaves_in_the_background_ends_with_it() {
    let place = Place::new();
    let runtime = place.open().await;
    let script = "setsid sleep 1000 </dev/null >/dev/null 2>&1 & echo $!; exit 5";
    let (_, id) = run(&place, &runtime, script, |c| c).await.unwrap();
    assert_eq!(ended(&runtime, &id).await.code, 5);
    let pid = lines(&place, 1).await.remove(0);
    assert!(!is_alive(&pid), "{pid} is still there");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_shim_leaves_nothing_and_its_containers_are_told_as_lost() {
    let place = Place::new();
    let runtime = place.open().await;
    let script = "setsid sleep 1000 & echo $!; echo $$; wait";
    let (sandbox, id) = run(&place, &runtime, script, |c| c).await.unwrap();
    let pids = lines(&place, 2).await;
    nix::sys::signal::kill(
        nix::unistd::Pid::from_raw(shim(&place)),
        nix::sys::signal::Signal::SIGKILL,
    )
    .unwrap();
    let exit = ended(&runtime, &id).await;
    assert_eq!((exit.code, &*exit.reason), (137, "ContainerStatusUnknown"));
    assert!(!pids.iter().any(|pid| is_alive(pid)));
    let view = runtime.view("p").await.unwrap();
    assert!(!view.sandbox().unwrap().ready);
    let next = ContainerConfig::new("next", "host:/bin/sh");
    let refused = runtime.create(&sandbox, &next).await.unwrap_err();
    assert!(matches!(refused.kind, ErrorKind::WrongState(_)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_agent_finds_the_same_process() {
    let place = Place::new();
    let runtime = place.open().await;
    let script = "echo $$; read line; echo $line";
    let stdin = |c: ContainerConfig| c.with_stdin(true);
    let (_, id) = run(&place, &runtime, script, stdin).await.unwrap();
    let pid = lines(&place, 1).await.remove(0);
    drop(runtime);
    let runtime = place.open().await;
    assert!(is_alive(&pid));
    let attach = StreamRequest::Attach {
        container: id.clone(),
        stdin: true,
    };
    let session = runtime.open(attach).await.unwrap();
    session.input.send("still here\n").await;
    assert_eq!(ended(&runtime, &id).await.code, 0);
    assert_eq!(said(&place), [pid, "still here".into()]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_terminal_is_one_with_a_size() {
    let place = Place::new();
    let runtime = place.open().await;
    let (_, container) = run(&place, &runtime, "sleep 1000", |c| c).await.unwrap();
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
async fn a_container_may_have_a_terminal_itself() {
    let place = Place::new();
    let runtime = place.open().await;
    let tty = |c: ContainerConfig| c.with_tty(true).with_stdin(true);
    let script = "read go; stty size; exit 3";
    let (_, container) = run(&place, &runtime, script, tty).await.unwrap();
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
async fn who_leaves_a_session_ends_its_program() {
    let place = Place::new();
    let runtime = place.open().await;
    let (_, id) = run(&place, &runtime, "sleep 1000", |c| c).await.unwrap();
    let exec = StreamRequest::Exec {
        container: id.clone(),
        command: ["sh", "-c", "echo $$; sleep 1000"].map(Into::into).into(),
        stdin: false,
        tty: false,
    };
    let mut session = runtime.open(exec).await.unwrap();
    let Some(Output::Stdout(pid)) = session.output.next().await else {
        panic!("it says its number")
    };
    let pid = std::str::from_utf8(&pid).unwrap().trim().to_owned();
    assert!(is_alive(&pid));
    drop(session);
    let gone = async {
        while is_alive(&pid) {
            place.env.sleep(Duration::from_millis(2)).await;
        }
    };
    place.env.timeout(MINUTE, gone).await.unwrap();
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
async fn environment_folder_and_mounts_are_as_asked() {
    let place = Place::new();
    let runtime = place.open().await;
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("file"), "mounted").unwrap();
    let at = dir.path().to_str().unwrap().to_owned();
    let with = |c: ContainerConfig| {
        c.with_env([("A".to_owned(), "one two".to_owned())])
            .with_working_dir(at.clone())
            .with_mounts([Mount::new(&at, "/etc/config")])
    };
    let script = "echo $A; pwd; cat $CONTAINER_SANDBOX_MOUNT_POINT/etc/config/file; echo; env | grep -c CARGO";
    let (_, id) = run(&place, &runtime, script, with).await.unwrap();
    ended(&runtime, &id).await;
    assert_eq!(said(&place), ["one two", &at, "mounted", "0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn as_root_mounts_are_at_their_own_paths_and_the_host_does_not_see_them() {
    let place = Place::new();
    let runtime = place.open().await;
    let status = runtime.status().await.unwrap();
    if status
        .limitations
        .iter()
        .any(|l| l.contains("mounts are not allowed"))
    {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("file"), "mounted\n").unwrap();
    fs::write(dir.path().join("hosts"), "other hosts\n").unwrap();
    let (at, hosts) = (dir.path().to_owned(), dir.path().join("hosts"));
    let with = |c: ContainerConfig| {
        c.with_working_dir("/no-such-root").with_mounts([
            Mount::new(&at, "/var/run/no/such/deeper"),
            Mount::new(&at, "/no-such-root").with_read_only(true),
            Mount::new(&at, "/var/run/no/such"),
            Mount::new(&hosts, "/etc/hosts"),
            Mount::new(&hosts, "/dev/no-such-log"),
        ])
    };
    let script = "pwd; cat file /var/run/no/such/file /etc/hosts; (echo x >y) 2>/dev/null || echo refused; \
        echo new >/dev/no-such-log; test -f /var/run/no/such/deeper/file && test -c /dev/null && test -x /bin/sh && ls /proc/self/ns >/dev/null && echo all there; sleep 1000";
    let (_, id) = run(&place, &runtime, script, with).await.unwrap();
    let said = lines(&place, 6).await;
    assert_eq!(
        said[..4],
        ["/no-such-root", "mounted", "mounted", "other hosts"]
    );
    for line in ["refused", "all there"] {
        assert!(
            said.iter().any(|l| l == line),
            "{line} is missing: {said:?}"
        );
    }
    assert_eq!(fs::read_to_string(&hosts).unwrap(), "new\n");
    for unseen in ["/no-such-root", "/run/no", "/dev/no-such-log"] {
        assert!(!fs::exists(unseen).unwrap(), "{unseen} is on the host");
    }
    // A probe sees what the container sees
    let probe = ["cat", "/var/run/no/such/file"].map(str::to_owned);
    let probe = runtime.exec_sync(&id, &probe, MINUTE).await.unwrap();
    assert_eq!(probe.stdout, b"mounted\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_port_of_the_pod_can_be_reached() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let place = Place::new();
    let runtime = place.open().await;
    let (sandbox, _) = run(&place, &runtime, "sleep 1000", |c| c).await.unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let request = StreamRequest::PortForward { sandbox, port };
    let session = runtime.open(request).await.unwrap();
    let server = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut asked = String::new();
        stream.read_to_string(&mut asked).await.unwrap();
        stream
            .write_all(asked.to_uppercase().as_bytes())
            .await
            .unwrap();
    };
    session.input.send("hello").await;
    let (answer, ()) = tokio::join!(session.collect(), server);
    assert_eq!(answer.unwrap(), (b"HELLO".to_vec(), vec![], 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_hold_for_the_container_as_a_whole_where_there_are_control_groups() {
    let place = Place::new();
    let runtime = place.open().await;
    if !runtime.capabilities().limits {
        return;
    }
    let mut limits = Resources::default();
    limits.memory_limit = Some(32 << 20);
    limits.pids_limit = Some(20);
    let limited = |c: ContainerConfig| c.with_resources(limits);
    // A shell that keeps all it reads; its parent stays small and goes on
    let script = "sh -c 'x=$(head -c 200000000 /dev/zero | tr \"\\0\" x)'; echo $?; exit 2";
    let (_, id) = run(&place, &runtime, script, limited).await.unwrap();
    let exit = ended(&runtime, &id).await;
    assert_eq!((exit.code, exit.oom, &*exit.reason), (2, true, "OOMKilled"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_change_while_the_container_runs() {
    let place = Place::new();
    let runtime = place.open().await;
    if !runtime.capabilities().resize {
        return;
    }
    // It waits without starting a program
    let script = "echo begun; read never";
    let stdin = |c: ContainerConfig| c.with_stdin(true);
    let (_, id) = run(&place, &runtime, script, stdin).await.unwrap();
    lines(&place, 1).await;
    let mut limits = Resources::default();
    limits.pids_limit = Some(1);
    runtime.update(&id, &limits).await.unwrap();
    // The shell that is run inside cannot start another program
    let script = ["sh", "-c", "sleep 0 & wait"].map(str::to_owned);
    let refused = runtime.exec_sync(&id, &script, MINUTE).await;
    assert!(refused.is_err() || refused.unwrap().code != 0);
    limits.pids_limit = Some(50);
    runtime.update(&id, &limits).await.unwrap();
    let works = runtime.exec_sync(&id, &script, MINUTE).await.unwrap();
    assert_eq!(works.code, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_program_is_an_image_error() {
    let place = Place::new();
    let runtime = place.open().await;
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
    let place = Place::new();
    let options = place.options().with_deny_host_programs(true);
    let runtime = ProcessRuntime::open(place.env.clone(), options);
    let runtime = runtime.await.unwrap();
    let error = run(&place, &runtime, "true", |c| c).await.unwrap_err();
    assert!(error.to_string().contains("turned off"), "{error}");
    assert!(runtime.capabilities().check("host:/bin/sh", []).is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restricted_host_program_with_a_generated_volume_runs_confined() {
    let place = Place::new();
    let runtime = place.open().await;
    let token = Mount::new(place.logs(), "/run/token").with_read_only(true);
    let restricted = |c: ContainerConfig| {
        c.with_drop_capabilities(["ALL".to_owned()])
            .with_seccomp(Seccomp::RuntimeDefault)
            .with_mounts([token.with_generated(true)])
    };
    let script = "grep -E '^(CapEff|Seccomp):' /proc/self/status";
    let (_, id) = run(&place, &runtime, script, restricted).await.unwrap();
    ended(&runtime, &id).await;
    assert_eq!(said(&place), ["CapEff:\t0000000000000000", "Seccomp:\t2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn setting_that_a_host_program_cannot_get_is_rejected_by_name() {
    let place = Place::new();
    let runtime = place.open().await;
    let mut cases: Vec<(_, fn(&mut ContainerConfig))> = vec![
        ("readOnlyRootFilesystem", |c| c.read_only_root = true),
        ("capabilities.drop", |c| {
            c.drop_capabilities.push("X".into());
        }),
        ("seLinuxOptions", |c| c.se_linux = Some(SeLinux::new())),
    ];
    if !nix::unistd::geteuid().is_root() {
        cases.push(("runAsUser", |c| c.user.uid = Some(4242)));
        cases.push(("fsGroup", |c| c.user.supplemental_groups.push(4242)));
        cases.push(("memory", |c| c.resources.memory_limit = Some(1 << 30)));
    }
    for (field, change) in cases {
        let with = |mut config| {
            change(&mut config);
            config
        };
        let error = run(&place, &runtime, "true", with).await.unwrap_err();
        assert!(error.to_string().contains(field), "{error}");
    }
}

/// A kind whose containers need a newer shim than any.
#[derive(Debug)]
struct Future;

#[async_trait::async_trait]
impl ContainerBackend for Future {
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
    let place = Place::new();
    let kinds = vec![std::sync::Arc::new(Future) as _];
    let runtime = ProcessRuntime::open_with(place.env.clone(), place.options(), kinds);
    let runtime = runtime.await.unwrap();
    let (sandbox, _) = run(&place, &runtime, "sleep 1000", |c| c).await.unwrap();
    for (attempt, stays) in [(0u32, true), (1, false)] {
        let config = ContainerConfig::new("other", "future").with_attempt(attempt);
        let error = runtime.create(&sandbox, &config).await.unwrap_err();
        assert!(error.to_string().contains("earlier release"), "{error}");
        assert_eq!(runtime.view("p").await.unwrap().sandboxes[0].ready, stays);
    }
}

/// Runs all other tests in a process with fewer rights.
async fn all_with(change: impl FnOnce(&Path) -> Command + Send + 'static) {
    let dir = tempfile::tempdir().unwrap();
    let copy = |from: &Path, name: &str| {
        let to = dir.path().join(name);
        fs::copy(from, &to).unwrap();
        to
    };
    let open = std::os::unix::fs::PermissionsExt::from_mode(0o777);
    fs::set_permissions(dir.path(), open).unwrap();
    let test = copy(&std::env::current_exe().unwrap(), "test");
    let shim = copy(env!("CARGO_BIN_EXE_luthier-shim").as_ref(), "shim");
    let env = luthier_env::Env::real();
    let output = env.blocking(move || {
        change(&test)
            .args(["--skip", "fewer_rights", "--test-threads", "2"])
            .env("TEST_SHIM", shim)
            .env("TMPDIR", dir.path())
            .current_dir("/")
            .output()
    });
    let output = output.await.unwrap().unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{said}");
}

/// As another user there are no control groups and no mounts, and all must be as clean without.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_fewer_rights_as_another_user() {
    if nix::unistd::geteuid().is_root() {
        all_with(|test| {
            let mut command = Command::new(test);
            command.uid(65534).gid(65534);
            command
        })
        .await;
    }
}

/// Root in somebody's container: control groups perhaps, but no namespaces.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_fewer_rights_as_root_without_namespaces() {
    let setpriv = Path::new("/usr/bin/setpriv");
    if nix::unistd::geteuid().is_root() && setpriv.exists() {
        all_with(move |test| {
            let mut command = Command::new(setpriv);
            command.arg("--bounding-set=-sys_admin").arg(test);
            command
        })
        .await;
    }
}
