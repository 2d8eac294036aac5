//! The OpenAPI 3.1 document of the routes.

use super::lists::MAX_PAGE_ITEMS;
use crate::{
    api_error::ErrorView,
    reply::JSON,
    route::{Output, Route, parameter_in},
    views::{Describe, NAME_PATTERN},
};
use schemars::{SchemaGenerator, generate::SchemaSettings, transform::ReplaceBoolSchemas};
use serde_json::{Map, Value, json};

const FAILURES: [(u16, &str); 13] = [
    (400, "A parameter, a header or the JSON is malformed."),
    (401, "The token is missing, has expired or was revoked."),
    (403, "The token does not allow the request."),
    (404, "There is no such item in the token's scope."),
    (408, "The body did not arrive in time."),
    (409, "The name is taken, or the item has changed."),
    (410, "The history from the position is gone. List again."),
    (412, "The item is not at the revision in `If-Match`."),
    (413, "The body exceeds 1 MiB."),
    (
        422,
        "A name or a field is wrong, or the item cannot take the change.",
    ),
    (426, "The request is not for a WebSocket."),
    (
        502,
        "The store is full or has failed, or the driver has refused.",
    ),
    (
        503,
        "This server cannot serve the request now. Repeat it, on any server.",
    ),
];

pub(super) fn document<W>(title: &str, routes: &[Route<W>]) -> Value {
    // Generators of clients do not take `true` for a schema.
    let mut objects_only = ReplaceBoolSchemas::default();
    objects_only.skip_additional_properties = true;
    let mut schemas = SchemaSettings::draft2020_12()
        .with(|it| it.definitions_path = "/components/schemas".into())
        .with_transform(objects_only)
        .into_generator();

    let mut paths = json!({"/readyz": {"get": readiness()}});
    for route in routes {
        let (method, path) = route.parts();
        if let Some(operation) = operation(route, &mut schemas) {
            paths[path][method.to_lowercase()] = operation;
        }
    }
    json!({
        "openapi": "3.1.0",
        "info": {"title": title, "version": "1"},
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "schemas": schemas.take_definitions(true),
        },
    })
}

fn operation<W>(route: &Route<W>, schemas: &mut SchemaGenerator) -> Option<Value> {
    let mut description = route.description.clone();
    let (status, content) = match route.output {
        Output::Json(status, output) => (status.as_u16(), json_of(output, schemas)),
        // Neither a generated client nor a fuzzer can take an endless response, so the parameters of
        // a watch are only in the description.
        Output::List(list, event) => {
            let reference = event(schemas);
            let reference = reference.get("$ref").and_then(Value::as_str);
            description += &format!(
                " Each event has the schema `{}`.",
                reference.unwrap_or_default()
            );
            (200, json_of(list, schemas))
        }
        Output::Text => (200, text()),
        Output::Empty => (204, json!({})),
        Output::WebSocket => (101, json!({})),
        Output::Markup => return None,
    };

    let failure = json_of(SchemaGenerator::subschema_for::<ErrorView>, schemas);
    let mut responses = Map::new();
    responses.insert(status.to_string(), response("Success.", content));
    for (status, meaning) in FAILURES {
        responses.insert(status.to_string(), response(meaning, failure.clone()));
    }
    responses.insert("default".into(), response("Another failure.", failure));

    let (_, path) = route.parts();
    let mut collections = path
        .split('/')
        .filter(|it| !["", "v1", "batch"].contains(it));
    let mut operation = json!({
        "operationId": route.id,
        "tags": [collections.next().unwrap_or("default")],
        "description": description,
        "parameters": parameters(route),
        "responses": responses,
    });
    if let Some(input) = route.input {
        operation["requestBody"] = json!({"required": true, "content": json_of(input, schemas)});
    }
    Some(operation)
}

fn parameters<W>(route: &Route<W>) -> Vec<Value> {
    let (_, path) = route.parts();
    let in_path = path.split('/').filter_map(parameter_in).map(|name| {
        let pattern = if route.takes_name { NAME_PATTERN } else { "." };
        let schema = json!({"type": "string", "pattern": pattern});
        json!({"name": name, "in": "path", "required": true, "schema": schema})
    });
    let in_query = route.query.iter().filter_map(|name| {
        let (schema, description) = query_parameter(name)?;
        Some(json!({"name": name, "in": "query", "schema": schema, "description": description}))
    });
    let precondition = route.is_conditional.then(|| {
        json!({
            "name": "If-Match",
            "in": "header",
            "schema": {"type": "string", "pattern": "^\"?[0-9]{1,19}\"?$"},
            "description": "The revision at which the item must be.",
        })
    });
    in_path.chain(in_query).chain(precondition).collect()
}

/// Returns the schema and the description of a parameter, unless it belongs to a watch or a WebSocket.
fn query_parameter(name: &str) -> Option<(Value, &'static str)> {
    Some(match name {
        "limit" => (
            json!({"type": "integer", "minimum": 1, "maximum": MAX_PAGE_ITEMS}),
            "The most items that the page may have.",
        ),
        "after" => (
            json!({"type": "string", "pattern": "^[1-9][0-9]{0,18}(\\.[0-9]{1,19})?~"}),
            "The `next` of the previous page.",
        ),
        "follow" => (
            json!({"type": "boolean"}),
            "Whether the response goes on until the run ends.",
        ),
        "tail" => (
            json!({"type": "integer", "minimum": 0, "maximum": u32::MAX}),
            "The number of the last lines to begin with.",
        ),
        _ => return None,
    })
}

fn readiness() -> Value {
    json!({
        "operationId": "get_readiness",
        "tags": ["readyz"],
        "description": "Returns whether this server can serve requests, for a load balancer.",
        "security": [],
        "responses": {
            "200": response("It can.", text()),
            "503": response("It reaches no majority, or a health check fails.", text()),
        },
    })
}

fn response(description: &str, content: Value) -> Value {
    let mut response = json!({"description": description});
    if content != json!({}) {
        response["content"] = content;
    }
    response
}

fn json_of(describe: Describe, schemas: &mut SchemaGenerator) -> Value {
    let mut schema = describe(schemas);
    for transform in schemas.transforms_mut() {
        transform.transform(&mut schema);
    }
    json!({JSON: {"schema": schema}})
}

fn text() -> Value {
    json!({"text/plain": {"schema": {"type": "string"}}})
}
