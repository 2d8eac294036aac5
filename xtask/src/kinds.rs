//! Generates `core/object/src/kinds/kinds.txt` from Kubernetes' published API definitions.
//!
//! `cargo xtask kinds --openapi FILE... --discovery FILE... --types FILE... --out FILE` reads the
//! OpenAPI v3 documents, the discovery documents and the Go declarations of the API types. It
//! writes one line per field with what a server needs: names, scopes, verbs, field types, list
//! keys, patch strategies, and which fields are always present. Descriptions are left out.

mod declarations;

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt::Write as _;
use std::fs;

use declarations::Declarations;
use serde_json::Value;

/// Runs the command with the arguments after its name.
pub(crate) fn run(args: &[String]) -> Result<(), String> {
    make(args).map_err(|error| error.to_string())
}

fn make(args: &[String]) -> Result<(), Box<dyn Error>> {
    let mut files: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let mut flag = "";
    for arg in args {
        match arg.strip_prefix("--") {
            Some(name) => flag = name,
            None => files.entry(flag).or_default().push(arg),
        }
    }
    let of = |flag: &str| files.get(flag).cloned().unwrap_or_default();
    if of("openapi").is_empty() || of("discovery").is_empty() || of("types").is_empty() {
        return Err(
            "usage: cargo xtask kinds --openapi FILE.. --discovery FILE.. --types FILE.. [--out FILE]".into(),
        );
    }
    let mut declarations = Declarations::default();
    for file in of("types") {
        declarations.read(file, &fs::read_to_string(file)?);
    }
    let mut schemas = BTreeMap::new();
    for file in of("openapi") {
        let document: Value = serde_json::from_slice(&fs::read(file)?)?;
        if let Some(found) = document["components"]["schemas"].as_object() {
            schemas.extend(found.iter().map(|(k, v)| (k.clone(), v.clone())));
        }
    }
    let mut text =
        String::from("# Made by `cargo xtask kinds`: facts of the Kubernetes 1.36 API.\n");
    for file in of("discovery") {
        let document: Value = serde_json::from_slice(&fs::read(file)?)?;
        write_resources(&mut text, &document, &schemas)?;
    }
    for (name, schema) in &schemas {
        write_type(&mut text, name, schema, &declarations)?;
    }
    match of("out").first() {
        Some(out) => fs::write(out, text)?,
        None => print!("{text}"),
    }
    Ok(())
}

/// Writes `K group version Kind plural singular scope key=value..` for each resource, and
/// `S name group/version/Kind verbs` for each subresource.
fn write_resources(
    text: &mut String,
    document: &Value,
    schemas: &BTreeMap<String, Value>,
) -> Result<(), Box<dyn Error>> {
    let Some(group_version) = document["groupVersion"].as_str() else {
        return Ok(());
    };
    let (group, version) = group_version
        .rsplit_once('/')
        .unwrap_or(("", group_version));
    for resource in document["resources"].as_array().into_iter().flatten() {
        let word = |key: &str| resource[key].as_str().unwrap_or_default();
        let words = |key: &str| {
            let all = resource[key].as_array().into_iter().flatten();
            all.filter_map(Value::as_str).collect::<Vec<_>>().join(",")
        };
        if let Some((_, subresource)) = word("name").split_once('/') {
            let of = [
                if resource["version"].is_string() {
                    word("group")
                } else {
                    group
                },
                if resource["version"].is_string() {
                    word("version")
                } else {
                    version
                },
                word("kind"),
            ];
            writeln!(text, "S {subresource} {} {}", of.join("/"), words("verbs"))?;
            continue;
        }
        let scope = if resource["namespaced"] == true {
            "namespaced"
        } else {
            "cluster"
        };
        let kind = word("kind");
        write!(
            text,
            "K {} {version} {kind} {} {} {scope} verbs={}",
            if group.is_empty() { "core" } else { group },
            word("name"),
            word("singularName"),
            words("verbs"),
        )?;
        for (key, fact) in [
            ("short", words("shortNames")),
            ("categories", words("categories")),
            ("hash", word("storageVersionHash").to_owned()),
        ] {
            if !fact.is_empty() {
                write!(text, " {key}={fact}")?;
            }
        }
        let of_kind = |name: &&String| {
            let declared = schemas[*name]["x-kubernetes-group-version-kind"].as_array();
            declared.into_iter().flatten().any(|gvk| {
                gvk["group"] == group && gvk["version"] == version && gvk["kind"] == kind
            })
        };
        let name = schemas
            .keys()
            .find(of_kind)
            .ok_or_else(|| format!("no schema of {group_version} {kind}"))?;
        writeln!(text, " type={}", short(name))?;
    }
    Ok(())
}

/// Writes `T name`, then `json-name type [!] [a] [p] [key=value..]` for each field. `!` means
/// required, `a` always present, and `p` a pointer.
fn write_type(
    text: &mut String,
    name: &str,
    schema: &Value,
    declarations: &Declarations,
) -> Result<(), Box<dyn Error>> {
    let Some(properties) = schema["properties"].as_object() else {
        return Ok(());
    };
    write!(text, "T {}", short(name))?;
    if let Some(map) = schema["x-kubernetes-map-type"].as_str() {
        write!(text, " map={map}")?;
    }
    for gvk in schema["x-kubernetes-group-version-kind"]
        .as_array()
        .into_iter()
        .flatten()
        .take(1)
    {
        let word = |key: &str| gvk[key].as_str().unwrap_or_default();
        write!(
            text,
            " gvk={}/{}/{}",
            word("group"),
            word("version"),
            word("kind")
        )?;
    }
    if let Some(unions) = schema["x-kubernetes-unions"].as_array() {
        write!(text, " unions={}", serde_json::to_string(unions)?)?;
    }
    text.push('\n');
    let required: BTreeSet<&str> = schema["required"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .collect();
    let declared = declarations.fields(name);
    for (field, property) in properties {
        let kind = type_of(property);
        write!(text, " {field} {kind}")?;
        if required.contains(field.as_str()) {
            text.push_str(" !");
        }
        if let Some(fact) = declared.get(field.as_str()) {
            if fact.always {
                text.push_str(" a");
            }
            if fact.pointer {
                text.push_str(" p");
            }
            if fact.number != 0 {
                write!(text, " n={}", fact.number)?;
            }
            if !fact.within.is_empty() {
                let path: Vec<String> = fact.within.iter().map(u32::to_string).collect();
                write!(text, " in={}", path.join(","))?;
            }
            if fact.go != go_name(&kind) {
                write!(text, " go={}", fact.go)?;
            }
            if !fact.values.is_empty() {
                // Spaces separate the columns, so a space within a value is written as `~`.
                write!(text, " enum={}", fact.values.join("|").replace(' ', "~"))?;
            }
        }
        for (key, attribute) in [
            ("list", "x-kubernetes-list-type"),
            ("map", "x-kubernetes-map-type"),
            ("merge", "x-kubernetes-patch-merge-key"),
            ("patch", "x-kubernetes-patch-strategy"),
        ] {
            if let Some(fact) = property[attribute].as_str() {
                write!(text, " {key}={fact}")?;
            }
        }
        if let Some(keys) = property["x-kubernetes-list-map-keys"].as_array() {
            let keys: Vec<_> = keys.iter().filter_map(Value::as_str).collect();
            write!(text, " keys={}", keys.join(","))?;
        }
        if let Some(default) = property.get("default") {
            write!(text, " default={default}")?;
        }
        text.push('\n');
    }
    Ok(())
}

/// Returns the type of a property: a scalar, `[]T`, `{}T`, or the short name of a schema.
fn type_of(property: &Value) -> String {
    let reference = property["$ref"]
        .as_str()
        .or_else(|| property["allOf"][0]["$ref"].as_str());
    if let Some(reference) = reference {
        return short(reference.rsplit('/').next().unwrap_or(reference)).to_owned();
    }
    match (
        property["type"].as_str().unwrap_or("any"),
        property["format"].as_str(),
    ) {
        ("array", _) => format!("[]{}", type_of(&property["items"])),
        ("object", _) if property["additionalProperties"].is_object() => {
            format!("{{}}{}", type_of(&property["additionalProperties"]))
        }
        ("integer", format) => format.unwrap_or("int64").to_owned(),
        ("number", _) => "double".to_owned(),
        ("boolean", _) => "bool".to_owned(),
        ("string", Some("byte")) => "bytes".to_owned(),
        (other, _) => other.to_owned(),
    }
}

/// Returns the default Go name of a type. The table records only names that differ from it.
fn go_name(kind: &str) -> String {
    if let Some(item) = kind.strip_prefix("[]") {
        return format!("[]{}", go_name(item));
    }
    if let Some(value) = kind.strip_prefix("{}") {
        return format!("map[string]{}", go_name(value));
    }
    match kind {
        "bytes" => "[]uint8".to_owned(),
        "double" => "float64".to_owned(),
        _ => match kind.rsplit('.').collect::<Vec<_>>()[..] {
            [name, package, ..] => format!("{package}.{name}"),
            _ => kind.to_owned(),
        },
    }
}

/// Strips the common prefix from a schema name.
fn short(name: &str) -> &str {
    name.strip_prefix("io.k8s.api.")
        .or_else(|| name.strip_prefix("io.k8s."))
        .unwrap_or(name)
}
