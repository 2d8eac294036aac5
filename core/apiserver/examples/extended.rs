//! An API server with a rule for pods, an authorizer, and a stored kind with a subresource.

use k8s_openapi::api::core::v1::Pod;
use kube::{Api, CustomResource, api::Patch};
use luthier_apiserver::extend::{Attributes, Decision, FieldError, FieldMask, Resource};
use luthier_apiserver::{ApiServer, Identity};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::{error::Error, sync::Arc};

#[derive(CustomResource, Clone, Debug, Serialize, Deserialize, schemars::JsonSchema)]
#[kube(group = "example.com", version = "v1", kind = "Release")]
struct ReleaseSpec {
    image: String,
    approved: bool,
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let releases = Resource::of::<Release>()?
        .with_masked_subresource("approval", FieldMask::only(&["spec", "approved"]))
        .with_validation(|new: &Release, old| match old {
            Some(old) if old.spec.approved && old.spec.image != new.spec.image => {
                Err(FieldError::forbidden("spec.image", "is already approved"))
            }
            _ => Ok(()),
        });
    let env = luthier_env::Env::real();
    let store = Arc::new(luthier_store::MemoryStore::new(&env));
    let api = ApiServer::builder(env, store)
        .with_resource(releases)
        .with_optional_service_accounts(true)
        .admit::<Pod>(|request| match request.object.metadata.labels {
            Some(_) => Ok(()),
            None => Err("a pod needs labels".into()),
        })
        .add_authorizer(|asked: &Attributes<'_>| {
            let target = (&*asked.info.resource, &*asked.info.subresource);
            if asked.user.name == "reviewer" && target == ("releases", "approval") {
                Decision::Allow("reviewers approve releases".into())
            } else {
                Decision::ABSTAIN
            }
        })
        .build()
        .await?;

    let [admin, reviewer] = [Identity::admin(), Identity::new("reviewer")]
        .map(|user| Api::<Release>::all(api.client(user)));
    let image = "shop:1".into();
    let approved = false;
    let release = Release::new("shop", ReleaseSpec { image, approved });
    let (post, patch) = Default::default();
    admin.create(&post, &release).await?;

    // The reviewer can write the approval, and nothing else.
    let both = Patch::Merge(json!({"spec": {"approved": true, "image": "shop:2"}}));
    let error = reviewer
        .patch("shop", &patch, &both)
        .await
        .expect_err("denied");
    assert!(error.to_string().contains("is forbidden"));
    let approval = reviewer.patch_subresource("approval", "shop", &patch, &both);
    let spec = approval.await?.spec;
    assert_eq!((spec.approved, &*spec.image), (true, "shop:1"));
    let error = admin
        .patch("shop", &patch, &both)
        .await
        .expect_err("denied");
    assert!(error.to_string().contains("is already approved"));

    let spec = json!({"containers": [{"name": "shop", "image": "shop:1"}]});
    let pod = serde_json::from_value(json!({"metadata": {"name": "shop"}, "spec": spec}))?;
    let pods = Api::<Pod>::default_namespaced(api.client(Identity::admin()));
    let error = pods.create(&post, &pod).await.expect_err("denied");
    assert!(error.to_string().contains("a pod needs labels"));
    Ok(())
}
