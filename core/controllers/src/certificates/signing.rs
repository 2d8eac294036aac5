use super::{
    is, is_issued, read,
    rules::{CLIENT, NODE_CLIENT, NODE_SERVING, check},
};
use crate::{
    error::{Error, Result},
    time::{now, stamp},
    writer::Writer,
};
use async_trait::async_trait;
use k8s_openapi::{
    ByteString,
    api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestCondition},
};
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{KubeSources, ObjectKey, Objects};
use luthier_pki::Authority;
use std::{sync::Arc, time::Duration};

/// The shortest life of a certificate.
const SHORTEST: Duration = Duration::from_secs(600);

/// Signs what was approved.
#[derive(Debug)]
pub(crate) struct Signing {
    pub(crate) requests: Objects<CertificateSigningRequest>,
    pub(crate) authority: Arc<Authority>,
    /// The longest life of a certificate.
    pub(crate) longest: Duration,
    pub(crate) writer: Writer,
}

#[async_trait]
impl ControlLoop for Signing {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "certificatesigningrequest-signing-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.requests);
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        let ours = [CLIENT, NODE_CLIENT, NODE_SERVING];
        let ready = |r: &CertificateSigningRequest| {
            is(r, "Approved")
                && !is(r, "Denied")
                && !is(r, "Failed")
                && !is_issued(r)
                && ours.contains(&r.spec.signer_name.as_str())
        };
        let Some(request) = self.requests.get(key).filter(|r| ready(r)) else {
            return Ok(Next::Done);
        };
        let signed = self.sign(cx, &request);
        let at = stamp(now(&cx.env));
        self.writer
            .amend_status(&*request, |r| {
                let status = r.status.get_or_insert_default();
                match &signed {
                    Ok(pem) => status.certificate = Some(ByteString(pem.clone().into_bytes())),
                    Err(why) => status.conditions.get_or_insert_default().push(
                        CertificateSigningRequestCondition {
                            type_: "Failed".into(),
                            status: "True".into(),
                            reason: Some("SignerValidationFailure".into()),
                            message: Some(why.clone()),
                            last_update_time: Some(at.clone()),
                            last_transition_time: Some(at.clone()),
                        },
                    ),
                }
            })
            .await?;
        Ok(Next::Done)
    }
}

impl Signing {
    fn sign(
        &self,
        cx: &Ctx,
        request: &CertificateSigningRequest,
    ) -> std::result::Result<String, String> {
        let spec = &request.spec;
        let usages = spec.usages.as_deref().unwrap_or(&[]);
        let asks = read(request).ok_or("it cannot be read, or its signature is wrong")?;
        check(&spec.signer_name, &asks, usages)?;
        let wanted = spec.expiration_seconds.and_then(|s| u64::try_from(s).ok());
        let life = wanted.map_or(self.longest, |s| {
            Duration::from_secs(s).max(SHORTEST).min(self.longest)
        });
        let usages: Vec<&str> = usages.iter().map(String::as_str).collect();
        let sign = |authority: &Authority| authority.sign(&cx.env, &asks, &usages, life);
        let signed = match spec.signer_name.as_str() {
            NODE_SERVING => self.authority.for_nodes().and_then(|nodes| sign(&nodes)),
            _ => sign(&self.authority),
        };
        signed.map_err(|e| e.to_string())
    }
}
