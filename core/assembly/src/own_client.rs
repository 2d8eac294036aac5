//! The clients of those parts of a server that earlier releases ran in `system:masters`.
//!
//! A user's admission policy, webhook or plugin may exempt only that group. It must not keep nodes
//! from joining after an upgrade, so a refused request is sent again as the former user.

use http::{Request, Response};
use kube::{Client, client::Body};
use luthier_apiserver::{ApiServer, Identity};
use std::sync::{Arc, Once};
use tower::service_fn;

/// Returns the client for the requests of a start, which has the role `luthier:setup`.
pub(crate) fn setup_client(api: &ApiServer) -> Client {
    client(
        api,
        Identity::new("system:luthier-setup"),
        Identity::admin(),
    )
}

/// Returns a client of `user` that repeats refused requests as `former`, with a warning.
pub(crate) fn client(api: &ApiServer, user: Identity, former: Identity) -> Client {
    let clients = Arc::new(Clients {
        user: user.name.clone(),
        own: api.client(user.component()),
        former: api.client(former),
        warning: Once::new(),
    });
    Client::new(
        service_fn(move |request| clients.clone().send(request)),
        "default",
    )
}

struct Clients {
    user: String,
    own: Client,
    former: Client,
    warning: Once,
}

impl Clients {
    async fn send(self: Arc<Self>, request: Request<Body>) -> kube::Result<Response<Body>> {
        let (head, body) = request.into_parts();
        let copy = body.try_clone();
        let response = self
            .own
            .send(Request::from_parts(head.clone(), body))
            .await?;
        let is_refused = matches!(response.status().as_u16(), 400 | 401 | 403 | 422);
        let Some(copy) = copy.filter(|_| is_refused) else {
            return Ok(response);
        };

        let path = head.uri.path().to_owned();
        let response = self.former.send(Request::from_parts(head, copy)).await?;
        if response.status().is_success() {
            self.warning.call_once(|| {
                warn!(
                    "a request of {} for {path} was refused, and repeated in system:masters: \
                     exempt that user from the admission rules that exempt this group",
                    self.user
                );
            });
        }
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use crate::ControlPlane;
    use k8s_openapi::api::{core::v1::ConfigMap, rbac::v1::ClusterRoleBinding};
    use kube::Api;
    use luthier_apiserver::{
        AdmissionRequest, Denial,
        extend::{Attributes, Decision},
    };
    use luthier_env::Env;

    fn admit_only<K>(user: &str, request: &AdmissionRequest<K>) -> Result<(), Denial> {
        if request.user.name == user {
            Ok(())
        } else {
            Err("another user".into())
        }
    }

    #[tokio::test]
    async fn start_writes_its_objects_if_an_embedder_admits_only_the_new_or_the_former_user() {
        for user in ["system:luthier-setup", "system:admin"] {
            let dir = tempfile::tempdir().unwrap();
            let builder = ControlPlane::builder(Env::real()).with_api(move |api| {
                api.add_authorizer(|_: &Attributes<'_>| Decision::Deny("nobody".into()))
                    .admit::<ConfigMap>(move |request| admit_only(user, request))
                    .admit::<ClusterRoleBinding>(move |request| admit_only(user, request))
            });
            let builder = builder.data_dir(dir.path()).listen("127.0.0.1:0");
            let cluster = builder.start().await.unwrap();

            let maps = Api::<ConfigMap>::namespaced(cluster.admin(), "kube-public");
            maps.get("luthier-settings").await.expect(user);
            maps.get("cluster-info").await.expect(user);
            let bindings = Api::<ClusterRoleBinding>::all(cluster.admin());
            bindings.get("luthier:server-discovery").await.expect(user);
            cluster.stop().await;
        }
    }
}
