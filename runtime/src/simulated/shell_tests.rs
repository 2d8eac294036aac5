//! Tests of containers with a shell.

use super::*;
use crate::{
    ContainerRuntime, ContainerRuntimeExt, ExecOutput, Mount, Output, PullRequest, SandboxConfig,
    Session, StreamRequest,
};

const SECOND: Duration = Duration::from_secs(1);

fn runtime() -> Simulated {
    Simulated::new(Env::simulated(1)).with_shell()
}

fn words(command: &[&str]) -> Vec<String> {
    command.iter().map(|&word| word.to_owned()).collect()
}

fn container(command: &[&str]) -> ContainerConfig {
    ContainerConfig::new("main", "image")
        .with_command(words(command))
        .with_env([("GREETING".to_owned(), "hello  world".to_owned())])
        .with_mounts([Mount::new("/volume", "/etc/app").with_read_only(true)])
        .with_log_path("0.log")
}

async fn start(runtime: &Simulated, config: ContainerConfig) -> ContainerId {
    let sandbox = SandboxConfig::new("pod", 0u32).with_hostname("web-0");
    let sandbox = sandbox.with_log_directory("/logs");
    let sandbox = runtime.create_sandbox(&sandbox).await.unwrap();
    let id = runtime.create(&sandbox.id, &config).await.unwrap();
    runtime.start(&id).await.unwrap();
    id
}

async fn open(runtime: &Simulated, id: &ContainerId, command: &[&str]) -> Session {
    let request = StreamRequest::Exec {
        container: id.clone(),
        command: words(command),
        stdin: true,
        tty: false,
    };
    runtime.open(request).await.unwrap()
}

async fn finish(session: Session) -> (String, String, i32) {
    let (stdout, stderr, code) = session.collect().await.unwrap();
    let text = |data| String::from_utf8(data).unwrap();
    (text(stdout), text(stderr), code)
}

/// Returns the exit code, or `None` if the container still runs after an hour.
async fn exit_code(runtime: &Simulated, id: &ContainerId) -> Option<i32> {
    let exit = runtime.until("pod", |pod| Some(pod.by_id(id)?.state.exit()?.code));
    let waited = runtime.env.timeout(3600 * SECOND, exit).await;
    waited.ok().map(Result::unwrap)
}

fn log(runtime: &Simulated) -> Vec<String> {
    let data = runtime.memory_disk().unwrap().read("/logs/0.log");
    let text = String::from_utf8(data.unwrap_or_default()).unwrap();
    let entry = |line: &str| line.split_once(' ').unwrap().1.to_owned();
    text.lines().map(entry).collect()
}

/// Scripts with the output and the exit code that a real `sh` gives too.
const PORTABLE: [(&str, &str, i32); 17] = [
    (
        "for i in $(seq 1 3); do echo n $i; sleep 0.01; done",
        "n 1\nn 2\nn 3\n",
        0,
    ),
    (
        r#"echo $GREETING "$GREETING" '$G' \$ a""b"#,
        "hello world hello  world $G $ ab\n",
        0,
    ),
    (
        "echo ${NONE:-x} ${GREETING:-x}! $NONE \"\" end # no",
        "x hello world!  end\n",
        0,
    ),
    ("false && echo a || echo b; ! true; echo $?", "b\n1\n", 0),
    (
        "i=0; while [ $i -lt 2 ]; do i=$((i + 1)); done; echo $(($i*3-8/2))",
        "2\n",
        0,
    ),
    (
        "until false; do break; done; for a in 1 2; do continue; echo no; done",
        "",
        0,
    ),
    (
        "if false; then echo a\nelif [ a = a ]; then echo b; else echo c; fi",
        "b\n",
        0,
    ),
    (
        "set -e; false || true; if false; then :; fi; echo a; false; echo b",
        "a\n",
        1,
    ),
    (
        "set -e; { false && true; }; echo a; x=$(exit 4); echo b",
        "a\n",
        4,
    ),
    (
        "(exit 3); echo $?; x=1; (x=2); echo $x; exit 259",
        "3\n1\n",
        3,
    ),
    (
        "a=1; export b=2; c=3 sh -c 'echo $a$b$c$1' - 4; echo $c",
        "234\n\n",
        0,
    ),
    (
        "echo a > f; echo b >> f; cat f - < f | cat; rm f; test -e f",
        "a\nb\na\nb\n",
        1,
    ),
    (
        "mkdir -p d/e; touch d/f; cp d/f d/e; cd d; ls; ls e; [ ! -d f ]",
        "e\nf\nf\n",
        0,
    ),
    (
        "printf '%s=%d\\n' a 1 b 2; echo no >&2 2>/dev/null",
        "a=1\nb=2\n",
        0,
    ),
    (
        "seq 2 | while read n; do echo \"<$n>\"; done",
        "<1>\n<2>\n",
        0,
    ),
    (
        "cat absent 2>/dev/null; echo $?; exec echo a; echo b",
        "1\na\n",
        0,
    ),
    ("echo 'open", "", 2),
];

#[tokio::test(start_paused = true)]
async fn scripts_give_the_results_of_a_real_shell() {
    let runtime = runtime();
    let id = start(&runtime, container(&[])).await;
    for (script, stdout, code) in PORTABLE {
        let got = finish(open(&runtime, &id, &["/bin/sh", "-c", script]).await).await;
        assert_eq!((&*got.0, got.2), (stdout, code), "{script}: {}", got.1);

        let directory = tempfile::tempdir().unwrap();
        let mut real = std::process::Command::new("/bin/sh");
        real.args(["-c", script]).env("GREETING", "hello  world");
        let real = real.current_dir(&directory).output().unwrap();
        let real = (String::from_utf8(real.stdout).unwrap(), real.status.code());
        assert_eq!(
            (&*real.0, real.1),
            (stdout, Some(code)),
            "/bin/sh: {script}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn exec_reads_mounts_and_reports_what_the_shell_lacks() {
    let runtime = runtime();
    runtime.memory_disk().unwrap().write("/volume/mode", "fast");
    let id = start(&runtime, container(&[])).await;
    let nested = "(".repeat(10_000);
    for (script, output, code) in [
        (
            "cat /etc/app/../app/mode; hostname; ls /etc",
            "fastweb-0\napp\n",
            0,
        ),
        (
            "env",
            "GREETING=hello  world\nHOME=/root\nHOSTNAME=web-0\n",
            0,
        ),
        ("echo x > /etc/app/mode", "Read-only file system", 1),
        ("cat /etc/passwd", "No such file or directory", 1),
        ("curl localhost", "curl: not found", 127),
        ("ls -l", "does not support `ls -l`", 127),
        ("sleep 1 &", "does not support the syntax at `&`", 127),
        ("echo *", "does not support patterns", 127),
        (&nested, "deep nesting", 127),
        (
            "export s='sh -c \"$s\"'; sh -c \"$s\"",
            "nested too deeply",
            2,
        ),
        ("x=x; while true; do x=$x$x; done", "too long", 2),
        ("echo $((1/0))", "arithmetic error", 2),
    ] {
        let got = finish(open(&runtime, &id, &["sh", "-c", script]).await).await;
        let text = got.0 + &got.1;
        assert!(
            text.contains(output) && got.2 == code,
            "{script:.50}: {} {text}",
            got.2
        );
    }
}

#[tokio::test(start_paused = true)]
async fn shell_and_cat_answer_their_input_as_it_arrives() {
    let runtime = runtime();
    let id = start(&runtime, container(&[])).await;
    let mut shell = open(&runtime, &id, &["sh"]).await;
    for part in ["for a in b\n", "do echo $a; do", "ne\n"] {
        shell.input.send(part).await;
    }
    assert!(matches!(shell.output.next().await, Some(Output::Stdout(data)) if data == "b\n"));
    shell.input.send("exit 1\n").await;
    assert!(matches!(
        shell.output.next().await,
        Some(Output::End(Ok(1)))
    ));

    let cat = open(&runtime, &id, &["cat"]).await;
    cat.input.send("abc").await;
    assert_eq!(finish(cat).await, ("abc".into(), String::new(), 0));

    let sleeping = open(&runtime, &id, &["sleep", "infinity"]).await;
    runtime.exit(&id, 0);
    assert_eq!(finish(sleeping).await.2, 137);
}

#[tokio::test(start_paused = true)]
async fn container_ends_with_its_command_or_as_the_images_program() {
    for (command, completes, expected) in [
        (&[][..], false, None),
        (&[], true, Some(0)),
        (&["/manager", "--verbose"], false, None),
        (&["sh", "-c", "migrate"], true, Some(0)),
        (&["sh", "-c", "sleep 1m; exit 3"], false, Some(3)),
        (&["sleep", "9999999999999"], true, None),
        (&["sh", "-c", "while true; do :; done"], true, None),
    ] {
        let runtime = runtime();
        let id = start(
            &runtime,
            container(command).with_runs_to_completion(completes),
        )
        .await;
        assert_eq!(exit_code(&runtime, &id).await, expected, "{command:?}");
        runtime.remove(&id).await.unwrap();
        runtime.env.sleep(SECOND).await;
        assert!(runtime.env.stragglers().is_empty(), "{command:?}");
        assert_eq!(runtime.memory_disk().unwrap().list("/containers"), None);
    }
}

#[tokio::test(start_paused = true)]
async fn log_has_the_output_and_names_where_a_script_was_left() {
    let runtime = runtime();
    let script = "echo a; printf b >&2; exec nginx";
    let id = start(&runtime, container(&["sh", "-c", script])).await;
    assert_eq!(exit_code(&runtime, &id).await, None);
    let log = log(&runtime);
    assert_eq!(log[..2], ["stdout F a", "stderr P b"]);
    assert!(log[2].contains("is not run: nginx: not found"), "{log:?}");
}

#[tokio::test(start_paused = true)]
async fn attached_session_drives_the_containers_shell() {
    let runtime = runtime();
    let container = start(&runtime, container(&["sh"]).with_stdin(true)).await;
    let attach = StreamRequest::Attach {
        container,
        stdin: true,
    };
    let session = runtime.open(attach).await.unwrap();
    session.input.send("echo hi; exit 5\n").await;
    assert_eq!(finish(session).await, ("hi\n".into(), String::new(), 5));
}

#[tokio::test(start_paused = true)]
async fn undecidable_probe_follows_readiness_and_such_a_hook_succeeds() {
    let ok = ExecOutput::default();
    let late = Program::new().with_ready_after(Some(5 * SECOND));
    let late = late.with_exec(["ping"], ok);
    let runtime = runtime().with_programs(move |_| late.clone());
    let config = container(&[]).with_hook_commands([words(&["register"])]);
    let id = start(&runtime, config).await;
    let codes = async || {
        let mut codes = Vec::new();
        let commands: [&[&str]; 5] = [
            &["pg_isready"],
            &["cat", "/tmp/healthy"],
            &["false"],
            &["register"],
            &["sh", "-c", "ping db"],
        ];
        for command in commands {
            let output = runtime.exec_sync(&id, &words(command), SECOND).await;
            codes.push(output.unwrap().code);
        }
        codes
    };
    assert_eq!(codes().await, [1, 1, 1, 0, 0]);
    runtime.env.sleep(5 * SECOND).await;
    assert_eq!(codes().await, [0, 0, 1, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn refreshed_program_replaces_the_exit_and_repeats_no_line() {
    let first = Program::new().with_log(SECOND, "a");
    let script = Arc::new(Mutex::new(first.clone().with_exit(10 * SECOND, 1)));
    let shared = script.clone();
    let runtime = runtime().with_programs(move |_| lock(&shared).clone());
    let id = start(&runtime, container(&["sh", "-c", "exit 7"])).await;
    runtime.env.sleep(2 * SECOND).await;
    *lock(&script) = first.with_log(Duration::ZERO, "b").with_no_exit();
    runtime.refresh_programs();
    assert_eq!(exit_code(&runtime, &id).await, None);
    assert_eq!(log(&runtime), ["stdout F a", "stdout F b"]);
    *lock(&script) = Program::new();
    runtime.refresh_programs();
    assert_eq!(exit_code(&runtime, &id).await, Some(7));
}

#[tokio::test(start_paused = true)]
async fn pull_fails_with_the_scripted_message() {
    let runtime = runtime().with_pull_failures(|image| (image == "a").then(|| "denied".into()));
    let images = runtime.images().unwrap();
    let error = images.pull(&PullRequest::new("a")).await.unwrap_err();
    assert!(error.to_string().contains("denied"), "{error}");
    assert!(images.pull(&PullRequest::new("missing")).await.is_ok());
}
