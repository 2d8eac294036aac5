use super::*;
use crate::kinds;

fn row(group: &str, plural: &str, object: &str) -> serde_json::Value {
    let table = kinds::Table::builtin();
    let kind = table.versions(group, plural).next().unwrap();
    let object = Tree::parse(object.to_owned().into()).unwrap();
    let now = "2020-01-01T01:00:00Z".parse().unwrap();
    serde_json::from_slice(&cells(kind, &object, now)).unwrap()
}

#[test]
fn every_kind_has_columns_and_a_row_for_an_empty_object() {
    for kind in kinds::Table::builtin().iter() {
        let columns: serde_json::Value = serde_json::from_slice(&columns(kind)).unwrap();
        let cells = row(&kind.group, &kind.plural, "{}");
        // For this kind Kubernetes returns an age cell but no age column.
        let nameless = usize::from(kind.kind == "IPAddress");
        assert_eq!(
            columns.as_array().unwrap().len() + nameless,
            cells.as_array().unwrap().len(),
            "{}",
            kind.kind
        );
        for column in columns.as_array().unwrap() {
            let described = column["description"] != "" || column["name"] == "Handler";
            assert!(
                described,
                "{}: {} has no description",
                kind.kind, column["name"]
            );
        }
    }
}

#[test]
fn pod_status_column_shows_why_it_is_not_running() {
    let pod = r#"{"metadata":{"name":"p","creationTimestamp":"2020-01-01T00:00:00Z"},
        "spec":{"nodeName":"n","containers":[{"name":"c"}]},
        "status":{"phase":"Running","containerStatuses":[{"name":"c","restartCount":2,
            "lastState":{"terminated":{"finishedAt":"2020-01-01T00:58:00Z"}},
            "state":{"waiting":{"reason":"CrashLoopBackOff"}}}]}}"#;
    let wanted = serde_json::json!([
        "p",
        "0/1",
        "CrashLoopBackOff",
        "2 (2m ago)",
        "60m",
        "<none>",
        "n",
        "<none>",
        "<none>"
    ]);
    assert_eq!(row("", "pods", pod), wanted);
}

#[test]
fn service_columns_show_addresses_and_ports() {
    let service = r#"{"metadata":{"name":"s"},"spec":{"type":"LoadBalancer","clusterIP":"10.0.0.1",
        "externalIPs":["192.0.2.1"],"ports":[{"port":80,"nodePort":30080,"protocol":"TCP"}],"selector":{"c":"d","a":"b"}},
        "status":{"loadBalancer":{"ingress":[{"ip":"192.0.2.7"}]}}}"#;
    let wanted = serde_json::json!([
        "s",
        "LoadBalancer",
        "10.0.0.1",
        "192.0.2.7,192.0.2.1",
        "80:30080/TCP",
        "<unknown>",
        "a=b,c=d"
    ]);
    assert_eq!(row("", "services", service), wanted);
}
