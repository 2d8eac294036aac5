//! Files of several documents, read as kubectl reads them (`YAMLOrJSONDecoder` in
//! k8s.io/apimachinery/pkg/util/yaml).

use super::{DOCUMENT_BYTES, Extent, convert, too_large};
use serde_json::{Value, value::RawValue};

/// A document that cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("document {number}: {cause}")]
pub struct DocumentError {
    /// The document's position in the text, from 1.
    number: usize,
    cause: String,
}

/// Parses JSON values one after another, or else YAML documents. Empty documents are left out, and
/// the last of two equal keys counts.
///
/// # Errors
/// If the text is neither, or one YAML document has more than `max_values` keys and values, or
/// repeats both `kind` and `metadata`, as two objects without a separator do.
pub fn read(text: &str, max_values: usize) -> Result<Vec<Value>, DocumentError> {
    let text = text.trim_start_matches('\u{feff}');
    let json = serde_json::Deserializer::from_str(text).into_iter();
    let mut documents: Vec<Value> = match json.collect() {
        Ok(documents) => documents,
        Err(_) => read_yaml(text, max_values)?,
    };

    documents.retain(|document| !document.is_null());
    Ok(documents)
}

/// Returns the documents of a manifest as JSON texts. The caller can judge untrusted ones before
/// it builds a tree, which may take a hundred times the memory.
///
/// # Errors
/// As `read_manifests`, and if the texts exceed `max_bytes` together.
pub fn split(
    text: &str,
    max_values: usize,
    max_bytes: usize,
) -> Result<Vec<Vec<u8>>, DocumentError> {
    let text = text.trim_start_matches('\u{feff}');
    let mut converted = vec![];
    let mut outcome = Ok(());
    let mut bytes = 0;
    for value in serde_json::Deserializer::from_str(text).into_iter::<&RawValue>() {
        let Ok(value) = value else {
            outcome = convert(text, Extent::All { max_bytes }, max_values, &mut converted);
            break;
        };
        bytes += DOCUMENT_BYTES + value.get().len();
        if bytes > max_bytes {
            outcome = Err(too_large(max_bytes));
            break;
        }
        converted.push((value.get().as_bytes().to_vec(), Vec::new()));
    }

    outcome.map_err(|cause| DocumentError {
        number: converted.len() + 1,
        cause,
    })?;
    let texts = converted.into_iter().map(|(json, _duplicates)| json);
    Ok(texts.filter(|json| json != b"null").collect())
}

fn read_yaml(text: &str, max_values: usize) -> Result<Vec<Value>, DocumentError> {
    let mut converted = vec![];
    let all = Extent::All {
        max_bytes: usize::MAX,
    };
    let outcome = convert(text, all, max_values, &mut converted);

    let mut documents: Vec<Value> = vec![];
    for (json, _duplicates) in &converted {
        let document = serde_json::from_slice(json).map_err(|error| DocumentError {
            number: documents.len() + 1,
            cause: error.to_string(),
        })?;
        documents.push(document);
    }

    outcome.map_err(|cause| DocumentError {
        number: documents.len() + 1,
        cause,
    })?;
    Ok(documents)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn every_document_is_read_as_yaml_1_1() {
        let text =
            "\u{feff}# first\n---\n---\non: 0644\n010: tRuE\n--- # next\na: 1\na: \"2\"# c\n...\n";
        assert_eq!(
            read(text, 100).unwrap(),
            [json!({"true": 420, "8": "tRuE"}), json!({"a": "2"})]
        );
        assert_eq!(read("{} null\n[1]", 100).unwrap(), [json!({}), json!([1])]);
        assert!(read("# nothing\n", 100).unwrap().is_empty());
    }

    #[test]
    fn error_names_the_document_and_the_line_of_the_file() {
        let error = read("a: 1\n---\nb: 2\n---\nc: d: e\n", 100).unwrap_err();
        let error = error.to_string();
        assert!(error.starts_with("document 3: yaml: line 5: "), "{error}");

        let error = read("a: 1\n---\n[a, b, c]", 3).unwrap_err().to_string();
        assert!(error.starts_with("document 2: ") && error.ends_with("limit is 3"));
    }

    #[test]
    fn two_objects_without_a_separator_are_rejected_with_the_line() {
        let object = "kind: A\nmetadata: {name: a}\n";
        let error = read(&object.repeat(2), 100).unwrap_err().to_string();
        assert!(
            error.contains("line 3") && error.contains("`---`"),
            "{error}"
        );

        for one in ["kind: A\n", "<<: {kind: B, metadata: {}}\n"] {
            assert_eq!(read(&format!("{one}{object}"), 100).unwrap().len(), 1);
        }
    }
}
