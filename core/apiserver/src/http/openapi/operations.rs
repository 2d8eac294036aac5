//! The paths of an OpenAPI document and their operations.
//!
//! Source: `k8s.io/apiserver/pkg/endpoints/installer.go`.

use serde_json::{Map, Value, json};

use super::schemas::Schemas;
use luthier_object::kinds::{Kind, Subresource};

const READ: [&str; 3] = [
    "application/json",
    "application/yaml",
    "application/vnd.kubernetes.protobuf",
];
/// The patch media types. Custom resources lack the last, because they have no patch strategies.
const PATCHES: [&str; 4] = [
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/apply-patch+yaml",
    "application/strategic-merge-patch+json",
];
const LIST: [&str; 11] = [
    "allowWatchBookmarks",
    "continue",
    "fieldSelector",
    "labelSelector",
    "limit",
    "resourceVersion",
    "resourceVersionMatch",
    "sendInitialEvents",
    "shardSelector",
    "timeoutSeconds",
    "watch",
];
const DELETE: [&str; 5] = [
    "dryRun",
    "gracePeriodSeconds",
    "ignoreStoreReadErrorWithClusterBreakingPotential",
    "orphanDependents",
    "propagationPolicy",
];
const WRITE: [&str; 3] = ["dryRun", "fieldManager", "fieldValidation"];

/// Parameters of subresources that open a connection.
const CONNECT: [(&str, &[&str]); 5] = [
    (
        "PodAttachOptions",
        &["container", "stderr", "stdin", "stdout", "tty"],
    ),
    (
        "PodExecOptions",
        &["command", "container", "stderr", "stdin", "stdout", "tty"],
    ),
    ("PodPortForwardOptions", &["ports"]),
    ("PodProxyOptions", &["path"]),
    ("ServiceProxyOptions", &["path"]),
];
const LOG: [&str; 10] = [
    "container",
    "follow",
    "insecureSkipTLSVerifyBackend",
    "limitBytes",
    "previous",
    "sinceSeconds",
    "stream",
    "tailLines",
    "timestamps",
    "pretty",
];

/// Returns a group version as operation IDs spell it: `AppsV1`, `RbacAuthorizationV1`, `CoreV1`.
pub(super) fn camel(group: &str, version: &str) -> String {
    let group = if group.is_empty() {
        "core"
    } else {
        group.strip_suffix(".k8s.io").unwrap_or(group)
    };
    [group, version]
        .into_iter()
        .flat_map(|name| name.split(['.', '-']))
        .map(capital)
        .collect()
}

/// Returns the tag by which generated clients group operations: `rbacAuthorization_v1`.
fn tag(kind: &Kind) -> String {
    let [mut group, mut version] = [&kind.group, &kind.version].map(|name| camel(name, ""));
    for first in [group.get_mut(..1), version.get_mut(..1)]
        .into_iter()
        .flatten()
    {
        first.make_ascii_lowercase();
    }
    format!("{group}_{version}")
}

fn capital(word: &str) -> String {
    let mut letters = word.chars();
    letters
        .next()
        .into_iter()
        .flat_map(char::to_uppercase)
        .chain(letters)
        .collect()
}

/// Returns a path with nothing but a GET.
pub(super) fn lone(schemas: &mut Schemas<'_>, id: &str, answer: &str) -> Value {
    let content = match answer {
        "" => json!({"application/json": {"schema": {"type": "string"}}}),
        name => {
            let schema = schemas.shared(name);
            READ.map(|media| (media.to_owned(), json!({"schema": schema})))
                .into_iter()
                .collect::<Map<_, _>>()
                .into()
        }
    };
    json!({"get": {
        "operationId": id,
        "responses": {"200": {"description": "OK", "content": content}, "401": {"description": "Unauthorized"}},
    }})
}

/// The operations of one path.
struct Path<'a, 's> {
    schemas: &'a mut Schemas<'s>,
    kind: &'a Kind,
    operations: Map<String, Value>,
    parameters: Vec<Value>,
}

/// Adds all paths of a kind.
pub(super) fn of_kind(schemas: &mut Schemas<'_>, kind: &Kind, paths: &mut Map<String, Value>) {
    let root = format!("/{}", super::path_of(&kind.group, &kind.version));
    let (plural, name) = (&kind.plural, &kind.kind);
    let space = if kind.namespaced { "Namespaced" } else { "" };
    let home = if kind.namespaced {
        format!("{root}/namespaces/{{namespace}}/{plural}")
    } else {
        format!("{root}/{plural}")
    };
    let id = |verb: &str, rest: &str| format!("{verb}{}{rest}", camel(&kind.group, &kind.version));
    let own = (&*kind.group, &*kind.version, &**name);
    let can = |verb: &str| kind.verbs.contains(verb);

    let mut all = Path::new(schemas, kind, kind.namespaced, false);
    if can("list") {
        all.add(
            "get",
            "list",
            own,
            &id("list", &format!("{space}{name}")),
            &LIST,
            &[200],
            Some(&kind.list_kind),
        );
    }
    if can("create") {
        all.add(
            "post",
            "post",
            own,
            &id("create", &format!("{space}{name}")),
            &WRITE,
            &[200, 201, 202],
            None,
        );
    }
    if can("deletecollection") {
        let custom = kind.custom;
        let mut parameters: Vec<&str> = LIST
            .into_iter()
            .filter(|name| custom || !matches!(*name, "watch" | "allowWatchBookmarks"))
            .collect();
        if !custom {
            parameters.extend(DELETE);
        }
        let id = id("delete", &format!("Collection{space}{name}"));
        all.add(
            "delete",
            "deletecollection",
            own,
            &id,
            &parameters,
            &[200],
            Some("Status"),
        );
    }
    all.finish(paths, home.clone());

    let mut one = Path::new(schemas, kind, kind.namespaced, true);
    one.changes(own, &id, &format!("{space}{name}"), &can);
    if can("delete") {
        one.add(
            "delete",
            "delete",
            own,
            &id("delete", &format!("{space}{name}")),
            &DELETE,
            &[200, 202],
            Some("Status"),
        );
    }
    one.finish(paths, format!("{home}/{{name}}"));

    if kind.namespaced && can("list") {
        let mut everywhere = Path::new(schemas, kind, false, false);
        let id = id("list", &format!("{name}ForAllNamespaces"));
        everywhere.add(
            "get",
            "list",
            own,
            &id,
            &LIST,
            &[200],
            Some(&kind.list_kind),
        );
        everywhere.shared_parameters(&LIST);
        everywhere.finish(paths, format!("{root}/{plural}"));
    }
    if can("watch") && !kind.custom {
        let watch = home.replacen(&root, &format!("{root}/watch"), 1);
        let mut places = vec![
            (
                watch.clone(),
                kind.namespaced,
                false,
                "watchlist",
                format!("{space}{name}List"),
            ),
            (
                format!("{watch}/{{name}}"),
                kind.namespaced,
                true,
                "watch",
                format!("{space}{name}"),
            ),
        ];
        if kind.namespaced {
            places.push((
                format!("{root}/watch/{plural}"),
                false,
                false,
                "watchlist",
                format!("{name}ListForAllNamespaces"),
            ));
        }
        for (place, namespaced, named, action, rest) in places {
            let mut path = Path::new(schemas, kind, namespaced, named);
            path.add(
                "get",
                action,
                own,
                &id("watch", &rest),
                &[],
                &[200],
                Some("WatchEvent"),
            );
            path.shared_parameters(&LIST);
            path.finish(paths, place);
        }
    }
    for sub in &kind.subresources {
        subresource(
            schemas,
            kind,
            sub,
            paths,
            &format!("{home}/{{name}}/{}", sub.name),
            &id,
            space,
        );
    }
}

fn subresource(
    schemas: &mut Schemas<'_>,
    kind: &Kind,
    sub: &Subresource,
    paths: &mut Map<String, Value>,
    place: &str,
    id: &dyn Fn(&str, &str) -> String,
    space: &str,
) {
    let own = (&*sub.group, &*sub.version, &*sub.kind);
    let rest = format!("{space}{}{}", kind.kind, capital(&sub.name));
    if sub.name == "log" {
        let mut path = Path::new(schemas, kind, true, true);
        path.add("get", "get", own, &id("read", &rest), &[], &[200], Some(""));
        path.shared_parameters(&LOG[..LOG.len() - 1]);
        return path.finish(paths, place.to_owned());
    }
    if sub.kind.ends_with("Options") {
        let options = if sub.kind == "NodeProxyOptions" {
            "PodProxyOptions"
        } else {
            &sub.kind
        };
        let parameters = CONNECT
            .iter()
            .find(|(name, _)| *name == options)
            .map_or(&[][..], |(_, names)| names);
        let proxy = sub.name == "proxy";
        let methods: &[&str] = if proxy {
            &["delete", "get", "head", "options", "patch", "post", "put"]
        } else {
            &["get", "post"]
        };
        for (place, more) in [
            (place.to_owned(), ""),
            (format!("{place}/{{path}}"), "WithPath"),
        ] {
            if !more.is_empty() && !proxy {
                continue;
            }
            let mut path = Path::new(schemas, kind, kind.namespaced, true);
            path.parameters
                .retain(|parameter| parameter["name"] != "pretty");
            for method in methods {
                let id = id("connect", &format!("{}{rest}{more}", capital(method)));
                path.add(method, "connect", own, &id, &[], &[200], Some(""));
            }
            path.shared_parameters(parameters);
            if !more.is_empty() {
                path.parameters.push(parameter("path", "path"));
            }
            path.finish(paths, place);
        }
        return;
    }
    let mut path = Path::new(schemas, kind, kind.namespaced, true);
    if sub.verbs.contains("create") {
        path.add(
            "post",
            "post",
            own,
            &id("create", &rest),
            &[],
            &[200, 201, 202],
            None,
        );
        path.shared_parameters(&WRITE);
    }
    path.changes(own, id, &rest, &|verb| sub.verbs.contains(verb));
    path.finish(paths, place.to_owned());
}

fn parameter(name: &str, place: &str) -> Value {
    let kind = match name {
        "limit" | "timeoutSeconds" | "gracePeriodSeconds" | "limitBytes" | "sinceSeconds"
        | "tailLines" | "ports" => "integer",
        "watch"
        | "allowWatchBookmarks"
        | "sendInitialEvents"
        | "orphanDependents"
        | "force"
        | "follow"
        | "previous"
        | "timestamps"
        | "insecureSkipTLSVerifyBackend"
        | "stdin"
        | "stdout"
        | "stderr"
        | "tty"
        | "ignoreStoreReadErrorWithClusterBreakingPotential" => "boolean",
        _ => "string",
    };
    let mut out = json!({"name": name, "in": place, "schema": {"type": kind, "uniqueItems": true}});
    if place == "path" {
        out["required"] = true.into();
    }
    out
}

impl<'a, 's> Path<'a, 's> {
    fn new(schemas: &'a mut Schemas<'s>, kind: &'a Kind, namespaced: bool, named: bool) -> Self {
        let mut parameters = Vec::new();
        if named {
            parameters.push(parameter("name", "path"));
        }
        if namespaced {
            parameters.push(parameter("namespace", "path"));
        }
        parameters.push(parameter("pretty", "query"));
        Self {
            schemas,
            kind,
            operations: Map::new(),
            parameters,
        }
    }

    fn shared_parameters(&mut self, names: &[&str]) {
        for operation in self.operations.values_mut() {
            if let Some(operation) = operation.as_object_mut() {
                operation.remove("parameters");
            }
        }
        self.parameters
            .extend(names.iter().map(|name| parameter(name, "query")));
    }

    /// Adds the operations that read and change one object.
    fn changes(
        &mut self,
        own: (&str, &str, &str),
        id: &dyn Fn(&str, &str) -> String,
        rest: &str,
        can: &dyn Fn(&str) -> bool,
    ) {
        let version: &[&str] = if self.kind.custom {
            &["resourceVersion"]
        } else {
            &[]
        };
        let patched: &[u16] = if self.kind.custom {
            &[200]
        } else {
            &[200, 201]
        };
        if can("get") {
            self.add("get", "get", own, &id("read", rest), version, &[200], None);
        }
        if can("update") {
            self.add(
                "put",
                "put",
                own,
                &id("replace", rest),
                &WRITE,
                &[200, 201],
                None,
            );
        }
        if can("patch") {
            let parameters = ["dryRun", "fieldManager", "fieldValidation", "force"];
            self.add(
                "patch",
                "patch",
                own,
                &id("patch", rest),
                &parameters,
                patched,
                None,
            );
        }
    }

    /// Adds one operation. `answer` names the response schema if it is not the kind's own: that of
    /// a list or of `Status`, or plain text if it is empty.
    fn add(
        &mut self,
        method: &str,
        action: &str,
        (group, version, kind): (&str, &str, &str),
        id: &str,
        parameters: &[&str],
        codes: &[u16],
        answer: Option<&str>,
    ) {
        let name = self.schemas.name_of(self.kind, (group, version, kind));
        let returned =
            self.kind.behaviour.returns_deleted && method == "delete" && action == "delete";
        let schema = match answer {
            Some("") => json!({"type": "string"}),
            Some("Status") if returned => self.schemas.reference(&name),
            Some(shared @ ("Status" | "WatchEvent")) => self.schemas.shared(shared),
            Some(list) => self.schemas.reference(&format!(
                "{}{list}",
                name.strip_suffix(kind).unwrap_or(&name)
            )),
            None => self.schemas.reference(&name),
        };
        let mut responses = Map::new();
        // Custom resources have neither protobuf nor strategic merge patches.
        let custom = usize::from(self.kind.custom);
        let content: Map<_, _> = READ[..READ.len() - custom]
            .iter()
            .map(|media| ((*media).to_owned(), json!({"schema": schema})))
            .collect();
        for code in codes {
            let description = match code {
                200 => "OK",
                201 => "Created",
                _ => "Accepted",
            };
            responses.insert(
                code.to_string(),
                json!({"description": description, "content": content}),
            );
        }
        responses.insert("401".into(), json!({"description": "Unauthorized"}));
        let mut operation = json!({
            "operationId": id,
            "tags": [tag(self.kind)],
            "x-kubernetes-action": action,
            "x-kubernetes-group-version-kind": {"group": group, "version": version, "kind": kind},
            "responses": responses,
        });
        if !parameters.is_empty() {
            operation["parameters"] = parameters
                .iter()
                .map(|name| parameter(name, "query"))
                .collect();
        }
        let body = match (method, action) {
            (_, "connect") => None,
            ("patch", _) => Some((
                self.schemas.shared("Patch"),
                &PATCHES[..PATCHES.len() - custom],
            )),
            ("post" | "put", _) => Some((self.schemas.reference(&name), &["*/*"][..])),
            ("delete", _) => Some((self.schemas.shared("DeleteOptions"), &["*/*"][..])),
            _ => None,
        };
        if let Some((schema, media)) = body {
            let content: Map<_, _> = media
                .iter()
                .map(|media| ((*media).to_owned(), json!({"schema": schema})))
                .collect();
            operation["requestBody"] = json!({"content": content, "required": method != "delete"});
        }
        self.operations.insert(method.to_owned(), operation);
    }

    fn finish(self, paths: &mut Map<String, Value>, place: String) {
        if self.operations.is_empty() {
            return;
        }
        let mut path = self.operations;
        path.insert("parameters".into(), self.parameters.into());
        paths.insert(place, path.into());
    }
}
