//! Invitations, with which another machine joins a cluster as a server.

use super::{JoinTokens, Members, NAMESPACE, authority_pem};
use crate::{
    DataDir, Error, ErrorKind,
    server::{datastore::Choice, peers, socket, store::failed},
    terms::{DATASTORE, DATASTORE_RAFT},
};
use k8s_openapi::{
    ByteString, NamespaceResourceScope,
    api::{
        core::v1::Secret,
        rbac::v1::{Role, RoleBinding},
    },
};
use kube::{Api, Client, Config, Resource, api::PostParams};
use luthier_env::{Env, Message, error_chain, message};
use luthier_macros::compiled_once;
use luthier_pki::{ControlPlaneKeys, JoinToken};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use std::{fmt::Debug, net::SocketAddr, path::Path, time::Duration};

const OP: &str = "invite";

/// The arguments of [`join`](crate::Builder::join) and [`with_token`](crate::Builder::with_token)
/// for a new server.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Invitation {
    /// The URL of the inviting server, for other machines.
    pub server: String,
    /// A token that gives its holder the cluster's keys, and so full control of the cluster.
    pub token: JoinToken,
}

/// Invites a server to the cluster of the server that is running in the data directory `dir`. The
/// invitation expires after `ttl`, or never if that is `None`.
///
/// The running server opens its peer port, and keeps it open from then on. In that server's
/// process, use [`ControlPlane::invite_server`](crate::ControlPlane::invite_server).
///
/// # Errors
/// Fails if no server is running in `dir`, it has no Raft store, or its peer port is in use.
#[compiled_once]
pub async fn invite_server(
    env: &Env,
    dir: impl AsRef<Path>,
    ttl: Option<Duration>,
) -> Result<Invitation, Error> {
    let dir = dir.as_ref();
    require_raft(dir)?;
    if !DataDir::is_locked(dir) {
        let text = format!("no server is running in {}: start it first", dir.display());
        return Err(Error::message(ErrorKind::DataDir, text).with_op(OP));
    }

    let path = dir.join("kubeconfig");
    let invalid = |cause: &dyn std::error::Error| {
        let text = format!("{}: {}", path.display(), error_chain(cause));
        Error::message(ErrorKind::DataDir, text).with_op(OP)
    };
    let file = crate::read_kubeconfig(&path).map_err(|e| invalid(&e))?;
    let authority = authority_pem(&file).map_err(|e| invalid(&e))?;
    let config = Config::try_from(file).map_err(|e| invalid(&e))?;
    let url = config.cluster_url.to_string();
    let client = crate::connect(env, config).map_err(|e| invalid(&e))?;
    let token = server_token(env, client, dir, &authority, ttl).await?;

    let url = url.trim_end_matches('/');
    let server = match url.strip_prefix("https://127.0.0.1:").map(str::parse) {
        Some(Ok(port)) => {
            let own = peers::address(dir).unwrap_or_else(crate::machine::address);
            format!("https://{}", SocketAddr::new(own, port))
        }
        _ => url.to_owned(),
    };
    Ok(Invitation { server, token })
}

/// Creates a server token. The shared keys are stored in a Secret that only this token can read,
/// encrypted with a key that only the token contains.
pub(super) async fn server_token(
    env: &Env,
    client: Client,
    dir: &Path,
    authority_pem: &str,
    ttl: Option<Duration>,
) -> Result<JoinToken, Error> {
    require_raft(dir)?;
    // If the server does not respond, the member list shows whether its peer port is open.
    let opened = socket::request_peers(dir).await;
    opened.transpose().map_err(|e| e.with_op(OP))?;
    let members = Members::new(env.clone(), client.clone())
        .require(OP)
        .await?;
    let stores: Vec<_> = members.into_iter().map(|(m, _)| m.address).collect();
    let mut key = [0; 32];
    env.secret("master key", &mut key);
    let sealed = ControlPlaneKeys::load(&dir.join("pki")).and_then(|keys| keys.seal(env, &key));
    let sealed = sealed.map_err(failed(ErrorKind::Certificate, OP))?;

    let tokens = JoinTokens::new(env.clone(), client.clone());
    let (token, secret) = tokens.issue(authority_pem, ttl, "a server").await?;
    let name = peers::keys_secret_name(token.id());
    // The token owns these objects, so they are garbage-collected with it.
    let metadata =
        json!({ "name": name, "ownerReferences": Vec::from_iter(secret.owner_ref(&())) });
    let group = "rbac.authorization.k8s.io";
    let keys = json!({
        "metadata": metadata,
        "data": {
            "keys": ByteString(sealed),
            "stores": ByteString(stores.join(" ").into_bytes()),
        },
    });
    let role = json!({
        "metadata": metadata,
        "rules": [{ "apiGroups": [""], "resources": ["secrets"], "resourceNames": [name], "verbs": ["get"] }],
    });
    let user = format!("system:bootstrap:{}", token.id());
    let binding = json!({
        "metadata": metadata,
        "subjects": [{ "kind": "User", "apiGroup": group, "name": user }],
        "roleRef": { "kind": "Role", "apiGroup": group, "name": name },
    });
    create::<Secret>(&client, keys).await?;
    create::<Role>(&client, role).await?;
    create::<RoleBinding>(&client, binding).await?;
    Ok(token.for_master(key))
}

/// Rejects a server whose datastore has no members, and names the way to add a server to it.
fn require_raft(dir: &Path) -> Result<(), Error> {
    let choice = match Choice::recorded(dir).map_err(|e| e.with_op(OP))? {
        None | Some(Choice::Raft) => return Ok(()),
        Some(choice) => choice,
    };

    let keys = dir.join("pki");
    let refusal = |why: Message| Error::message(ErrorKind::Member, why).with_op(OP);
    let (store, option) = match &choice {
        Choice::Etcd(etcd) => (etcd.to_string(), Message::from(DATASTORE)),
        Choice::Postgres(database) => (database.to_string(), Message::from(DATASTORE)),
        Choice::Custom => ("an application's own store".to_owned(), "store".into()),
        Choice::Memory | Choice::Raft => {
            let why = message!(
                "this server keeps its state in memory, which no other server can share: start a \
                 cluster with {DATASTORE_RAFT}"
            );
            return Err(refusal(why));
        }
    };
    let why = message!(
        "this cluster keeps its state in {store}, so a server needs no invitation: copy {} into \
         the new server's data directory, and start it with the same {option}",
        keys.display()
    );
    Err(refusal(why))
}

async fn create<K>(client: &Client, object: Value) -> Result<(), Error>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    K: Clone + Debug + Serialize + DeserializeOwned,
{
    let object: K = serde_json::from_value(object).map_err(failed(ErrorKind::Request, OP))?;
    let all = Api::<K>::namespaced(client.clone(), NAMESPACE);
    let created = all.create(&PostParams::default(), &object).await;
    created.map(drop).map_err(failed(ErrorKind::Request, OP))
}
