//! Rejects a return type that can hide an HTTP status from `hold_after_ok`.
//!
//! The runtime sees through `impl IntoResponse` only in the function that defines it, and not if the
//! value comes from a helper. Converting the value to a response first would change the output.

use proc_macro2::{TokenStream, TokenTree};
use syn::parse::{ParseStream, Parser as _};
use syn::{TypeImplTrait, TypeParamBound};

use crate::errors::Errors;

/// Reports each `impl IntoResponse` and `impl Responder` in `output`.
pub(crate) fn check(output: TokenStream, errors: &mut Errors) {
    let scan = |input: ParseStream<'_>| {
        while !input.is_empty() {
            let opaque = input.fork().parse::<TypeImplTrait>();
            if let TokenTree::Group(group) = input.parse()? {
                check(group.stream(), errors);
                continue;
            }
            for bound in opaque.iter().flat_map(|opaque| &opaque.bounds) {
                if let TypeParamBound::Trait(bound) = bound
                    && let Some(name) = bound.path.segments.last().map(|last| &last.ident)
                    && (name == "IntoResponse" || name == "Responder")
                {
                    let message = format!(
                        "`impl {name}` can hide an error status from `hold_after_ok`, which would count the failed work \
                         as done: write the concrete type, such as `Json<T>` where it fits, and otherwise axum's \
                         `Response` (from `.into_response()`) or actix-web's `HttpResponse`"
                    );
                    errors.at(name.span(), message);
                }
            }
        }
        Ok(())
    };
    scan.parse2(output).ok();
}

#[cfg(test)]
mod tests {
    use proc_macro2::{Delimiter, Group};
    use quote::quote;

    use super::*;

    #[test]
    fn each_opaque_response_is_reported_once() {
        let fragment = Group::new(Delimiter::None, quote!(impl IntoResponse));
        for (output, expected) in [
            (quote!(impl Responder), 1),
            (quote!(Result<impl axum::response::IntoResponse, E>), 1),
            (quote!(Result<impl AsRef<str> + IntoResponse + use<>>), 1),
            (quote!(Result<(HeaderMap, impl IntoResponse), E>), 1),
            (quote!(Result<#fragment, E>), 1),
            (quote!(impl Future<Output = Result<impl Responder>>), 1),
            (quote!(impl Future<Output = Result<Responder, E>>), 0),
            (quote!(Result<(impl Display, Responder), E>), 0),
        ] {
            let mut errors = Errors::default();
            check(output.clone(), &mut errors);
            assert_eq!(errors.messages().len(), expected, "{output}");
        }
    }
}
