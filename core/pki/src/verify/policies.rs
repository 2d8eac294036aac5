//! Certificate policies (RFC 5280, section 6.1), with the inputs that Go uses for TLS.
//!
//! Any policy is acceptable, so they matter only under a CA that requires one. It is then enough to
//! know whether the tree of valid policies is empty, and only its last level is kept.

use super::certificate::Certificate;
use std::collections::BTreeSet;
use x509_parser::prelude::ParsedExtension;

const ANY_POLICY: &str = "2.5.29.32.0";

/// The extensions of one certificate that concern policies.
#[derive(Debug, Default)]
pub(super) struct Policies {
    asserted: BTreeSet<String>,
    /// Pairs of the issuer's policy and the subject's.
    mappings: Vec<(String, String)>,
    /// The numbers of further certificates after which each restriction starts.
    require_explicit: Option<u32>,
    inhibit_mapping: Option<u32>,
    inhibit_any: Option<u32>,
}

impl Policies {
    /// Records an extension, if it concerns policies. Returns `None` if it is invalid.
    pub(super) fn apply(&mut self, extension: &ParsedExtension<'_>) -> Option<()> {
        match extension {
            ParsedExtension::CertificatePolicies(all) => {
                self.asserted = all.iter().map(|p| p.policy_id.to_id_string()).collect();
                return (self.asserted.len() == all.len()).then_some(());
            }
            ParsedExtension::PolicyMappings(all) => {
                for mapping in &all.mappings {
                    let from = mapping.issuer_domain_policy.to_id_string();
                    let to = mapping.subject_domain_policy.to_id_string();
                    self.mappings.push((from, to));
                }
            }
            ParsedExtension::PolicyConstraints(constraints) => {
                self.require_explicit = constraints.require_explicit_policy;
                self.inhibit_mapping = constraints.inhibit_policy_mapping;
            }
            ParsedExtension::InhibitAnyPolicy(inhibit) => {
                self.inhibit_any = Some(inhibit.skip_certs);
            }
            _ => {}
        }
        Some(())
    }

    /// Returns the policies that are valid at this certificate, of those that its issuer expects.
    fn valid<'a>(&'a self, expected: &BTreeSet<&'a str>, allows_any: bool) -> BTreeSet<&'a str> {
        let asserted = self.asserted.iter().map(String::as_str);
        let is_expected = |policy: &&str| {
            *policy != ANY_POLICY && (expected.contains(policy) || expected.contains(ANY_POLICY))
        };
        let mut valid = BTreeSet::from_iter(asserted.filter(is_expected));
        if allows_any && self.asserted.contains(ANY_POLICY) {
            valid.extend(expected);
        }
        valid
    }
}

/// Checks a chain from a leaf to a trusted certificate, whose own policies do not count.
pub(super) fn are_satisfied(chain: &[&Certificate]) -> bool {
    let [leaf, intermediates @ .., _] = chain else {
        return true;
    };
    let mut expected = BTreeSet::from([ANY_POLICY]);
    let [mut until_explicit, mut until_no_mapping, mut until_no_any] = [u32::MAX; 3];
    for certificate in intermediates.iter().rev() {
        let own = &certificate.policies;
        let is_self_issued = certificate.subject == certificate.issuer;
        let valid = own.valid(&expected, until_no_any > 0 || is_self_issued);

        expected = valid.clone();
        for (from, _) in &own.mappings {
            expected.remove(from.as_str());
        }
        for (from, to) in own.mappings.iter().filter(|_| until_no_mapping > 0) {
            if from == ANY_POLICY || to == ANY_POLICY {
                return false;
            }
            if valid.contains(from.as_str()) {
                expected.insert(to);
            }
        }

        for (counter, limit) in [
            (&mut until_explicit, own.require_explicit),
            (&mut until_no_mapping, own.inhibit_mapping),
            (&mut until_no_any, own.inhibit_any),
        ] {
            let left = counter.saturating_sub((!is_self_issued).into());
            *counter = left.min(limit.unwrap_or(u32::MAX));
        }
    }
    let is_required = until_explicit <= 1 || leaf.policies.require_explicit == Some(0);
    !is_required || !leaf.policies.valid(&expected, until_no_any > 0).is_empty()
}
