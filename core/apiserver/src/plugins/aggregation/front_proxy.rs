//! The client certificate by which aggregated API servers recognize this server, and the ConfigMap
//! from which they learn to trust it.
//!
//! Source: `pkg/controlplane/controller/clusterauthenticationtrust`.

use crate::{
    builtin::maintained::{Path, Step, maintain},
    extend::Context,
    storage::{Scope, key_of},
};
use luthier_env::{Env, error_chain, lock};
use luthier_object::tree::Tree;
use luthier_pki::{CertificateAuthority, CertificateTemplate, Credentials, Validity};
use std::sync::{Arc, Mutex};

const COMMON_NAME: &str = "front-proxy-client";
const MAPS: Path = ("", "v1", "configmaps");
const NAMESPACE: &str = "kube-system";
const NAME: &str = "extension-apiserver-authentication";
/// The keys that hold JSON lists, and the item that each must have.
const LISTS: [(&str, &str); 5] = [
    ("requestheader-allowed-names", COMMON_NAME),
    ("requestheader-extra-headers-prefix", "X-Remote-Extra-"),
    ("requestheader-group-headers", "X-Remote-Group"),
    ("requestheader-uid-headers", "X-Remote-Uid"),
    ("requestheader-username-headers", "X-Remote-User"),
];

/// The issuer of this server's client certificate.
#[derive(Debug)]
pub(crate) struct FrontProxy {
    authority: CertificateAuthority,
    pub(crate) cluster_pem: String,
    issued: Mutex<Option<(Credentials, Validity)>>,
}

impl FrontProxy {
    pub(crate) fn new(cluster: &CertificateAuthority) -> luthier_pki::Result<Self> {
        Ok(Self {
            authority: cluster.for_front_proxy()?,
            cluster_pem: cluster.certificate_pem().to_owned(),
            issued: Mutex::default(),
        })
    }

    /// Returns the certificate, which is issued at first use and renewed when it is due.
    pub(super) fn credentials(&self, env: &Env) -> Result<Credentials, String> {
        let mut issued = lock(&self.issued);
        if let Some((credentials, _)) = issued
            .as_ref()
            .filter(|(_, validity)| !validity.is_due(env.wall()))
        {
            return Ok(credentials.clone());
        }
        let failed = |error: luthier_pki::Error| error_chain(&error);
        let new = self
            .authority
            .issue(env, &CertificateTemplate::client(COMMON_NAME))
            .map_err(failed)?;
        *issued = Some((new.clone(), new.validity().map_err(failed)?));
        Ok(new)
    }

    /// Starts to maintain the ConfigMap.
    pub(super) async fn publish(&self, cx: &Arc<Context>) {
        let bundles = [
            ("client-ca-file", self.cluster_pem.clone()),
            (
                "requestheader-client-ca-file",
                self.authority.certificate_pem().to_owned(),
            ),
        ];
        if cx.catalog.get(MAPS.0, MAPS.1, MAPS.2).is_some() {
            let watched = vec![("/configmaps", Scope::Object(key_of(NAMESPACE, NAME).into()))];
            maintain(
                cx,
                NAME,
                watched,
                Box::new(move |cx, _| Vec::from_iter(plan(cx, &bundles))),
            )
            .await;
        }
    }
}

/// Adds what the ConfigMap lacks. As in Kubernetes, the entries of other servers stay.
fn plan(cx: &Context, bundles: &[(&str, String)]) -> Option<Step> {
    let stored = cx.view().get("", MAPS.2, NAMESPACE, NAME).cloned();
    let mut map = stored
        .as_ref()
        .map_or_else(empty_map, |stored| stored.tree());
    let data = map.object_at(map.root(), "data");
    let edits = map.edits();
    for (key, pem) in bundles {
        let bundle = map.text(data, &[key]).into_owned();
        if !bundle.contains(pem.trim()) {
            map.set(data, key, &format!("{}\n{bundle}", pem.trim()));
        }
    }
    for (key, item) in LISTS {
        let mut list: Vec<String> =
            serde_json::from_str(&map.text(data, &[key])).unwrap_or_default();
        if !list.iter().any(|other| other == item) {
            list.push(item.to_owned());
            map.set(data, key, &serde_json::Value::from(list).to_string());
        }
    }
    match stored {
        Some(_) => (map.edits() != edits).then_some(Step::Update(MAPS, map)),
        None => Some(Step::Create(MAPS, map)),
    }
}

fn empty_map() -> Tree {
    let mut map = Tree::object();
    map.set(map.root(), "kind", "ConfigMap");
    map.set(map.root(), "apiVersion", "v1");
    let metadata = map.object_at(map.root(), "metadata");
    map.set(metadata, "name", NAME);
    map.set(metadata, "namespace", NAMESPACE);
    map
}
