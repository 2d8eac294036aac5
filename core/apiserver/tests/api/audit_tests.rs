//! Tests of the audit log.

use crate::{
    auth_tests::{builder, yaml},
    guard_tests::{PODS, expect, pod},
    test_fixture::{MAPS, get, open, send, write},
};
use luthier_apiserver::{Access, ApiServer, AuditLog, BuildError};
use serde_json::Value;
use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf, time::Duration};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const POLICY: &str = include_str!("audit_tests/policy.yaml");

struct Audited {
    api: ApiServer,
    log: PathBuf,
    folder: TempDir,
}

async fn start(policy: &str, configure: fn(AuditLog) -> AuditLog) -> Result<Audited, BuildError> {
    let folder = tempfile::tempdir().unwrap();
    let (path, log) = (
        folder.path().join("policy"),
        folder.path().join("logs/audit.log"),
    );
    fs::write(&path, policy).unwrap();
    let access = Access::default().with_audit(path, configure(AuditLog::new(&log)));
    let api = builder()
        .with_optional_service_accounts(true)
        .with_access(access)
        .build()
        .await?;
    Ok(Audited { api, log, folder })
}

impl Audited {
    async fn settle(&self) {
        self.api.server().env.sleep(Duration::from_millis(50)).await;
    }

    /// Returns the events since the last call.
    async fn events<const N: usize>(&self) -> [Value; N] {
        self.settle().await;
        let text = fs::read_to_string(&self.log).unwrap();
        fs::write(&self.log, "").unwrap();
        Vec::from_iter(
            text.lines()
                .map(|line| serde_json::from_str::<Value>(line).unwrap()),
        )
        .try_into()
        .unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn first_matching_audit_rule_sets_the_level_and_secrets_stay_out_of_the_log() {
    let audited = start(POLICY, |log| log).await.unwrap();
    let api = &audited.api;
    send(api, "GET /livez/ping", &[], "").await;
    write(
        api,
        "POST /api/v1/namespaces/default/secrets",
        yaml("{metadata: {name: s}, data: {a: c2VjcmV0}}"),
    )
    .await;
    write(api, &format!("POST {MAPS}"), yaml("metadata: {name: m}")).await;
    get(api, MAPS).await;
    let patch = yaml("metadata: {labels: {pod-security.kubernetes.io/audit: baseline}}");
    write(api, "PATCH /api/v1/namespaces/default", patch.clone()).await;
    write(
        api,
        &format!("POST {PODS}"),
        pod("p", yaml("hostPID: true")),
    )
    .await;
    expect(api, "ann", &format!("GET {PODS}"), Value::Null, 403).await;

    let [secret, map, list, namespace, pod, denied] = audited.events().await;
    assert_eq!(
        secret["objectRef"],
        yaml("{resource: secrets, namespace: default, name: s, apiVersion: v1}")
    );
    assert_eq!(secret["responseStatus"]["code"], 201);
    assert!(!secret.to_string().contains("c2VjcmV0"));
    assert_eq!(map["requestObject"]["metadata"]["name"], "m");
    assert!(map["responseObject"]["metadata"]["uid"].is_string());
    assert_eq!(list["responseObject"]["items"][0], map["responseObject"]);
    assert!(!list.to_string().contains("managedFields"));
    assert_eq!(
        (&namespace["requestObject"], namespace.get("responseObject")),
        (&patch, None)
    );
    assert!(
        pod["annotations"]["pod-security.kubernetes.io/audit-violations"]
            .to_string()
            .contains("hostPID")
    );
    assert_eq!(denied["user"]["username"], "system:admin");
    assert_eq!(denied["impersonatedUser"]["username"], "ann");
    assert_eq!(denied["responseStatus"]["reason"], "Forbidden");
    assert_eq!(
        denied["annotations"]["authorization.k8s.io/decision"],
        "forbid"
    );
    assert_eq!(
        audited.log.metadata().unwrap().permissions().mode() & 0o777,
        0o600
    );
}

#[tokio::test(start_paused = true)]
async fn watch_is_audited_in_three_stages_under_the_id_of_its_response() {
    let audited = start(&POLICY.replace("RequestReceived", ""), |log| log)
        .await
        .unwrap();
    let response = open(&audited.api, &format!("GET {MAPS}?watch=1"), &[], "").await;
    let id = response.headers()["audit-id"].to_str().unwrap().to_owned();
    let [received, started] = audited.events().await;
    drop(response);
    let [complete] = audited.events().await;
    for (event, stage) in [
        (received, "RequestReceived"),
        (started, "ResponseStarted"),
        (complete, "ResponseComplete"),
    ] {
        assert!(event["stage"] == stage && event["auditID"] == id, "{event}");
    }
}

#[tokio::test]
async fn failed_authentication_is_audited_with_its_address_and_without_its_token() {
    let Audited {
        api,
        log,
        folder: _folder,
    } = start(POLICY, |log| log).await.unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut stream = tokio::net::TcpStream::connect(listener.local_addr().unwrap())
        .await
        .unwrap();
    let cancel = luthier_env::Cancel::new();
    let client = async {
        let request = "GET /api HTTP/1.0\r\nAudit-ID: mine\r\nAuthorization: Bearer wrong\r\n\r\n";
        stream.write_all(request.as_bytes()).await.unwrap();
        stream.read_to_end(&mut Vec::new()).await.unwrap();
        cancel.cancel();
    };
    tokio::join!(api.serve(listener, None, cancel.clone()), client);
    let text = fs::read_to_string(log).unwrap();
    let event: Value = serde_json::from_str(&text).unwrap();
    assert!(
        event["auditID"] == "mine" && event["responseStatus"]["code"] == 401,
        "{text}"
    );
    assert!(
        event["sourceIPs"][0] == "127.0.0.1" && !text.contains("wrong"),
        "{text}"
    );
}

#[tokio::test(start_paused = true)]
async fn audit_log_is_rotated_between_events_and_old_files_are_removed() {
    let audited = start(POLICY, |log| log.with_max_bytes(2000).with_max_backups(2))
        .await
        .unwrap();
    for index in 0..30 {
        send(
            &audited.api,
            "GET /version",
            &[("audit-id", &index.to_string())],
            "",
        )
        .await;
    }
    audited.settle().await;
    let mut files = Vec::from_iter(
        audited
            .folder
            .path()
            .join("logs")
            .read_dir()
            .unwrap()
            .map(|entry| entry.unwrap().path()),
    );
    files.sort();
    let texts = Vec::from_iter(files.iter().map(|path| fs::read_to_string(path).unwrap()));
    assert!(
        texts.len() == 3 && texts.iter().all(|text| text.len() <= 2000),
        "{files:?}"
    );
    for (line, index) in texts.concat().lines().rev().zip((0..30).rev()) {
        assert_eq!(yaml(line)["auditID"], index.to_string());
    }
}

#[tokio::test(start_paused = true)]
async fn unwritable_audit_log_fails_its_check_and_recovers_after_a_torn_line() {
    let audited = start(POLICY, |log| log).await.unwrap();
    let health = audited.api.server().env.health();
    fs::remove_file(&audited.log)
        .and_then(|()| fs::create_dir(&audited.log))
        .unwrap();
    assert_eq!(get(&audited.api, MAPS).await["kind"], "ConfigMapList");
    audited.settle().await;
    assert!(health.failure("audit").unwrap().contains("lost"));
    fs::remove_dir(&audited.log)
        .and_then(|()| fs::write(&audited.log, "0"))
        .unwrap();
    get(&audited.api, MAPS).await;
    let [_, event] = audited.events().await;
    assert!(event["verb"] == "list" && health.failure("audit").is_none());
}

#[tokio::test(start_paused = true)]
async fn invalid_audit_policy_fails_the_start_with_its_field() {
    for (from, to, cause) in [
        ("level: Request\n", "level: All\n", "rules[4].level"),
        ("RequestReceived", "Early", "omitStages[0]"),
        ("verbs:", "verb:", "rules[1].verb"),
        ("/livez*", "/*/ping", "nonResourceURLs[1]"),
        ("coordination.k8s.io", "apps/v1", "resources[0].group"),
    ] {
        let error = start(&POLICY.replace(from, to), |log| log)
            .await
            .err()
            .unwrap()
            .to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn admission_policy_adds_its_failures_and_annotations_to_the_audit_event() {
    let audited = start(POLICY, |log| log).await.unwrap();
    let policy = "
        validations: [{expression: 'false', message: broken}]
        auditAnnotations: [{key: name, valueExpression: string(object.metadata.name)}]";
    crate::policy_tests::install(
        &audited.api,
        &yaml(policy),
        &yaml("validationActions: [Audit]"),
    )
    .await;
    write(
        &audited.api,
        &format!("POST {MAPS}"),
        yaml("metadata: {name: m}"),
    )
    .await;
    let [_, _, event] = audited.events().await;
    assert_eq!(event["annotations"]["p/name"], "m");
    assert!(
        event["annotations"]["validation.policy.admission.k8s.io/validation_failure"]
            .to_string()
            .contains("broken")
    );
}
