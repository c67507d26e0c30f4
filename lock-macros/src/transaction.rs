//! Generates the check for a borrowed database transaction. The runtime recognizes the types.

use proc_macro2::{Ident, Span, TokenStream};
use quote::{ToTokens, quote, quote_spanned};
use syn::{Attribute, FnArg, ReceiverKind, Signature};

use crate::bindings::{Binding, bindings_in, is_conditional};
use crate::captures::allow_underscore;
use crate::mentions::Mentions;
use crate::return_hint::is_nameable;

/// Generates a check of each parameter that the body of an `async fn` uses. The body captures those
/// anyway, and mentioning another one would hide its `unused_variables` warning.
pub(crate) fn check_values(
    bindings: &[Binding],
    receiver: Option<&Ident>,
    used: &Mentions,
    runtime: &Ident,
) -> TokenStream {
    let check = |name: &Ident| {
        quote_spanned! {Span::mixed_site()=>
            match #runtime::is_borrowed_transaction() {
                ::core::result::Result::Ok(redis_lock_found) => redis_lock_found,
                ::core::result::Result::Err(redis_lock_type) => #runtime::infer_type(&redis_lock_type, &#name),
            }
        }
    };
    let receiver = receiver.filter(|_| used.contains("self"));
    let receiver = receiver.map(|name| statement(&TokenStream::new(), &check(name)));
    let bindings = bindings.iter().filter(|it| used.contains(&it.name));
    let bindings = bindings.map(|binding| {
        let (cfgs, allowed) = (&binding.cfgs, allow_underscore([binding].into_iter()));
        statement(&quote!(#(#cfgs)* #allowed), &check(&binding.ident))
    });
    receiver.into_iter().chain(bindings).collect()
}

/// Like [`check_values`], for a function that returns an async block. It names the types, because the
/// block would capture a parameter that it mentions.
pub(crate) fn check_types(sig: &Signature, used: &Mentions, runtime: &Ident) -> TokenStream {
    let checks = sig.inputs.iter().filter_map(|arg| {
        let (attrs, ty): (&[Attribute], _) = match arg {
            FnArg::Receiver(receiver)
                if used.contains("self")
                    && matches!(receiver.kind, ReceiverKind::Reference(..)) =>
            {
                (&receiver.attrs, quote_spanned!(Span::mixed_site()=> &Self))
            }
            FnArg::Typed(arg)
                if bindings_in(&arg.pat)
                    .iter()
                    .any(|it| used.contains(&it.name)) =>
            {
                (&arg.attrs, arg.ty.to_token_stream())
            }
            _ => return None,
        };
        let cfgs = attrs.iter().filter(|it| is_conditional(it));
        let check =
            quote_spanned!(Span::mixed_site()=> #runtime::is_borrowed_transaction_type::<#ty>());
        is_nameable(&ty).then(|| statement(&quote!(#(#cfgs)*), &check))
    });
    checks.collect()
}

fn statement(attrs: &TokenStream, check: &TokenStream) -> TokenStream {
    quote_spanned! {Span::mixed_site()=>
        #attrs let redis_lock_transaction = redis_lock_transaction || #check;
    }
}
