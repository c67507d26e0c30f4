use proc_macro2::TokenStream;
use quote::ToTokens;

use super::*;

#[test]
fn a_return_before_the_final_block_is_found() {
    for (statements, returns) in [
        ("if a { return b(); }", true),
        ("if a || b { return c; }", true),
        ("match a { A | B => { return c } _ => {} }", true),
        ("let f = |x| x + 1; if a { return b; }", true),
        ("let f = c(|x, y| x + y, if a { return b });", true),
        (
            "match a { | A => return b, B => |x| x, C => return c }",
            true,
        ),
        ("let f: fn(u8) -> u8 = if a { return b } else { c };", true),
        ("match a { | A | B => return c }", true),
        ("if a == None::<u8> || b { return c; }", true),
        ("if let 100.. | 0 | 1 = a { return b; }", true),
        ("let f = match a { A => |x| return x };", false),
        ("let f = |x| if x > 1 { x } else { return 0 };", false),
        (
            "let f = |a: &str| { if a { return None; } b }; c(f);",
            false,
        ),
        (
            "let f = a.map(|| { return 1 }).b(move |x| -> u8 { return x });",
            false,
        ),
        (
            "let f = a.filter_map(|x| if x.b { Some(x) } else { return None });",
            false,
        ),
        (
            "let f = |n: u64| -> Result<u64, E> { return Err(n) }; f(1);",
            false,
        ),
        ("walk(&mut |x| { if x.done { return; } });", false),
        ("let f = async |a, b| return a; let g = || return 1;", false),
        (
            "let a = async move { return 1 }; fn b() -> u8 { return 1 }",
            false,
        ),
    ] {
        let tokens: TokenStream = statements.parse().unwrap_or_default();
        let found = find_return(&tokens.into_iter().collect::<Vec<_>>());
        assert_eq!(found.is_some(), returns, "{statements}");
    }
}

#[test]
fn the_output_of_a_boxed_future_is_in_its_type() {
    for (ty, output) in [
        (
            "::core::pin::Pin<Box<dyn Future<Output = u8> + Send + 'a>>",
            "u8",
        ),
        (
            "Pin<Box<(dyn Send + Future<Output = Vec<u8>>)>>",
            "Vec < u8 >",
        ),
        (
            "BoxFuture<'a, u8>",
            "< BoxFuture < 'a , u8 > as :: core :: future :: Future > :: Output",
        ),
        (
            "f::LocalBoxFuture<u8>",
            "< f :: LocalBoxFuture < u8 > as :: core :: future :: Future > :: Output",
        ),
        (
            "BoxFuture",
            "< BoxFuture as :: core :: future :: Future > :: Output",
        ),
        ("Pin<Box<dyn Stream<Item = u8>>>", ""),
        ("Result<u8, Pin<E>>", ""),
        ("Boxed", ""),
    ] {
        let found = |ty: TokenStream| {
            let ty = syn::parse2(ty).ok().as_ref().and_then(output_of);
            ty.map_or_default(|ty: Type| ty.to_token_stream().to_string())
        };
        let tokens: TokenStream = ty.parse().unwrap_or_default();
        assert_eq!(found(tokens.clone()), output, "{ty}");
        // The same type in an invisible group, as `macro_rules!` passes it.
        assert_eq!(
            found(Group::new(Delimiter::None, tokens).into_token_stream()),
            output,
            "{ty}"
        );
    }
}

/// Returns the ending of a function with this body, its error message, or an empty string.
fn ending_of(body: &str) -> String {
    let sig = syn::parse_quote!(fn f() -> F);
    let body = Group::new(Delimiter::Brace, body.parse().unwrap());
    match FinalBlock::parse(&sig, &body) {
        Some(Ok(found)) => found.ending.example(),
        Some(Err(error)) => error.to_string(),
        None => String::new(),
    }
}

const ENDINGS: [&str; 4] = [
    "async move { .. }",
    "async move { .. }.boxed()",
    "async move { .. }.boxed_local()",
    "Box::pin(async move { .. })",
];

#[test]
fn each_ending_may_follow_any_statement() {
    for ending in ENDINGS {
        for before in [
            "",
            "let a = async move { 1 };",
            "if a { b() }",
            "m! { a }",
            "#![allow(unused)]",
        ] {
            assert_eq!(ending_of(&format!("{before} {ending}")), ending, "{before}");
        }
    }
}

#[test]
fn advice_shows_the_ending_that_was_written() {
    for ending in ENDINGS {
        let without_move = ending_of(&ending.replace(" move", ""));
        assert!(without_move.ends_with(&format!("write `{ending}`")));
        let early = ending_of(&format!("if a {{ return b; }} {ending}"));
        assert!(early.ends_with(&format!("`return` inside `{ending}`")));
        let removable = ending_of(&format!("#[cfg(a)] {{ b() }} #[cfg(not(a))] {ending}"));
        assert!(removable.ends_with(&format!("one unconditional `{ending}`")));
    }
}

/// Guarantee 1: each of these could return a future that does some work without the lock.
#[test]
fn block_that_is_not_the_whole_result_is_not_an_ending() {
    for body in [
        "if a { b() } else { async move {} }",
        "match a { A => async move {}.boxed(), B => b }",
        "move || async move {}",
        "a(); || async move {}.boxed()",
        "async move || {}",
        "return async move {}",
        "a + async move {}",
        "m!(a) - async move {}",
        "a(async move {})",
        "a(async move {}).boxed()",
        "async move {}.then(a)",
        "async move {}.then(a).boxed()",
        "async move {}.boxed().then(a)",
        "async move {}.boxed(a)",
        "async move {}.shared()",
        "async move {};",
        "async move {}; a.boxed()",
        "#[cfg(a)] move || async move {}",
        "#[other] async move {}",
    ] {
        assert_eq!(ending_of(body), "", "{body}");
    }
}

#[test]
fn only_the_output_of_impl_future_is_used() {
    for (ty, is_known) in [
        (quote!(impl Send + std::future::Future<Output = u8>), true),
        (quote!(impl Job<Output = u16> + Future<Output = u8>), true),
        (quote!(impl Job<Output = u8>), false),
    ] {
        let grouped = Group::new(Delimiter::None, ty.clone()).into_token_stream();
        for ty in [ty, grouped] {
            let output = output_of_impl(&syn::parse2(ty).unwrap());
            let output = output.map(|ty| ty.to_token_stream().to_string());
            assert_eq!(output.as_deref(), is_known.then_some("u8"));
        }
    }
}
