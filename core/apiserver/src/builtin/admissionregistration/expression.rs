//! The CEL environment of match conditions and admission policies.
//!
//! Source: `k8s.io/apiserver/pkg/admission/plugin/cel/compile.go`.

use crate::validation::{Errors, Field};
use luthier_cel::{Declaration, Environment, Program, Type};
use std::sync::{Arc, LazyLock};

/// The place of an expression, which decides its variables and the type of its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// A match condition or a validation.
    Condition,
    Message,
    Annotation,
    Variable,
    ApplyConfiguration,
    JsonPatch,
}

/// The compiler of the expressions of one webhook or policy.
///
/// Every program takes eight values, null where it has no such variable: `object`, `oldObject`,
/// `request`, `namespaceObject`, `params`, `authorizer`, `authorizer.requestResource`, `variables`.
#[derive(Clone, Debug)]
pub(crate) struct Compiler {
    object: Arc<Declaration>,
    params: Option<Arc<Declaration>>,
    variables: Vec<(String, Type)>,
    has_patch_types: bool,
}

impl Compiler {
    /// Creates a compiler for objects and parameters of any type.
    pub(crate) fn new(has_params: bool) -> Self {
        let any = Declaration::of(Type::Dyn);
        Self::typed(any.clone(), has_params.then_some(any))
    }

    pub(crate) fn typed(object: Arc<Declaration>, params: Option<Arc<Declaration>>) -> Self {
        Self {
            object,
            params,
            variables: Vec::new(),
            has_patch_types: false,
        }
    }

    /// Offers `Object` and `JSONPatch` to every expression, not only to patches.
    pub(crate) fn with_patch_types(self) -> Self {
        Self {
            has_patch_types: true,
            ..self
        }
    }

    /// Compiles a variable, and declares it for the expressions that follow, even if it is faulty.
    pub(crate) fn add_variable(&mut self, name: &str, source: &str) -> Result<Program, String> {
        let program = self.compile(source, Role::Variable);
        self.variables.retain(|(other, _)| other != name);
        self.variables.push((
            name.to_owned(),
            program
                .as_ref()
                .map_or(Type::Dyn, |program| widened(program.result_type())),
        ));
        program
    }

    pub(crate) fn compile(&self, source: &str, role: Role) -> Result<Program, String> {
        let program = self
            .environment(role)
            .compile(source)
            .map_err(|error| format!("compilation failed: {error}"))?;
        let found = program.result_type().to_string();
        let wanted = match role {
            Role::Variable => return Ok(program),
            Role::Annotation if matches!(program.result_type(), Type::String | Type::Null) => {
                return Ok(program);
            }
            Role::Annotation => "one of [string null_type]",
            Role::Condition => "bool",
            Role::Message => "string",
            Role::ApplyConfiguration => "Object",
            Role::JsonPatch => "list(JSONPatch)",
        };
        if found == wanted {
            Ok(program)
        } else {
            Err(format!("must evaluate to {wanted} but got {found}"))
        }
    }

    pub(crate) fn environment(&self, role: Role) -> Environment {
        let variables = Vec::from_iter(
            self.variables
                .iter()
                .map(|(name, of)| (&**name, of.clone())),
        );
        let authorizer = |of| (role != Role::Message).then(|| Declaration::of(of));
        let declarations = [
            ("object", Some(self.object.clone())),
            ("oldObject", Some(self.object.clone())),
            ("request", Some(REQUEST.clone())),
            ("namespaceObject", Some(NAMESPACE.clone())),
            ("params", self.params.clone()),
            ("authorizer", authorizer(Type::AUTHORIZER)),
            (
                "authorizer.requestResource",
                authorizer(Type::RESOURCE_CHECK),
            ),
            (
                "variables",
                (!variables.is_empty())
                    .then(|| Declaration::object("kubernetes.variables", &variables)),
            ),
        ];
        let environment =
            declarations
                .into_iter()
                .fold(Environment::new(), |environment, (name, of)| match of {
                    Some(of) => environment.with_variable(name, of),
                    // No expression can name this one. It keeps the positions of the others.
                    None => environment.with_variable("", Declaration::of(Type::Null)),
                });
        if self.has_patch_types || matches!(role, Role::ApplyConfiguration | Role::JsonPatch) {
            environment.with_patch_types()
        } else {
            environment
        }
    }

    /// Rejects an expression that is blank or does not compile.
    pub(super) fn validate(&self, expression: &Field<'_>, role: Role, errors: &mut Errors) {
        if expression.text().trim().is_empty() {
            errors.required(expression, "expression is not specified");
        } else if let Err(why) = self.compile(&expression.text(), role) {
            errors.invalid(expression, why);
        }
    }
}

/// Returns the declared type of a variable. As in Kubernetes, it is `dyn` for objects and the types
/// of libraries.
fn widened(of: &Type) -> Type {
    match of {
        Type::List(item) => Type::list(widened(item)),
        Type::Map(key, value) => Type::map(widened(key), widened(value)),
        Type::Any
        | Type::Bool
        | Type::Bytes
        | Type::Double
        | Type::Duration
        | Type::Int
        | Type::Null
        | Type::String
        | Type::Timestamp
        | Type::Uint => of.clone(),
        _ => Type::Dyn,
    }
}

/// Declares an object. Each entry has the names of some fields, separated by spaces, and their type.
fn object(name: &str, entries: &[(&str, Type)]) -> Arc<Declaration> {
    let fields = entries
        .iter()
        .flat_map(|(names, of)| names.split(' ').map(|name| (name, of.clone())));
    Declaration::object(&format!("kubernetes.{name}"), &Vec::from_iter(fields))
}

fn strings() -> Type {
    Type::list(Type::String)
}

static REQUEST: LazyLock<Arc<Declaration>> = LazyLock::new(|| {
    let kind = object("GroupVersionKind", &[("group version kind", Type::String)]);
    let resource = object(
        "GroupVersionResource",
        &[("group version resource", Type::String)],
    );
    let user = [
        ("username uid", Type::String),
        ("groups", strings()),
        ("extra", Type::map(Type::String, strings())),
    ];
    let fields = [
        ("kind requestKind", kind.cel_type()),
        ("resource requestResource", resource.cel_type()),
        ("subResource requestSubResource", Type::String),
        ("name namespace operation", Type::String),
        ("userInfo", object("UserInfo", &user).cel_type()),
        ("dryRun", Type::Bool),
        ("options", Type::Dyn),
    ];
    object("AdmissionRequest", &fields)
});

static NAMESPACE: LazyLock<Arc<Declaration>> = LazyLock::new(|| {
    let metadata = [
        (
            "name generateName namespace UID resourceVersion",
            Type::String,
        ),
        ("labels annotations", Type::map(Type::String, Type::String)),
        ("creationTimestamp deletionTimestamp", Type::Timestamp),
        ("deletionGracePeriodSeconds generation", Type::Int),
        ("finalizers", strings()),
    ];
    let condition = [
        ("status type message reason", Type::String),
        ("lastTransitionTime", Type::Timestamp),
    ];
    let conditions = Type::list(object("NamespaceCondition", &condition).cel_type());
    let parts = [
        ("metadata", object("NamespaceMetadata", &metadata)),
        (
            "spec",
            object("NamespaceSpec", &[("finalizers", strings())]),
        ),
        (
            "status",
            object(
                "NamespaceStatus",
                &[("conditions", conditions), ("phase", Type::String)],
            ),
        ),
    ];
    object("Namespace", &parts.map(|(name, of)| (name, of.cel_type())))
});
