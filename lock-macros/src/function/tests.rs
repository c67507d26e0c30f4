use super::*;

/// Returns the part of `body` that the compiler underlines for a wrong output.
fn underlined(body: &str) -> &str {
    let tokens: TokenStream = body.parse().unwrap_or_default();
    let Some(TokenTree::Group(block)) = tokens.into_iter().next() else {
        return "no body";
    };
    let (first, last) = output_span(&block);
    &body[first.byte_range().start..last.byte_range().end]
}

#[test]
fn type_error_points_at_the_last_await() {
    for (body, blamed) in [
        ("{ a; b(c).await }", "b(c)"),
        ("{ a; b.c().await; }", "b.c()"),
        ("{ a; return b(c).await; }", "b(c)"),
        ("{ a; { b; c(d).await } }", "c(d)"),
        ("{ a; unsafe { b(c).await } }", "b(c)"),
        ("{ still. let = ; b(c).await }", "b(c)"),
        ("{ a.await; b }", "{ a.await; b }"),
        ("{ let a = b.await; }", "{ let a = b.await; }"),
        ("{ return }", "{ return }"),
        ("{}", "{}"),
    ] {
        assert_eq!(underlined(body), blamed, "{body}");
    }
}
