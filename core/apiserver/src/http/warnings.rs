//! The Warning headers of a response.
//!
//! Source: `k8s.io/apiserver/pkg/endpoints/filters/warning.go`.

use crate::response::ApiResponse;
use http::{HeaderValue, header};
use luthier_object::limits::abridged;

/// The text of all warnings in a response, as in Kubernetes.
const MAX_WARNINGS_BYTES: usize = 4 << 10;
/// Each warning is cut to this if they do not all fit.
const ABRIDGED_WARNING_BYTES: usize = 256;

pub(super) fn add(response: &mut ApiResponse, warnings: &[String]) {
    let max_bytes = match warnings.iter().map(String::len).sum() {
        0..=MAX_WARNINGS_BYTES => MAX_WARNINGS_BYTES,
        _ => ABRIDGED_WARNING_BYTES,
    };
    let mut written = 0;
    for warning in warnings {
        if written >= MAX_WARNINGS_BYTES {
            break;
        }
        let warning = abridged(warning, max_bytes);
        written += warning.len();
        let text = format!("299 - {}", quoted(&warning));
        if let Ok(value) = HeaderValue::from_bytes(text.as_bytes()) {
            response.headers.push((header::WARNING, value));
        }
    }
}

fn quoted(text: &str) -> String {
    let text = text.replace('\\', "\\\\").replace('"', "\\\"");
    format!("\"{text}\"")
}
