//! Kubernetes' authorizer library.
//!
//! Evaluation cannot wait. A `check` whose result is not known ends it with
//! [`Pending`](crate::ErrorKind::Pending). The caller then decides [`Decisions::take_pending`], and
//! evaluates again.
//!
//! Source: `k8s.io/apiserver/pkg/cel/library/authz.go`.

use crate::{
    error::Error,
    library::{Called, Meter, Overloads},
    value::{Opaque, Value},
};
use std::{
    any::Any,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

const AUTHORIZER: &str = "kubernetes.authorization.Authorizer";
const PATH_CHECK: &str = "kubernetes.authorization.PathCheck";
const GROUP_CHECK: &str = "kubernetes.authorization.GroupCheck";
const RESOURCE_CHECK: &str = "kubernetes.authorization.ResourceCheck";
const NARROWS_RESOURCE: &str =
    ".kubernetes.authorization.ResourceCheck, string -> kubernetes.authorization.ResourceCheck";
/// Kubernetes' cost of a check, which leaves room for two in an expression.
const CHECK_COST: u64 = 350_000;

/// The action that an expression asks about.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Query {
    /// The namespace and name of the account that acts in place of the request's user. They are not
    /// validated.
    pub account: Option<(Arc<str>, Arc<str>)>,
    /// The verb.
    pub verb: Arc<str>,
    /// The path; empty for a resource.
    pub path: Arc<str>,
    /// The API group.
    pub group: Arc<str>,
    /// The plural.
    pub resource: Arc<str>,
    /// The subresource.
    pub subresource: Arc<str>,
    /// The namespace.
    pub namespace: Arc<str>,
    /// The object's name.
    pub name: Arc<str>,
    /// The field selector.
    pub fields: Arc<str>,
    /// The label selector.
    pub labels: Arc<str>,
}

/// The result of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// Whether the action is allowed.
    pub is_allowed: bool,
    /// The authorizer's reason.
    pub reason: String,
    /// The authorizer's error; empty if there is none.
    pub error: String,
}

/// The checks of one request. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Decisions(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    known: Vec<(Query, Result<Decision, String>)>,
    pending: Option<Query>,
}

impl Decisions {
    /// Returns the value of `authorizer`.
    pub fn authorizer(&self) -> Value<'static> {
        Value::opaque(Builder {
            stage: AUTHORIZER,
            query: Query::default(),
            decisions: self.clone(),
        })
    }

    /// Returns the value of `authorizer.requestResource`.
    pub fn resource(&self, query: Query) -> Value<'static> {
        Value::opaque(Builder {
            stage: RESOURCE_CHECK,
            query,
            decisions: self.clone(),
        })
    }

    /// Returns the check that ended an evaluation.
    pub fn take_pending(&self) -> Option<Query> {
        self.state().pending.take()
    }

    /// Records the result of a check, or the error with which the expression fails.
    pub fn insert(&self, query: Query, result: Result<Decision, String>) {
        self.state().known.push((query, result));
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A query under construction.
#[derive(Clone, Debug)]
struct Builder {
    /// The name of its type.
    stage: &'static str,
    query: Query,
    decisions: Decisions,
}

impl Opaque for Builder {
    fn type_name(&self) -> &'static str {
        self.stage
    }

    fn equals(&self, other: &dyn Any) -> bool {
        other
            .downcast_ref::<Self>()
            .is_some_and(|other| (self.stage, &self.query) == (other.stage, &other.query))
    }
}

impl Opaque for Decision {
    fn type_name(&self) -> &'static str {
        "kubernetes.authorization.Decision"
    }

    fn equals(&self, other: &dyn Any) -> bool {
        other.downcast_ref() == Some(self)
    }
}

type Part = fn(&mut Query) -> &mut Arc<str>;

pub(crate) const FUNCTIONS: &[Overloads] = &[
    Overloads {
        name: "path",
        signatures: ".kubernetes.authorization.Authorizer, string \
                     -> kubernetes.authorization.PathCheck",
        call: |args, meter| narrow(args, meter, AUTHORIZER, PATH_CHECK, |query| &mut query.path),
    },
    Overloads {
        name: "group",
        signatures: ".kubernetes.authorization.Authorizer, string \
                     -> kubernetes.authorization.GroupCheck",
        call: |args, meter| {
            narrow(args, meter, AUTHORIZER, GROUP_CHECK, |query| {
                &mut query.group
            })
        },
    },
    Overloads {
        name: "serviceAccount",
        signatures: ".kubernetes.authorization.Authorizer, string, string \
                     -> kubernetes.authorization.Authorizer",
        call: service_account,
    },
    Overloads {
        name: "resource",
        signatures: ".kubernetes.authorization.GroupCheck, string \
                     -> kubernetes.authorization.ResourceCheck",
        call: |args, meter| {
            narrow(args, meter, GROUP_CHECK, RESOURCE_CHECK, |query| {
                &mut query.resource
            })
        },
    },
    Overloads {
        name: "subresource",
        signatures: NARROWS_RESOURCE,
        call: |args, meter| {
            narrow(args, meter, RESOURCE_CHECK, RESOURCE_CHECK, |query| {
                &mut query.subresource
            })
        },
    },
    Overloads {
        name: "namespace",
        signatures: NARROWS_RESOURCE,
        call: |args, meter| {
            narrow(args, meter, RESOURCE_CHECK, RESOURCE_CHECK, |query| {
                &mut query.namespace
            })
        },
    },
    Overloads {
        name: "name",
        signatures: NARROWS_RESOURCE,
        call: |args, meter| {
            narrow(args, meter, RESOURCE_CHECK, RESOURCE_CHECK, |query| {
                &mut query.name
            })
        },
    },
    Overloads {
        name: "fieldSelector",
        signatures: NARROWS_RESOURCE,
        call: |args, meter| select(args, meter, |query| &mut query.fields),
    },
    Overloads {
        name: "labelSelector",
        signatures: NARROWS_RESOURCE,
        call: |args, meter| select(args, meter, |query| &mut query.labels),
    },
    Overloads {
        name: "check",
        signatures: ".kubernetes.authorization.PathCheck, string \
                     -> kubernetes.authorization.Decision; \
                     .kubernetes.authorization.ResourceCheck, string \
                     -> kubernetes.authorization.Decision",
        call: check,
    },
    Overloads {
        name: "allowed",
        signatures: ".kubernetes.authorization.Decision -> bool",
        call: |args, _| read(args, |own| own.is_allowed.into()),
    },
    Overloads {
        name: "reason",
        signatures: ".kubernetes.authorization.Decision -> string",
        call: |args, _| read(args, |own| own.reason.clone().into()),
    },
    Overloads {
        name: "errored",
        signatures: ".kubernetes.authorization.Decision -> bool",
        call: |args, _| read(args, |own| (!own.error.is_empty()).into()),
    },
    Overloads {
        name: "error",
        signatures: ".kubernetes.authorization.Decision -> string",
        call: |args, _| read(args, |own| own.error.clone().into()),
    },
];

fn builder(args: &[Value<'_>], stage: &str) -> Option<Builder> {
    args.first()?
        .downcast::<Builder>()
        .filter(|own| own.stage == stage)
        .cloned()
}

fn narrow<'a>(
    args: &[Value<'a>],
    meter: &mut Meter,
    from: &str,
    to: &'static str,
    part: Part,
) -> Called<'a> {
    let (Some(mut own), [_, Value::String(text)]) = (builder(args, from), args) else {
        return Ok(None);
    };
    meter.reserve(text.len() as u64)?;
    match (from, to) {
        (_, PATH_CHECK) if text.trim().is_empty() => {
            return Err(Error::failed("path must not be empty"));
        }
        (GROUP_CHECK, _) if text.trim().is_empty() => {
            return Err(Error::failed("resource must not be empty"));
        }
        _ => (own.stage, *part(&mut own.query)) = (to, (**text).into()),
    }
    Ok(Some(Value::opaque(own)))
}

fn select<'a>(args: &[Value<'a>], meter: &mut Meter, part: Part) -> Called<'a> {
    // Kubernetes assumes a requirement, with its list of values, for every two characters.
    let size = args.last().map_or(0, Value::size);
    meter.charge(10 + size.div_ceil(10) + size.div_ceil(2) * 50)?;
    narrow(args, meter, RESOURCE_CHECK, RESOURCE_CHECK, part)
}

fn service_account<'a>(args: &[Value<'a>], meter: &mut Meter) -> Called<'a> {
    let (Some(mut own), [_, Value::String(namespace), Value::String(name)]) =
        (builder(args, AUTHORIZER), args)
    else {
        return Ok(None);
    };
    meter.reserve((namespace.len() + name.len()) as u64)?;
    own.query.account = Some(((**namespace).into(), (**name).into()));
    Ok(Some(Value::opaque(own)))
}

fn check<'a>(args: &[Value<'a>], meter: &mut Meter) -> Called<'a> {
    let own = builder(args, RESOURCE_CHECK).or_else(|| builder(args, PATH_CHECK));
    let (
        Some(Builder {
            mut query,
            decisions,
            ..
        }),
        [_, Value::String(verb)],
    ) = (own, args)
    else {
        return Ok(None);
    };
    meter.charge(CHECK_COST)?;
    query.verb = (**verb).into();
    let mut state = decisions.state();
    if let Some((_, result)) = state.known.iter().find(|(known, _)| *known == query) {
        return result
            .clone()
            .map(|decision| Some(Value::opaque(decision)))
            .map_err(Error::failed);
    }
    state.pending.get_or_insert(query);
    Err(Error::pending())
}

fn read<'a>(args: &[Value<'a>], part: fn(&Decision) -> Value<'static>) -> Called<'a> {
    Ok(args.first().and_then(Value::downcast).map(part))
}
