//! Restrictions that can be stored but that Luthier does not enforce. Every write of one returns a
//! warning. A feature that gets built removes its rows from [`UNENFORCED`].

use crate::{custom, kinds::Kind, tree::Tree};

/// A restriction that is stored and not enforced.
struct Unenforced {
    /// `PLURAL.GROUP`
    resource: &'static str,
    /// Whether an object has the restriction.
    applies: fn(&Tree) -> bool,
    subject: &'static str,
    /// The effect of not enforcing it, for the warning.
    effect: &'static str,
}

const UNENFORCED: [Unenforced; 11] = [
    Unenforced {
        resource: "validatingwebhookconfigurations.admissionregistration.k8s.io",
        applies: always,
        subject: "ValidatingWebhookConfiguration",
        effect: "its webhooks are never called, and requests are admitted whatever the \
                 failurePolicy",
    },
    Unenforced {
        resource: "mutatingwebhookconfigurations.admissionregistration.k8s.io",
        applies: always,
        subject: "MutatingWebhookConfiguration",
        effect: "its webhooks are never called, and requests are admitted unchanged whatever the \
                 failurePolicy",
    },
    Unenforced {
        resource: "validatingadmissionpolicies.admissionregistration.k8s.io",
        applies: always,
        subject: "ValidatingAdmissionPolicy",
        effect: "its CEL expressions are not evaluated, and no request is denied",
    },
    Unenforced {
        resource: "validatingadmissionpolicybindings.admissionregistration.k8s.io",
        applies: always,
        subject: "ValidatingAdmissionPolicyBinding",
        effect: "the policy's CEL expressions are not evaluated, and no request is denied",
    },
    Unenforced {
        resource: "mutatingadmissionpolicies.admissionregistration.k8s.io",
        applies: always,
        subject: "MutatingAdmissionPolicy",
        effect: "its CEL expressions are not evaluated, and no object is changed",
    },
    Unenforced {
        resource: "mutatingadmissionpolicybindings.admissionregistration.k8s.io",
        applies: always,
        subject: "MutatingAdmissionPolicyBinding",
        effect: "the policy's CEL expressions are not evaluated, and no object is changed",
    },
    Unenforced {
        resource: "customresourcedefinitions.apiextensions.k8s.io",
        applies: has_validation_rules,
        subject: "x-kubernetes-validations",
        effect: "CEL rules are not evaluated, and objects that break them are accepted",
    },
    Unenforced {
        resource: "customresourcedefinitions.apiextensions.k8s.io",
        applies: custom::has_conversion_webhook,
        subject: "spec.conversion.webhook",
        effect: "the conversion webhook is never called, and requests that need a conversion fail",
    },
    Unenforced {
        resource: "flowschemas.flowcontrol.apiserver.k8s.io",
        applies: always,
        subject: "FlowSchema",
        effect: "requests are not classified into priority levels",
    },
    Unenforced {
        resource: "prioritylevelconfigurations.flowcontrol.apiserver.k8s.io",
        applies: always,
        subject: "PriorityLevelConfiguration",
        effect: "requests are not queued or limited by priority level",
    },
    Unenforced {
        resource: "apiservices.apiregistration.k8s.io",
        applies: |object| object.path(&["spec", "service"]).is_some(),
        subject: "APIService",
        effect: "requests are not forwarded to its service",
    },
];

/// Returns a warning for each restriction in `object` that is not enforced.
pub(crate) fn warnings<'a>(kind: &'a Kind, object: &'a Tree) -> impl Iterator<Item = String> + 'a {
    let resource = Some((&*kind.plural, &*kind.group));
    UNENFORCED
        .iter()
        .filter(move |row| row.resource.split_once('.') == resource && (row.applies)(object))
        .map(|row| format!("{} is stored but not enforced: {}", row.subject, row.effect))
}

fn always(_: &Tree) -> bool {
    true
}

fn has_validation_rules(definition: &Tree) -> bool {
    custom::schemas(definition).any(|schema| {
        let rules = definition.get(schema, "x-kubernetes-validations");
        rules.is_some_and(|rules| definition.items(rules).next().is_some())
    })
}
