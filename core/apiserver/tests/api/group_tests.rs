//! Columns, conversion and status rules of built-in kinds.

use crate::test_fixture::{get, json_of, send, simulated, write};
use luthier_apiserver::ApiServer;
use serde_json::{Value, json};

const TABLE: (&str, &str) = ("accept", "application/json;as=Table;v=v1;g=meta.k8s.io");
const V1: &str = "/apis/autoscaling/v1/namespaces/default/horizontalpodautoscalers";
const V2: &str = "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers";
const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";

fn parse(text: &str) -> Value {
    text.parse().unwrap()
}

async fn create(api: &ApiServer, path: &str, spec: &str) -> Value {
    let object = json!({"metadata": {"name": "a"}, "spec": parse(spec)});
    write(api, &format!("POST {path}"), object).await
}

async fn table(api: &ApiServer, path: &str) -> Value {
    json_of(&send(api, &format!("GET {path}"), &[TABLE], "").await)
}

/// Returns the fields for which a dry run of a write is rejected.
async fn faults(api: &ApiServer, method: &str, path: &str, body: String) -> String {
    let media = if method == "PATCH" {
        "application/merge-patch+json"
    } else {
        "application/json"
    };
    let response = send(
        api,
        &format!("{method} {path}?dryRun=All"),
        &[("content-type", media)],
        body,
    )
    .await;
    assert!(
        matches!(response.status().as_u16(), 200 | 201 | 422),
        "{response:?}"
    );
    let status = json_of(&response);
    let causes = status["details"]["causes"].as_array().into_iter().flatten();
    Vec::from_iter(causes.map(|cause| cause["field"].as_str().unwrap())).join(" ")
}

#[test]
#[allow(deprecated)]
fn every_kind_has_described_columns_and_a_row_for_an_empty_object() {
    use luthier_apiserver::{kinds::Table, tables, tree::Tree};
    let list = |json: &[u8]| {
        serde_json::from_slice::<Value>(json)
            .unwrap()
            .as_array()
            .unwrap()
            .clone()
    };
    for kind in Table::builtin().with_pod_groups().iter() {
        let columns = list(&tables::columns(kind));
        let cells = list(&tables::cells(kind, &Tree::object(), Default::default()));
        // For this kind Kubernetes returns an age cell but no age column.
        let nameless = usize::from(kind.kind == "IPAddress");
        assert_eq!(columns.len() + nameless, cells.len(), "{}", kind.kind);
        for column in columns {
            assert_ne!(column["description"], "", "{}: {column}", kind.kind);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn rows_of_pod_and_service_summarize_their_status() {
    let api = simulated().await;
    write(
        &api,
        "POST /api/v1/namespaces/default/serviceaccounts",
        parse(r#"{"metadata":{"name":"a"}}"#),
    )
    .await;
    for (plural, spec, status, cells) in [
        (
            "pods",
            r#"{"serviceAccountName":"a","nodeName":"n","containers":[{"name":"c","image":"i"}]}"#,
            r#"{"phase":"Running","containerStatuses":[{"name":"c","restartCount":2,
                "state":{"waiting":{"reason":"CrashLoopBackOff"}}}]}"#,
            r#"["a","0/1","CrashLoopBackOff","2","0s","<none>","n","<none>","<none>"]"#,
        ),
        (
            "services",
            r#"{"type":"LoadBalancer","clusterIP":"10.96.0.9","externalIPs":["192.0.2.1"],
                "ports":[{"port":80,"nodePort":30080}],"selector":{"c":"d","a":"b"}}"#,
            r#"{"loadBalancer":{"ingress":[{"ip":"192.0.2.7"}]}}"#,
            r#"["a","LoadBalancer","10.96.0.9","192.0.2.7,192.0.2.1","80:30080/TCP","0s","a=b,c=d"]"#,
        ),
    ] {
        let path = format!("/api/v1/namespaces/default/{plural}");
        create(&api, &path, spec).await;
        write(
            &api,
            &format!("PATCH {path}/a/status"),
            json!({"status": parse(status)}),
        )
        .await;
        assert_eq!(
            table(&api, &format!("{path}/a")).await["rows"][0]["cells"],
            parse(cells)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn autoscaler_keeps_its_metrics_and_behavior_through_version_1() {
    let api = simulated().await;
    let spec = r#"{"maxReplicas":2,"scaleTargetRef":{"apiVersion":"apps/v1","kind":"K","name":"a"},
        "behavior":{"scaleDown":{"policies":[{"type":"Pods","value":1,"periodSeconds":5}]}},
        "metrics":[{"type":"Object","object":{"describedObject":{"kind":"Service","name":"s"},
            "metric":{"name":"hits"},"target":{"type":"AverageValue","averageValue":"5"}}},
          {"type":"Resource","resource":{"name":"cpu",
            "target":{"type":"Utilization","averageUtilization":60}}}]}"#;
    let mut expected = create(&api, V2, spec).await["spec"].take();
    let mut v1 = get(&api, &format!("{V1}/a")).await;
    assert_eq!(v1["spec"]["targetCPUUtilizationPercentage"], 60);
    assert_eq!(
        v1["metadata"]["annotations"][METRICS],
        r#"[{"type":"Object","object":{"target":{"kind":"Service","name":"s"},"metricName":"hits","targetValue":"0","averageValue":"5"}}]"#
    );
    assert_eq!(
        table(&api, V1).await["rows"][0]["cells"][2],
        "<unknown>/5 (avg), cpu: <unknown>/60%"
    );
    (v1["spec"]["maxReplicas"], expected["maxReplicas"]) = (3.into(), 3.into());
    write(&api, &format!("PUT {V1}/a"), v1).await;

    // An annotation is part of the spec, so `status` cannot change it, and it is validated.
    let annotated = |text: &str| json!({"metadata": {"annotations": {METRICS: text}}});
    write(&api, &format!("PATCH {V1}/a/status"), annotated("[]")).await;
    assert_eq!(get(&api, &format!("{V2}/a")).await["spec"], expected);
    for (text, fields) in [
        (r#"[{"type":"Pods"}]"#, "spec.metrics[0].pods"),
        ("[1]", ""),
        ("{", ""),
    ] {
        assert_eq!(
            faults(
                &api,
                "PATCH",
                &format!("{V1}/a"),
                annotated(text).to_string()
            )
            .await,
            fields,
            "{text}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn job_status_with_malformed_or_overlapping_indexes_is_rejected() {
    let api = simulated().await;
    let jobs = "/apis/batch/v1/namespaces/default/jobs";
    let spec = r#"{"completionMode":"Indexed","completions":9,"backoffLimitPerIndex":1,
        "template":{"spec":{"restartPolicy":"Never","containers":[{"name":"c","image":"i"}]}}}"#;
    create(&api, jobs, spec).await;
    for (completed, failed, fields) in [
        ("0,2-4", "1,5-8", ""),
        ("0,2-4", "1,4", "status.failedIndexes"),
        ("2,1", "", "status.completedIndexes"),
        ("9", "3-3", "status.completedIndexes status.failedIndexes"),
    ] {
        let patch = format!(
            r#"{{"status":{{"completedIndexes":"{completed}","failedIndexes":"{failed}"}}}}"#
        );
        assert_eq!(
            faults(&api, "PATCH", &format!("{jobs}/a/status"), patch).await,
            fields
        );
    }
}

#[tokio::test(start_paused = true)]
async fn claim_with_a_bad_selector_or_reference_is_rejected() {
    let api = simulated().await;
    let selector = "spec.devices.requests[0].exactly.selectors[0].cel.expression";
    let constraint = "spec.devices.constraints[0].requests[0]";
    for (expression, reference, fields) in [
        ("device.driver == 'd'", "a", ""),
        ("device.driver", "a", selector),
        ("device.", "a", selector),
        ("true", "b", constraint),
        ("true", "a/b", constraint),
    ] {
        let claim = r#"{"metadata":{"name":"a"},"spec":{"devices":{"requests":[{"name":"a",
            "exactly":{"deviceClassName":"c","selectors":[{"cel":{"expression":"CEL"}}]}}],
            "constraints":[{"requests":["REF"],"matchAttribute":"d.io/x"}]}}}"#;
        let claim = claim.replace("CEL", expression).replace("REF", reference);
        assert_eq!(
            faults(&api, "POST", CLAIMS, claim).await,
            fields,
            "{expression} {reference}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn deallocation_drops_the_status_of_the_devices() {
    let api = simulated().await;
    create(
        &api,
        CLAIMS,
        r#"{"devices":{"requests":[{"name":"a","exactly":{"deviceClassName":"c"}}]}}"#,
    )
    .await;
    let allocated = r#"{"status":{"devices":[{"driver":"d","pool":"p","device":"x"}],"allocation":
        {"devices":{"results":[{"request":"a","driver":"d","pool":"p","device":"x"}]}}}}"#;
    let line = format!("PATCH {CLAIMS}/a/status");
    write(&api, &line, parse(allocated)).await;
    let freed = write(&api, &line, parse(r#"{"status":{"allocation":null}}"#)).await;
    assert_eq!(freed["status"], json!({}));
}

#[tokio::test(start_paused = true)]
async fn only_semantic_versions_and_exact_time_zones_are_accepted() {
    let api = simulated().await;
    for (path, spec, field, good, bad) in [
        (
            "/apis/resource.k8s.io/v1/resourceslices",
            r#"{"driver":"d","allNodes":true,"pool":{"name":"p","resourceSliceCount":1},
                "devices":[{"name":"x","attributes":{"v":{"version":"VALUE"}}}]}"#,
            "spec.devices[0].attributes[v].version",
            "1.2.3,0.0.0-rc.1+b.01,10.20.30-x-1",
            "1.2,01.2.3,1.2.3-01,1.2.3+,v1.2.3,",
        ),
        (
            "/apis/batch/v1/namespaces/default/cronjobs",
            r#"{"schedule":"@daily","timeZone":"VALUE","jobTemplate":{"spec":{"template":
                {"spec":{"restartPolicy":"Never","containers":[{"name":"c","image":"i"}]}}}}}"#,
            "spec.timeZone",
            "UTC",
            "utc,Local,Etc/Unknown,../UTC,",
        ),
    ] {
        for (values, fields) in [(good, ""), (bad, field)] {
            for value in values.split(',') {
                let object = format!(r#"{{"metadata":{{"name":"a"}},"spec":{spec}}}"#);
                assert_eq!(
                    faults(&api, "POST", path, object.replace("VALUE", value)).await,
                    fields,
                    "{value}"
                );
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn job_gets_the_labels_of_its_pods_only_if_it_has_none() {
    let api = simulated().await;
    let spec = r#"{"template":{"metadata":{"labels":{"a":"b"}},
        "spec":{"restartPolicy":"Never","containers":[{"name":"c","image":"i"}]}}}"#;
    for (labels, count) in [("null", 5), (r#"{"a":"b"}"#, 1)] {
        let job = format!(r#"{{"metadata":{{"name":"a","labels":{labels}}},"spec":{spec}}}"#);
        let job = write(
            &api,
            "POST /apis/batch/v1/namespaces/default/jobs?dryRun=All",
            parse(&job),
        )
        .await;
        assert_eq!(job["metadata"]["labels"].as_object().unwrap().len(), count);
    }
}

#[tokio::test(start_paused = true)]
async fn respelled_quantity_is_no_change_of_an_immutable_field() {
    let api = simulated().await;
    let set = r#"{"selector":{"matchLabels":{"a":"b"}},"template":{"metadata":{"labels":{"a":"b"}},
        "spec":{"containers":[{"name":"c","image":"i"}]}},"volumeClaimTemplates":[{"metadata":
        {"name":"v"},"spec":{"accessModes":["ReadWriteOnce"],
        "resources":{"requests":{"storage":"1Gi"}}}}]}"#;
    let job = r#"{"template":{"spec":{"restartPolicy":"Never",
        "volumes":[{"name":"v","emptyDir":{"sizeLimit":"1Gi"}}],"containers":[{"name":"c",
        "image":"i","args":["1Ki"],"resources":{"limits":{"memory":"1Gi"}}}]}}}"#;
    for (path, spec, (from, to), field) in [
        (
            "/apis/apps/v1/namespaces/default/statefulsets",
            set,
            ("1Gi", "1G"),
            "spec",
        ),
        (
            "/apis/batch/v1/namespaces/default/jobs",
            job,
            ("1Ki", "1024"),
            "spec.template",
        ),
    ] {
        create(&api, path, spec).await;
        for (spec, fields) in [
            (spec.replace("1Gi", "1073741824"), ""),
            (spec.replace(from, to), field),
        ] {
            let patch = format!(r#"{{"spec":{spec}}}"#);
            assert_eq!(
                faults(&api, "PATCH", &format!("{path}/a"), patch).await,
                fields,
                "{spec}"
            );
        }
    }
}
