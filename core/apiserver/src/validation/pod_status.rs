//! Validates updates of `pods/status`.

use super::{
    address::address,
    field::{Errors, Field},
    name,
    pod::annotation_updates,
};
use std::collections::BTreeSet;

pub(super) fn update(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    annotation_updates(new, old, errors);
    let (now, before) = (new.get("status"), old.get("status"));
    for condition in now.get("conditions").items() {
        let kind = condition.get("type");
        errors.faults(&kind, name::qualified(&kind.text()));
    }
    let nominated = now.get("nominatedNodeName");
    if !nominated.is_empty() && !nominated.same(&before.get("nominatedNodeName")) {
        errors.faults(&nominated, name::subdomain(&nominated.text()));
        if !old.get("spec").get("nodeName").is_empty() {
            errors.forbidden(
                &nominated,
                "may not be set on pods that are already bound to a node",
            );
        }
    }
    errors.unchanged(&now.get("qosClass"), &before.get("qosClass"));
    errors.not_negative(&now.get("observedGeneration"));
    let spec = old.get("spec");
    claims(&now, &before, &spec, errors);
    addresses(&now, &before, errors);
    for was in before.get("ephemeralContainerStatuses").items() {
        let (state, statuses) = (was.get("state"), now.get("ephemeralContainerStatuses"));
        let mut same = statuses
            .items()
            .filter(|is| is.get("name").same(&was.get("name")));
        if state.get("terminated").exists()
            && same.any(|is| !is.get("state").get("terminated").exists())
        {
            errors.forbidden(&state, "may not be transitioned to non-terminated state");
        }
    }
    if spec.get("restartPolicy").text() == "Always" {
        return;
    }
    for list in ["containerStatuses", "initContainerStatuses"] {
        let statuses = now.get(list);
        for was in before.get(list).items() {
            let state = was.get("state");
            let ended = state.get("terminated");
            if !ended.exists() || restarts(&spec, &was, &ended) {
                continue;
            }
            let lives = statuses.items().any(|is| {
                let state = is.get("state");
                is.get("name").same(&was.get("name")) && !state.get("terminated").exists()
            });
            if lives {
                errors.forbidden(&state, "may not be transitioned to non-terminated state");
            }
        }
    }
}

/// Returns whether a container that ended may run again.
fn restarts(spec: &Field<'_>, status: &Field<'_>, ended: &Field<'_>) -> bool {
    let failed = ended.get("exitCode").number().unwrap_or(0) != 0;
    let policy = spec.get("restartPolicy");
    for list in ["containers", "initContainers"] {
        for container in spec.get(list).items() {
            let own = container.get("restartPolicy");
            if !container.get("name").same(&status.get("name")) || !own.exists() {
                continue;
            }
            let by_rule = !container.get("restartPolicyRules").is_empty();
            return by_rule || own.text() == "Always" || own.text() == "OnFailure" && failed;
        }
    }
    policy.text() == "OnFailure" && failed
}

/// Validates the claims in a pod's status, which its node is then allowed to read.
fn claims(now: &Field<'_>, before: &Field<'_>, spec: &Field<'_>, errors: &mut Errors) {
    let (statuses, declared) = (now.get("resourceClaimStatuses"), spec.get("resourceClaims"));
    // A value that an earlier release stored must not block other updates.
    if statuses.same(&before.get("resourceClaimStatuses")) {
        return;
    }
    let mut seen = BTreeSet::new();
    for status in statuses.items() {
        let (entry, claim) = (status.get("name"), status.get("resourceClaimName"));
        if !declared.items().any(|c| c.get("name").same(&entry)) {
            errors.invalid(
                &entry,
                "must match the name of an entry in `spec.resourceClaims`",
            );
        }
        if !seen.insert(entry.text().into_owned()) {
            errors.duplicate(&entry);
        }
        if claim.exists() {
            errors.faults(&claim, name::subdomain(&claim.text()));
        }
    }
}

fn addresses(now: &Field<'_>, before: &Field<'_>, errors: &mut Errors) {
    let changed = |field: &str| !now.get(field).same(&before.get(field));
    let primary = now.get("podIP");
    let listed = now
        .get("podIPs")
        .items()
        .any(|item| item.get("ip").same(&primary));
    if changed("podIP") && !primary.is_empty() && !listed {
        address(&primary.called("status.podIPs[0]"), errors);
    }
    for field in ["podIPs", "hostIPs"]
        .into_iter()
        .filter(|field| changed(field))
    {
        let list = now.get(field);
        let mut families = BTreeSet::new();
        for item in list.items() {
            let path = item.path();
            families.extend(address(&item.get("ip").called(&path), errors).map(|ip| ip.is_ipv4()));
        }
        if list.len() > 1 && families.len() < list.len() {
            errors.invalid(&list, "may specify no more than one IP for each IP family");
        }
    }
    if let Some(first) = now.get("hostIPs").items().next()
        && (changed("hostIP") || changed("hostIPs"))
        && !first.get("ip").same(&now.get("hostIP"))
    {
        errors.invalid(&first.get("ip"), "must be equal to `hostIP`");
    }
}
