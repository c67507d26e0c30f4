//! Rejects borrowed parameters in a function with `on_cancel = finish`.
//!
//! The compiler rejects them too, but its lifetime errors cannot contain advice.

use syn::{FnArg, GenericArgument, Lifetime, PathArguments, ReceiverKind, Signature, Type};

use crate::captures::bindings_in;
use crate::errors::Errors;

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
                     (`Send + 'static`), but `{name}` is borrowed: take {owned}, or write `on_cancel = hold` to keep \
                     the lock until it expires"
                ),
            ));
        }
    }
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
