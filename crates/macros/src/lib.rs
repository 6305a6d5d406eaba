//! The attribute that lets a trait with `async fn` be used as `dyn Trait`.
//!
//! The `async-trait` crate does the same, but gives each method bounds such as `Self: 'future`. Under such a bound,
//! rustc does not cache its proofs that a type is `Send` (rust-lang/rust#87012). With types as large as a hub, those
//! proofs took half the time of compiling a crate. This attribute gives all references of a method one lifetime, which
//! needs no bound. Use `async-trait` only to implement a library's trait that was declared with it.

use proc_macro::TokenStream;
use quote::{ToTokens, format_ident, quote};
use syn::{
    Block, FnArg, ImplItem, Item, Lifetime, ParenthesizedGenericArguments, Pat, Receiver,
    ReceiverKind, ReturnType, Signature, TraitItem, Type, TypeFnPtr, TypeReference,
    parse_macro_input, parse_quote,
    visit_mut::{self, VisitMut},
};

/// Makes each `async fn` of a trait, or of its implementation, return a boxed future that is `Send`.
///
/// The methods must not be generic, and must show each borrow in their signature: write `Caller<'_>`, not `Caller`.
/// A trait with default methods must require `Sync`.
#[proc_macro_attribute]
pub fn async_trait(_arguments: TokenStream, item: TokenStream) -> TokenStream {
    let mut item = parse_macro_input!(item as Item);
    match &mut item {
        Item::Trait(declaration) => {
            for member in &mut declaration.items {
                if let TraitItem::Fn(method) = member
                    && method.sig.asyncness.is_some()
                {
                    box_future(&mut method.sig, method.default.as_mut());
                    // Unlike a future, a boxed one can be dropped without a warning.
                    method.attrs.push(parse_quote!(#[must_use]));
                    method
                        .attrs
                        .push(parse_quote!(#[allow(clippy::type_complexity)]));
                }
            }
        }
        Item::Impl(implementation) => {
            for member in &mut implementation.items {
                if let ImplItem::Fn(method) = member
                    && method.sig.asyncness.is_some()
                {
                    box_future(&mut method.sig, Some(&mut method.block));
                }
            }
        }
        other => {
            let error = syn::Error::new_spanned(other, "expected a trait or its implementation");
            return error.into_compile_error().into();
        }
    }
    item.into_token_stream().into()
}

/// Turns `async fn f(&self) -> T` into `fn f<'call>(&'call self) -> Pin<Box<dyn Future<Output = T> + Send + 'call>>`.
fn box_future(signature: &mut Signature, body: Option<&mut Block>) {
    signature.asyncness = None;
    NameLifetimes.visit_signature_mut(signature);
    let call = call_lifetime();
    signature.generics.params.push(parse_quote!(#call));
    let output: Type = match &signature.output {
        ReturnType::Default => parse_quote!(()),
        ReturnType::Type(_, output) => (**output).clone(),
    };
    signature.output = parse_quote! {
        -> ::std::pin::Pin<::std::boxed::Box<dyn ::std::future::Future<Output = #output> + Send + #call>>
    };
    let Some(body) = body else { return };

    // As in an `async fn`, the future owns every argument until it ends, also one that the body does not use.
    let mut bindings = Vec::new();
    for (index, input) in signature.inputs.iter_mut().enumerate() {
        if let FnArg::Typed(input) = input {
            let name = format_ident!("__argument_{index}");
            let pattern: Pat = std::mem::replace(&mut input.pat, parse_quote!(#name));
            bindings.push(quote!(let #name = #name; let #pattern = #name;));
        }
    }
    let statements = std::mem::take(&mut body.stmts);
    let block: Block = parse_quote!({
        ::std::boxed::Box::pin(async move {
            // An async block cannot declare its type. It takes that of its first `return`, and converts later results.
            if let ::std::option::Option::Some(never) = ::std::option::Option::None::<#output> {
                return never;
            }
            #(#bindings)*
            #(#statements)*
        })
    });
    body.stmts = block.stmts;
}

fn call_lifetime() -> Lifetime {
    parse_quote!('call)
}

/// Replaces the elided lifetimes of a signature with `'call`.
struct NameLifetimes;

impl VisitMut for NameLifetimes {
    fn visit_receiver_mut(&mut self, receiver: &mut Receiver) {
        if let ReceiverKind::Reference(_, lifetime, _) = &mut receiver.kind {
            lifetime.get_or_insert_with(call_lifetime);
        }
        visit_mut::visit_receiver_mut(self, receiver);
    }

    fn visit_type_reference_mut(&mut self, reference: &mut TypeReference) {
        reference.lifetime.get_or_insert_with(call_lifetime);
        visit_mut::visit_type_reference_mut(self, reference);
    }

    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident == "_" {
            *lifetime = call_lifetime();
        }
    }

    // The references in `Fn(&T)` and `fn(&T)` belong to the calls of those functions.
    fn visit_parenthesized_generic_arguments_mut(&mut self, _: &mut ParenthesizedGenericArguments) {
    }

    fn visit_type_fn_ptr_mut(&mut self, _: &mut TypeFnPtr) {}
}
