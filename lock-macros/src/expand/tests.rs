use super::*;

fn expanded(args: &str, item: &str) -> String {
    let args = args.parse().unwrap_or_default();
    let item = item.parse().unwrap_or_default();
    attribute(args, &item).to_string()
}

const OPTIONS: &str = "key = \"o:<id>\", ttl = \"30s\"";

#[test]
fn an_error_leaves_the_item_unchanged() {
    for (args, item) in [
        (
            "key = \"o:<oder_id>\", ttl = \"30s\"",
            "async fn f (mut order_id : u64) -> u8 { 1 }",
        ),
        ("", "# [doc = \"d\"] pub async fn f () { }"),
        (OPTIONS, "const fn f (id : u64) { }"),
        (OPTIONS, "impl S { }"),
        (OPTIONS, "async fn f (& self , id : u64) ;"),
    ] {
        let expanded = expanded(args, item);
        let item = item
            .parse::<TokenStream>()
            .map_or_default(|item| item.to_string());
        let (_, errors) = expanded.split_once(&item).unwrap_or_default();
        assert!(errors.contains("compile_error"), "{expanded}");
    }
}

#[test]
fn the_item_and_the_options_are_checked_together() {
    let expanded = expanded("key = \"o\", tll = \"30s\", wait = 5", "const fn f() {}");
    assert_eq!(expanded.matches("compile_error").count(), 3, "{expanded}");
}

#[test]
fn a_body_that_is_still_being_typed_passes() {
    let expanded = expanded(OPTIONS, "async fn f(id: u64) { id. let = ; }");
    assert!(!expanded.contains("compile_error"), "{expanded}");
    assert!(expanded.contains("id . let = ;"), "{expanded}");
}

#[test]
fn unsupported_items_are_explained() {
    for (item, said) in [
        ("const fn f(id: u64) {}", "a `const fn` cannot"),
        ("extern \"C\" fn f(id: u64) {}", "an `extern` function"),
        (
            "unsafe extern \"C\" fn f(id: u64, ...) {}",
            "an `extern` function",
        ),
        ("unsafe fn f(id: u64, ...) {}", "variadic"),
        ("async fn f(id: u64);", "has no body"),
        ("fn f(id: u64) {}", "write `async fn`"),
        (
            "fn f(id: u64) -> X { Box::new(async move {}) }",
            "write `async fn`",
        ),
        (
            "fn f(id: u64) -> X { Box::pin(async {}) }",
            "Box::pin(async move",
        ),
        (
            "fn f(id: u64) -> X { Rc::pin(async move {}) }",
            "write `async fn`",
        ),
        (
            "#[::core::prelude::v1::test] fn f() { async {}; }",
            "put `redis_lock` first",
        ),
        (
            "fn main() { rt().block_on(async {}) }",
            "put `redis_lock` first",
        ),
        ("pub #[inline] async fn f() {}", "expected `fn`"),
        ("impl S {}", "an `impl` block"),
        ("unsafe impl S for T {}", "an `impl` block"),
        ("pub trait T {}", "a trait"),
        ("unsafe trait T {}", "a trait"),
        ("struct S;", "a type"),
        ("enum E {}", "a type"),
        ("type A = B;", "a type"),
        ("pub(crate) mod m {}", "a module"),
        ("const X: u8 = 1;", "a constant"),
        ("unsafe extern \"C\" {}", "foreign functions"),
        ("extern crate a;", "not a function"),
        ("macro_rules! m { () => {} }", "not a function"),
    ] {
        let expanded = expanded("key = \"o\", ttl = \"30s\"", item);
        assert!(expanded.contains(said), "{item}: {expanded}");
    }
    for item in [
        "pub(crate) async fn f() {}",
        "async unsafe fn f() {}",
        "fn f() -> X { let a = 1; ::std::boxed::Box::pin(async move { a },) }",
    ] {
        let expanded = expanded("key = \"o\", ttl = \"30s\"", item);
        assert!(!expanded.contains("compile_error"), "{item}: {expanded}");
    }
}

#[test]
fn only_used_parameters_and_guards_move_into_the_body() {
    let moved = |item: &str, args: &str| {
        let expanded = expanded(args, item);
        let body = expanded
            .rsplit("async move")
            .next()
            .unwrap_or_default()
            .to_owned();
        [
            "let _ = & a",
            "let _ = & b",
            "let _ = & self",
            "let mut b = b",
            "let c = c",
            "let _ = & _d",
        ]
        .into_iter()
        .filter(|wanted| body.contains(wanted))
        .collect::<Vec<_>>()
    };
    let plain = "key = \"o\", ttl = \"30s\"";
    assert_eq!(
        moved("async fn f(&self, a: A, b: B) { b.c(self) }", plain),
        ["let _ = & b", "let _ = & self"]
    );
    assert_eq!(
        moved("async fn f(a: A, b: B) { println!(\"{a}\") }", plain),
        ["let _ = & a"]
    );
    assert_eq!(
        moved(
            "async fn f(a: A, b: B) {}",
            "key = \"o:<b>\", ttl = \"30s\""
        ),
        ["let _ = & b"]
    );
    assert_eq!(moved("async fn f(a: A, _d: D) {}", plain), ["let _ = & _d"]);
    assert_eq!(
        moved("async fn f(a: A, mut b: B, c: C) { c(a) }", plain),
        ["let _ = & a", "let mut b = b", "let c = c"]
    );
    assert_eq!(
        moved("async fn f(a: A) { a = 1 }", plain),
        [""; 0],
        "it gets a second `let` instead"
    );
    assert_eq!(
        moved("async fn f(a: A, _d: &D) {}", plain),
        [""; 0],
        "it has nothing to drop"
    );
    assert_eq!(moved("async fn f(mut b: B) {}", plain), ["let mut b = b"]);
    let boxed = "fn f(a: A, b: B) -> BoxFuture<'static, u8> { Box::pin(async move { 1 }) }";
    assert_eq!(
        moved(boxed, "key = \"o:<a>\", ttl = \"30s\""),
        ["let _ = & a"]
    );
    let or_else = "key = \"o\", ttl = \"30s\", or_else = |_| b";
    assert_eq!(moved("async fn f(mut b: B) {}", or_else), [""; 0]);
    let or_else = "key = \"o:<a>\", ttl = \"30s\", or_else = |_| a";
    assert_eq!(
        moved("async fn f(a: A, b: B) { b }", or_else),
        ["let _ = & b"]
    );
}

/// Guarantee 6: another attribute sees the body as expressions, not as the tokens of a macro call.
#[test]
fn the_body_is_seen_by_a_visitor_of_expressions() {
    use syn::visit::{self, Visit};

    #[derive(Default)]
    struct Marked(usize);

    impl Visit<'_> for Marked {
        fn visit_expr_call(&mut self, call: &syn::ExprCall) {
            if call.func.to_token_stream().to_string() == "marked" {
                self.0 += 1;
            }
            visit::visit_expr_call(self, call);
        }
    }

    let boxed = "fn f() -> BoxFuture<'static, u8> { let a = marked(); Box::pin(async move { marked(marked(a)) }) }";
    for options in [
        "",
        ", on_lost = cancel",
        ", release = background",
        ", hold_after_ok = \"1s\"",
        ", lease = lock",
    ] {
        for item in [
            "async fn f() { marked(); if a { return marked() } loop { marked() } }",
            boxed,
        ] {
            let expanded = expanded(&format!("key = \"o\", ttl = \"30s\"{options}"), item);
            let mut marked = Marked::default();
            if let Ok(function) = syn::parse_str(&expanded) {
                marked.visit_item_fn(&function);
            }
            assert_eq!(marked.0, 3, "{options}: {expanded}");
        }
    }
}

/// An unused `_d` is not captured if another attribute may move the body to a task.
#[test]
fn a_parameter_moves_for_its_drop_unless_the_function_may_be_rewritten() {
    for (attributes, moves) in [
        ("", true),
        ("#[doc = \"d\"] #[clippy::msrv = \"1\"]", true),
        ("#[tracing::instrument(skip_all)]", true),
        ("#[cached]", false),
        ("#[inline] #[tokio::main]", false),
    ] {
        let expanded = expanded(
            "key = \"o\", ttl = \"30s\"",
            &format!("{attributes} async fn f(_d: D) {{}}"),
        );
        assert_eq!(expanded.contains("let _ = & _d"), moves, "{attributes}");
    }
}

/// `mut` and `#[expect]` appear either in the signature or in the rebinding.
#[test]
fn a_parameter_is_mutable_in_one_place() {
    let item = "async fn f(#[expect(x)] mut a: A, #[expect(x)] b: B, ref mut c: C, (mut d, e): (D, E)) { a; b; c; d; e }";
    let expanded = expanded("key = \"o\", ttl = \"30s\"", item);
    let signature =
        "async fn f (a : A , # [expect (x)] b : B , ref mut c : C , (mut d , e) : (D , E))";
    assert!(expanded.starts_with(signature), "{expanded}");
    let body = expanded.split("async move").nth(1).unwrap_or_default();
    for bound in [
        "# [expect (x)] let mut a = a ;",
        "let b = b ;",
        "let c = c ;",
        "let mut d = d ;",
        "let e = e ;",
    ] {
        assert!(body.contains(bound), "{bound}: {body}");
    }
    assert!(
        expanded.contains("let _ = & mut d ;") && !expanded.contains("let _ = & mut a ;"),
        "{expanded}"
    );
}

/// Option expressions are evaluated outside the body, and may mutate parameters.
#[test]
fn a_parameter_that_an_option_names_stays_mutable() {
    let of = |options: &str| {
        expanded(
            &format!("key = \"o:<x>\", ttl = \"30s\", {options}"),
            "async fn f(mut a: A, mut b: B) { a; b }",
        )
    };
    for options in [
        "for x in a.by_ref()",
        "for x in &mut a",
        "for x in y, tag = a.b()",
        "for x in y, or_else = |_| a",
    ] {
        let expanded = of(options);
        assert!(
            expanded.starts_with("async fn f (mut a : A , b : B) { let _ = & mut a ; {"),
            "{expanded}"
        );
        assert!(
            expanded.contains("let mut a = a ; let _ = & mut a ;"),
            "{expanded}"
        );
        assert!(expanded.contains("let mut b = b ; {"), "{expanded}");
    }
}

/// A pattern matches an item of the same name, regardless of hygiene.
#[test]
fn variables_have_names_that_no_item_has() {
    use syn::visit::{self, Visit};

    #[derive(Default)]
    struct Bound(Vec<String>);

    impl Visit<'_> for Bound {
        fn visit_pat_ident(&mut self, pat: &syn::PatIdent) {
            self.0.push(pat.ident.to_string());
            visit::visit_pat_ident(self, pat);
        }
    }

    for options in [
        "wait = \"1s\", renew, max_hold = \"1m\", on_lost = cancel, hold_after_ok = \"1s\", lease = lock",
        "permits = 3",
        "hold_at_least = \"1s\", release = background, fenced, lease = lock, tag = id, manager = id, or_else = f",
        "key = \"p:<sku:*^4>:<sku.len()>:<sku:?>\", for sku in id, if_empty = run, shared",
    ] {
        for item in [
            "async fn f(id: u64) -> u8 { 1 }",
            "async fn f(id: u64) -> ! { loop {} }",
            "fn f(id: u64) -> BoxFuture<'static, u8> { Box::pin(async move { 1 }) }",
        ] {
            let expanded = expanded(&format!("{OPTIONS}, {options}"), item);
            let mut bound = Bound::default();
            if let Ok(function) = syn::parse_str(&expanded) {
                bound.visit_item_fn(&function);
            }
            let (ours, others): (Vec<_>, Vec<_>) = bound
                .0
                .iter()
                .partition(|name| name.starts_with("redis_lock_"));
            assert!(ours.len() > 5, "{expanded}");
            assert!(
                others
                    .iter()
                    .all(|name| ["id", "lock", "sku"].contains(&name.as_str())),
                "{others:?}"
            );
        }
    }
}

/// `macro_rules!` leaves an invisible group around a `$body:block`.
#[test]
fn a_body_from_another_macro_is_found() {
    let body = Group::new(Delimiter::None, quote!({ id }));
    let expanded = attribute(
        OPTIONS.parse().unwrap_or_default(),
        &quote!(async fn f(id: u64) #body),
    )
    .to_string();
    assert!(!expanded.contains("compile_error"), "{expanded}");
}

#[test]
fn attributes_at_the_start_of_a_body_stay_there() {
    let expanded = expanded(
        OPTIONS,
        "async fn f(id: u64) { #![allow(a)] #![allow(b)] c(#[d] id) }",
    );
    assert!(
        expanded.contains("{ #! [allow (a)] #! [allow (b)] { use"),
        "{expanded}"
    );
    assert_eq!(expanded.matches("#! [allow").count(), 2, "{expanded}");
    assert!(expanded.contains("c (# [d] id)"), "{expanded}");
}

/// Each option becomes a method call, and its value is bound with the expected type.
#[test]
fn options_are_passed_on() {
    const SECONDS: &str =
        ": :: core :: time :: Duration = :: core :: time :: Duration :: from_millis";
    for (option, passed) in [
        (
            "wait = \"5s\"",
            vec![
                format!("let redis_lock_wait {SECONDS} (5000u64) ;"),
                ". wait (redis_lock_wait)".to_owned(),
            ],
        ),
        (
            "renew, max_hold = MAX",
            vec![". renew ()".to_owned(), "Duration = MAX ;".to_owned()],
        ),
        (
            "permits = 3",
            vec![
                ": u32 = 3 ;".to_owned(),
                ". permits (redis_lock_permits)".to_owned(),
            ],
        ),
        (
            "tag = a.b",
            vec![". tag (:: core :: format_args ! (\"{}\" , a . b))".to_owned()],
        ),
        (
            "manager = self.locks",
            vec!["Candidate (& self . locks) . redis_lock_step ()".to_owned()],
        ),
        (
            "for a in b, if_empty = run",
            vec!["Call :: unless_empty".to_owned()],
        ),
        (
            "on_lost = cancel",
            vec!["Cancellable".to_owned(), "OnLost :: Cancel".to_owned()],
        ),
        ("on_lost = continue", vec!["Plain".to_owned()]),
        (
            "release = background",
            vec![". background (& mut redis_lock_slot".to_owned()],
        ),
        (
            "release = wait",
            vec![". wait (& mut redis_lock_slot".to_owned()],
        ),
        (
            "hold_after_ok = \"1s\"",
            vec!["Succeeded :: succeeded (redis_lock_value)".to_owned()],
        ),
        (
            "lease = lock",
            vec![
                "let lock = redis_lock_call . lease () ;".to_owned(),
                ":: Lease = & * lock ;".to_owned(),
            ],
        ),
        ("crate = a::b", vec!["use a :: b :: __private".to_owned()]),
        (
            "shared",
            vec![
                "use lock_runtime :: __private".to_owned(),
                ". shared ()".to_owned(),
            ],
        ),
        (
            "or_else = |_| x",
            vec!["(redis_lock_result , | _ | x)".to_owned()],
        ),
    ] {
        let expanded = expanded(
            &format!("key = \"o:<a>\", ttl = \"30s\", {option}"),
            "async fn f(&self, a: A) {}",
        );
        assert!(!expanded.contains("compile_error"), "{option}: {expanded}");
        for passed in passed {
            assert!(expanded.contains(&passed), "{option}: {passed}: {expanded}");
        }
    }
    let refuses = expanded(
        "key = \"o:<a>\", for a in b, if_empty = refuse, ttl = \"30s\"",
        "async fn f() {}",
    );
    assert!(!refuses.contains("unless_empty"), "{refuses}");
}

/// The output is checked if its type is known and `returns_future` is absent.
#[test]
fn the_output_is_checked_for_unfinished_work() {
    for (options, item, is_checked) in [
        ("", "async fn f() -> u8 { 1 }", true),
        ("", "async fn f() {}", true),
        (", returns_future", "async fn f() -> u8 { 1 }", false),
        ("", "async fn f() -> ! { loop {} }", false),
        ("", "async fn f() -> (!) { loop {} }", false),
        (
            "",
            "fn f() -> BoxFuture<'static, u8> { Box::pin(async move { 1 }) }",
            true,
        ),
        (
            "",
            "fn f() -> BoxFuture<'static, impl A> { Box::pin(async move { 1 }) }",
            false,
        ),
        (
            "",
            "fn f() -> BoxFuture<'static, [impl A; 1]> { Box::pin(async move { 1 }) }",
            false,
        ),
        ("", "fn f() -> Boxed { Box::pin(async move { 1 }) }", false),
    ] {
        let expanded = expanded(&format!("key = \"o\", ttl = \"30s\"{options}"), item);
        assert_eq!(
            expanded.contains("redis_lock_check ()"),
            is_checked,
            "{options} {item}: {expanded}"
        );
    }
}

/// The body gets its type from the boxed future's type or from the enclosing function.
#[test]
fn the_body_has_the_type_that_is_written() {
    for (item, hint) in [
        (
            "async fn f() -> u8 { 1 }",
            "let redis_lock_returns : [fn () -> _ ; 0] = []",
        ),
        (
            "fn f() -> Pin<Box<dyn Future<Output = u8>>> { Box::pin(async move { 1 }) }",
            "None :: < u8 >",
        ),
        (
            "fn f() -> BoxFuture<'static, u8> { Box::pin(async move { 1 }) }",
            "Future > :: Output > {",
        ),
        (
            "fn f() -> Boxed { Box::pin(async move { 1 }) }",
            "let redis_lock_returns : [fn () -> _ ; 0] = []",
        ),
        (
            "async fn f() -> ! { loop {} }",
            "match redis_lock_running . await { }",
        ),
    ] {
        let expanded = expanded("key = \"o\", ttl = \"30s\"", item);
        assert!(expanded.contains(hint), "{item}: {expanded}");
    }
}

/// The key must use the loop variable, and must not encode complete keys.
#[test]
fn a_key_in_a_loop_is_checked() {
    for (options, said) in [
        ("key = \"o\", for a in b", "use `a` in it, or remove `for`"),
        ("key = \"o\", for (a, c) in b", "use `a` and `c` in it"),
        (
            "key = \"<a>\", for a in [format!(\"x:{y}\")]",
            "percent-encodes",
        ),
        ("key = \"<a>\", for a in x(\"/\")", "percent-encodes"),
        ("key = \"<a>\", for a in x(':')", ""),
        ("key = \"<a>\", for a in x(\"y\")", ""),
        ("key = \"<a>\", verbatim, for a in x(\":\")", ""),
        ("key = \"o:<a>\", for a in x(\":\")", ""),
        ("key = \"o\", for _ in b", ""),
        ("key = KEY, for a in b", "use `a` in it"),
        ("key = format!(\"o:{a}\"), for a in b", ""),
    ] {
        let expanded = expanded(&format!("{options}, ttl = \"30s\""), "async fn f(b: B) {}");
        assert_eq!(
            expanded.contains("compile_error"),
            !said.is_empty(),
            "{options}: {expanded}"
        );
        assert!(expanded.contains(said), "{options}: {expanded}");
    }
}

/// `#[async_trait]` replaces a parameter pattern by `__argN`, and moves the pattern into the body.
#[test]
fn a_pattern_that_async_trait_has_hidden_is_explained() {
    let said = |key: &str, parameter: &str| {
        let body = "{ Box::pin(async move { let Path(id) = __arg1; g(id) }) }";
        let item = format!("fn f<'a>({parameter}: Path<u64>, b: B) -> BoxFuture<'a, u8> {body}");
        expanded(&format!("key = \"{key}\", ttl = \"30s\""), &item)
    };
    assert!(said("<id>", "__arg1").contains("`#[async_trait]` has moved into the body of `f`"));
    assert!(said("<id>", "__args").contains("has no parameter `id`"));
    assert!(said("<xyz>", "__arg1").contains(
        "has no parameter `xyz`: use the value that identifies the locked resource (available: `b`)"
    ));
}

/// A `for` belongs to the preceding key, or to the first key if none precedes it.
#[test]
fn each_key_is_rendered_in_its_own_loop() {
    const NEXT: &str = "owned }) ; redis_lock_keys . push";
    const AFTER_LOOP: &str = "break ; } } redis_lock_keys . push";
    for (options, parts) in [
        ("key = \"o\", key = \"p\"", vec!["\"o\"", NEXT, "\"p\""]),
        (
            "for a in x, key = \"o:<a>\", key = \"p\"",
            vec!["for a in x {", "\"o:\"", AFTER_LOOP, "\"p\""],
        ),
        (
            "key = \"o\", key = \"p:<a>\", for a in x",
            vec!["\"o\"", "owned }) ; for a in x {", "\"p:\""],
        ),
        (
            "key = \"o:<a>\", renew, for a in x, key = \"p:<b>\", for b in y, key = \"q\"",
            vec![
                "for a in x {",
                "\"o:\"",
                "break ; } } for b in y {",
                "\"p:\"",
                AFTER_LOOP,
                "\"q\"",
            ],
        ),
    ] {
        let expanded = expanded(&format!("ttl = \"30s\", {options}"), "async fn f() {}");
        let mut rest = expanded.as_str();
        for part in parts {
            let behind = rest.split_once(part).map(|(_, behind)| behind);
            assert!(behind.is_some(), "{options}: {part}: {expanded}");
            rest = behind.unwrap_or_default();
        }
    }
}

#[test]
fn a_loop_over_a_struct_has_its_parentheses() {
    let code = expanded(
        "key = \"report:<day>\", for day in Days { first, last }, ttl = \"30s\"",
        "async fn f(first: u8, last: u8) {}",
    );
    assert!(
        code.contains("for day in (Days { first , last }) { redis_lock_keys . push"),
        "{code}"
    );
}

/// Clippy must not warn about a `_x` that only the generated code uses.
#[test]
fn an_underscored_name_may_be_used() {
    const ALLOWED: &str = "clippy :: used_underscore_binding)]";
    for (key, item, allowed) in [
        ("o", "async fn f(_a: A) {}", vec![" let _ = & _a"]),
        ("o", "async fn f(a: A) { a }", vec![]),
        ("o:<a>", "async fn f(a: A, _b: &B) {}", vec![]),
        (
            "o:<_a>",
            "async fn f(_a: A) {}",
            vec![" let redis_lock_key", " let _ = & _a"],
        ),
    ] {
        let expanded = expanded(&format!("key = \"{key}\", ttl = \"30s\""), item);
        let found: Vec<_> = expanded.split(ALLOWED).skip(1).collect();
        assert_eq!(found.len(), allowed.len(), "{item}: {expanded}");
        assert!(
            found
                .iter()
                .zip(allowed)
                .all(|(found, allowed)| found.starts_with(allowed)),
            "{expanded}"
        );
    }
}

#[test]
fn the_lease_hides_no_parameter() {
    for (name, is_refused) in [("id", true), ("r#id", true), ("lock", false)] {
        let code = expanded(
            &format!("{OPTIONS}, lease = {name}"),
            "async fn f(id: u64) {}",
        );
        assert_eq!(
            code.contains("would shadow the parameter `id`"),
            is_refused,
            "{code}"
        );
    }
}

/// Another attribute may put the body into an async block that does not know its type.
#[test]
fn the_output_is_named_and_checked_above_another_attribute() {
    for (item, is_named) in [
        ("async fn f(id: u64) -> Reply { a }", false),
        ("#[other] async fn f(id: u64) -> Reply { a }", true),
        ("#[other] async fn f(id: u64) -> impl Reply { a }", false),
    ] {
        let code = expanded(OPTIONS, item);
        assert_eq!(code.matches("Reply").count() > 1, is_named, "{code}");
        assert!(code.contains("redis_lock_check"), "{code}");
    }
}

/// `macro_rules!` leaves an invisible group around a `$t:ty`.
#[test]
fn macro_generated_function_may_diverge() {
    let never = Group::new(Delimiter::None, quote!(!));
    let code = attribute(
        quote!(key = "o", ttl = "30s"),
        &quote!(async fn f() -> #never { loop {} }),
    );
    assert!(code.to_string().contains("(! ,)"), "{code}");
}

/// Guarantee 6: the attribute adds no warning to a function whose output may be a future.
#[test]
fn async_yields_async_is_allowed_with_returns_future_or_or_else() {
    for (option, is_allowed) in [
        ("renew", false),
        ("returns_future", true),
        ("or_else = refuse", true),
    ] {
        let expanded = expanded(
            &format!("{OPTIONS}, {option}"),
            "async fn f(id: u64) -> R { r() }",
        );
        assert_eq!(
            expanded.contains("async_yields_async"),
            is_allowed,
            "{option}: {expanded}"
        );
    }
}
