//! The expansion of `#[async_impl]`.
//!
//! Each async method becomes three: the method as written, now inherent; an inherent method that
//! boxes its future; and the trait's method, which calls that.

use proc_macro::TokenStream;
use quote::{format_ident, quote};
use syn::{
    Error, FnArg, GenericArgument, Ident, ImplItem, ImplItemFn, ItemImpl, Lifetime, ReceiverKind,
    ReturnType, Signature, Type, TypeReference, parse_quote,
    visit_mut::{self, VisitMut},
};

pub(crate) fn expand(mut block: ItemImpl) -> syn::Result<TokenStream> {
    let Some(last) = block
        .trait_
        .as_ref()
        .and_then(|(path, _)| path.segments.last())
    else {
        let message = "expected the implementation of a trait";
        return Err(Error::new_spanned(&block.self_ty, message));
    };
    // Two traits of one type may have methods of the same name.
    let prefix = last.ident.to_string().to_lowercase();

    let mut inherent = Vec::new();
    for item in &mut block.items {
        if let ImplItem::Fn(method) = item
            && method.sig.asyncness.is_some()
        {
            inherent.extend(split(method, &prefix)?);
        }
    }

    let ty = &block.self_ty;
    let (parameters, _, bounds) = block.generics.split_for_impl();
    let expanded = quote! {
        #block

        // The trait has chosen the types of the arguments.
        #[allow(clippy::ptr_arg)]
        impl #parameters #ty #bounds {
            #(#inherent)*
        }
    };
    Ok(expanded.into())
}

/// Turns `method` into the trait's method, and returns the two inherent ones.
fn split(method: &mut ImplItemFn, prefix: &str) -> syn::Result<[ImplItemFn; 2]> {
    let mut forwarding = method.sig.clone();
    let receiver = forwarding.receiver().map(|receiver| &receiver.kind);
    if !matches!(receiver, Some(ReceiverKind::Reference(..)))
        || !forwarding.generics.params.is_empty()
    {
        let message = "expected `&self` or `&mut self`, and no generic parameters";
        return Err(Error::new_spanned(&method.sig, message));
    }
    forwarding.asyncness = None;
    let arguments = name_arguments(&mut forwarding);

    let written_name = format_ident!("{prefix}_{}_async", method.sig.ident);
    let boxing_name = format_ident!("{prefix}_{}_boxed", method.sig.ident);
    let mut boxing = boxing_signature(forwarding.clone());
    boxing.ident = boxing_name.clone();
    let boxing = parse_quote! {
        #boxing { ::std::boxed::Box::pin(self.#written_name(#(#arguments),*)) }
    };

    let of_trait = trait_signature(forwarding);
    let of_trait = parse_quote! {
        #of_trait { self.#boxing_name(#(#arguments),*) }
    };
    let mut written = std::mem::replace(method, of_trait);
    written.sig.ident = written_name;
    Ok([written, boxing])
}

/// Replaces the pattern of each argument with a name, and returns the names.
fn name_arguments(signature: &mut Signature) -> Vec<Ident> {
    let mut names = Vec::new();
    for input in &mut signature.inputs {
        if let FnArg::Typed(argument) = input {
            let name = format_ident!("argument{}", names.len());
            *argument.pat = parse_quote!(#name);
            names.push(name);
        }
    }
    names
}

/// Gives the outermost borrows one lifetime. That those inside them outlive it is implied, and
/// needs no bound.
fn boxing_signature(mut signature: Signature) -> Signature {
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
fn trait_signature(mut signature: Signature) -> Signature {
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
