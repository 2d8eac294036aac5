use super::*;

fn render(kinds: &Table, path: &str, dialect: Dialect) -> Option<Value> {
    let json = Publisher::default().document(kinds, path, dialect, &Remote::default())?;
    Some(serde_json::from_slice(&Vec::from_iter(json).concat()).unwrap())
}

/// Asserts that every reference resolves to a schema of the document.
fn check_references(document: &Value, schemas: &Value, prefix: &str) {
    match document {
        Value::Object(fields) => {
            if let Some(Value::String(reference)) = fields.get("$ref") {
                let name = reference
                    .strip_prefix(prefix)
                    .expect("a reference within the document");
                assert!(schemas.get(name).is_some(), "{name} is missing");
            }
            fields
                .values()
                .for_each(|value| check_references(value, schemas, prefix));
        }
        Value::Array(items) => items
            .iter()
            .for_each(|value| check_references(value, schemas, prefix)),
        _ => {}
    }
}

#[test]
fn every_indexed_v3_document_exists_and_is_complete() {
    let kinds = Table::builtin();
    let index = index(&kinds, &Remote::default());
    for path in index["paths"].as_object().unwrap().keys() {
        let document = render(&kinds, path, Dialect::V3).expect(path);
        check_references(
            &document,
            &document["components"]["schemas"],
            "#/components/schemas/",
        );
    }
    assert!(render(&kinds, "apis/none/v1", Dialect::V3).is_none());
}

#[test]
fn openapi_fields_have_descriptions() {
    let kinds = Table::builtin();
    let document = render(&kinds, "api/v1", Dialect::V3).unwrap();
    let pod = &document["components"]["schemas"]["io.k8s.api.core.v1.PodSpec"];
    assert_eq!(
        pod["properties"]["containers"]["x-kubernetes-patch-merge-key"],
        "name"
    );
    assert!(
        pod["properties"]["containers"]["description"]
            .as_str()
            .unwrap()
            .len()
            > 20
    );
    assert_eq!(
        document["paths"]["/api/v1/namespaces/{namespace}/pods"]["post"]["operationId"],
        "createCoreV1NamespacedPod"
    );
}

#[test]
fn v2_document_has_all_kinds() {
    let kinds = Table::builtin();
    let document = render(&kinds, "", Dialect::V2).unwrap();
    check_references(&document, &document["definitions"], "#/definitions/");
    assert!(document["definitions"]["io.k8s.api.apps.v1.Deployment"].is_object());
    assert_eq!(
        document["paths"]["/apis/apps/v1/"]["get"]["operationId"],
        "getAppsV1APIResources"
    );
}

#[test]
fn v2_document_merges_only_the_registered_paths_of_complete_aggregated_documents() {
    let complete = r##"{"paths":{"/version/":{},"/apis/a.io/v1/as":{"parameters":[{"$ref":"#/parameters/p"}]}},
        "parameters":{"p":{"in":"body","schema":{"$ref":"#/definitions/A"}}},
        "definitions":{"A":{"items":{"$ref":"#/definitions/B"}},"B":{},"Unused":{}}}"##;
    let incomplete = r##"{"paths":{"/apis/b.io/v1/bs":{"$ref":"#/definitions/Missing"}}}"##;
    let remote = Remote {
        v2: [complete, incomplete, "not JSON"].map(Bytes::from).into(),
        paths: vec!["apis/a.io/v1".into(), "apis/b.io/v1".into()],
        ..Remote::default()
    };
    let json = Publisher::default().document(&Table::default(), "", Dialect::V2, &remote);
    let document: Value = serde_json::from_slice(&Vec::from_iter(json.unwrap()).concat()).unwrap();
    let names = |section: &str| Vec::from_iter(document[section].as_object().unwrap().keys());
    assert_eq!(names("paths"), ["/apis/a.io/v1/as"]);
    assert_eq!(names("definitions"), ["A", "B"]);
    check_references(&document, &document["definitions"], "#/definitions/");
}
