//! The comparison of two responses. Prose is left aside.

use crate::{
    json::{fields, items, text},
    servers::Response,
};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The start of the signature of a call, or a field of one, that only kube-apiserver's webhook got.
pub(crate) const SKIPPED_CALL: &str = "missing value webhook.";

/// The columns whose cells depend on the clock or on an allocation.
const VOLATILE_COLUMNS: [&str; 7] = [
    "Age",
    "Cluster-IP",
    "Duration",
    "First Seen",
    "Last Schedule",
    "Last Seen",
    "Port(s)",
];

/// One way in which Luthier's response differs from kube-apiserver's.
#[derive(Clone)]
pub(crate) struct Difference {
    /// The place and the nature of the difference, without values. It groups equal ones.
    pub(crate) signature: String,
    pub(crate) detail: String,
}

pub(crate) fn compare(responses: &[Response; 2]) -> Vec<Difference> {
    let [theirs, ours] = responses;
    let mut found = contents(responses);
    let mut calls = Vec::new();
    values("webhook", &theirs.calls, &ours.calls, &mut calls);
    if theirs.code != ours.code && !(ours.is_success() && theirs.is_success()) {
        // The request differs already, and ends at another stage. What Luthier accepts must still
        // pass every webhook.
        calls.retain(|call| ours.is_success() && call.signature.starts_with(SKIPPED_CALL));
    }
    for call in &mut calls {
        call.detail += &format!("\n  with {} {}", theirs.code, messages(theirs));
    }
    found.extend(calls);
    found
}

fn contents([theirs, ours]: &[Response; 2]) -> Vec<Difference> {
    let mut found = Vec::new();
    if theirs.is_success() && theirs.code == ours.code {
        if theirs.body["kind"] == "Table" {
            values(
                "table",
                &table(&theirs.body),
                &table(&ours.body),
                &mut found,
            );
        } else {
            values("", &theirs.body, &ours.body, &mut found);
        }
        // A difference in a field brings one in its ownership with it.
        found.sort_by_key(|difference| difference.signature.contains(" metadata."));
        if let Some(warning) = theirs.warning.as_ref().xor(ours.warning.as_ref()) {
            let side = if ours.warning.is_some() {
                "extra"
            } else {
                "missing"
            };
            let topic = outline(warning.trim_start_matches("299 - \""));
            found.push(Difference {
                signature: format!("{side} warning {topic}"),
                detail: warning.clone(),
            });
        }
        return found;
    }
    let detail = format!(
        "want {} {}\n  got  {} {}",
        theirs.code,
        messages(theirs),
        ours.code,
        messages(ours)
    );
    let mut add = |signature| {
        found.push(Difference {
            signature,
            detail: detail.clone(),
        });
    };
    let mut balance = BTreeMap::<_, [usize; 2]>::new();
    for (side, response) in [theirs, ours].into_iter().enumerate() {
        for cause in items(&response.body["details"]["causes"]) {
            balance
                .entry((text(&cause["reason"]), text(&cause["field"])))
                .or_default()[side] += 1;
        }
    }
    balance.retain(|_, [theirs, ours]| theirs != ours);
    let are_validated = [theirs, ours]
        .iter()
        .all(|response| response.is_success() || response.code == 422);
    if !balance.is_empty() && (are_validated || theirs.code == ours.code) {
        for ((reason, field), count) in balance {
            let side = match count {
                [0, _] => "extra",
                [_, 0] => "missing",
                [theirs, ours] if ours > theirs => "more",
                _ => "fewer",
            };
            add(format!("{side} {reason} {}", without_indexes(field)));
        }
    } else if theirs.code != ours.code || theirs.body["reason"] != ours.body["reason"] {
        let failure = if theirs.is_success() || theirs.code == 422 && !ours.is_success() {
            ours
        } else {
            theirs
        };
        add(format!(
            "code {} for {}: {}",
            ours.code,
            theirs.code,
            outline(failure.message())
        ));
    }
    found
}

/// Returns the message of a failure, and those of its causes that it lacks, in one line.
fn messages(response: &Response) -> String {
    let mut all = response.message().to_owned();
    for cause in items(&response.body["details"]["causes"]) {
        let message = text(&cause["message"]);
        if !all.contains(message) {
            all.extend(["; ", message]);
        }
    }
    all.replace('\n', " ")
}

fn values(path: &str, theirs: &Value, ours: &Value, found: &mut Vec<Difference>) {
    match (theirs, ours) {
        _ if theirs == ours => {}
        (Value::Object(_), Value::Object(_)) => {
            for key in BTreeSet::from_iter(fields(theirs).chain(fields(ours)).map(|(key, _)| key)) {
                let name = if key.starts_with("k:") { "k:" } else { key };
                let path = format!("{path}.{name}");
                match (theirs.get(key), ours.get(key)) {
                    (Some(theirs), Some(ours)) => values(&path, theirs, ours, found),
                    (Some(value), None) => {
                        found.push(at("missing", &path, format!("want {value}")));
                    }
                    (None, _) => found.push(at("extra", &path, format!("got {}", ours[key]))),
                }
            }
        }
        (Value::Array(theirs), Value::Array(ours)) if theirs.len() == ours.len() => {
            for (theirs, ours) in theirs.iter().zip(ours) {
                values(&format!("{path}[]"), theirs, ours, found);
            }
        }
        (Value::String(_), Value::String(_)) if is_prose(path) => {}
        _ => found.push(at("other", path, format!("want {theirs}\n  got  {ours}"))),
    }
}

fn is_prose(path: &str) -> bool {
    matches!(
        path,
        ".status.conditions[].message"
            | ".status.error"
            | ".status.evaluationError"
            | ".status.reason"
    )
}

fn at(side: &str, path: &str, detail: String) -> Difference {
    Difference {
        signature: format!("{side} value {}", path.trim_start_matches('.')),
        detail,
    }
}

/// Returns the columns of a Table by name, each with its position and its cell in the first row.
fn table(table: &Value) -> Value {
    let columns = items(&table["columnDefinitions"]).iter().enumerate();
    columns
        .map(|(index, column)| {
            let name = text(&column["name"]);
            let cell =
                (!VOLATILE_COLUMNS.contains(&name)).then_some(&table["rows"][0]["cells"][index]);
            (
                name,
                json!([
                    index,
                    column["type"],
                    column["format"],
                    column["priority"],
                    cell
                ]),
            )
        })
        .collect()
}

fn without_indexes(path: &str) -> String {
    Vec::from_iter(path.split(['[', ']']).step_by(2)).join("[]")
}

/// Returns the first plain words of a message.
fn outline(message: &str) -> String {
    let words = message.split([' ', ':', ',']);
    let plain =
        words.filter(|word| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_lowercase()));
    Vec::from_iter(plain.take(10)).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn signatures(responses: [(u16, Value); 2]) -> Vec<String> {
        let responses = responses.map(|(code, body)| Response {
            code,
            body,
            ..Response::default()
        });
        compare(&responses)
            .into_iter()
            .map(|found| found.signature)
            .collect()
    }

    #[test]
    fn causes_are_compared_by_field_reason_and_number_but_not_by_message() {
        let rejection = |message: &str, count| {
            let cause = json!({"field": "a[0].b", "reason": "Invalid", "message": message});
            (422, json!({"details": {"causes": vec![cause; count]}}))
        };
        assert!(signatures([rejection("x", 1), rejection("y", 1)]).is_empty());
        assert_eq!(
            signatures([rejection("x", 1), rejection("x", 2)]),
            ["more Invalid a[].b"]
        );
        assert_eq!(
            signatures([rejection("x", 1), (201, json!({}))]),
            ["missing Invalid a[].b"]
        );
    }

    #[test]
    fn skipped_webhook_call_differs_although_the_responses_are_equal() {
        let responses = [json!({"validating": {}}), json!({})].map(|calls| Response {
            code: 200,
            calls,
            ..Response::default()
        });
        assert_eq!(
            compare(&responses)[0].signature,
            "missing value webhook.validating"
        );
    }

    #[test]
    fn null_field_differs_from_an_absent_one() {
        let found = signatures([
            (200, json!({"a": [{"b": null}]})),
            (200, json!({"a": [{}]})),
        ]);
        assert_eq!(found, ["missing value a[].b"]);
    }
}
