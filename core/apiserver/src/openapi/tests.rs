use super::*;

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
    let source = Source {
        kinds: &kinds,
        definitions: &[],
    };
    let index = index(source);
    for path in index["paths"].as_object().unwrap().keys() {
        let document = v3(source, path).expect(path);
        check_references(
            &document,
            &document["components"]["schemas"],
            "#/components/schemas/",
        );
    }
    assert!(v3(source, "apis/none/v1").is_none());
}

#[test]
fn openapi_fields_have_descriptions() {
    let kinds = Table::builtin();
    let document = v3(
        Source {
            kinds: &kinds,
            definitions: &[],
        },
        "api/v1",
    )
    .unwrap();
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
    let document = v2(Source {
        kinds: &kinds,
        definitions: &[],
    });
    check_references(&document, &document["definitions"], "#/definitions/");
    assert!(document["definitions"]["io.k8s.api.apps.v1.Deployment"].is_object());
}
