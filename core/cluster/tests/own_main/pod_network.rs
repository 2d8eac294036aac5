//! TLS to mocks, mocks of TCP, and Services that lead to a program.

use super::{
    api_only, assert_failure, mock_cloud,
    pod_files::{publish, published, sleep},
};
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::{body::Incoming, client::conn::http2, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use k8s_openapi::ByteString;
use kube::{
    Api, Client,
    api::{ApiResource, DynamicObject, GroupVersionKind},
};
use luthier::env::Env;
use luthier::pki::{self, CertificateAuthority, Credentials, ServerIdentity};
use luthier::testing::{
    Connection, FailureKind, Identity, Main, PodOptions, Process, Result, TestCluster, secs,
};
use serde_json::{Value, json};
use std::{
    env, fs, io,
    sync::{Arc, Mutex},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::{TlsAcceptor, TlsConnector, client::TlsStream};

const BUNDLE: &str = "/etc/ssl/certs/ca-certificates.crt";
const HOOKS: &str = "
{ apiVersion: v1, kind: Service, metadata: { name: hooks },
  spec: { selector: { app: op }, ports: [{ port: 443, targetPort: https }] } }
---
{ apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration,
  metadata: { name: op },
  webhooks: [{ name: op.example.com, sideEffects: None, admissionReviewVersions: [v1],
    rules: [{ apiGroups: [''], apiVersions: [v1], resources: [secrets], operations: [CREATE] }],
    clientConfig: CLIENT }] }
---
{ apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition,
  metadata: { name: sites.example.com },
  spec: { group: example.com, scope: Cluster, names: { kind: Site, plural: sites },
    conversion: { strategy: Webhook,
      webhook: { conversionReviewVersions: [v1], clientConfig: CLIENT } },
    versions: [
      { name: v1, served: true, storage: true, schema: { openAPIV3Schema: { type: object } } },
      { name: v2, served: true, storage: false,
        schema: { openAPIV3Schema: { type: object, properties: { by: { type: string } } } } }] } }";

async fn secure(stream: TcpStream, name: &'static str) -> Result<TlsStream<TcpStream>> {
    let roots = fs::read_to_string(BUNDLE)?;
    let mut config = pki::client_config(&Env::real(), &roots, None)?;
    config.alpn_protocols = vec![b"h2".into(), b"http/1.1".into()];
    let connector = TlsConnector::from(Arc::new(config));
    Ok(connector.connect(name.try_into()?, stream).await?)
}

#[tokio::main]
async fn call_cloud() -> Result {
    println!("{}", fs::read_to_string(env::var("SSL_CERT_FILE")?)?);
    let stream = secure(TcpStream::connect("cloud.test:80").await?, "cloud.test").await?;
    let session = stream.get_ref().1;
    assert_eq!(session.alpn_protocol(), Some(&b"h2"[..]));
    println!("{:?}", session.peer_certificates());

    let (mut sender, connection) =
        http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    let request = Request::get("https://cloud.test/a").body(String::new())?;
    let call = async {
        let status = sender.send_request(request).await?.status();
        publish(status.as_str()).await
    };
    futures::try_join!(call, async { Ok(connection.await?) }).map(drop)
}

#[test]
fn mock_speaks_http2_over_tls_with_one_history_for_a_seed() {
    let history = |seed| {
        api_only().run(seed, async |c| {
            mock_cloud(&c);
            c.process_main("op", Identity::admin(), Main::new(call_cloud));
            published(&c, "200").await?;
            Ok((c.requests(), c.log()))
        })
    };
    assert_eq!(history(1), history(1));
}

#[test]
fn report_names_the_cause_if_a_program_has_roots_of_its_own() {
    let result = api_only().try_run(1, async |c| {
        mock_cloud(&c);
        let other = CertificateAuthority::create(c.env(), "other")?;
        let options = PodOptions::default().with_file(BUNDLE, other.certificate_pem());
        c.process_pod("op", Identity::admin(), Main::new(call_cloud), options);
        c.settle().await
    });
    let parts =
        ["failed connections:\n  op: TLS to cloud.test:80 failed: the program does not trust"];
    assert_failure(result, FailureKind::ProcessEnded, &parts);
}

#[test]
fn mock_of_tcp_greets_starts_tls_suffers_faults_and_sees_a_kill() {
    async fn insert(row: u8) -> Result<TlsStream<TcpStream>> {
        let mut stream = TcpStream::connect("db.test:5432").await?;
        assert_eq!(stream.read_u8().await?, b'S');
        let mut stream = secure(stream, "db.test").await?;
        stream.write_u8(row).await?;
        assert_eq!(stream.read_u8().await?, row);
        Ok(stream)
    }
    #[tokio::main]
    async fn main() -> Result {
        assert!(insert(1).await.is_err() && insert(2).await.is_err());
        let _open = insert(3).await?;
        publish("done").await
    }
    async fn serve(mut stream: Connection, rows: Arc<Mutex<Vec<Option<u8>>>>) -> io::Result<()> {
        stream.write_u8(b'S').await?;
        let mut stream = stream.accept_tls().await?;
        loop {
            let row = stream.read_u8().await;
            rows.lock().unwrap().push(row.as_ref().ok().copied());
            stream.write_u8(row?).await?;
        }
    }
    api_only().run(1, async |c| {
        let rows = Arc::new(Mutex::new(vec![]));
        let table = rows.clone();
        c.mock_tcp("db.test:5432", move |stream| serve(stream, table.clone()));
        c.faults().on_host("db.test:5432").fail(503).times(1);
        c.faults().on_host("db.test:5432").lose_response().times(1);
        let op = c.process_main("op", Identity::admin(), Main::new(main));
        published(&c, "done").await?;

        op.kill();
        c.sleep(secs(1)).await;
        assert_eq!(*rows.lock().unwrap(), [Some(2), Some(3), None]);
        Ok(())
    });
}

/// Denies each write, and marks each object that it converts.
async fn review(request: Request<Incoming>) -> Result<Response<String>> {
    let mut review: Value = serde_json::from_slice(&request.collect().await?.to_bytes())?;
    let mut asked = review["request"].take();
    let mut objects = asked["objects"].take();
    for object in objects.as_array_mut().into_iter().flatten() {
        object["apiVersion"] = asked["desiredAPIVersion"].clone();
        object["by"] = "op".into();
    }
    review["response"] = json!({
        "uid": asked["uid"], "allowed": false, "status": { "message": "no secrets" },
        "result": { "status": "Success" }, "convertedObjects": objects,
    });
    Ok(Response::new(review.to_string()))
}

#[tokio::main]
async fn serve_webhooks() -> Result {
    Client::try_default().await?.apiserver_version().await?;
    sleep(2).await;
    let read = fs::read_to_string;
    let identity = ServerIdentity::new(&Credentials::new(read("/tls/crt")?, read("/tls/key")?)?)?;
    let tls = TlsAcceptor::from(pki::server_config(&Env::real(), &identity, &read(BUNDLE)?)?);
    let listener = TcpListener::bind("0.0.0.0:9443").await?;
    loop {
        if let Ok(stream) = tls.accept(listener.accept().await?.0).await {
            let server = http1::Builder::new();
            drop(
                server
                    .serve_connection(TokioIo::new(stream), service_fn(review))
                    .await,
            );
        }
    }
}

async fn start_webhooks(c: &TestCluster, certified_name: &str) -> Result<Process> {
    let client = json!({
        "service": { "namespace": "default", "name": "hooks" },
        "caBundle": ByteString(c.authority_pem().into()),
    });
    c.apply_yaml(&HOOKS.replace("CLIENT", &client.to_string()))
        .await?;
    let credentials = c.issue_certificate([certified_name])?;
    let options = PodOptions::default()
        .with_file("/tls/crt", credentials.chain_pem)
        .with_file("/tls/key", credentials.key_pem)
        .with_labels([("app", "op")])
        .with_port("https", 9443);
    Ok(c.process_pod("op", Identity::admin(), Main::new(serve_webhooks), options))
}

async fn assert_secret_is_refused(c: &TestCluster, cause: &str) {
    let applied = c
        .apply_yaml("{ apiVersion: v1, kind: Secret, metadata: { name: a } }")
        .await;
    let error = format!("{:?}", applied.expect_err("the webhook should fail it"));
    assert!(error.contains(cause), "{error}");
}

#[test]
fn webhooks_of_a_program_admit_and_convert_while_it_is_reachable() {
    api_only().run(1, async |c| {
        let op = start_webhooks(&c, "hooks.default.svc").await?;
        assert_secret_is_refused(&c, "no secrets").await;
        op.partition();
        assert_secret_is_refused(&c, "partitioned").await;
        op.heal();
        op.kill();
        assert_secret_is_refused(&c, "is not running").await;

        op.restart();
        c.apply_yaml("{ apiVersion: example.com/v1, kind: Site, metadata: { name: a } }")
            .await?;
        let kind = ApiResource::from_gvk(&GroupVersionKind::gvk("example.com", "v2", "Site"));
        let site = Api::<DynamicObject>::all_with(c.client(), &kind)
            .get("a")
            .await?;
        assert_eq!(site.data["by"], "op");
        Ok(())
    });
}

#[test]
fn webhook_with_a_certificate_for_another_name_fails() {
    api_only().run(1, async |c| {
        assert!(c.issue_certificate(["no name"]).is_err());
        start_webhooks(&c, "other.default.svc").await?;
        assert_secret_is_refused(&c, "other.default.svc").await;
        Ok(())
    });
}

#[test]
fn webhook_is_refused_if_outside_hosts_are_and_no_program_serves_it() {
    api_only().run(1, async |c| {
        c.refuse_outside_hosts();
        let client = "{ service: { namespace: default, name: hooks } }";
        c.apply_yaml(&HOOKS.replace("CLIENT", client)).await?;
        assert_secret_is_refused(&c, "selects a program of the run").await;
        Ok(())
    });
}

#[test]
fn listener_is_reached_by_the_test_and_by_a_program_through_a_service() {
    #[tokio::main]
    async fn server() -> Result {
        let listener = TcpListener::bind("[::]:8080").await?;
        let _own = TcpStream::connect("localhost:8080").await?;
        for number in 0..3 {
            listener.accept().await?.0.write_u8(number).await?;
        }
        publish("served").await
    }
    #[tokio::main]
    async fn client() -> Result {
        let number = TcpStream::connect("counter:80").await?.read_u8().await?;
        publish(&number.to_string()).await
    }
    api_only().with_timeout(secs(5)).run(1, async |c| {
        let op = c.process_main("server", Identity::admin(), Main::new(server));
        let error = op.until_listening(81).await.unwrap_err().to_string();
        assert!(error.contains("does not listen on port 81"), "{error}");
        assert_eq!(op.connect(8080).await?.read_u8().await?, 1);

        op.expose("default", "counter", 8080);
        c.process_main("client", Identity::admin(), Main::new(client));
        published(&c, "2").await?;
        published(&c, "served").await
    });
}
