//! Aggregated APIs, in this process and over TLS on loopback.

use super::test_fixture::*;
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::{Request, Response, request::Parts};
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use luthier_apiserver::{ApiServer, LocalServices, extend::Body};
use luthier_env::Env;
use luthier_pki::{CertificateAuthority, CertificateTemplate, ServerIdentity, Subject};
use luthier_store::MemoryStore;
use serde_json::{Value, json};
use std::{
    convert::Infallible,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const ROOT: &str = "/apis/x.test/v1";

/// Serves discovery and some faults by the last segment of the path, and else echoes the headers.
async fn backend(env: Env, mut head: Parts) -> Result<Response<Body>, Infallible> {
    let response = Response::builder();
    let (response, body) = match head.uri.path().rsplit('/').next().unwrap() {
        "v1" => (
            response,
            Body::full(
                r#"{"resources":[{"name":"as","kind":"A"},{"name":"as/status","kind":"A"}]}"#,
            ),
        ),
        "v3" => (
            response,
            Body::full(r#"{"paths":{"apis/x.test/v1":{"serverRelativeURL":"/other?hash=1"}}}"#),
        ),
        "hang" => std::future::pending().await,
        "redirect" => (
            response.status(302).header("location", "/api"),
            Body::full(""),
        ),
        "events" => (
            response,
            Body::stream(stream::iter([Bytes::from("first")]).chain(stream::pending())),
        ),
        "upgrade" => {
            let upgrade: hyper::upgrade::OnUpgrade = head.extensions.remove().unwrap();
            env.spawn("echo", async move {
                let mut stream = TokioIo::new(upgrade.await.unwrap());
                let byte = stream.read_u8().await.unwrap();
                stream.write_u8(byte + 1).await.unwrap();
                stream.flush().await.unwrap();
            })
            .detach();
            (
                response
                    .status(101)
                    .header("connection", "upgrade")
                    .header("upgrade", "echo"),
                Body::full(""),
            )
        }
        _ => (
            response,
            Body::full(format!("{} {:?}", head.uri, head.headers)),
        ),
    };
    Ok(response.body(body).unwrap())
}

async fn register(api: &ApiServer, port: u16) {
    let service = json!({"metadata": {"name": "v1.x.test"}, "spec": {
        "group": "x.test", "version": "v1", "groupPriorityMinimum": 19000, "versionPriority": 1,
        "service": {"namespace": "default", "name": "x", "port": port},
    }});
    write(api, &format!("POST {SERVICES}"), service).await;
}

/// Waits until the status of the APIService contains `text`.
async fn until_status(api: &ApiServer, text: &str) {
    let line =
        format!("GET {SERVICES}?watch=1&timeoutSeconds=60&fieldSelector=metadata.name=v1.x.test");
    let mut events = open(api, &line, &[], "").await;
    let mut seen = String::new();
    while !seen.contains(text) {
        let frame = events
            .frame()
            .await
            .unwrap_or_else(|| panic!("no {text:?} in {seen}"));
        seen += &String::from_utf8_lossy(frame.unwrap().data_ref().unwrap());
    }
}

async fn in_process() -> (ApiServer, LocalServices) {
    let env = Env::simulated(1);
    let local = LocalServices::default();
    let builder = ApiServer::builder(env.clone(), Arc::new(MemoryStore::new(&env)));
    let api = builder
        .with_local_services(local.clone())
        .without_pod_proxy()
        .build()
        .await
        .unwrap();
    register(&api, 443).await;
    until_status(&api, "ServiceNotFound").await;
    let service =
        move |request: Request<kube::client::Body>| backend(env.clone(), request.into_parts().0);
    local.insert_service("default", "x", tower::service_fn(service));
    until_status(&api, "all checks passed").await;
    (api, local)
}

#[tokio::test(start_paused = true)]
async fn redirect_of_the_discovery_check_is_not_followed() {
    let env = Env::simulated(1);
    let local = LocalServices::default();
    let redirect = |_: Request<kube::client::Body>| {
        let response = Response::builder().status(302).header("location", "/moved");
        std::future::ready(response.body(Body::full("")))
    };
    local.insert_service("default", "x", tower::service_fn(redirect));
    let builder = ApiServer::builder(env.clone(), Arc::new(MemoryStore::new(&env)));
    let api = builder.with_local_services(local).build().await.unwrap();

    register(&api, 443).await;
    until_status(&api, "responded with 302").await;
}

async fn discovered(api: &ApiServer) -> Value {
    let accept = [(
        "accept",
        "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList",
    )];
    json_of(&send(api, "GET /apis", &accept, "").await)["items"][1]["versions"][0].take()
}

async fn assert_streams(api: &ApiServer) {
    let mut watch = open(api, &format!("GET {ROOT}/events?watch=1"), &[], "").await;
    assert_eq!(
        watch.frame().await.unwrap().unwrap().into_data().unwrap(),
        "first"
    );
    let response = open(
        api,
        &format!("GET {ROOT}/as/a/upgrade"),
        &[("connection", "upgrade"), ("upgrade", "echo")],
        "",
    )
    .await;
    let mut stream = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
    stream.write_u8(1).await.unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn backend_gets_the_authorized_user_and_none_of_the_clients_credentials() {
    let (api, _) = in_process().await;
    let headers = [
        ("impersonate-user", "ann"),
        ("impersonate-group", "system:masters"),
        ("impersonate-extra-a.test%2fb", "c"),
        ("authorization", "Bearer sent"),
        ("x-remote-user", "sent"),
        ("x-remote-group", "sent"),
        ("x-remote-extra-a", "sent"),
    ];
    let line = format!("GET {ROOT}/as?a=%20");
    let response = send(&api, &line, &headers, "").await;
    let echo = String::from_utf8_lossy(response.body());
    for part in [
        "/as?a=%20",
        r#""x-remote-user": "ann""#,
        r#""x-remote-extra-a.test%2fb": "c""#,
    ] {
        assert!(echo.contains(part), "{part} in {echo}");
    }
    assert!(
        !echo.contains("sent") && !echo.contains("impersonate"),
        "{echo}"
    );
    assert_eq!(send(&api, &line, &headers[..1], "").await.status(), 403);
    for (path, code) in [
        ("redirect", 502),
        ("hang", 504),
        ("as/../bs", 400),
        ("/as", 404),
    ] {
        assert_eq!(
            send(&api, &format!("GET {ROOT}/{path}"), &[], "")
                .await
                .status(),
            code,
            "{path}"
        );
    }
    assert_streams(&api).await;
}

#[tokio::test(start_paused = true)]
async fn api_is_merged_into_discovery_and_is_stale_and_503_while_it_is_down() {
    let (api, local) = in_process().await;
    assert_eq!(get(&api, "/apis").await["groups"][1]["name"], "x.test");
    let index = get(&api, "/openapi/v3").await;
    assert_eq!(
        index["paths"]["apis/x.test/v1"]["serverRelativeURL"],
        "/openapi/v3/apis/x.test/v1?hash=1"
    );
    let version = discovered(&api).await;
    assert_eq!(version["freshness"], "Current");
    assert_eq!(
        version["resources"][0]["subresources"][0]["subresource"],
        "status"
    );

    let hang = |_| std::future::pending::<Result<Response<Body>, Infallible>>();
    local.insert_service("default", "x", tower::service_fn(hang));
    let status = get(&api, "/apis/x.test/v1").await;
    assert!(
        status["code"] == 503 && status.to_string().contains("within 5s"),
        "{status}"
    );

    assert!(local.remove_service("default", "x"));
    let service = json!({"metadata": {"name": "x"}, "spec": {"ports": [{"port": 443}]}});
    write(&api, "POST /api/v1/namespaces/default/services", service).await;
    until_status(&api, "pods of this cluster are simulated").await;
    assert_eq!(discovered(&api).await["freshness"], "Stale");
    let status = get(&api, &format!("{ROOT}/as")).await;
    assert!(
        status["code"] == 503 && status["message"].to_string().contains("v1.x.test"),
        "{status}"
    );

    write(&api, &format!("DELETE {SERVICES}/v1.x.test"), json!({})).await;
    assert_eq!(send(&api, "GET /apis/x.test", &[], "").await.status(), 404);
}

#[tokio::test(start_paused = true)]
async fn local_api_services_exist_for_built_in_groups_and_follow_definitions() {
    let api = simulated().await;
    define(&api, anything()).await;
    for name in ["v1.", "v2.autoscaling", "v1.example.com"] {
        assert_eq!(
            get(&api, &format!("{SERVICES}/{name}")).await["status"]["conditions"][0]["reason"],
            "Local"
        );
    }
    write(
        &api,
        &format!("DELETE {DEFINITIONS}/foos.example.com"),
        json!({}),
    )
    .await;
    api.server().env.sleep(Duration::from_secs(10)).await;
    assert_eq!(
        get(&api, &format!("{SERVICES}/v1.example.com")).await["code"],
        404
    );
}

#[tokio::test]
async fn backend_on_a_socket_is_verified_and_accepts_the_published_front_proxy_ca() {
    let env = Env::real();
    let [cluster, own] =
        ["cluster", "own"].map(|name| CertificateAuthority::create(&env, name).unwrap());
    let builder = ApiServer::builder(env.clone(), Arc::new(MemoryStore::new(&env)));
    let api = builder
        .with_loopback_endpoints(true)
        .with_front_proxy(&cluster)
        .unwrap()
        .build()
        .await
        .unwrap();
    let map = get(
        &api,
        "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication",
    )
    .await;
    let trusted = map["data"]["requestheader-client-ca-file"]
        .as_str()
        .unwrap();
    assert!(!trusted.contains(cluster.certificate_pem().trim()));

    let serving = own
        .issue(&env, &CertificateTemplate::server("x", ["x.default.svc"]))
        .unwrap();
    let tls =
        luthier_pki::server_config(&env, &ServerIdentity::new(&serving).unwrap(), trusted).unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let connections = Arc::new(Mutex::new(Vec::new()));
    let accepted = connections.clone();
    env.clone()
        .spawn("backend", async move {
            while let Ok((stream, _)) = listener.accept().await {
                let Ok(stream) = tokio_rustls::TlsAcceptor::from(tls.clone())
                    .accept(stream)
                    .await
                else {
                    continue;
                };
                let client = Subject::of(&stream.get_ref().1.peer_certificates().unwrap()[0]);
                assert_eq!(client.unwrap().user, "front-proxy-client");
                let inner = env.clone();
                let service =
                    hyper::service::service_fn(move |request: Request<hyper::body::Incoming>| {
                        backend(inner.clone(), request.into_parts().0)
                    });
                let connection = hyper::server::conn::http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), service);
                accepted
                    .lock()
                    .unwrap()
                    .push(env.spawn("connection", connection.with_upgrades()));
            }
        })
        .detach();

    register(&api, 7443).await;
    let service = json!({"metadata": {"name": "x"}, "spec": {"ports": [{"port": 7443}]}});
    write(&api, "POST /api/v1/namespaces/default/services", service).await;
    until_status(&api, "EndpointsNotFound").await;
    let slice = json!({
        "metadata": {"name": "x", "labels": {"kubernetes.io/service-name": "x"}},
        "addressType": "IPv4", "ports": [{"port": port}], "endpoints": [{"addresses": ["127.0.0.1"]}],
    });
    write(
        &api,
        "POST /apis/discovery.k8s.io/v1/namespaces/default/endpointslices",
        slice,
    )
    .await;
    let leaf = serving
        .chain_pem
        .strip_suffix(own.certificate_pem())
        .unwrap();
    for (bundle, text) in [
        (cluster.certificate_pem(), "unknown authority"),
        (leaf, "all checks passed"),
        ("no PEM", "unable to load root certificates"),
        (own.certificate_pem(), "all checks passed"),
    ] {
        let patch = json!({"spec": {"caBundle": k8s_openapi::ByteString(bundle.into())}});
        write(&api, &format!("PATCH {SERVICES}/v1.x.test"), patch).await;
        until_status(&api, text).await;
    }
    for _ in 0..10 {
        assert_eq!(get(&api, ROOT).await["resources"][0]["kind"], "A");
    }
    let pooled = std::mem::take(&mut *connections.lock().unwrap());
    assert!(pooled.len() < 6, "{} connections", pooled.len());
    pooled.iter().for_each(|connection| connection.abort());
    assert_streams(&api).await;
}
