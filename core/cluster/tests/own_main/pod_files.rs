//! The files and the account of a program, and the reports of its end.

use super::{api_only, assert_failure};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Client, Config};
use luthier::sim::interposition::{Mounts, check_sandbox};
use luthier::testing::{FailureKind, Identity, Main, PodOptions, Result, TestCluster, secs};
use serde_json::{Value, from_value, json};
use std::{
    env, fs,
    future::pending,
    io::{BufRead, BufReader, ErrorKind},
    os::unix::net::{UnixListener, UnixStream},
    process::{Command, Stdio},
};

/// Creates the ConfigMap `name`, and stays up.
pub(super) async fn publish(name: &str) -> Result {
    let maps = Api::<ConfigMap>::default_namespaced(Client::try_default().await?);
    let map = from_value(json!({ "metadata": { "name": name } }))?;
    maps.create(&Default::default(), &map).await?;
    pending().await
}

pub(super) async fn published(c: &TestCluster, name: &str) -> Result {
    c.until::<ConfigMap>(name, |_| true).await.map(drop)
}

#[expect(clippy::disallowed_methods, reason = "a program has no Env")]
pub(super) async fn sleep(seconds: u64) {
    tokio::time::sleep(secs(seconds)).await;
}

fn with_volume(options: PodOptions, volume: Value, mount: Value) -> Result<PodOptions> {
    Ok(options.with_volume(&from_value(volume)?, &from_value(mount)?))
}

#[test]
fn in_cluster_configuration_has_the_namespace_and_rights_of_the_account() {
    #[tokio::main]
    async fn main() -> Result {
        for config in [Config::incluster_env()?, Config::incluster_dns()?] {
            let maps = Api::<ConfigMap>::default_namespaced(config.try_into()?);
            assert!(maps.get("a").await.is_err());
        }
        pending().await
    }
    api_only().run(1, async |c| {
        c.process_main(
            "op",
            c.service_account("kube-system", "op"),
            Main::new(main),
        );
        c.settle().await?;
        let requests = c.requests();
        assert_eq!(requests.len(), 2);
        for request in requests {
            assert_eq!(request.status, Some(403));
            assert!(request.to_string().contains("kube-system/a"), "{request}");
        }
        Ok(())
    });
}

#[test]
fn restart_loses_temporary_files_and_keeps_an_empty_dir() {
    #[tokio::main]
    async fn main() -> Result {
        fs::File::create_new(env::temp_dir().join("operator.lock"))?;
        if env::var("HAS_NAMESPACE")? == "true" {
            fs::File::create_new("/tmp/other.lock")?;
        }
        assert_eq!(fs::read_to_string("/state/given/a")?, "given");
        fs::write("/state/given/a", "changed")?;
        let starts = fs::read_to_string("/state/starts").unwrap_or_default() + "i";
        fs::write("/state/starts", &starts)?;
        publish(&starts).await
    }
    api_only().seeds([1, 1], async |c| {
        let options = PodOptions::default()
            .with_empty_dir("/state")
            .with_file("/state/given/a", "given");
        let main = Main::new(main).with_env("HAS_NAMESPACE", Mounts::are_supported().to_string());
        let op = c.process_pod("op", Identity::admin(), main, options);
        published(&c, "i").await?;
        op.restart();
        published(&c, "ii").await
    });
}

#[test]
fn paths_that_the_test_hands_over_lead_to_its_own_files() {
    #[tokio::main]
    async fn main() -> Result {
        fs::File::create_new(env::var("OUTPUT")?)?;
        sleep(10).await;
        let maps = Api::<ConfigMap>::default_namespaced(Client::try_default().await?);
        fs::File::create_new(&maps.get("job").await?.data.ok_or("no data")?["path"])?;
        publish("done").await
    }
    let folder = tempfile::tempdir_in("/tmp").unwrap();
    for output in [folder.path().join("a"), folder.path().with_extension("a")] {
        api_only().run(1, async move |c| {
            c.process_main(
                "op",
                Identity::admin(),
                Main::new(main).with_env("OUTPUT", &output),
            );
            c.sleep(secs(1)).await;
            fs::remove_file(&output)?;

            let later = tempfile::tempdir_in("/tmp")?;
            let path = later.path().join("b");
            let job = json!({ "metadata": { "name": "job" }, "data": { "path": path } });
            c.apply_object(&from_value::<ConfigMap>(job)?).await?;
            published(&c, "done").await?;
            assert!(path.exists());
            Ok(())
        });
    }
}

#[test]
fn volume_delays_the_start_and_follows_its_secret_except_under_a_sub_path() {
    #[tokio::main]
    async fn main() -> Result {
        let read = fs::read_to_string;
        while read("/tmp/login/word")? == "old" {
            sleep(1).await;
        }
        publish(&format!(
            "{}-{}",
            read("/tmp/login/word")?,
            read("/etc/word")?
        ))
        .await
    }
    api_only().run(1, async |c| {
        let volume = json!({ "name": "v", "secret": { "secretName": "login" } });
        let whole = json!({ "name": "v", "mountPath": "/tmp/login" });
        let part = json!({ "name": "v", "mountPath": "/etc/word", "subPath": "word" });
        let options = with_volume(PodOptions::default(), volume.clone(), whole)?;
        let options = with_volume(options, volume, part)?;
        c.process_pod("op", Identity::admin(), Main::new(main), options);

        for word in ["old", "new"] {
            c.sleep(secs(10)).await;
            let head = "apiVersion: v1, kind: Secret, metadata: { name: login }";
            c.apply_yaml(&format!("{{ {head}, stringData: {{ word: {word} }} }}"))
                .await?;
        }
        published(&c, "new-old").await
    });
}

#[test]
fn read_only_mount_rejects_writes_and_one_below_it_takes_them() {
    #[tokio::main]
    async fn main() -> Result {
        fs::write("/data/inner/a", "written")?;
        assert_eq!(fs::read_to_string("/data/a")?, "written");
        for result in [
            fs::write("/data/a", "changed"),
            fs::remove_file("/data/a"),
            fs::create_dir("/data/new"),
            fs::write("/settings/new", ""),
            fs::write("/var/run/secrets/kubernetes.io/serviceaccount/token", ""),
        ] {
            let kind = result.map_err(|error| error.kind());
            assert_eq!(kind, Err(ErrorKind::ReadOnlyFilesystem));
        }
        publish("done").await
    }
    api_only().run(1, async |c| {
        let data = json!({ "name": "d", "emptyDir": {} });
        let settings = json!({ "name": "s", "configMap": { "name": "s", "optional": true } });
        let outer = json!({ "name": "d", "mountPath": "/data", "readOnly": true });
        let inner = json!({ "name": "d", "mountPath": "/data/inner" });
        let plain = json!({ "name": "s", "mountPath": "/settings" });
        let options = with_volume(PodOptions::default(), data.clone(), outer)?;
        let options = with_volume(options, data, inner)?;
        let options = with_volume(options, settings, plain)?;
        c.process_pod("op", Identity::admin(), Main::new(main), options);
        published(&c, "done").await
    });
}

#[test]
fn function_in_a_sandbox_cannot_change_a_handed_file_or_is_refused() {
    #[tokio::main]
    async fn main() -> Result {
        let maps = Api::<ConfigMap>::default_namespaced(Client::try_default().await?);
        let data = maps.get("job").await?.data.ok_or("no data")?;
        assert_eq!(fs::read_to_string(&data["path"])?, "");
        assert!(fs::write(&data["path"], "changed").is_err());
        publish("done").await
    }
    let result = api_only().try_run(1, async |c| {
        let file = tempfile::NamedTempFile::new_in("/tmp")?;
        let job = json!({ "metadata": { "name": "job" }, "data": { "path": file.path() } });
        c.apply_object(&from_value::<ConfigMap>(job)?).await?;
        c.process_main("op", Identity::admin(), Main::new(main).with_sandbox());
        published(&c, "done").await
    });
    match check_sandbox() {
        Ok(()) => result.unwrap(),
        Err(_) => assert_failure(result, FailureKind::ProcessEnded, &["sandbox"]),
    }
}

#[test]
fn read_only_volume_at_tmp_rejects_writes_or_is_refused() {
    #[tokio::main]
    async fn main() -> Result {
        let kind = tempfile::tempdir_in("/tmp").unwrap_err().kind();
        assert_eq!(kind, ErrorKind::ReadOnlyFilesystem);
        publish("done").await
    }
    let result = api_only().try_run(1, async |c| {
        let volume = json!({ "name": "t", "emptyDir": {} });
        let mount = json!({ "name": "t", "mountPath": "/tmp", "readOnly": true });
        let options = with_volume(PodOptions::default(), volume, mount)?;
        c.process_pod("op", Identity::admin(), Main::new(main), options);
        published(&c, "done").await
    });
    if Mounts::are_supported() {
        result.unwrap();
    } else {
        assert_failure(
            result,
            FailureKind::ProcessEnded,
            &["read-only volume at /tmp"],
        );
    }
}

#[test]
fn subprocess_reaches_a_unix_socket_of_the_test_only_without_a_sandbox() {
    const SOCKET: &str = "POD_FILES_TEST_SOCKET";
    #[tokio::main]
    async fn main() -> Result {
        let mut client = Command::new(env::current_exe()?);
        client.arg("pod_files::subprocess_reaches_a_unix_socket");
        assert!(client.status()?.success());
        publish("done").await
    }
    if let Some(socket) = env::var_os(SOCKET) {
        assert!(fs::exists(&socket).unwrap());
        // The listener shows whether it got through.
        return drop(UnixStream::connect(socket));
    }

    let is_reached = |main: Main| {
        let folder = tempfile::tempdir_in("/tmp").unwrap();
        let socket = folder.path().join("socket");
        let listener = UnixListener::bind(&socket).unwrap();
        listener.set_nonblocking(true).unwrap();
        let main = main.with_env(SOCKET, socket);
        api_only().run(1, async move |c| {
            c.process_main("op", Identity::admin(), main);
            published(&c, "done").await
        });
        listener.accept().is_ok()
    };
    assert!(is_reached(Main::new(main)));
    if check_sandbox().is_ok() {
        assert!(!is_reached(Main::new(main).with_sandbox()));
    }
}

#[test]
fn files_of_a_function_are_removed_when_the_test_is_killed() {
    const IS_VICTIM: &str = "POD_FILES_TEST_IS_KILLED";
    #[tokio::main]
    async fn main() -> Result {
        publish("done").await
    }
    if env::var_os(IS_VICTIM).is_some() {
        return api_only().run(1, async |c| {
            c.process_main("op", Identity::admin(), Main::new(main));
            published(&c, "done").await?;
            println!("started");
            std::io::stdin().read_line(&mut String::new())?;
            Ok(())
        });
    }

    let folder = tempfile::tempdir().unwrap();
    let mut test = Command::new(env::current_exe().unwrap())
        .args(["--nocapture", "pod_files::files_of_a_function_are_removed"])
        .env(IS_VICTIM, "1")
        .env("TMPDIR", folder.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(test.stdout.take().unwrap()).lines();
    let has_started = lines.any(|line| line.unwrap().ends_with("started"));
    let entries = fs::read_dir(&folder).unwrap().count();
    test.kill().unwrap();
    test.wait().unwrap();

    assert!(has_started && entries > 0);
    // The process that removes the files holds the output open.
    lines.for_each(drop);
    assert_eq!(fs::read_dir(&folder).unwrap().count(), 0);
}

#[test]
fn files_are_presented_without_a_mount_namespace_too() {
    let tests = [
        "in_cluster_",
        "restart_loses_",
        "paths_that_",
        "volume_delays_",
        "read_only_",
        "function_in_a_sandbox_",
    ];
    let output = Command::new(env::current_exe().unwrap())
        .args(tests.map(|name| format!("pod_files::{name}")))
        .env("LUTHIER_MOUNT_NAMESPACE", "0")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("ok. 7 passed"), "{text}");
}

#[test]
fn report_says_why_a_program_never_sent_a_request() -> Result {
    let mount = json!({ "name": "v", "mountPath": "/v" });
    let of_volume = |volume| with_volume(PodOptions::default(), volume, mount.clone());
    let cases = [
        (
            PodOptions::default(),
            "ended before that, with exit status: 3",
        ),
        (
            PodOptions::default().with_file("a", ""),
            "expected an absolute path",
        ),
        (
            of_volume(json!({ "name": "v", "configMap": { "name": "a" } }))?,
            "waits for the volume \"v\"",
        ),
        (
            of_volume(json!({ "name": "v", "hostPath": { "path": "/a" } }))?,
            "expected the type",
        ),
    ];
    for (options, cause) in cases {
        let result = api_only().try_run(1, async move |c| {
            let main = Main::new(|| std::process::ExitCode::from(3));
            c.process_pod("op", Identity::admin(), main, options.clone())
                .restart_on_exit();
            c.sleep(secs(2)).await;
            Ok(())
        });
        let failure = result.unwrap_err();
        assert!(failure.message().contains(cause), "{failure}");
        assert!(!failure.to_string().contains("process_main"), "{failure}");
    }
    Ok(())
}

#[test]
fn panic_of_a_task_is_an_exit_only_if_the_program_ends() {
    #[tokio::main]
    #[expect(clippy::disallowed_methods, reason = "a program has no Env")]
    async fn main() -> Result {
        Client::try_default().await?.apiserver_version().await?;
        let ended = tokio::spawn(async { panic!("lost the lease") }).await;
        sleep(env::var("LINGER")?.parse()?).await;
        Ok(ended?)
    }
    let run = |linger: &'static str| {
        api_only().try_run(1, async move |c| {
            let main = Main::new(main).with_env("LINGER", linger);
            let op = c.process_main("op", Identity::admin(), main);
            op.restart_on_exit();
            c.sleep(secs(8)).await;
            Ok(op.starts())
        })
    };
    assert_eq!(run("5").unwrap(), 2);
    assert_failure(run("500"), FailureKind::Panic, &["lost the lease"]);
}
