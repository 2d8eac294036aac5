//! The RBAC rights that each actor's requests need, whoever it is authorized as.
//!
//! Sources in Kubernetes: `plugin/pkg/admission/gc`, `plugin/pkg/admission/certificates` and the
//! `policybased` packages of `pkg/registry/rbac`.

use crate::requests::MOCK_GROUP;
use http::StatusCode;
use luthier_apiserver::{request::Info, server::Server};
use luthier_env::lock;
use serde::Deserialize;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, Weak},
};

const RBAC: &str = "rbac.authorization.k8s.io";
const CERTIFICATES: &str = "certificates.k8s.io";
/// The groups whose objects configure the whole cluster, under names that an operator fixes.
const NAMED_GROUPS: [&str; 3] = [
    "admissionregistration.k8s.io",
    "apiextensions.k8s.io",
    "apiregistration.k8s.io",
];
/// The first segments of the paths that every authenticated user may read.
const PUBLIC_PATHS: [&str; 7] = [
    "api", "apis", "healthz", "livez", "openapi", "readyz", "version",
];
/// The resources that every authenticated user may create.
const PUBLIC_RESOURCES: [&str; 3] = [
    "selfsubjectaccessreviews",
    "selfsubjectreviews",
    "selfsubjectrulesreviews",
];

/// The API servers of a cluster.
pub(crate) type Servers = Arc<Mutex<Vec<Weak<Server>>>>;

/// One verb on one resource or path.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Right {
    /// Empty for the whole cluster.
    pub(crate) namespace: String,
    /// `None` if `resource` is a path.
    pub(crate) group: Option<String>,
    pub(crate) resource: String,
    /// Empty for all objects.
    pub(crate) name: String,
    pub(crate) verb: String,
}

impl Right {
    fn new(verb: &str, group: Option<&str>, resource: &str) -> Self {
        Self {
            namespace: String::new(),
            group: group.map(str::to_owned),
            resource: resource.to_owned(),
            name: String::new(),
            verb: verb.to_owned(),
        }
    }

    /// Returns the right to `verb` on the target of a request.
    fn on(verb: &str, info: &Info) -> Self {
        let resource = match &*info.subresource {
            "" => info.resource.clone(),
            subresource => format!("{}/{subresource}", info.resource),
        };
        let right = Self::new(verb, Some(&info.group), &resource).within(namespace_of(info));

        // A POST is authorized before its name is known.
        if NAMED_GROUPS.contains(&&*info.group) && info.verb != "create" {
            return right.named(&info.name);
        }
        right
    }

    pub(crate) fn within(mut self, namespace: &str) -> Self {
        namespace.clone_into(&mut self.namespace);
        self
    }

    pub(crate) fn named(mut self, name: &str) -> Self {
        name.clone_into(&mut self.name);
        self
    }
}

/// The rights of all actors of a cluster. Unlike the log of requests, it forgets nothing.
#[derive(Debug)]
pub(crate) struct NeededRights {
    rights: Mutex<BTreeMap<String, BTreeSet<Right>>>,
    servers: Servers,
}

/// The part of a stored object that decides which rights a change of it needs.
#[derive(Default, Deserialize)]
pub(crate) struct Stored {
    metadata: StoredMetadata,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct StoredMetadata {
    owner_references: Vec<Value>,
}

impl NeededRights {
    pub(crate) fn new(servers: Servers) -> Self {
        Self {
            rights: Mutex::default(),
            servers,
        }
    }

    pub(crate) fn by_actor(&self) -> BTreeMap<String, BTreeSet<Right>> {
        lock(&self.rights).clone()
    }

    /// Records a request that is about to be sent, and returns the object that it may change.
    pub(crate) fn add_request(&self, actor: &str, info: &Info) -> Stored {
        self.add(actor, of_request(info));
        self.stored(info).unwrap_or_default()
    }

    /// Records the rights that depend on what the request has made of `old`.
    pub(crate) fn add_response(
        &self,
        actor: &str,
        info: &Info,
        status: StatusCode,
        old: &Stored,
        new: &Value,
    ) {
        if !status.is_success() || !matches!(&*info.verb, "create" | "update" | "patch") {
            return;
        }
        let is_created = status == StatusCode::CREATED;
        let mut rights = of_content(info, new);
        if is_created && info.verb != "create" && info.subresource.is_empty() {
            rights.push(Right::on("create", info));
        }

        let old_owners = &old.metadata.owner_references;
        let new_owners = items(&new["metadata"]["ownerReferences"]);
        if info.subresource.is_empty() && new.is_object() && new_owners != old_owners {
            if !is_created {
                rights.push(Right::on("delete", info));
            }
            let blocks = |owner: &&Value| owner["blockOwnerDeletion"] == true;
            for owner in new_owners.iter().filter(blocks) {
                let mut blocked = old_owners.iter().filter(blocks);
                if !blocked.any(|old| old["uid"] == owner["uid"]) {
                    rights.extend(self.to_block(owner, namespace_of(info)));
                }
            }
        }
        self.add(actor, rights);
    }

    fn add(&self, actor: &str, rights: Vec<Right>) {
        let mut all = lock(&self.rights);
        all.entry(actor.to_owned()).or_default().extend(rights);
    }

    fn newest_server(&self) -> Option<Arc<Server>> {
        let servers = lock(&self.servers);
        let running = servers.iter().filter_map(Weak::upgrade);
        running.max_by_key(|server| server.view().revision())
    }

    fn stored(&self, info: &Info) -> Option<Stored> {
        if !matches!(&*info.verb, "update" | "patch") || !info.subresource.is_empty() {
            return None;
        }
        let view = self.newest_server()?.view();
        let object = view.get(&info.group, &info.resource, namespace_of(info), &info.name)?;
        object.to().ok()
    }

    /// Returns the right to block the deletion of `owner` by a child in `namespace`.
    fn to_block(&self, owner: &Value, namespace: &str) -> Option<Right> {
        let (group, _) = text(&owner["apiVersion"])
            .split_once('/')
            .unwrap_or_default();
        let kinds = self.newest_server()?.kinds();
        let mut kinds = kinds.iter();
        let kind = kinds.find(|kind| kind.group == group && kind.kind == text(&owner["kind"]))?;

        let right = Right::new(
            "update",
            Some(group),
            &format!("{}/finalizers", kind.plural),
        );
        Some(right.within(if kind.namespaced { namespace } else { "" }))
    }
}

fn of_request(info: &Info) -> Vec<Right> {
    if !info.is_resource {
        let first = info.path.split('/').nth(1).unwrap_or_default();
        let is_public = info.verb == "get" && PUBLIC_PATHS.contains(&first);
        return Vec::from_iter((!is_public).then(|| Right::new(&info.verb, None, &info.path)));
    }

    let verbs: &[&str] = match (&*info.verb, &*info.subresource) {
        _ if info.group == MOCK_GROUP => &[],
        ("create", _) if PUBLIC_RESOURCES.contains(&&*info.resource) => &[],
        ("watch", _) => &["list", "watch"],
        // A WebSocket starts with a GET, and is authorized as a POST too.
        ("get", "attach" | "exec" | "portforward") => &["create", "get"],
        (verb, _) => &[verb],
    };
    verbs.iter().map(|verb| Right::on(verb, info)).collect()
}

/// Returns the rights for writing an object that itself grants something.
fn of_content(info: &Info, object: &Value) -> Vec<Right> {
    let on_signer = |verb| {
        let signer = text(&object["spec"]["signerName"]);
        let right = Right::new(verb, Some(CERTIFICATES), "signers").named(signer);
        Vec::from_iter((!signer.is_empty()).then_some(right))
    };
    match (&*info.group, &*info.resource, &*info.subresource) {
        (RBAC, "clusterroles", _) if object["aggregationRule"].is_object() => {
            vec![Right::on("escalate", info)]
        }
        (RBAC, "roles" | "clusterroles", _) => {
            let granted = items(&object["rules"]).iter().flat_map(granted_by);
            granted.map(|right| right.within(&info.namespace)).collect()
        }
        (RBAC, "rolebindings" | "clusterrolebindings", _) if object.is_object() => {
            let role = &object["roleRef"];
            let resource = format!("{}s", text(&role["kind"]).to_lowercase());
            let right = Right::new("bind", Some(RBAC), &resource).named(text(&role["name"]));
            vec![right.within(&info.namespace)]
        }
        (CERTIFICATES, _, "approval") => on_signer("approve"),
        (CERTIFICATES, _, "status") => on_signer("sign"),
        (CERTIFICATES, "clustertrustbundles", _) => on_signer("attest"),
        _ => vec![],
    }
}

fn granted_by(rule: &Value) -> Vec<Right> {
    let list = |field: &str| items(&rule[field]).iter().map(text);
    let mut names = Vec::from_iter(list("resourceNames"));
    if names.is_empty() {
        names.push("");
    }

    let mut rights = vec![];
    for verb in list("verbs") {
        rights.extend(list("nonResourceURLs").map(|path| Right::new(verb, None, path)));
        for group in list("apiGroups") {
            for resource in list("resources") {
                let right = Right::new(verb, Some(group), resource);
                rights.extend(names.iter().map(|name| right.clone().named(name)));
            }
        }
    }
    rights
}

/// A request for a Namespace has its name as the namespace, where no Role may exist yet.
fn namespace_of(info: &Info) -> &str {
    match (&*info.group, &*info.resource) {
        ("", "namespaces") => "",
        _ => &info.namespace,
    }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
