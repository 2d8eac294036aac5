//! The former modules `admission` and `authorization`.

use crate::{
    extend::Decision,
    plugins::authorization::{Authorizer, grant::exemption, review::AccessSpec},
    request::Request,
};
use luthier_object::{status::Result, tree::Tree};

#[deprecated(since = "0.1.1", note = "use `extend::Admission`")]
#[doc(hidden)]
pub mod admission {
    pub use crate::compat::hooks::{admit, mutate};
    pub use crate::plugins::admission::{
        AdmissionHook, AdmissionRequest, DefaultTolerations, Denial,
    };
}

#[deprecated(since = "0.1.1", note = "use `extend::Authorizer`")]
#[doc(hidden)]
pub mod authorization {
    pub use crate::plugins::authorization::{Authorizer, Decision, Rule};
}

#[deprecated(
    since = "0.1.0",
    note = "this asks only the Node and RBAC authorizers; use `extend::Context::authorize`"
)]
#[doc(hidden)]
impl Authorizer {
    pub fn check_grant(&self, request: &Request, new: &Tree, old: Option<&Tree>) -> Result<()> {
        match exemption(request, new, old) {
            Some(info) if !self.decide(&request.identity, &info).allowed => {
                self.check_held(request, new, old)
            }
            _ => Ok(()),
        }
    }

    pub fn review(&self, request: &Request, kind: &str, review: &Tree) -> Result<Tree> {
        if kind == "SelfSubjectRulesReview" {
            return self.rules_review(request, review, false);
        }
        let spec = AccessSpec::read(request, kind, review)?;
        let decided = self.decide(&spec.user, &spec.info);
        let decision = if decided.allowed {
            Decision::Allow
        } else {
            Decision::NoOpinion
        };
        Ok(spec.respond(review.clone(), &decision(decided.reason)))
    }
}

impl crate::Builder {
    #[deprecated(since = "0.1.1", note = "renamed to `with_token_authenticator`")]
    #[doc(hidden)]
    pub fn with_authenticator(self, tokens: crate::plugins::authentication::Authenticator) -> Self {
        self.with_token_authenticator(tokens)
    }
}
