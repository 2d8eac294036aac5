//! The signatures of functions that return an async function's future in a box.

use quote::format_ident;
use syn::{
    GenericArgument, Lifetime, ReceiverKind, ReturnType, Signature, Type, TypeReference,
    parse_quote,
    visit_mut::{self, VisitMut},
};

/// Gives the outermost borrows one lifetime. That those inside them outlive it is implied, and
/// needs no bound.
pub(crate) fn boxing_signature(mut signature: Signature) -> Signature {
    let call: Lifetime = parse_quote!('call);
    let mut elided = ElidedLifetimes {
        name: &mut || call.clone(),
        enters_references: false,
    };
    elided.visit_inputs(&mut signature);

    signature.generics = parse_quote!(<#call>);
    box_output(&mut signature, &call);
    signature
}

/// Returns the signature that `#[async_trait]` gives the method in the trait: a parameter for each
/// elided lifetime, in order, and then one for the future.
pub(crate) fn trait_signature(mut signature: Signature) -> Signature {
    let mut lifetimes: Vec<Lifetime> = Vec::new();
    let mut elided = ElidedLifetimes {
        name: &mut || {
            let ident = format_ident!("life{}", lifetimes.len());
            let lifetime = Lifetime::new(&format!("'{ident}"), ident.span());
            lifetimes.push(lifetime.clone());
            lifetime
        },
        enters_references: true,
    };
    elided.visit_inputs(&mut signature);

    let future: Lifetime = parse_quote!('async_trait);
    signature.generics = parse_quote!(<#(#lifetimes,)* #future>);
    signature.generics.where_clause =
        Some(parse_quote!(where #(#lifetimes: #future,)* Self: #future));
    box_output(&mut signature, &future);
    signature
}

fn box_output(signature: &mut Signature, lifetime: &Lifetime) {
    let output: Type = match &signature.output {
        ReturnType::Default => parse_quote!(()),
        ReturnType::Type(_, output) => (**output).clone(),
    };
    signature.output = parse_quote! {
        -> ::core::pin::Pin<::std::boxed::Box<
            dyn ::core::future::Future<Output = #output> + ::core::marker::Send + #lifetime
        >>
    };
}

/// A visitor that names elided lifetimes.
struct ElidedLifetimes<'a> {
    name: &'a mut dyn FnMut() -> Lifetime,
    /// Whether to name those in the target of a reference too.
    enters_references: bool,
}

impl ElidedLifetimes<'_> {
    fn visit_inputs(&mut self, signature: &mut Signature) {
        for input in &mut signature.inputs {
            self.visit_fn_arg_mut(input);
        }
    }

    fn name_if_elided(&mut self, lifetime: &mut Option<Lifetime>) {
        if lifetime.as_ref().is_none_or(|given| given.ident == "_") {
            *lifetime = Some((self.name)());
        }
    }
}

impl VisitMut for ElidedLifetimes<'_> {
    fn visit_receiver_kind_mut(&mut self, receiver: &mut ReceiverKind) {
        if let ReceiverKind::Reference(_, lifetime, _) = receiver {
            self.name_if_elided(lifetime);
        }
    }

    fn visit_type_reference_mut(&mut self, reference: &mut TypeReference) {
        self.name_if_elided(&mut reference.lifetime);
        if self.enters_references {
            self.visit_type_mut(&mut reference.elem);
        }
    }

    fn visit_generic_argument_mut(&mut self, argument: &mut GenericArgument) {
        match argument {
            GenericArgument::Lifetime(given) if given.ident == "_" => *given = (self.name)(),
            _ => visit_mut::visit_generic_argument_mut(self, argument),
        }
    }
}
