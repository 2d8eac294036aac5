//! Writes types, bounds and signatures in Rust's syntax.

use super::names::Names;
use rustdoc_types::{
    Abi, AssocItemConstraint, AssocItemConstraintKind, DynTrait, Function, FunctionHeader,
    FunctionSignature, GenericArg, GenericArgs, GenericBound, GenericParamDef, GenericParamDefKind,
    Generics, Path, PreciseCapturingArg, Term, TraitBoundModifier, Type, WherePredicate,
};

/// The context in which a signature is written.
pub(super) struct Syntax<'a> {
    names: &'a Names<'a>,
    /// The type of the enclosing `impl`. It is written as `Self`, whatever the source has.
    this: Option<String>,
}

impl<'a> Syntax<'a> {
    pub(super) fn new(names: &'a Names<'a>) -> Self {
        Self { names, this: None }
    }

    /// Returns the context inside an `impl` for the type `this`.
    pub(super) fn inside(&self, this: &Type) -> Self {
        Self {
            names: self.names,
            this: Some(self.ty(this)),
        }
    }

    pub(super) fn function(&self, path: &str, function: &Function) -> String {
        format!(
            "{}fn {path}{}{}{}",
            qualifiers(&function.header),
            self.parameters(&function.generics.params),
            self.signature(&function.sig),
            self.where_clause(&function.generics)
        )
    }

    fn signature(&self, signature: &FunctionSignature) -> String {
        let inputs = signature.inputs.iter().map(|(name, ty)| {
            let ty = self.ty(ty);
            match ty.strip_suffix("Self") {
                _ if name != "self" => ty,
                Some(reference) => format!("{reference}self"),
                None => format!("self: {ty}"),
            }
        });
        let variadic = signature.is_c_variadic.then(|| "...".to_owned());
        let inputs = commas(inputs.chain(variadic));
        format!("({inputs}){}", self.output(signature.output.as_ref()))
    }

    fn output(&self, ty: Option<&Type>) -> String {
        after(" -> ", &self.optional(ty))
    }

    pub(super) fn optional(&self, ty: Option<&Type>) -> String {
        ty.map(|ty| self.ty(ty)).unwrap_or_default()
    }

    pub(super) fn ty(&self, ty: &Type) -> String {
        let text = match ty {
            Type::ResolvedPath(path) => self.path(path),
            Type::Primitive(name) if name == "never" => "!".to_owned(),
            Type::Generic(name) | Type::Primitive(name) => name.clone(),
            Type::Infer => "_".to_owned(),
            Type::Tuple(types) if types.len() == 1 => format!("({},)", self.types(types)),
            Type::Tuple(types) => format!("({})", self.types(types)),
            Type::Slice(element) => format!("[{}]", self.ty(element)),
            Type::Array { type_, len } => format!("[{}; {len}]", self.ty(type_)),
            Type::Pat { type_, .. } => self.ty(type_),
            Type::DynTrait(object) => self.trait_object(object),
            Type::ImplTrait(bounds) => format!("impl {}", self.bounds(bounds)),
            Type::FunctionPointer(pointer) => format!(
                "{}{}fn{}",
                self.binder(&pointer.generic_params),
                qualifiers(&pointer.header),
                self.signature(&pointer.sig)
            ),
            Type::RawPointer { is_mutable, type_ } => {
                let access = if *is_mutable { "mut" } else { "const" };
                format!("*{access} {}", self.ty(type_))
            }
            Type::BorrowedRef {
                lifetime,
                is_mutable,
                type_,
            } => {
                let lifetime = lifetime.iter().filter(|name| is_written(name));
                let lifetime = String::from_iter(lifetime.map(|name| format!("{name} ")));
                let access = if *is_mutable { "mut " } else { "" };
                format!("&{lifetime}{access}{}", self.ty(type_))
            }
            Type::QualifiedPath {
                name,
                args,
                self_type,
                trait_,
            } => {
                let owner = self.ty(self_type);
                let args = self.arguments(args.as_deref());
                // The trait's path is empty where the source has only `T::Name`.
                match trait_.as_ref().filter(|path| !path.path.is_empty()) {
                    Some(path) => format!("<{owner} as {}>::{name}{args}", self.path(path)),
                    None => format!("{owner}::{name}{args}"),
                }
            }
        };
        if self.this.as_ref() == Some(&text) {
            return "Self".to_owned();
        }
        text
    }

    fn types(&self, types: &[Type]) -> String {
        commas(types.iter().map(|ty| self.ty(ty)))
    }

    fn trait_object(&self, object: &DynTrait) -> String {
        let traits = object.traits.iter();
        let traits = traits.map(|it| self.binder(&it.generic_params) + &self.path(&it.trait_));
        let lifetime = object.lifetime.clone().filter(|name| is_written(name));
        format!("dyn {}", pluses(traits.chain(lifetime)))
    }

    pub(super) fn path(&self, path: &Path) -> String {
        self.names.of(path.id) + &self.arguments(path.args.as_deref())
    }

    fn arguments(&self, arguments: Option<&GenericArgs>) -> String {
        match arguments {
            None => String::new(),
            Some(GenericArgs::ReturnTypeNotation) => "(..)".to_owned(),
            Some(GenericArgs::Parenthesized { inputs, output }) => {
                format!("({}){}", self.types(inputs), self.output(output.as_ref()))
            }
            Some(GenericArgs::AngleBracketed { args, constraints }) => {
                let args = args.iter().map(|argument| match argument {
                    GenericArg::Lifetime(name) if is_written(name) => name.clone(),
                    GenericArg::Lifetime(_) => "'_".to_owned(),
                    GenericArg::Type(ty) => self.ty(ty),
                    GenericArg::Const(constant) => constant.expr.clone(),
                    GenericArg::Infer => "_".to_owned(),
                });
                angled(args.chain(constraints.iter().map(|it| self.constraint(it))))
            }
        }
    }

    fn constraint(&self, constraint: &AssocItemConstraint) -> String {
        let name = constraint.name.clone() + &self.arguments(constraint.args.as_deref());
        match &constraint.binding {
            AssocItemConstraintKind::Equality(term) => format!("{name} = {}", self.term(term)),
            AssocItemConstraintKind::Constraint(all) => format!("{name}: {}", self.bounds(all)),
        }
    }

    fn term(&self, term: &Term) -> String {
        match term {
            Term::Type(ty) => self.ty(ty),
            Term::Constant(constant) => constant.expr.clone(),
        }
    }

    pub(super) fn bounds(&self, bounds: &[GenericBound]) -> String {
        pluses(bounds.iter().filter_map(|bound| match bound {
            GenericBound::TraitBound {
                trait_,
                generic_params,
                modifier,
            } => {
                let modifier = match modifier {
                    TraitBoundModifier::None => "",
                    TraitBoundModifier::Maybe => "?",
                    TraitBoundModifier::MaybeConst => "[const] ",
                };
                Some(self.binder(generic_params) + modifier + &self.path(trait_))
            }
            GenericBound::Outlives(name) => is_written(name).then(|| name.clone()),
            GenericBound::Use(captured) => {
                use PreciseCapturingArg::{Lifetime, Param};
                let names = captured.iter().map(|(Lifetime(it) | Param(it))| it.clone());
                Some(format!("use<{}>", commas(names)))
            }
        }))
    }

    /// Writes `<T: Bound>`, or nothing if there is no parameter.
    pub(super) fn parameters(&self, parameters: &[GenericParamDef]) -> String {
        angled(parameters.iter().filter_map(|parameter| {
            let name = &parameter.name;
            match &parameter.kind {
                GenericParamDefKind::Lifetime { outlives } => {
                    is_written(name).then(|| name.clone() + &after(": ", &lifetimes(outlives)))
                }
                // The synthetic parameter of an `impl Trait` is written at its argument.
                GenericParamDefKind::Type {
                    bounds,
                    default,
                    is_synthetic,
                } => (!is_synthetic).then(|| {
                    let default = after(" = ", &self.optional(default.as_ref()));
                    format!("{name}{}{default}", after(": ", &self.bounds(bounds)))
                }),
                GenericParamDefKind::Const { type_, default } => {
                    let default = after(" = ", default.as_deref().unwrap_or_default());
                    Some(format!("const {name}: {}{default}", self.ty(type_)))
                }
            }
        }))
    }

    fn binder(&self, parameters: &[GenericParamDef]) -> String {
        if parameters.is_empty() {
            return String::new();
        }
        format!("for{} ", self.parameters(parameters))
    }

    pub(super) fn where_clause(&self, generics: &Generics) -> String {
        let predicates = generics.where_predicates.iter().filter_map(|predicate| {
            let (subject, condition) = match predicate {
                WherePredicate::BoundPredicate {
                    type_,
                    bounds,
                    generic_params,
                } => (
                    self.binder(generic_params) + &self.ty(type_),
                    after(": ", &self.bounds(bounds)),
                ),
                WherePredicate::LifetimePredicate { lifetime, outlives } => {
                    (lifetime.clone(), after(": ", &lifetimes(outlives)))
                }
                WherePredicate::EqPredicate { lhs, rhs } => {
                    (self.ty(lhs), after(" = ", &self.term(rhs)))
                }
            };
            (!condition.is_empty()).then(|| subject + &condition)
        });
        after(" where ", &commas(predicates))
    }
}

fn qualifiers(header: &FunctionHeader) -> String {
    let keywords = [
        (header.is_const, "const "),
        (header.is_async, "async "),
        (header.is_unsafe, "unsafe "),
    ];
    let keywords = keywords.iter().filter(|(is_present, _)| *is_present);
    let keywords = String::from_iter(keywords.map(|(_, keyword)| *keyword));
    match &header.abi {
        Abi::Rust => keywords,
        Abi::C { unwind: false } => keywords + "extern \"C\" ",
        other => format!("{keywords}extern {other:?} "),
    }
}

/// Returns `false` for the lifetimes that `#[async_trait]` adds. They follow from the rest of the
/// signature, and would double its length.
fn is_written(lifetime: &str) -> bool {
    let number = lifetime.strip_prefix("'life");
    lifetime != "'async_trait" && number.is_none_or(|number| number.parse::<u32>().is_err())
}

fn lifetimes(names: &[String]) -> String {
    pluses(names.iter().filter(|name| is_written(name)).cloned())
}

/// Returns `text` after `prefix`, or nothing if `text` is empty.
pub(super) fn after(prefix: &str, text: &str) -> String {
    if text.is_empty() {
        return String::new();
    }
    format!("{prefix}{text}")
}

fn angled(parts: impl Iterator<Item = String>) -> String {
    let list = commas(parts);
    if list.is_empty() {
        return list;
    }
    format!("<{list}>")
}

pub(super) fn commas(parts: impl Iterator<Item = String>) -> String {
    Vec::from_iter(parts).join(", ")
}

pub(super) fn pluses(parts: impl Iterator<Item = String>) -> String {
    Vec::from_iter(parts).join(" + ")
}
