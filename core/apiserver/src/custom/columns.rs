//! The `additionalPrinterColumns` of a version.
//!
//! Source:
//! `k8s.io/apiextensions-apiserver/pkg/registry/customresource/tableconvertor/tableconvertor.go`.

use super::json::{Json, canonical};
use crate::{
    descriptions::Descriptions,
    tables::{Heading, JsonPath, Printer, since},
};
use jiff::Timestamp;
use luthier_object::tree::{Kind as Form, NodeId, Tree, quote};
use std::sync::{Arc, LazyLock};

static AGE: LazyLock<Heading> = LazyLock::new(|| {
    let texts = Descriptions::new([]);
    let description = texts.of_field(
        "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta",
        "creationTimestamp",
    );
    Heading {
        name: "Age".into(),
        kind: "date".into(),
        format: String::new(),
        description: description.unwrap_or_default().into(),
        priority: 0,
    }
});

/// Returns the printer of an item of `spec.versions`. As in Kubernetes, the columns end before one
/// whose path does not parse.
pub(super) fn printer(version: Json<'_>) -> Printer {
    let mut columns = Vec::from_iter(version.children("additionalPrinterColumns").map(|column| {
        let text = |name| column.text(name).into_owned();
        let (path, mut description) = (text("jsonPath"), text("description"));
        if description.is_empty() {
            description = format!("Custom resource definition column (in JSONPath format): {path}");
        }
        let priority = column.integer("priority").unwrap_or(0);
        (
            Heading {
                name: text("name"),
                kind: text("type"),
                format: text("format"),
                description,
                priority,
            },
            path,
        )
    }));
    if columns.is_empty() {
        columns.push(age());
    }
    with_columns(columns)
}

/// Returns the printer of a custom resource's Scale.
pub(crate) fn scale_printer() -> Printer {
    let count = |name: &str, which: &str, path: &str| {
        let description = format!("Number of {which} replicas");
        (
            Heading {
                name: name.into(),
                kind: "integer".into(),
                description,
                ..AGE.clone()
            },
            path.to_owned(),
        )
    };
    with_columns(vec![
        count("Desired", "desired", ".spec.replicas"),
        count("Available", "actual", ".status.replicas"),
        age(),
    ])
}

fn age() -> (Heading, String) {
    (AGE.clone(), ".metadata.creationTimestamp".into())
}

fn with_columns(columns: Vec<(Heading, String)>) -> Printer {
    let parse = |(heading, path): (Heading, String)| {
        Some(((heading.kind.clone(), JsonPath::parse(&path)?), heading))
    };
    let (cells, headings): (Vec<_>, _) = columns.into_iter().map_while(parse).unzip();
    let row = move |object: &Tree, now| {
        let mut out = b"[".to_vec();
        quote(&Json::root(object).text("metadata.name"), &mut out);
        for (kind, path) in &cells {
            out.push(b',');
            match path.first(object) {
                Some(at) => write_cell(kind, object, at, now, &mut out),
                None => out.extend_from_slice(b"null"),
            }
        }
        out.push(b']');
        out
    };
    Printer::custom(headings, Arc::new(row))
}

fn write_cell(kind: &str, object: &Tree, at: NodeId, now: Timestamp, out: &mut Vec<u8>) {
    match (kind, object.kind(at)) {
        ("integer", Form::Number) => {
            let whole = object.i64(at).or_else(|| Some(object.f64(at)? as i64));
            out.extend_from_slice(whole.unwrap_or(0).to_string().as_bytes());
        }
        ("number", Form::Number) | ("boolean", Form::Bool) | ("string", Form::String) => {
            object.write_at(at, out);
        }
        ("string", Form::Null) => quote("<no value>", out),
        ("string", _) => quote(&canonical(object, at), out),
        ("date", Form::String) => match object
            .str(at)
            .filter(|text| !matches!(&**text, "" | "null"))
        {
            Some(text) if text.parse::<Timestamp>().is_err() => quote("<invalid>", out),
            text => quote(&since(text.as_deref(), now), out),
        },
        _ => out.extend_from_slice(b"null"),
    }
}
