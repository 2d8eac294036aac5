//! A cached object: its stored bytes, and the offsets of the values that selectors match.

use crate::tree::{NodeId, Tree};
use bytes::Bytes;
use std::{borrow::Cow, sync::Arc};

/// A stored object at one revision. It is cheap to share and is parsed only on demand.
#[derive(Clone)]
pub struct Object {
    key: Arc<str>,
    /// JSON without `resourceVersion`: `{"kind":..,"apiVersion":..,"metadata":{..},..}`.
    text: Bytes,
    /// The offset of `"metadata"` in the text.
    body: u32,
    /// Whether something had to be changed or left out, so that it can be decoded.
    lossy: bool,
    revision: u64,
    /// Key and value of each label: spans of `text`.
    labels: Box<[(Span, Span)]>,
    /// Values of the selectable fields, in the order of [`fields_of`]; empty spans for absent ones.
    fields: Box<[Span]>,
    names: &'static [Selectable],
}

type Span = (u32, u32);

const METADATA: &[u8] = br#""metadata":{"#;

impl Object {
    /// Creates an object from a value in the store. `resource` is `GROUP/PLURAL`; `key` is
    /// `NAMESPACE/NAME` or `NAME`.
    ///
    /// # Errors
    /// If the text is not a JSON object with metadata.
    pub fn new(resource: &str, key: &str, text: Bytes, revision: u64) -> Result<Self, String> {
        let parse = |text: &Bytes| Tree::parse_stored(text.clone()).map_err(|e| e.to_string());
        let body_of = |text: &Bytes| {
            let start = text.windows(METADATA.len()).position(|w| w == METADATA);
            start.filter(|_| text.starts_with(br#"{"kind":""#))
        };
        let (mut tree, mut text) = (parse(&text)?, text);
        let lossy = super::legacy::make_decodable(resource, &mut tree);
        let changed = super::legacy::normalise(resource, &mut tree);
        if lossy || changed || tree.source().irregular || body_of(&text).is_none() {
            // An earlier release or another program wrote it: convert it to the current form.
            text = encode(&tree).ok_or("no object with metadata")?;
            tree = parse(&text)?;
        }
        let body = body_of(&text).ok_or("its kind is not a string")?;
        let metadata = tree.get(tree.root(), "metadata").ok_or("no metadata")?;
        let labels = tree.get(metadata, "labels");
        let labels = labels.map(|l| {
            tree.fields(l)
                .map(|(_, at)| (tree.key_place(at), tree.place(at)))
                .collect()
        });
        let names = fields_of(resource);
        let place = |f: &Selectable| {
            // An Event of events.k8s.io has no source, and is selected by its controller.
            let reporter = || {
                tree.path(&["reportingComponent"])
                    .filter(|_| f.0 == "source")
            };
            let found = tree.path(f.1).or_else(reporter);
            found.map_or((0, 0), |at| tree.place(at))
        };
        Ok(Self {
            key: key.into(),
            body: body as u32,
            lossy,
            revision,
            labels: labels.unwrap_or_default(),
            fields: names.iter().map(place).collect(),
            names,
            text,
        })
    }

    /// Returns whether the stored object has a value that clients could not decode and that is
    /// therefore not served.
    pub(super) fn is_lossy(&self) -> bool {
        self.lossy
    }

    /// Returns `NAMESPACE/NAME`, or `NAME` for a cluster-scoped object.
    pub fn key(&self) -> &Arc<str> {
        &self.key
    }

    /// Returns the namespace, which is empty for a cluster-scoped object.
    pub fn namespace(&self) -> &str {
        self.key.split_once('/').map_or("", |(ns, _)| ns)
    }

    /// Returns the object's name.
    pub fn name(&self) -> &str {
        self.key.split_once('/').map_or(&self.key, |(_, name)| name)
    }

    /// Returns the revision of the last write, which is the `resourceVersion`.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the JSON that is stored, without a `resourceVersion`.
    pub fn stored(&self) -> &Bytes {
        &self.text
    }

    /// Appends the object's JSON to `out`.
    pub fn write(&self, out: &mut Vec<u8>) {
        self.write_at(self.revision, out);
    }

    /// Appends the object's JSON with another `resourceVersion`, as a watch's deletion event needs.
    pub fn write_at(&self, revision: u64, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.text[..self.body as usize]);
        self.write_body(revision, out);
    }

    /// Appends the object's JSON without `kind` and `apiVersion`, as in lists of built-in kinds.
    pub fn write_item(&self, out: &mut Vec<u8>) {
        out.push(b'{');
        self.write_body(self.revision, out);
    }

    fn write_body(&self, revision: u64, out: &mut Vec<u8>) {
        let rest = &self.text[self.body as usize + METADATA.len()..];
        out.extend_from_slice(METADATA);
        out.extend_from_slice(br#""resourceVersion":""#);
        let mut digits = [0; 20];
        let mut start = digits.len();
        let mut n = revision;
        loop {
            start -= 1;
            digits[start] = b'0' + (n % 10) as u8;
            n /= 10;
            if n == 0 {
                break;
            }
        }
        out.extend_from_slice(&digits[start..]);
        out.extend_from_slice(if rest.starts_with(b"}") {
            b"\""
        } else {
            b"\","
        });
        out.extend_from_slice(rest);
    }

    /// Returns the object's JSON.
    pub fn json(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.text.len() + 32);
        self.write(&mut out);
        out
    }

    /// Parses the object into a tree, including its `resourceVersion`.
    pub fn tree(&self) -> Tree {
        Tree::parse_stored(self.json().into()).expect("the text was parsed before")
    }

    /// Deserializes the object into `T`.
    ///
    /// # Errors
    /// The error of `T`'s `Deserialize` implementation.
    pub fn to<T: serde::de::DeserializeOwned>(&self) -> Result<T, serde_json::Error> {
        serde_json::from_slice(&self.json())
    }

    /// Returns all labels.
    pub fn labels(&self) -> impl Iterator<Item = (&str, &str)> {
        self.labels
            .iter()
            .map(|(k, v)| (self.span(*k), self.span(*v)))
    }

    /// Returns the value of a label.
    pub fn label(&self, name: &str) -> Option<&str> {
        self.labels().find(|(k, _)| *k == name).map(|(_, v)| v)
    }

    /// Returns the value of a field for selectors, such as `spec.nodeName`; empty if it is absent.
    pub fn field(&self, path: &str) -> Cow<'_, str> {
        match path {
            "metadata.name" => return Cow::Borrowed(self.name()),
            "metadata.namespace" => return Cow::Borrowed(self.namespace()),
            _ => {}
        }
        if let Some(i) = self.names.iter().position(|f| f.0 == path) {
            return match self.span(self.fields[i]) {
                "" => self.names[i].2.into(),
                escaped if escaped.contains('\\') => {
                    crate::tree::unescape(escaped.as_bytes()).into()
                }
                plain => plain.into(),
            };
        }
        let tree = self.tree();
        let names: Vec<&str> = path.split('.').filter(|n| !n.is_empty()).collect();
        let value = tree.path(&names).map(|at| text_of(&tree, at));
        Cow::Owned(value.unwrap_or_default())
    }

    fn span(&self, (start, len): Span) -> &str {
        let text = &self.text[start as usize..(start + len) as usize];
        std::str::from_utf8(text).unwrap_or_default()
    }
}

impl std::fmt::Debug for Object {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} @{}", self.key, self.revision)
    }
}

fn text_of(tree: &Tree, at: NodeId) -> String {
    match tree.str(at) {
        Some(text) => text.into_owned(),
        None => String::from_utf8_lossy(&tree.bytes_at(at)).into_owned(),
    }
}

/// Encodes an object for the store: `kind`, `apiVersion` and `metadata` first, without
/// `resourceVersion`. Returns `None` if the tree is not an object.
pub fn encode(tree: &Tree) -> Option<Bytes> {
    let root = tree.root();
    let metadata = tree.get(root, "metadata")?;
    let mut out = Vec::with_capacity(512);
    let open = |name: &str, out: &mut Vec<u8>| {
        out.push(if out.is_empty() { b'{' } else { b',' });
        crate::tree::quote(name, out);
        out.push(b':');
    };
    for name in ["kind", "apiVersion"] {
        open(name, &mut out);
        match tree.get(root, name) {
            Some(at) => tree.write_at(at, &mut out),
            None => out.extend_from_slice(b"\"\""),
        }
    }
    open("metadata", &mut out);
    out.push(b'{');
    let mut first = true;
    for (name, at) in tree.fields(metadata) {
        if name == "resourceVersion" {
            continue;
        }
        if !first {
            out.push(b',');
        }
        first = false;
        crate::tree::quote(name, &mut out);
        out.push(b':');
        tree.write_at(at, &mut out);
    }
    out.push(b'}');
    for (name, at) in tree.fields(root) {
        if !matches!(name, "kind" | "apiVersion" | "metadata") {
            open(name, &mut out);
            tree.write_at(at, &mut out);
        }
    }
    out.push(b'}');
    out.shrink_to_fit();
    Some(out.into())
}

/// A selectable field: its name, its path, and its value when it is absent.
#[derive(Debug)]
pub(super) struct Selectable(&'static str, &'static [&'static str], &'static str);

const fn field(
    name: &'static str,
    path: &'static [&'static str],
    absent: &'static str,
) -> Selectable {
    Selectable(name, path, absent)
}

/// Returns the selectable fields of a built-in resource, besides name and namespace.
pub(super) fn fields_of(resource: &str) -> &'static [Selectable] {
    match resource {
        "/pods" => {
            const {
                &[
                    field("spec.nodeName", &["spec", "nodeName"], ""),
                    field("spec.restartPolicy", &["spec", "restartPolicy"], ""),
                    field("spec.schedulerName", &["spec", "schedulerName"], ""),
                    field(
                        "spec.serviceAccountName",
                        &["spec", "serviceAccountName"],
                        "",
                    ),
                    field("spec.hostNetwork", &["spec", "hostNetwork"], "false"),
                    field("status.phase", &["status", "phase"], ""),
                    field("status.podIP", &["status", "podIP"], ""),
                    field("status.podIPs", &["status", "podIP"], ""),
                    field(
                        "status.nominatedNodeName",
                        &["status", "nominatedNodeName"],
                        "",
                    ),
                ]
            }
        }
        "/nodes" => {
            const {
                &[field(
                    "spec.unschedulable",
                    &["spec", "unschedulable"],
                    "false",
                )]
            }
        }
        "/namespaces" => const { &[field("status.phase", &["status", "phase"], "")] },
        "/secrets" => const { &[field("type", &["type"], "")] },
        "/services" => {
            const {
                &[
                    field("spec.clusterIP", &["spec", "clusterIP"], ""),
                    field("spec.type", &["spec", "type"], ""),
                ]
            }
        }
        "/replicationcontrollers" => {
            const { &[field("status.replicas", &["status", "replicas"], "0")] }
        }
        "batch/jobs" => const { &[field("status.successful", &["status", "succeeded"], "0")] },
        "certificates.k8s.io/certificatesigningrequests" => {
            const { &[field("spec.signerName", &["spec", "signerName"], "")] }
        }
        "resource.k8s.io/resourceslices" => {
            const {
                &[
                    field("spec.nodeName", &["spec", "nodeName"], ""),
                    field("spec.driver", &["spec", "driver"], ""),
                ]
            }
        }
        "/events" => {
            const {
                &[
                    field("involvedObject.kind", &["involvedObject", "kind"], ""),
                    field(
                        "involvedObject.namespace",
                        &["involvedObject", "namespace"],
                        "",
                    ),
                    field("involvedObject.name", &["involvedObject", "name"], ""),
                    field("involvedObject.uid", &["involvedObject", "uid"], ""),
                    field(
                        "involvedObject.apiVersion",
                        &["involvedObject", "apiVersion"],
                        "",
                    ),
                    field(
                        "involvedObject.resourceVersion",
                        &["involvedObject", "resourceVersion"],
                        "",
                    ),
                    field(
                        "involvedObject.fieldPath",
                        &["involvedObject", "fieldPath"],
                        "",
                    ),
                    field("reason", &["reason"], ""),
                    field("reportingComponent", &["reportingComponent"], ""),
                    field("source", &["source", "component"], ""),
                    field("type", &["type"], ""),
                ]
            }
        }
        _ => &[],
    }
}

/// Checks that a built-in resource supports a field selector on `name`. The error is the message
/// for the client.
pub fn check_selectable(resource: &str, kind: &str, name: &str) -> Result<(), String> {
    let known = fields_of(resource);
    if matches!(name, "metadata.name" | "metadata.namespace") || known.iter().any(|f| f.0 == name) {
        return Ok(());
    }
    Err(match (known.is_empty(), resource) {
        (true, _) => format!(
            "\"{name}\" is not a known field selector: only \"metadata.name\", \"metadata.namespace\""
        ),
        (_, "batch/jobs") => format!("field label \"{name}\" not supported for {kind}"),
        _ => format!("field label not supported: {name}"),
    })
}
