//! The API as a tower service.

use super::{Site, own_kinds, site};
use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Full};
use kube::Api;
use luthier::cluster::{
    ControlPlane, Env,
    api::{Access, AuditLog, ClientAddress, Identity, extend::Credentials},
};
use luthier_sim::run;
use std::fs;
use tower::ServiceExt;

const SITES: &str = "/apis/example.com/v1/namespaces/default/sites";

fn identify(credentials: &Credentials) -> Option<Identity> {
    (credentials.token? == "root").then(Identity::admin)
}

async fn start(env: &Env) -> ControlPlane {
    let builder = own_kinds(env).with_api(|api| api.add_authenticator(identify));
    builder.start().await.unwrap()
}

fn as_root(request: http::request::Builder, body: Vec<u8>) -> Request<Full<Bytes>> {
    let request = request.header("authorization", "Bearer root");
    request.body(body.into()).unwrap()
}

#[test]
fn request_to_the_service_has_only_the_rights_of_its_credentials() {
    run(1, async |sim| {
        let service = start(&sim.env).await.api().service();

        for (header, value, expected) in [
            ("accept", "*/*", 403),
            ("authorization", "Bearer wrong", 401),
            ("x-remote-user", "system:admin", 403),
            ("x-remote-group", "system:masters", 403),
            ("impersonate-user", "system:admin", 403),
            ("authorization", "Bearer root", 200),
        ] {
            let request = Request::get(SITES).header(header, value);
            let request = request.extension(Identity::admin());
            let request = request.body(Full::<Bytes>::default()).unwrap();
            let response = service.clone().oneshot(request).await.unwrap();
            assert_eq!(response.status(), expected, "{header}: {value}");
        }
    });
}

#[test]
fn oversized_body_is_rejected_by_the_service_with_413() {
    run(1, async |sim| {
        let service = start(&sim.env).await.api().service();

        let request = as_root(Request::post(SITES), vec![b' '; 4 << 20]);

        assert_eq!(service.oneshot(request).await.unwrap().status(), 413);
    });
}

#[test]
fn watch_streams_until_the_service_is_closed_and_other_requests_go_on() {
    run(1, async |sim| {
        let server = start(&sim.env).await;
        let service = server.api().service();
        let request = as_root(Request::get(format!("{SITES}?watch=true")), vec![]);
        let mut events = service.clone().oneshot(request).await.unwrap().into_body();

        let sites = Api::<Site>::default_namespaced(server.admin());
        let created = sites.create(&Default::default(), &site("shop")).await;
        created.unwrap();
        let event = events.frame().await.unwrap().unwrap().into_data().unwrap();
        assert!(String::from_utf8_lossy(&event).contains("ADDED"));

        let closed_at = sim.env.now();
        service.close();
        events.collect().await.unwrap();
        assert_eq!(sim.env.now(), closed_at);

        let list = as_root(Request::get(SITES), vec![]);
        assert_eq!(service.oneshot(list).await.unwrap().status(), 200);
    });
}

#[tokio::test]
async fn audit_log_has_the_last_request_to_the_service_and_its_address_after_a_stop() {
    let dir = tempfile::tempdir().unwrap();
    let policy = dir.path().join("policy.yaml");
    let log = dir.path().join("audit.log");
    let rules = "rules: [{ level: Metadata, users: ['system:anonymous'] }]";
    let text = format!("apiVersion: audit.k8s.io/v1\nkind: Policy\n{rules}");
    fs::write(&policy, text).unwrap();
    let access = Access::default().with_audit(policy, AuditLog::new(&log));
    let builder = own_kinds(&Env::real()).with_api(|api| api.with_access(access));
    let server = builder.start().await.unwrap();

    let request = Request::get(SITES).extension(ClientAddress([192, 0, 2, 7].into()));
    let request = request.body(Full::<Bytes>::default()).unwrap();
    drop(server.api().service().oneshot(request).await);
    server.stop().await;

    let events = fs::read_to_string(log).unwrap();
    assert!(events.contains("ResponseComplete"), "{events}");
    assert!(events.contains("192.0.2.7"), "{events}");
}
