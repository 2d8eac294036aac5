//! The signing of approved CertificateSigningRequests.
//!
//! Source: `pkg/controller/certificates/signer/signer.go`.

use super::{
    cleaner::Validity,
    has_condition, is_issued, parse_csr,
    rules::{CLIENT, NODE_CLIENT, NODE_SERVING, check},
};
use crate::{
    error::{Error, Result},
    server_clocks::{RECHECK_INTERVAL, ServerClocks},
    time::{api_time, now},
    writer::Writer,
};
use k8s_openapi::{
    ByteString,
    api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestCondition},
};
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{KubeSources, ObjectKey, Objects};
use luthier_macros::async_impl;
use luthier_pki::{CertificateAuthority, Generation};
use std::{sync::Arc, time::Duration};

/// The minimum lifetime that a request can ask for.
const MIN_LIFETIME: Duration = Duration::from_secs(600);

/// The controller that issues certificates for approved CSRs.
#[derive(Debug)]
pub(crate) struct CsrSigner {
    pub(crate) requests: Objects<CertificateSigningRequest>,
    pub(crate) authority: Arc<CertificateAuthority>,
    /// The maximum lifetime of a certificate.
    pub(crate) max_lifetime: Duration,
    pub(crate) clocks: ServerClocks,
    pub(crate) writer: Writer,
}

#[async_impl]
impl ControlLoop for CsrSigner {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "certificatesigningrequest-signing-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.requests);
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        let signers = [CLIENT, NODE_CLIENT, NODE_SERVING];
        let is_signable = |r: &CertificateSigningRequest| {
            has_condition(r, "Approved")
                && !has_condition(r, "Denied")
                && !has_condition(r, "Failed")
                && !is_issued(r)
                && signers.contains(&r.spec.signer_name.as_str())
        };
        let Some(request) = self.requests.get(key).filter(|r| is_signable(r)) else {
            return Ok(Next::Done);
        };
        match Validity::of(&request, &cx.env, &self.clocks) {
            Validity::Valid => {}
            Validity::InDoubt => return Ok(Next::After(RECHECK_INTERVAL)),
            Validity::Lapsed => return Ok(Next::Done),
        }

        let signed = self.sign(cx, &request);
        let at = api_time(now(&cx.env));
        self.writer
            .update_status(&*request, |r| {
                let status = r.status.get_or_insert_default();
                match &signed {
                    Ok(pem) => status.certificate = Some(ByteString(pem.clone().into_bytes())),
                    Err(cause) => status.conditions.get_or_insert_default().push(
                        CertificateSigningRequestCondition {
                            type_: "Failed".into(),
                            status: "True".into(),
                            reason: Some("SignerValidationFailure".into()),
                            message: Some(cause.clone()),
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

impl CsrSigner {
    fn sign(
        &self,
        cx: &Ctx,
        request: &CertificateSigningRequest,
    ) -> std::result::Result<String, String> {
        let spec = &request.spec;
        let usages = spec.usages.as_deref().unwrap_or(&[]);
        let csr = parse_csr(request)
            .ok_or("the certificate request is malformed or has an invalid signature")?;
        check(&spec.signer_name, &csr, usages)?;

        // The API server sets this for a node whose name was revoked before.
        let generation = spec
            .extra
            .as_ref()
            .and_then(|extra| Generation::parse(extra.get(Generation::ATTRIBUTE)?.first()?));
        let csr = csr.with_generation(generation);

        let requested_seconds = spec.expiration_seconds.and_then(|s| u64::try_from(s).ok());
        let lifetime = requested_seconds.map_or(self.max_lifetime, |s| {
            Duration::from_secs(s)
                .max(MIN_LIFETIME)
                .min(self.max_lifetime)
        });
        let usages: Vec<&str> = usages.iter().map(String::as_str).collect();
        let sign =
            |authority: &CertificateAuthority| authority.sign(&cx.env, &csr, &usages, lifetime);
        let signed = match spec.signer_name.as_str() {
            NODE_SERVING => self.authority.for_nodes().and_then(|nodes| sign(&nodes)),
            _ => sign(&self.authority),
        };
        signed.map_err(|e| luthier_env::error_chain(&e))
    }
}
