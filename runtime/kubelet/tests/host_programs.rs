//! Tests of `host:` programs on a real node: volumes, logs, streams and agent restarts.
//!
//! This test binary is also the runtime's shim, so it has its own `main`.

#![allow(clippy::unwrap_used, reason = "tests")]

use futures::{FutureExt, future::BoxFuture};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Pod, ServiceAccount};
use kube::{
    Api, Client,
    api::{AttachParams, DeleteParams, LogParams, PostParams},
};
use luthier_apiserver::{ApiServer, Identity, nodes::TlsDialer};
use luthier_env::Env;
use luthier_kubelet::{API_SERVER_USER, Kubelet};
use luthier_pki::{
    CertificateAuthority, CertificateTemplate, ServerIdentity, client_config, server_config,
};
use luthier_runtime::{ContainerRuntime, ProcessOptions, ProcessRuntime};
use luthier_store::MemoryStore;
use serde_json::{Value, json};
use std::{
    panic::{AssertUnwindSafe, resume_unwind},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

fn main() {
    luthier_runtime::shim::run_if_asked();
    let tests: &[(&str, fn(Node) -> BoxFuture<'static, Node>)] = &[
        (
            "files and environment come from the API and follow it",
            |n| Box::pin(files(n)),
        ),
        ("logs are read whole, from the end, and followed", |n| {
            Box::pin(logs(n))
        }),
        ("exec has input, output and an exit code", |n| {
            Box::pin(exec(n))
        }),
        ("ports are forwarded", |n| Box::pin(forward(n))),
        ("a user without rights is forbidden", |n| {
            Box::pin(authorization(n))
        }),
        ("serve_only holds when it is called before serve", |n| {
            Box::pin(other_user(n))
        }),
        ("a restarted agent adopts running containers", |n| {
            Box::pin(adopt(n))
        }),
    ];
    let args: Vec<String> = std::env::args().skip(1).collect();
    // nextest lists the tests first, then the ignored ones, and runs each by its name.
    if args.iter().any(|a| a == "--list") {
        if !args.iter().any(|a| a == "--ignored") {
            tests.iter().for_each(|(name, _)| println!("{name}: test"));
        }
        return;
    }
    let only = args.iter().find(|a| !a.starts_with('-'));
    for (name, test) in tests {
        if only.as_ref().is_some_and(|o| !name.contains(o.as_str())) {
            continue;
        }
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            // `TMPDIR` may be too long for the paths of sockets.
            let dir = tempfile::tempdir_in("/tmp").unwrap();
            let run = async { test(Node::start(dir.path()).await).await.end().await };
            let done = AssertUnwindSafe(run).catch_unwind().await;
            // Clean up even if the test panicked.
            ProcessRuntime::purge(&Env::real(), &options(dir.path()))
                .await
                .unwrap();
            luthier_kubelet::unmount_volumes(&dir.path().join("kubelet")).unwrap();
            done.unwrap_or_else(|panic| resume_unwind(panic));
        });
        println!("test {name} ... ok");
    }
}

struct Node {
    env: Env,
    api: ApiServer,
    authority: CertificateAuthority,
    client: Client,
    kubelet: Option<Kubelet>,
    runtime: ProcessRuntime,
    dir: PathBuf,
    /// The user that the next agent authorizes in place of the API server.
    only_user: Option<&'static str>,
}

/// The timeout of every wait. It is generous because the machine may be busy.
const TIMEOUT: Duration = Duration::from_secs(120);

impl Node {
    async fn start(dir: &Path) -> Self {
        let env = Env::real();
        let store = Arc::new(MemoryStore::new(&env));
        let authority = CertificateAuthority::create(&env, "test").unwrap();
        let client = client_tls(&env, &authority, API_SERVER_USER);
        let api = ApiServer::builder(env.clone(), store)
            .with_dialer(TlsDialer::new(client))
            .build()
            .await
            .unwrap();
        let client = api.client(Identity::admin());
        let create = PostParams::default();
        let ns: Namespace = serde_json::from_value(json!({"metadata": {"name": "ns"}})).unwrap();
        Api::all(client.clone()).create(&create, &ns).await.unwrap();
        let account = json!({"metadata": {"name": "default"}});
        let account: ServiceAccount = serde_json::from_value(account).unwrap();
        let accounts = Api::namespaced(client.clone(), "ns");
        accounts.create(&create, &account).await.unwrap();
        let runtime = ProcessRuntime::open(env.clone(), options(dir))
            .await
            .unwrap();
        let mut node = Self {
            env,
            api,
            authority,
            client,
            kubelet: None,
            runtime,
            dir: dir.to_owned(),
            only_user: None,
        };
        node.agent().await;
        node
    }

    /// Starts an agent, after stopping the previous one.
    async fn agent(&mut self) {
        if let Some(old) = self.kubelet.take() {
            old.stop().await;
            self.runtime = ProcessRuntime::open(self.env.clone(), options(&self.dir))
                .await
                .unwrap();
        }
        let template = CertificateTemplate::kubelet_server("n1", ["127.0.0.1"]);
        let certificate = self.authority.issue(&self.env, &template).unwrap();
        let certificate = ServerIdentity::new(&certificate).unwrap();
        let authority = self.authority.certificate_pem();
        let tls = server_config(&self.env, &certificate, authority).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let identity = Identity::new("system:node:n1").group("system:nodes");
        let client = self.api.client(identity);
        let runtime = Arc::new(self.runtime.clone());
        let mut builder = Kubelet::builder(self.env.clone(), client, runtime);
        if let Some(user) = self.only_user {
            builder = builder.serve_only([user.to_owned()]);
        }
        let kubelet = builder
            .node_name("n1")
            .root_dir(self.dir.join("kubelet"))
            .serve(listener, tls)
            .start();
        self.kubelet = Some(kubelet.await.unwrap());
    }

    async fn end(mut self) {
        let kubelet = self.kubelet.take().unwrap();
        kubelet.drain(Duration::from_secs(2)).await;
    }

    fn pods(&self) -> Api<Pod> {
        Api::namespaced(self.client.clone(), "ns")
    }

    async fn run(&self, name: &str, spec: Value) {
        let mut spec = spec;
        spec["nodeName"] = json!("n1");
        spec["automountServiceAccountToken"] = json!(false);
        let pod = json!({"metadata": {"name": name}, "spec": spec});
        let pod = serde_json::from_value(pod).unwrap();
        self.pods()
            .create(&PostParams::default(), &pod)
            .await
            .unwrap();
    }

    /// Waits until the pod satisfies `predicate`.
    async fn until(&self, name: &str, predicate: impl Fn(&Pod) -> bool) -> Pod {
        let poll = async {
            loop {
                match self.pods().get_opt(name).await.unwrap() {
                    Some(pod) if predicate(&pod) => return pod,
                    _ => self.env.sleep(Duration::from_millis(20)).await,
                }
            }
        };
        match self.env.timeout(TIMEOUT, poll).await {
            Ok(pod) => pod,
            Err(_) => panic!("{name} stays {:?}", self.pods().get_opt(name).await),
        }
    }

    async fn until_in_log(&self, name: &str, text: &str) {
        let poll = async {
            loop {
                let log = self.pods().logs(name, &LogParams::default()).await;
                if log.is_ok_and(|l| l.contains(text)) {
                    return;
                }
                self.env.sleep(Duration::from_millis(50)).await;
            }
        };
        self.env.timeout(TIMEOUT, poll).await.unwrap();
    }
}

/// Returns the TLS configuration with which `user` connects to the kubelet.
fn client_tls(env: &Env, authority: &CertificateAuthority, user: &str) -> rustls::ClientConfig {
    let own = authority
        .issue(env, &CertificateTemplate::client(user))
        .unwrap();
    client_config(env, authority.certificate_pem(), Some(&own)).unwrap()
}

fn options(dir: &Path) -> ProcessOptions {
    // The last component names the cgroups, which tests that run at once must not share.
    ProcessOptions::new(dir.join(format!("run-{}", std::process::id())))
}

fn shell(script: &str) -> Value {
    json!({"terminationGracePeriodSeconds": 1, "containers": [
        {"name": "c", "image": "host:/bin/sh", "args": ["-c", script]}]})
}

fn is_ready(pod: &Pod) -> bool {
    let mut all = pod
        .status
        .iter()
        .flat_map(|s| s.conditions.iter().flatten());
    all.any(|c| c.type_ == "Ready" && c.status == "True")
}

async fn files(node: Node) -> Node {
    let maps = Api::<ConfigMap>::namespaced(node.client.clone(), "ns");
    let map = json!({"metadata": {"name": "m"}, "data": {"greeting": "hello"}});
    let map = serde_json::from_value(map).unwrap();
    maps.create(&PostParams::default(), &map).await.unwrap();
    let script = r#"M=$CONTAINER_SANDBOX_MOUNT_POINT; cat $M/config/greeting; echo " $FROM $NAME $1";
        echo data > $M/work/file; cat $M/part; echo why > $M/dev/termination-log; exit 3"#;
    let mut spec = shell(script);
    spec["restartPolicy"] = json!("Never");
    spec["volumes"] =
        json!([{"name": "config", "configMap": {"name": "m"}}, {"name": "work", "emptyDir": {}}]);
    let c = &mut spec["containers"][0];
    c["args"] = json!(["-c", script, "sh", "$(FROM)!"]);
    c["volumeMounts"] = json!([{"name": "config", "mountPath": "/config"}, {"name": "work", "mountPath": "/work"},
        {"name": "config", "mountPath": "/part", "subPath": "greeting"}]);
    c["env"] = json!([
        {"name": "FROM", "valueFrom": {"configMapKeyRef": {"name": "m", "key": "greeting"}}},
        {"name": "NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}]);
    node.run("a", spec).await;
    let over = |p: &Pod| p.status.as_ref().and_then(|s| s.phase.as_deref()) == Some("Failed");
    let pod = node.until("a", over).await;
    let log = node.pods().logs("a", &LogParams::default()).await.unwrap();
    assert_eq!(log, "hello hello a hello!\nhello");
    let status = pod.status.unwrap().container_statuses.unwrap().remove(0);
    let ended = status.state.unwrap().terminated.unwrap();
    assert_eq!(
        (ended.exit_code, ended.message.as_deref()),
        (3, Some("why\n"))
    );
    node
}

async fn logs(node: Node) -> Node {
    let mut spec = shell("echo one; echo two; sleep 1; echo three");
    spec["restartPolicy"] = json!("Never");
    node.run("a", spec).await;
    node.until_in_log("a", "one").await;
    let follow = LogParams {
        follow: true,
        ..LogParams::default()
    };
    let whole = node.pods().logs("a", &follow).await.unwrap();
    assert_eq!(whole, "one\ntwo\nthree\n");
    let tail = LogParams {
        tail_lines: Some(1),
        ..LogParams::default()
    };
    assert_eq!(node.pods().logs("a", &tail).await.unwrap(), "three\n");
    node
}

async fn exec(node: Node) -> Node {
    node.run("a", shell("sleep 1000")).await;
    node.until("a", is_ready).await;
    let mut piped = AttachParams::default()
        .stdin(true)
        .stdout(true)
        .stderr(true);
    piped.container = Some("c".into());
    let command = ["/bin/sh", "-c", "read x; echo got $x; echo bad >&2; exit 7"];
    let mut process = node.pods().exec("a", command, &piped).await.unwrap();
    let mut stdin = process.stdin().unwrap();
    stdin.write_all(b"this\n").await.unwrap();
    let (mut out, mut err) = (String::new(), String::new());
    process
        .stdout()
        .unwrap()
        .read_to_string(&mut out)
        .await
        .unwrap();
    process
        .stderr()
        .unwrap()
        .read_to_string(&mut err)
        .await
        .unwrap();
    assert_eq!((out.as_str(), err.as_str()), ("got this\n", "bad\n"));
    let status = process.take_status().unwrap().await.unwrap();
    assert_eq!(status.reason.as_deref(), Some("NonZeroExitCode"));
    node
}

async fn forward(node: Node) -> Node {
    node.run("a", shell("sleep 1000")).await;
    node.until("a", is_ready).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let echo = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut text = [0; 4];
        stream.read_exact(&mut text).await.unwrap();
        stream.write_all(&text).await.unwrap();
    };
    let request = async {
        let mut forwarder = node.pods().portforward("a", &[port]).await.unwrap();
        let mut stream = forwarder.take_stream(port).unwrap();
        stream.write_all(b"ping").await.unwrap();
        let mut text = [0; 4];
        stream.read_exact(&mut text).await.unwrap();
        text
    };
    let (text, ()) = futures::join!(request, echo);
    assert_eq!(&text, b"ping");
    node
}

async fn authorization(node: Node) -> Node {
    check_users(node, API_SERVER_USER, ("admin", "403 Forbidden")).await
}

async fn other_user(mut node: Node) -> Node {
    node.only_user = Some("admin");
    node.agent().await;
    check_users(node, "admin", (API_SERVER_USER, "401 Unauthorized")).await
}

async fn check_users(node: Node, allowed: &str, denied: (&str, &str)) -> Node {
    let port = node.kubelet.as_ref().unwrap().port().unwrap();
    for (user, code) in [(allowed, "200 OK"), denied] {
        let tls = client_tls(&node.env, &node.authority, user);
        let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        let name = "127.0.0.1".try_into().unwrap();
        let connector = tokio_rustls::TlsConnector::from(Arc::new(tls));
        let mut stream = connector.connect(name, stream).await.unwrap();
        let request = b"GET /pods HTTP/1.1\r\nHost: n1\r\nConnection: close\r\n\r\n";
        stream.write_all(request).await.unwrap();
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await.unwrap();
        let response = String::from_utf8(response).unwrap();
        assert!(
            response.starts_with(&format!("HTTP/1.1 {code}")),
            "{response}"
        );
    }
    node
}

async fn adopt(mut node: Node) -> Node {
    node.run("a", shell("echo $$; sleep 1000")).await;
    let before = node.until("a", is_ready).await;
    let uid = before.metadata.uid.clone().unwrap();
    let view = node.runtime.view(&uid).await.unwrap();
    node.agent().await;
    node.run("b", shell("sleep 1000")).await;
    node.until("b", is_ready).await;
    assert_eq!(
        node.runtime.view(&uid).await.unwrap().containers,
        view.containers
    );
    let conditions = |p: &Pod| p.status.as_ref().and_then(|s| s.conditions.clone());
    let after = node.pods().get("a").await.unwrap();
    assert_eq!(
        conditions(&after),
        conditions(&before),
        "the restart changed the conditions"
    );
    // The new agent can terminate the pod that it adopted.
    node.pods()
        .delete("a", &DeleteParams::default())
        .await
        .unwrap();
    let gone = async {
        while node.pods().get_opt("a").await.unwrap().is_some() {
            node.env.sleep(Duration::from_millis(20)).await;
        }
    };
    node.env.timeout(TIMEOUT, gone).await.unwrap();
    node
}
