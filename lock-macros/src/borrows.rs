//! Rejects parameters that cannot move to a task, in a function with `on_cancel = finish`.
//!
//! The compiler rejects them too, but its errors for the body cannot contain advice.

use proc_macro2::{Ident, TokenStream};
use quote::quote;
use syn::ext::IdentExt;
use syn::{FnArg, GenericArgument, Lifetime, Pat, PathArguments, ReceiverKind, Signature, Type};

use crate::bindings::bindings_in;
use crate::errors::Errors;

/// The extractors of actix-web that are not `Send`.
const LOCAL_EXTRACTORS: [&str; 2] = ["HttpRequest", "Payload"];

/// Reports each borrowed parameter that `is_captured` by the body.
pub(crate) fn check(sig: &Signature, is_captured: impl Fn(&str) -> bool, errors: &mut Errors) {
    for arg in &sig.inputs {
        let (names, is_borrowed, owned) = match arg {
            FnArg::Receiver(receiver) => {
                let is_borrowed = match &receiver.kind {
                    ReceiverKind::Reference(_, lifetime, _) => is_short(lifetime.as_ref()),
                    ReceiverKind::Typed(_, ty) => borrows(ty),
                    _ => false,
                };
                (vec!["self".to_owned()], is_borrowed, "`self: Arc<Self>`")
            }
            FnArg::Typed(arg) => {
                let names = bindings_in(&arg.pat).into_iter().map(|it| it.name);
                (names.collect(), borrows(&arg.ty), "an owned value")
            }
        };
        if let Some(name) = names.iter().find(|name| is_borrowed && is_captured(name)) {
            errors.push(syn::Error::new_spanned(
                arg,
                format!(
                    "with `on_cancel = finish`, the body can outlive its caller, so the function must own its arguments \
                     (`Send + 'static`), but `{name}` is borrowed: take {owned}. If only a web client's disconnect drops \
                     this call, and no `timeout`, `select!` or `try_join` in the handler, you can instead remove the \
                     option and add `locks.layer().finish_on_cancel()`, which works with any signature"
                ),
            ));
        }
    }
}

/// Generates a check for each parameter that `is_captured` by the body and is named like one of the
/// [`LOCAL_EXTRACTORS`]. The compiler decides, because an application's own `Payload` may be `Send`.
pub(crate) fn require_send(
    sig: &Signature,
    is_captured: impl Fn(&str) -> bool,
    runtime: &Ident,
) -> TokenStream {
    let checks = sig.inputs.iter().filter_map(|arg| {
        let FnArg::Typed(arg) = arg else { return None };
        let (Pat::Ident(pat), Type::Path(ty)) = (&*arg.pat, &*arg.ty) else {
            return None;
        };
        let last = &ty.path.segments.last()?.ident;
        // An attribute may be a `cfg` that removes the parameter.
        (LOCAL_EXTRACTORS.iter().any(|name| last == name)
            && arg.attrs.is_empty()
            && ty.path.segments.iter().all(|it| it.arguments.is_none())
            && is_captured(&pat.ident.unraw().to_string()))
        .then(|| quote!(#runtime::require_send::<#ty>();))
    });
    checks.collect()
}

/// Returns `true` if `ty` visibly contains a lifetime other than `'static`.
fn borrows(ty: &Type) -> bool {
    match ty {
        Type::Reference(reference) => is_short(reference.lifetime.as_ref()),
        Type::Array(array) => borrows(&array.elem),
        Type::Group(group) => borrows(&group.elem),
        Type::Paren(paren) => borrows(&paren.elem),
        Type::Tuple(tuple) => tuple.elems.iter().any(borrows),
        Type::Path(path) => path.path.segments.last().is_some_and(|last| {
            let PathArguments::AngleBracketed(arguments) = &last.arguments else {
                return false;
            };
            arguments.args.iter().any(|argument| match argument {
                GenericArgument::Lifetime(lifetime) => is_short(Some(lifetime)),
                GenericArgument::Type(ty) => borrows(ty),
                _ => false,
            })
        }),
        _ => false,
    }
}

fn is_short(lifetime: Option<&Lifetime>) -> bool {
    lifetime.is_none_or(|lifetime| lifetime.ident != "static")
}
