//! The kinds that the API serves, and their paths in the API and in the console.

use crate::{
    PATH,
    api::{Api, Fields},
    error::{Error, Result},
    request::encode,
};
use serde_json::Value;

const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// The path segment in place of the namespace of a cluster-scoped object.
pub(crate) const NO_NAMESPACE: &str = "-";

/// One version of a resource.
#[derive(Clone)]
pub(crate) struct Kind {
    /// The resource with its group, such as `deployments.apps`.
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) group: String,
    pub(crate) api_version: String,
    pub(crate) plural: String,
    pub(crate) is_namespaced: bool,
    is_preferred: bool,
    verbs: Vec<Value>,
    subresources: Vec<Value>,
}

/// All kinds, in the API's order of preference.
pub(crate) struct Kinds(Vec<Kind>);

impl Kinds {
    pub(crate) async fn read(api: &Api) -> Result<Self> {
        let mut kinds = Self(Vec::new());
        for root in ["/api", "/apis"] {
            let list: Value = api.decode(&api.read(root, AGGREGATED).await?)?;
            for group in list.items("/items") {
                for version in group.items("/versions") {
                    for resource in version.items("/resources") {
                        kinds.add(
                            group.text("/metadata/name"),
                            version.text("/version"),
                            resource,
                        );
                    }
                }
            }
        }
        Ok(kinds)
    }

    fn add(&mut self, group: &str, version: &str, resource: &Value) {
        let plural = resource.text("/resource");
        let (id, api_version) = match group {
            "" => (plural.to_owned(), version.to_owned()),
            _ => (format!("{plural}.{group}"), format!("{group}/{version}")),
        };
        let subresources = resource.items("/subresources").iter();
        self.0.push(Kind {
            is_preferred: !self.0.iter().any(|kind| kind.id == id),
            id,
            name: resource.text("/responseKind/kind").into(),
            group: group.into(),
            api_version,
            plural: plural.into(),
            is_namespaced: resource["scope"] == "Namespaced",
            verbs: resource.items("/verbs").to_vec(),
            subresources: subresources.map(|sub| sub["subresource"].clone()).collect(),
        });
    }

    /// Returns the preferred version of each kind that can be listed.
    pub(crate) fn listable(&self) -> Vec<&Kind> {
        self.0
            .iter()
            .filter(|kind| kind.is_preferred && kind.allows("list"))
            .collect()
    }

    pub(crate) fn by_id(&self, id: &str) -> Result<&Kind> {
        let found = self.0.iter().find(|kind| kind.id == id);
        found.ok_or_else(|| Error::new(404, format!("the API has no resource {id:?}")))
    }

    /// Returns the most preferred kind with this name, in any case.
    pub(crate) fn named(&self, name: &str) -> Option<&Kind> {
        let mut all = self.0.iter();
        all.find(|kind| kind.name.eq_ignore_ascii_case(name))
    }

    /// Returns the kind of an object or of an owner reference.
    pub(crate) fn of(&self, object: &Value) -> Result<&Kind> {
        let (version, name) = (object.text("/apiVersion"), object.text("/kind"));
        let found = self
            .0
            .iter()
            .find(|kind| kind.api_version == version && kind.name == name);
        found.ok_or_else(|| Error::new(404, format!("the API has no kind {name} in {version}")))
    }
}

impl Kind {
    pub(crate) fn allows(&self, verb: &str) -> bool {
        self.verbs.iter().any(|allowed| allowed == verb)
    }

    pub(crate) fn has_subresource(&self, name: &str) -> bool {
        self.subresources.iter().any(|sub| sub == name)
    }

    /// Returns the plural with the kind's capitals, such as `NetworkPolicies`.
    pub(crate) fn title(&self) -> String {
        let pairs = self.name.bytes().zip(self.plural.bytes());
        let shared = pairs
            .take_while(|(a, b)| a.is_ascii() && a.eq_ignore_ascii_case(b))
            .count();
        if shared + 1 < self.name.len() {
            self.name.clone()
        } else {
            format!("{}{}", &self.name[..shared], &self.plural[shared..])
        }
    }

    /// Returns the API path of the objects in a namespace, or in all if it is empty.
    pub(crate) fn collection(&self, namespace: &str) -> String {
        let root = if self.group.is_empty() { "api" } else { "apis" };
        let scope = if self.is_namespaced && !namespace.is_empty() {
            format!("/namespaces/{}", encode(namespace))
        } else {
            String::new()
        };
        format!("/{root}/{}{scope}/{}", self.api_version, self.plural)
    }

    pub(crate) fn api_path(&self, namespace: &str, name: &str) -> String {
        format!("{}/{}", self.collection(namespace), encode(name))
    }

    pub(crate) fn page(&self, namespace: &str, name: &str) -> String {
        object_page(
            &self.id,
            if self.is_namespaced { namespace } else { "" },
            name,
        )
    }
}

pub(crate) fn list_page(kind_id: &str) -> String {
    format!("{PATH}/r/{kind_id}")
}

pub(crate) fn object_page(kind_id: &str, namespace: &str, name: &str) -> String {
    let namespace = if namespace.is_empty() {
        NO_NAMESPACE
    } else {
        namespace
    };
    format!(
        "{}/{}/{}",
        list_page(kind_id),
        encode(namespace),
        encode(name)
    )
}
