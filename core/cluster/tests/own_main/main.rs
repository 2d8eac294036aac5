//! An operator that runs from its own `main`, and the other effects of `interpose!()`. That
//! line affects a whole binary, so these tests have their own.
#![cfg(all(target_os = "linux", target_env = "gnu"))]

mod explore;
mod operator;
mod pod_files;
mod pod_network;
mod webhooks;

use bytes::Bytes;
use futures::stream;
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::{ResourceExt, client::Body};
use luthier::testing::{
    Builder, Disturbance, Failure, FailureKind, Identity, Main, Process, Result, TestCluster,
    is_pod_ready, secs,
};
use std::{
    convert::Infallible,
    fmt::Debug,
    future::pending,
    sync::{Arc, Mutex},
};

luthier::testing::interpose!();

const ACCOUNT: &str = "
{ apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: { name: op },
  roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: op },
  subjects: [{ kind: ServiceAccount, name: op, namespace: default }] }
---
{ apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: { name: op },
  rules: [{ apiGroups: [''], resources: [configmaps], verbs: [list, watch, patch] }] }";

/// The paths of the calls that have reached the mock.
type Calls = Arc<Mutex<Vec<String>>>;

fn api_only() -> Builder {
    TestCluster::builder().api_only()
}

/// Serves `cloud.test:80`, whose responses have a trailer as in gRPC.
fn mock_cloud(c: &TestCluster) -> Calls {
    let calls = Calls::default();
    let seen = calls.clone();
    let service = tower::service_fn(move |request: Request<Body>| {
        let path = request.uri().path().to_owned();
        seen.lock().expect("no holder panics").push(path);
        let trailers = HeaderMap::from_iter([(http::header::ETAG, 7.into())]);
        let frames = [Frame::data(Bytes::from("ok")), Frame::trailers(trailers)];
        let body = StreamBody::new(stream::iter(frames.map(Ok::<_, Infallible>)));
        async { Ok::<_, Infallible>(Response::new(body)) }
    });
    c.mock_host("Cloud.test:80", service);
    calls
}

async fn start(c: &TestCluster, names: &[&str]) -> Result<Process> {
    c.apply_yaml(ACCOUNT).await?;
    for name in names {
        let map = format!("{{ apiVersion: v1, kind: ConfigMap, metadata: {{ name: {name} }} }}");
        c.apply_yaml(&map).await?;
    }
    let main = Main::new(operator::main)
        .with_args(["300"])
        .with_env("KUBECONFIG", "/that/of/another/cluster")
        .with_env("CLOUD", "http://cloud.test");
    Ok(c.process_main("op", c.service_account("default", "op"), main))
}

fn is_expired(map: &ConfigMap) -> bool {
    map.annotations().contains_key("expired")
}

fn is_registered(map: &ConfigMap) -> bool {
    map.annotations().contains_key("registered")
}

#[track_caller]
fn assert_failure<T: Debug>(result: Result<T, Failure>, kind: FailureKind, parts: &[&str]) {
    let failure = result.expect_err("the run should fail");
    assert_eq!(failure.kind(), kind, "{failure}");
    for part in parts {
        assert!(
            failure.to_string().contains(part),
            "no {part:?} in: {failure}"
        );
    }
}

#[test]
fn main_expires_an_object_by_the_system_clock_and_shuts_down_on_a_signal() {
    api_only().run(1, async |c| {
        mock_cloud(&c);
        let op = start(&c, &["a"]).await?;
        let started = c.env().now();
        c.until("a", is_expired).await?;
        let waited = c.env().now() - started;
        assert!((secs(299)..secs(302)).contains(&waited), "{waited:?}");
        c.settle().await?;
        c.assert_no_writes(&op, secs(60)).await?;

        op.allow_exit();
        op.signal(15);
        c.sleep(secs(1)).await;
        assert!(!op.is_running());
        assert!(c.log().iter().any(|line| line.ends_with("op: stopped")));
        Ok(())
    });
}

#[test]
fn seed_gives_main_one_history_under_faults_and_a_crash() {
    let history = |seed| {
        api_only().run(seed, async |c| {
            let calls = mock_cloud(&c);
            c.faults()
                .on("patch", "configmaps")
                .lose_response()
                .times(1);
            let names = ["a", "b", "c", "d", "e"];
            start(&c, &names).await?.crash_after_write(3);
            c.sleep(secs(30)).await;
            let maps = c.api::<ConfigMap>().list(&Default::default()).await?;
            assert_eq!(maps.iter().filter(|map| is_registered(map)).count(), 5);
            let calls = calls.lock().unwrap().clone();
            Ok((c.requests(), calls, c.log(), maps.items))
        })
    };
    let first = history(1);
    (0..3).for_each(|_| assert_eq!(history(1), first));
    assert_ne!(history(2), first);
}

#[test]
fn each_crash_point_finds_the_repeated_call_of_main() {
    let result = api_only().try_each_crash_point(async |c| {
        let calls = mock_cloud(&c);
        start(&c, &["a"]).await?;
        c.until("a", is_registered).await?;
        c.settle().await?;
        Ok(calls.lock().unwrap().len())
    });
    assert_failure(result, FailureKind::EndStateDiffers, &["1 -> 2"]);
}

/// Reads a quota and creates a bucket, each until the cloud confirms it.
fn retry_blindly() -> std::io::Result<()> {
    use std::io::Write;

    let calls = [
        ("kubernetes.default.svc:80", "GET /version"),
        ("cloud.test:80", "POST /quota"),
        ("cloud.test:80", "POST /buckets"),
    ];
    for (host, call) in calls {
        loop {
            let mut stream = std::net::TcpStream::connect(host)?;
            write!(stream, "{call} HTTP/1.1\r\nConnection: close\r\n\r\n")?;
            if std::io::read_to_string(stream).is_ok_and(|text| text.starts_with("HTTP/1.1 200")) {
                break;
            }
        }
    }
    Ok(())
}

#[test]
fn search_loses_the_response_to_each_different_call_of_a_host() {
    let explorer = api_only().explore(async |c| {
        let calls = mock_cloud(&c);
        c.process_main("op", Identity::admin(), Main::new(retry_blindly))
            .allow_exit();
        c.settle().await?;
        let calls = calls.lock().expect("no holder panics");
        Ok(calls.iter().filter(|path| *path == "/buckets").count())
    });
    let explorer = explorer.with_disturbances([Disturbance::LostResponse]);
    let report = explorer.try_run().unwrap();
    assert_eq!(report.runs(), 2, "{report}");
    let [finding] = report.findings() else {
        panic!("{report}")
    };
    assert!(finding.message().contains("1 -> 2"), "{report}");
    assert!(finding.steps()[0].ends_with("/proxy #2"), "{report}");
}

#[test]
fn faults_of_a_host_fail_delay_and_lose_its_calls() {
    api_only().run(1, async |c| {
        let calls = mock_cloud(&c);
        let cloud = || c.faults().on_host("cloud.test:80");
        cloud().fail(503).times(2);
        cloud().lose_response().times(1);
        cloud().delay(secs(20)).after(3);
        start(&c, &["a"]).await?;
        let started = c.env().now();
        c.until("a", is_registered).await?;
        assert_eq!(*calls.lock().unwrap(), ["/a", "/a"]);
        // Three retries after 5 s each, and the delay.
        let waited = c.env().now() - started;
        assert!((secs(35)..secs(37)).contains(&waited), "{waited:?}");
        Ok(())
    });
}

#[test]
fn mock_answers_http2_with_trailers_in_real_time_too() {
    let scenario = async |c: TestCluster| -> Result {
        mock_cloud(&c);
        let main = Main::new(operator::publish_trailer);
        c.process_main("op", Identity::admin(), main);
        c.until::<ConfigMap>("etag-7", |_| true).await?;
        c.verify()
    };
    api_only().run(1, scenario);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let in_real_time = async { scenario(api_only().start().await?).await };
    runtime.block_on(in_real_time).unwrap();
}

#[test]
fn exit_of_main_fails_only_its_run_and_the_report_has_the_log() {
    let result = api_only().try_seeds([3], async |c| {
        c.faults().on("list", "configmaps").fail(400).times(1);
        start(&c, &[]).await?;
        c.settle().await
    });
    let parts = ["seed 3", "exit status: 1", "op: cannot list", "repeated it"];
    assert_failure(result, FailureKind::ProcessEnded, &parts);

    api_only().run(3, async |c| {
        mock_cloud(&c);
        c.faults().on("list", "configmaps").fail(400).times(2);
        let op = start(&c, &["a"]).await?;
        op.restart_on_exit();
        c.until("a", is_registered).await?;
        assert_eq!(op.starts(), 3);
        Ok(())
    });
}

#[test]
fn report_names_a_host_that_has_no_mock() {
    let result = api_only().with_timeout(secs(8)).try_run(1, async |c| {
        start(&c, &["a"]).await?;
        c.until("a", is_registered).await
    });
    let parts = ["refused a connection to cloud.test:80"];
    assert_failure(result, FailureKind::Error, &parts);
}

#[test]
fn main_runs_a_command_in_a_pod() {
    TestCluster::builder().run(1, async |c| {
        c.image("db").exec(["id"], "postgres", 0);
        c.apply_yaml(
            "{ apiVersion: v1, kind: Pod, metadata: { name: db },
               spec: { containers: [{ name: db, image: db }] } }",
        )
        .await?;
        c.until::<Pod>("db", is_pod_ready).await?;
        c.process_main("op", Identity::admin(), Main::new(operator::exec));
        c.until::<ConfigMap>("postgres", |_| true).await.map(drop)
    });
}

#[test]
fn main_that_never_waits_is_a_stall_and_one_without_requests_is_untested() {
    let run = |builder: Builder, main: fn()| {
        builder.try_run(1, async move |c| {
            c.process_main("op", Identity::admin(), Main::new(main));
            c.settle().await
        })
    };
    let spin = || {
        loop {
            std::thread::yield_now();
        }
    };
    // The first start in a process fills the static tables, which must not count as the stall.
    api_only().run(1, async |c| c.settle().await);
    let result = run(api_only().with_stall_limit(secs(1)), spin);
    assert_failure(result, FailureKind::Stall, &[]);
    let result = run(api_only(), std::thread::park);
    assert_failure(result, FailureKind::Untested, &["never sent a request"]);
}

#[test]
fn process_inside_the_test_finds_no_kubeconfig_even_with_real_io() {
    let result = api_only().with_real_io().try_run(1, async |c| {
        c.process("op", Identity::admin(), |_| kube::Config::infer());
        pending::<Result>().await
    });
    assert_failure(result, FailureKind::ProcessEnded, &["has no kubeconfig"]);
}
