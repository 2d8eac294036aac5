//! Label and field selectors.

#[allow(deprecated, reason = "a cached object has no other public path")]
use luthier_apiserver::{cache::Object, request::Selector};

const POD: &str = r#"{"kind":"Pod","apiVersion":"v1","metadata":{"name":"a","namespace":"b",
    "labels":{"app":"web","size":"3"}},"spec":{"nodeName":"n"},"status":{"phase":"Running"}}"#;

/// Parses the input as a label selector and as a field selector, and matches a pod against each.
pub fn selector(input: &[u8]) -> bool {
    let text = String::from_utf8_lossy(input);
    let pod = Object::new("pods", "b/a", POD.into(), 1).expect("the pod is valid");
    let parsed = [Selector::parse(&text, ""), Selector::parse("", &text)];
    for selector in parsed.iter().flatten() {
        let matches = selector.matches(&pod);
        assert!(
            matches || !selector.is_empty(),
            "an empty selector matches all"
        );
    }
    parsed.iter().any(Result::is_ok)
}
