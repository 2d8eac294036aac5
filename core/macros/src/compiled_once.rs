//! The expansion of `#[compiled_once]`.
//!
//! The function becomes three: the function as written, now private; one without type parameters
//! that boxes its future; and one with the original signature, which awaits the box.

use crate::boxing::boxing_signature;
use proc_macro::TokenStream;
use quote::{format_ident, quote};
use syn::{
    Attribute, Error, Expr, FnArg, GenericArgument, Ident, ImplItemFn, Pat, PatType, PathArguments,
    Token, Type, TypeParamBound, parse_quote,
};

pub(crate) fn expand(
    owner: Option<Token![Self]>,
    function: ImplItemFn,
) -> syn::Result<TokenStream> {
    if function.sig.asyncness.is_none() || !function.sig.generics.params.is_empty() {
        let message = "expected an async function without named generic parameters";
        return Err(Error::new_spanned(&function.sig, message));
    }
    let is_associated = owner.is_some() || function.sig.receiver().is_some();
    let path = is_associated.then(|| quote!(Self::));

    let mut outer = function.sig.clone();
    let names = outer.inputs.iter_mut().map(bind_immutably);
    let names: Vec<Ident> = names.collect::<syn::Result<_>>()?;

    let mut boxing = outer.clone();
    let mut converted = Vec::new();
    for (input, name) in boxing.inputs.iter_mut().zip(&names) {
        converted.push(match input {
            FnArg::Receiver(_) => parse_quote!(#name),
            FnArg::Typed(argument) => make_concrete(argument, name)?,
        });
    }
    let boxing_name = format_ident!("{}_boxed", outer.ident);
    boxing.ident = boxing_name.clone();
    boxing.asyncness = None;
    let boxing = boxing_signature(boxing);

    let written_name = format_ident!("{}_async", outer.ident);
    let mut written = function.sig;
    written.ident = written_name.clone();

    let (lints, attributes): (Vec<_>, Vec<_>) = function.attrs.into_iter().partition(is_lint);
    let visibility = function.vis;
    let body = function.block;
    let expanded = quote! {
        #(#attributes)*
        #visibility #outer {
            // The mutex is never locked. It is `Sync` and unwind safe, which the box is not.
            let mut future = ::std::sync::Mutex::new(#path #boxing_name(#(#converted),*));
            ::core::future::poll_fn(move |context| {
                let future = future.get_mut().unwrap_or_else(::std::sync::PoisonError::into_inner);
                future.as_mut().poll(context)
            })
            .await
        }

        #[inline(never)]
        #boxing {
            ::std::boxed::Box::pin(#path #written_name(#(#names),*))
        }

        #(#lints)*
        #written #body
    };
    Ok(expanded.into())
}

/// Removes `mut` from an argument's binding, and returns its name.
fn bind_immutably(input: &mut FnArg) -> syn::Result<Ident> {
    match input {
        FnArg::Receiver(receiver) => {
            receiver.mutability = None;
            Ok(receiver.self_token.into())
        }
        FnArg::Typed(argument) => {
            let Pat::Ident(binding) = &mut *argument.pat else {
                return Err(Error::new_spanned(&argument.pat, "expected a name"));
            };
            binding.mutability = None;
            Ok(binding.ident.clone())
        }
    }
}

/// Replaces `impl AsRef<T>` with `&T` and `impl Into<T>` with `T`, and returns the expression that
/// converts the argument.
fn make_concrete(argument: &mut PatType, name: &Ident) -> syn::Result<Expr> {
    let Type::ImplTrait(generic) = &*argument.ty else {
        return Ok(parse_quote!(#name));
    };
    match generic.bounds.first().and_then(trait_and_parameter) {
        Some((bound, target)) if bound == "AsRef" => {
            *argument.ty = parse_quote!(&#target);
            Ok(parse_quote!(#name.as_ref()))
        }
        Some((bound, target)) if bound == "Into" => {
            *argument.ty = target;
            Ok(parse_quote!(#name.into()))
        }
        _ => {
            let message = "expected `impl AsRef<T>` or `impl Into<T>`";
            Err(Error::new_spanned(generic, message))
        }
    }
}

/// Splits a bound of the form `Trait<T>`.
fn trait_and_parameter(bound: &TypeParamBound) -> Option<(Ident, Type)> {
    if let TypeParamBound::Trait(bound) = bound
        && let Some(last) = bound.path.segments.last()
        && let PathArguments::AngleBracketed(arguments) = &last.arguments
        && let Some(GenericArgument::Type(parameter)) = arguments.args.first()
    {
        return Some((last.ident.clone(), parameter.clone()));
    }
    None
}

/// Returns whether an attribute sets a lint's level, and so belongs with the body.
fn is_lint(attribute: &Attribute) -> bool {
    attribute.path().is_ident("allow") || attribute.path().is_ident("expect")
}
