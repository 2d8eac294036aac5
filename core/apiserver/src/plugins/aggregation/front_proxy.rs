//! The client certificate by which aggregated API servers recognize this server, and the ConfigMap
//! from which they learn to trust it.
//!
//! The certificate's CA signs nothing else. It is derived from the key of the cluster's CA, so all
//! servers have it and there is no file to back up.
//!
//! Source: `pkg/controlplane/controller/clusterauthenticationtrust`.

use crate::{
    builtin::maintained::{Path, Step, maintain},
    extend::Context,
    plugins::authentication::proxy::AuthenticatingProxy,
    storage::{Scope, key_of},
};
use luthier_env::{Env, error_chain, lock};
use luthier_object::tree::Tree;
use luthier_pki::{
    CertificateAuthority, CertificateTemplate, Credentials, Validity, only_certificates,
};
use std::sync::{Arc, Mutex};

const COMMON_NAME: &str = "front-proxy-client";
const MAPS: Path = ("", "v1", "configmaps");
const NAMESPACE: &str = "kube-system";
const NAME: &str = "extension-apiserver-authentication";

/// This server's client certificate, and the certificates and headers that others are to trust.
#[derive(Debug)]
pub(crate) struct FrontProxy {
    client: Client,
    pub(crate) cluster_pem: String,
    /// The CA of the proxies, as PEM, with their names and headers.
    trusted: Option<(String, AuthenticatingProxy)>,
    issued: Mutex<Option<(Credentials, Validity)>>,
}

/// The source of the client certificate.
#[derive(Debug)]
enum Client {
    IssuedBy(Box<CertificateAuthority>),
    External(Option<Credentials>),
}

impl FrontProxy {
    pub(crate) fn new(cluster: &CertificateAuthority) -> luthier_pki::Result<Self> {
        let authority = cluster.for_front_proxy()?;
        let proxy = AuthenticatingProxy::new("")
            .with_allowed_names([COMMON_NAME])
            .with_extra_prefixes(["X-Remote-Extra-"])
            .with_group_headers(["X-Remote-Group"])
            .with_uid_headers(["X-Remote-Uid"]);
        Ok(Self {
            trusted: Some((authority.certificate_pem().to_owned(), proxy)),
            client: Client::IssuedBy(Box::new(authority)),
            cluster_pem: cluster.certificate_pem().to_owned(),
            issued: Mutex::default(),
        })
    }

    /// Creates the front proxy of a server that has the key of no CA.
    pub(crate) fn external(cluster_pem: String, client: Option<Credentials>) -> Self {
        Self {
            client: Client::External(client),
            cluster_pem,
            trusted: None,
            issued: Mutex::default(),
        }
    }

    pub(crate) fn is_external(&self) -> bool {
        matches!(self.client, Client::External(_))
    }

    /// Publishes the settings of an authenticating proxy, unless this server has its own CA for
    /// proxies.
    pub(crate) fn trust(&mut self, authority_pem: &str, proxy: AuthenticatingProxy) {
        self.trusted
            .get_or_insert((authority_pem.to_owned(), proxy));
    }

    /// Returns the certificate. An own one is issued at first use and renewed when it is due.
    pub(super) fn credentials(&self, env: &Env) -> Result<Option<Credentials>, String> {
        let authority = match &self.client {
            Client::IssuedBy(authority) => authority,
            Client::External(credentials) => return Ok(credentials.clone()),
        };

        let mut issued = lock(&self.issued);
        if let Some((credentials, _)) = issued
            .as_ref()
            .filter(|(_, validity)| !validity.is_due(env.wall()))
        {
            return Ok(Some(credentials.clone()));
        }
        let failed = |error: luthier_pki::Error| error_chain(&error);
        let new = authority
            .issue(env, &CertificateTemplate::client(COMMON_NAME))
            .map_err(failed)?;
        *issued = Some((new.clone(), new.validity().map_err(failed)?));
        Ok(Some(new))
    }

    /// Starts to maintain the ConfigMap.
    pub(super) async fn publish(&self, cx: &Arc<Context>) {
        let mut bundles = vec![("client-ca-file", only_certificates(&self.cluster_pem))];
        let mut lists = Vec::new();
        if let Some((pem, proxy)) = self.trusted.clone() {
            bundles.push(("requestheader-client-ca-file", only_certificates(&pem)));
            lists.extend(proxy.into_flags());
        }

        // Without Services no server can be aggregated, and the CAs of each start would pile up.
        let is_served = |plural| cx.catalog.get("", "v1", plural).is_some();
        if is_served(MAPS.2) && is_served("services") {
            let watched = vec![("/configmaps", Scope::Object(key_of(NAMESPACE, NAME).into()))];
            maintain(
                cx,
                NAME,
                watched,
                Box::new(move |cx, _| Vec::from_iter(plan(cx, &bundles, &lists))),
            )
            .await;
        }
    }
}

/// Adds what the ConfigMap lacks. As in Kubernetes, the entries of other servers stay.
fn plan(cx: &Context, bundles: &[(&str, String)], lists: &[(&str, Vec<String>)]) -> Option<Step> {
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
    for (key, items) in lists {
        let found: Option<Vec<String>> = serde_json::from_str(&map.text(data, &[key])).ok();
        let mut list = found.clone().unwrap_or_default();
        for item in items {
            if !list.contains(item) {
                list.push(item.clone());
            }
        }
        if found.as_ref() != Some(&list) {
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
