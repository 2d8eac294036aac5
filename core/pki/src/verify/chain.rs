//! The search for a chain from a leaf to a trusted certificate, and the rules for its links.

use super::{
    certificate::{Certificate, Role},
    policies,
};
use crate::CertificateError;
use luthier_env::WallTime;
use rustls_pki_types::CertificateDer;
use std::{ptr, sync::Arc};

/// The number of certificates that a peer may send.
const MAX_CERTIFICATES: usize = 32;
/// The limit of Go.
const MAX_SIGNATURES: usize = 100;
/// The number of partial chains that one search visits.
const MAX_STEPS: usize = 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Server,
    Client,
}

pub(super) fn verify(
    leaf: &Certificate,
    intermediates: &[CertificateDer<'_>],
    roots: &[Arc<Certificate>],
    purpose: Purpose,
    now: WallTime,
) -> Result<(), CertificateError> {
    if intermediates.len() >= MAX_CERTIFICATES {
        let why = format!("the chain has more than {MAX_CERTIFICATES} certificates");
        return Err(CertificateError::other(why));
    }
    let intermediates = intermediates.iter().map(|der| Certificate::parse(der));
    let intermediates = intermediates.collect::<Result<Vec<_>, _>>()?;
    if let Err(fault) = &leaf.key {
        return Err(CertificateError::other(fault.to_string()));
    }

    let mut search = Search {
        intermediates: &intermediates,
        roots,
        purpose,
        now,
        signatures_left: MAX_SIGNATURES,
        steps_left: MAX_STEPS,
        fault: CertificateError::unknown_authority(),
    };
    if roots.iter().any(|root| root.der == leaf.der) {
        return search.check(&[leaf]);
    }
    if search.extend(&mut vec![leaf]) {
        return Ok(());
    }
    Err(search.fault)
}

/// A depth-first search along the names of issuers.
struct Search<'a> {
    intermediates: &'a [Certificate],
    roots: &'a [Arc<Certificate>],
    purpose: Purpose,
    now: WallTime,
    signatures_left: usize,
    steps_left: usize,
    /// The first fault that says more than "unknown authority".
    fault: CertificateError,
}

impl<'a> Search<'a> {
    /// Returns whether `chain`, which starts with the leaf, has a valid continuation.
    fn extend(&mut self, chain: &mut Vec<&'a Certificate>) -> bool {
        let Some(&last) = chain.last().filter(|_| self.steps_left > 0) else {
            return false;
        };
        self.steps_left -= 1;

        for root in self.roots.iter().filter(|root| root.subject == last.issuer) {
            chain.push(root);
            let checked = self.check(chain);
            chain.pop();
            match checked {
                Ok(()) => return true,
                Err(fault) if self.fault.is_unknown_authority() => self.fault = fault,
                Err(_) => {}
            }
        }
        for next in self.intermediates {
            if next.subject != last.issuer || chain.iter().any(|used| ptr::eq(*used, next)) {
                continue;
            }
            chain.push(next);
            if self.extend(chain) {
                return true;
            }
            chain.pop();
        }
        false
    }

    /// Checks a chain that ends with a trusted certificate.
    fn check(&mut self, chain: &[&Certificate]) -> Result<(), CertificateError> {
        // From the trusted end, so that a stranger's chain costs one signature, and only what a
        // trusted CA has signed is examined further.
        for link in chain.windows(2).rev() {
            let left = self.signatures_left.checked_sub(1);
            self.signatures_left = left.ok_or_else(CertificateError::unknown_authority)?;
            link[0].check_signature_by(link[1])?;
        }

        self.check_own_terms(chain[0])?;
        for (index, issuer) in chain.iter().enumerate().skip(1) {
            let is_trusted = index == chain.len() - 1;
            self.check_own_terms(issuer)
                .and_then(|()| check_issuer(issuer, is_trusted, &chain[..index]))
                .map_err(|fault| fault.of_issuer(&issuer.common_name))?;
        }
        if !policies::are_satisfied(chain) {
            let why = "the chain lacks the certificate policy that one of its CAs requires";
            return Err(CertificateError::other(why));
        }
        Ok(())
    }

    /// Checks the rules that apply to every certificate of a chain.
    fn check_own_terms(&self, certificate: &Certificate) -> Result<(), CertificateError> {
        if let Some(id) = &certificate.unhandled_extension {
            let why = format!("unhandled critical extension {id}");
            return Err(CertificateError::other(why));
        }
        certificate.validity.check(self.now)?;

        let (is_allowed, usage) = match self.purpose {
            Purpose::Server => (certificate.may_serve, "serverAuth"),
            Purpose::Client => (certificate.may_be_client, "clientAuth"),
        };
        if !is_allowed {
            let why = format!("certificate specifies an incompatible key usage: it lacks {usage}");
            return Err(CertificateError::other(why));
        }
        Ok(())
    }
}

/// Checks that `issuer` may have issued the certificates `below` it.
fn check_issuer(
    issuer: &Certificate,
    is_trusted: bool,
    below: &[&Certificate],
) -> Result<(), CertificateError> {
    let refuse = |why: &str| Err(CertificateError::other(why));
    match issuer.role {
        Role::Authority {
            max_intermediates: Some(max),
        } if below.len() - 1 > max as usize => {
            return refuse("too many intermediates for its path length constraint");
        }
        Role::Authority { .. } => {}
        // Anywhere else, every holder of a version 1 certificate could act as a CA.
        Role::Unstated if is_trusted => {}
        Role::Unstated | Role::Leaf => {
            return refuse("it is not a CA: its basic constraints must have CA:TRUE");
        }
    }
    if !issuer.may_sign_certificates {
        return refuse("its key usage lacks keyCertSign");
    }
    match &issuer.constraints {
        Some(constraints) => below.iter().try_for_each(|c| constraints.check(&c.names)),
        None => Ok(()),
    }
}
