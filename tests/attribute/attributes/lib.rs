//! Test attributes that go below `redis_lock` and rewrite its expansion, as the attributes of web
//! frameworks, command handlers and test generators do.

use proc_macro::TokenStream;
use quote::quote;
use syn::visit_mut::{self, VisitMut};
use syn::{ExprCall, ItemFn, ReturnType, parse_macro_input, parse_quote};

/// Rewrites an `async fn` to return a `'static` future: `Pin<Box<dyn Future + Send>>`.
#[proc_macro_attribute]
pub fn boxed(_: TokenStream, item: TokenStream) -> TokenStream {
    let ItemFn {
        attrs,
        vis,
        mut sig,
        block,
        ..
    } = parse_macro_input!(item as ItemFn);
    sig.asyncness = None;
    let output = match &sig.output {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, ty) => quote!(#ty),
    };
    sig.output = parse_quote! {
        -> ::std::pin::Pin<::std::boxed::Box<dyn ::std::future::Future<Output = #output> + ::std::marker::Send>>
    };
    quote! {
        #(#attrs)* #vis #sig {
            ::std::boxed::Box::pin(async move #block)
        }
    }
    .into()
}

/// Replaces each `marked()` call in the body with its zero-based index.
#[proc_macro_attribute]
pub fn numbers_marked_calls(_: TokenStream, item: TokenStream) -> TokenStream {
    struct Numbers(usize);

    impl VisitMut for Numbers {
        fn visit_expr_mut(&mut self, expr: &mut syn::Expr) {
            if let syn::Expr::Call(ExprCall { func, .. }) = expr
                && quote!(#func).to_string() == "marked"
            {
                let number = self.0;
                self.0 += 1;
                *expr = parse_quote!(#number);
            }
            visit_mut::visit_expr_mut(self, expr);
        }
    }

    let mut function = parse_macro_input!(item as ItemFn);
    Numbers(0).visit_item_fn_mut(&mut function);
    quote!(#function).into()
}

/// Nests a function's async block in another one, as `async_backtrace::framed` does.
#[proc_macro_attribute]
pub fn nests_async_block(_: TokenStream, item: TokenStream) -> TokenStream {
    struct Nest;

    impl VisitMut for Nest {
        fn visit_expr_async_mut(&mut self, future: &mut syn::ExprAsync) {
            let block = &future.block;
            future.block = parse_quote!({ async move { #block }.await });
        }
    }

    let mut function = parse_macro_input!(item as ItemFn);
    Nest.visit_item_fn_mut(&mut function);
    quote!(#function).into()
}

/// Passes the body to the function `in_transaction`, which must be in scope. Like several published
/// transaction macros, it discards the function's other attributes.
#[proc_macro_attribute]
pub fn transactional(_: TokenStream, item: TokenStream) -> TokenStream {
    let ItemFn {
        vis, sig, block, ..
    } = parse_macro_input!(item as ItemFn);
    let statements = &block.stmts;
    let body = if sig.asyncness.is_some() {
        quote!(in_transaction(async move { #(#statements)* }).await)
    } else {
        quote!(::std::boxed::Box::pin(in_transaction({ #(#statements)* })))
    };
    quote!(#vis #sig { #body }).into()
}

/// Discards the statements before the final expression, as some tracing macros do if a function
/// ends in `Box::pin(..)`.
#[proc_macro_attribute]
pub fn keeps_only_the_tail(_: TokenStream, item: TokenStream) -> TokenStream {
    let mut function = parse_macro_input!(item as ItemFn);
    function.block.stmts = Vec::from_iter(function.block.stmts.pop());
    quote!(#function).into()
}

/// Defines the constant `ARGUMENTS` beside the item, with the text of this attribute's arguments.
#[proc_macro_attribute]
pub fn shows_its_arguments(arguments: TokenStream, item: TokenStream) -> TokenStream {
    let (arguments, item) = (arguments.to_string(), parse_macro_input!(item as ItemFn));
    quote!(const ARGUMENTS: &str = #arguments; #item).into()
}
