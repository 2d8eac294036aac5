//! The expansion of `#[async_impl]`.
//!
//! Each async method becomes three: the method as written, now inherent; an inherent method that
//! boxes its future; and the trait's method, which calls that.

use crate::boxing::{boxing_signature, trait_signature};
use proc_macro::TokenStream;
use quote::{format_ident, quote};
use syn::{
    Error, FnArg, Ident, ImplItem, ImplItemFn, ItemImpl, ReceiverKind, Signature, parse_quote,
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
