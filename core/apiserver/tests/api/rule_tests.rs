//! `x-kubernetes-validations`.

use super::{
    definition_tests::{attempt, foo_with, install, message, started_with, warnings, with_spec},
    test_fixture::{DEFINITIONS, FOOS, foo, simulated, write},
};
use luthier_apiserver::ApiServer;
use serde_json::Value;

/// The schema of `spec`. Each word in capitals is a place for a rule.
const SCHEMA: &str = r#"{"type":"object","x-kubernetes-validations":[SPEC],"properties":{
    "n":{"type":"integer","default":1,"x-kubernetes-validations":[NUMBER]},
    "map":{"type":"object","additionalProperties":{"type":"integer","x-kubernetes-validations":[VALUE]}},
    "list":{"type":"array","maxItems":1000,"items":{"type":"integer","x-kubernetes-validations":[ITEM]}},
    "keyed":{"type":"array","x-kubernetes-list-type":"map","x-kubernetes-list-map-keys":["k"],"items":{
        "type":"object","required":["k"],"x-kubernetes-validations":[ENTRY],
        "properties":{"k":{"type":"integer"},"v":{"type":"integer"}}}}}}"#;

fn parse(json: &str) -> Value {
    serde_json::from_str(json).unwrap()
}

/// Returns the definition with one rule, which is given as `PLACE FIELDS`.
fn with_rule(rule: &str) -> Value {
    let (place, fields) = rule.split_once(' ').unwrap_or_default();
    let fill = |schema: String, name| {
        schema.replace(
            name,
            &if name == place {
                format!("{{{fields}}}")
            } else {
                String::new()
            },
        )
    };
    with_spec(parse(
        &["SPEC", "NUMBER", "VALUE", "ITEM", "ENTRY"]
            .into_iter()
            .fold(SCHEMA.to_owned(), fill),
    ))
}

async fn set_rule(api: &ApiServer, rule: &str) {
    write(
        api,
        &format!("PATCH {DEFINITIONS}/foos.example.com"),
        with_rule(rule),
    )
    .await;
}

/// Splits a table into rows, and these at ` | `.
pub(super) fn rows(table: &str) -> impl Iterator<Item = Vec<&str>> {
    table
        .trim()
        .lines()
        .map(|row| row.trim().split(" | ").collect())
}

#[tokio::test(start_paused = true)]
async fn bad_rule_is_rejected_with_its_definition() {
    let api = simulated().await;
    let table = r#"
        SPEC "rule":"self.n >" | [0].rule: Invalid | Syntax error
        SPEC "rule":"self.z > 0" | [0].rule: Invalid | undefined field 'z'
        SPEC "rule":"self.n" | [0].rule: Invalid | must evaluate to a bool
        SPEC "rule":" " | [0].rule: Required | not specified
        SPEC "rule":"self.map.all(a, self.map.all(b, true))" | [0].rule: Forbidden | exceeds budget
        SPEC "rule":"true","messageExpression":"1" | [0].messageExpression: Invalid | a string
        SPEC "rule":"true","fieldPath":".z" | [0].fieldPath: Invalid | valid path
        SPEC "rule":"true","reason":"Whim" | [0].reason: Unsupported | FieldValueForbidden
        SPEC "rule":"true","optionalOldSelf":true | [0].optionalOldSelf: Invalid | not used
        ITEM "rule":"self == oldSelf" | items.x-kubernetes-validations[0].rule | uncorrelatable
        NUMBER "rule":"self > 1" | properties[n].default: Invalid | failed rule
    "#;
    for row in rows(table) {
        let message =
            message(&attempt(&api, &format!("POST {DEFINITIONS}"), &with_rule(row[0])).await);
        assert!(
            message.contains(row[1]) && message.contains(row[2]),
            "{row:?}: {message}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn violation_has_the_field_reason_and_message_of_its_rule() {
    let api = simulated().await;
    install(&api, with_rule("")).await;
    let table = r#"
        NUMBER "rule":"self < 2" | {"n":2} | spec.n: Invalid value: 2: failed rule: self < 2
        VALUE "rule":"self < 2","message":"m" | {"map":{"a":2}} | spec.map[a]: Invalid value: 2: m
        ITEM "rule":"self < 2","reason":"FieldValueDuplicate" | {"list":[1,2]} | [1]: Duplicate value: 2
        SPEC "rule":"false","fieldPath":".map['a.b']" | {} | spec.map[a.b]: Invalid value: failed
        SPEC "rule":"false","messageExpression":"'n is %d'.format([self.n])" | {} | value: n is 1
        SPEC "rule":"false","messageExpression":"' '","message":"m" | {} | spec: Invalid value: m
        SPEC "rule":"self.map.a > 0" | {} | no such key: map evaluating rule: self.map.a > 0
        SPEC "rule":"oldSelf.hasValue()","optionalOldSelf":true | {} | failed rule
        SPEC "rule":"false" | {"n":"x"} | some validation rules were not checked
        SPEC "rule":"self.list.all(a, self.list.all(b, a == b))" | {"list":MANY} | cost exceeds limit
    "#;
    for row in rows(table) {
        set_rule(&api, row[0]).await;
        let spec = parse(&row[1].replace("MANY", &format!("{:?}", [1; 1000])));
        let message = message(&attempt(&api, &format!("POST {FOOS}"), &foo_with("a", spec)).await);
        assert!(message.contains(row[2]), "{row:?}: {message}");
    }
}

#[tokio::test(start_paused = true)]
async fn update_is_compared_with_the_old_value_and_excused_where_unchanged() {
    let api = simulated().await;
    install(&api, with_rule("")).await;
    let spec = parse(r#"{"n":5,"list":[5],"keyed":[{"k":1,"v":5}]}"#);
    write(&api, &format!("POST {FOOS}"), foo_with("a", spec)).await;
    let table = r#"
        NUMBER "rule":"self >= oldSelf" | {"n":6} | accepted
        NUMBER "rule":"self >= oldSelf" | {"n":4} | rejected
        VALUE "rule":"self > oldSelf" | {"map":{"new":1}} | accepted
        ENTRY "rule":"self.v == oldSelf.v" | {"keyed":[{"k":2,"v":1},{"k":1,"v":5}]} | accepted
        ENTRY "rule":"self.v == oldSelf.v" | {"keyed":[{"k":2,"v":5},{"k":1,"v":1}]} | rejected
        ENTRY "rule":"self.v > oldSelf.v" | {"n":6} | rejected
        ENTRY "rule":"self.v < 2" | {"keyed":[{"k":2,"v":1},{"k":1,"v":5}]} | warned
        ITEM "rule":"self < 2" | {"n":6} | warned
        ITEM "rule":"self < 2" | {"list":[5,1]} | rejected
    "#;
    for row in rows(table) {
        set_rule(&api, row[0]).await;
        let response = attempt(
            &api,
            &format!("PATCH {FOOS}/a?dryRun=All"),
            &foo_with("a", parse(row[1])),
        )
        .await;
        let outcome = match response.status().as_u16() {
            200 if warnings(&response).contains("failed rule") => "warned",
            200 => "accepted",
            422 => "rejected",
            _ => "failed",
        };
        assert_eq!(outcome, row[2], "{row:?}: {response:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn stored_rule_that_does_not_compile_rejects_its_values_until_it_is_corrected() {
    let api = started_with(with_rule(r#"SPEC "rule":"self.z > 0""#)).await;
    let line = format!("POST {FOOS}");
    let object = foo_with("a", parse("{}"));
    let message = message(&attempt(&api, &line, &object).await);
    assert!(
        message.contains(r#"correct the rule "self.z > 0""#),
        "{message}"
    );
    write(&api, &line, foo("without-spec")).await;
    set_rule(&api, r#"SPEC "rule":"self.n > 0""#).await;
    write(&api, &line, object).await;
}
