//! The plugin DenyServiceExternalIPs. A Service may keep and lose external IPs, but gains none.
//!
//! Source: `plugin/pkg/admission/network/denyserviceexternalips/admission.go`.

use super::{Plugin, forbidden, is_core, items};
use crate::{extend::Context, request::Write};
use luthier_object::{status::Result, tree::Tree};
use std::collections::BTreeSet;

pub(super) const DENY: Plugin =
    Plugin::new("DenyServiceExternalIPs", |write| is_core(write, "services")).with_check(check);

fn check(_: &Context, write: &Write<'_>, new: &Tree) -> Result<()> {
    if external_ips(new).is_subset(&write.old.map(external_ips).unwrap_or_default()) {
        return Ok(());
    }
    let why = "Use of external IPs is denied by admission control";
    Err(forbidden(write, Some(new), why))
}

fn external_ips(service: &Tree) -> BTreeSet<String> {
    let all = items(service, service.root(), &["spec", "externalIPs"]);
    all.map(|at| service.text(at, &[]).into_owned()).collect()
}
