use super::*;

fn parse(inside: &str) -> Result<Placeholder, String> {
    Placeholder::parse(inside, Span::call_site(), &|_| Span::call_site())
}

fn placeholder(inside: &str) -> Placeholder {
    match parse(inside) {
        Ok(placeholder) => placeholder,
        Err(message) => panic!("{inside}: {message}"),
    }
}

fn error(inside: &str) -> String {
    parse(inside).err().unwrap_or_default()
}

/// Checks the expression and the root names of each placeholder.
#[test]
fn placeholders_are_expressions() {
    for (inside, expr, roots) in [
        ("id", "id", "id"),
        ("r#type", "r#type", "type"),
        ("type", "r#type", "type"),
        ("größe", "größe", "größe"),
        ("self", "self", "self"),
        ("REGION", "REGION", "REGION"),
        ("Self::REGION", "Self::REGION", ""),
        ("config::eu::REGION", "config::eu::REGION", ""),
        ("::app::REGION", "::app::REGION", ""),
        ("super::super::REGION", "super::super::REGION", ""),
        ("self::REGION", "self::REGION", ""),
        ("crate :: REGION", "crate::REGION", ""),
        ("a.b", "a.b", "a"),
        ("a . r#type", "a.r#type", "a"),
        ("a.type.fn()", "a.r#type.r#fn()", "a"),
        ("a.0.1", "a.0.1", "a"),
        ("a[0]", "a[0]", "a"),
        ("a[i].c", "a[i].c", "a i"),
        ("a[\"x\"]", "a[\"x\"]", "a"),
        ("a.b()", "a.b()", "a"),
        (
            "a.b(1, -2i8, \"c\\\"\", 'd', true, false,)",
            "a.b(1,-2i8,\"c\\\"\",'d',true,false,)",
            "a",
        ),
        ("a.b(&c.d, self)", "a.b(&c.d,self)", "a c self"),
        ("a.b(c[d].e(f))", "a.b(c[d].e(f))", "a c d f"),
        ("a.b(1_000u64)", "a.b(1_000u64)", "a"),
    ] {
        let Placeholder {
            value,
            roots: found,
            ..
        } = placeholder(inside);
        assert_eq!(value.to_string().replace(' ', ""), expr, "{inside}");
        assert_eq!(found.join(" "), roots, "{inside}");
    }
}

/// Guarantee 6: a keyword is rejected by this parser or becomes a raw identifier. The list is from
/// the Rust reference.
#[test]
fn no_keyword_becomes_code_that_cannot_be_parsed() {
    let keywords = "_ as async await break const continue crate dyn else enum extern false fn for if impl in let loop match mod \
        move mut pub ref return self Self static struct super trait true type unsafe use where while abstract become box do \
        final gen macro override priv try typeof unsized virtual yield";
    for keyword in keywords.split(' ') {
        for shape in [
            "$", "a.$", "a.r#$", "a.$()", "m::$", "$::A", "a[$]", "a.b(&$)",
        ] {
            let inside = shape.replace('$', keyword);
            if let Ok(Placeholder { value, .. }) = parse(&inside) {
                assert!(
                    syn::parse2::<syn::Expr>(value.clone()).is_ok(),
                    "{inside}: {value}"
                );
            }
        }
    }
    assert_eq!(
        placeholder("a.true").value.to_string().replace(' ', ""),
        "a.r#true"
    );
}

#[test]
fn format_specs_are_parsed() {
    for (inside, text, spec) in [
        ("id:08", "id", Some("08")),
        ("id:?", "id", Some("?")),
        ("id :#06x", "id", Some("#06x")),
        ("id:+.3e", "id", Some("+.3e")),
        ("id:*^10", "id", Some("*^10")),
        ("id:<4", "id", Some("<4")),
        ("id::<4", "id", None),
        ("a::B:08", "a::B", Some("08")),
        ("a.b(\":\"):4", "a.b(\":\")", Some("4")),
    ] {
        if spec.is_none() {
            // `::` is a path, never a spec filled with colons.
            assert!(!error(inside).is_empty(), "{inside}");
            continue;
        }
        let placeholder = placeholder(inside);
        assert_eq!(
            (placeholder.text.as_str(), placeholder.spec.as_deref()),
            (text, spec),
            "{inside}"
        );
    }
    for (inside, expected) in [
        ("id:", "empty format spec"),
        ("id:zz", "invalid format spec"),
        ("id:z?", "invalid format spec"),
        ("id:p", "formats an address"),
        ("id:#018p", "formats an address"),
        ("id:08 ", "invalid format spec"),
        ("id:{}", "invalid format spec"),
        ("id:w$", "from an argument"),
        ("id:.*", "from an argument"),
        ("id:.", "digits should follow"),
    ] {
        assert!(
            error(inside).contains(expected),
            "{inside}: {}",
            error(inside)
        );
    }
}

#[test]
fn invalid_placeholders_are_rejected() {
    for (inside, expected) in [
        ("0", "starts with a number"),
        ("\"x\"", "contains a literal"),
        ("*id", "cannot be parsed at `*id`"),
        ("&id", "cannot be parsed at `&id`"),
        ("id + 1", "cannot be parsed at `+ 1`"),
        ("id as u8", "cannot be parsed at `as u8`"),
        ("a b", "cannot be parsed at `b`"),
        ("id?", "uses `?`"),
        ("id.await", "uses `.await`"),
        ("f(id)", "calls a function"),
        ("a.b::<u8>()", "type arguments"),
        ("a.b::08", "cannot be parsed at `::08`"),
        ("a::<u8>::B", "type arguments"),
        ("a <b", "contains a `<`"),
        ("a.", "ends where a name should follow `.`"),
        ("a.super", "has `super` where a name should follow `.`"),
        ("a::self", "has `self` where a name should follow `::`"),
        ("a.-", "has `-` where a name should follow `.`"),
        ("a::", "ends where a name should follow `::`"),
        ("::", "ends where a name should follow `::`"),
        ("a[0", "is missing a `]`"),
        ("a[0..1]", "range"),
        ("a..b", "range"),
        ("a.b(1", "is missing a `)`"),
        ("a.b(1 2)", "cannot be parsed at `2)`"),
        ("a.b(\"x)", "without its closing `\"`"),
        ("a.b('xy')", "one character"),
        ("a.b(\"\\q\")", "escape"),
        ("a.b(1.5)", "has `1.5` where a decimal integer"),
        ("0.5", "starts with a number"),
        ("a.b(1e5)", "decimal integer"),
        ("a.b(c d)", "cannot be parsed at `d)`"),
        ("a[]", "cannot be parsed at `]`"),
        ("a.b(&)", "cannot be parsed at `)`"),
        ("a.b(,)", "cannot be parsed at `,)`"),
        ("a.b(.c)", "cannot be parsed at `.c)`"),
        ("a.b(c(d))", "calls a function"),
        ("a.b(c])", "cannot be parsed at `])`"),
        ("(a)", "calls a function"),
        ("[a]", "cannot be parsed at `[a]`"),
        ("a)", "cannot be parsed at `)`"),
        ("a // b", "cannot be parsed at `// b`"),
        ("a.b(/* c */)", "cannot be parsed at `/* c */)`"),
        ("a.b(r\"c\")", "contains a literal"),
        ("a.b(r#\"c\"#)", "cannot be parsed at `r#"),
        ("r#self", "cannot be parsed at `r#self`"),
        ("a#b", "cannot be parsed at `#b`"),
        ("true", "contains a literal"),
        ("\"a:b\"", "contains a literal"),
        ("a.b(0x1)", "decimal integer"),
        ("a.b(-x)", "decimal integer"),
        ("a.99999999999", "invalid tuple index"),
    ] {
        assert!(
            error(inside).contains(expected),
            "{inside}: {}",
            error(inside)
        );
    }
}

/// Creating an identifier with these characters would panic.
#[test]
fn non_identifier_characters_are_rejected() {
    for inside in [
        "a.b²",
        "A²",
        "m::X²",
        "a²",
        "²",
        "a.b(c²)",
        "a.0²",
        "::²",
        "a[1²]",
        "r#²",
        "ⓐ",
        "a\u{200b}",
    ] {
        assert!(!error(inside).is_empty(), "{inside}");
    }
}

#[test]
fn length_and_depth_are_limited() {
    let deep = |levels: usize| format!("{}a{}", "a[".repeat(levels), "]".repeat(levels));
    assert_eq!(error(&deep(16)), "");
    assert!(error(&deep(17)).contains("nested too deeply"));
    assert!(error(&deep(300)).contains("nested too deeply"));
    let wide = format!("a.b({})", "1, ".repeat(20));
    assert!(error(&wide).is_empty(), "only what is nested is deep");
    assert_eq!(error(&"a".repeat(1024)), "");
    assert!(error(&"a".repeat(1025)).contains("longer than 1024 bytes"));
    assert!(error(&"a[".repeat(100_000)).contains("longer than 1024 bytes"));
}

/// Every input is either rejected or yields a valid Rust expression.
#[test]
fn no_placeholder_makes_the_macro_panic() {
    const PIECES: [&str; 33] = [
        "a", "self", "type", "r#", "_", "Self", "0", "1u8", "é", "²", "ⓐ", ".", "::", ":", "&",
        "-", ",", "(", ")", "[", "]", "<", ">", "{", "}", "\"", "'", "\\", "?", "#", " ", "08",
        "..",
    ];
    let mut state = 7u32;
    let mut read = 0;
    for _ in 0..20_000 {
        let mut next = |below: u32| {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            usize::try_from((state >> 16) % below).unwrap()
        };
        let length = next(8) + 1;
        let inside: String = (0..length).map(|_| PIECES[next(33)]).collect();
        if let Ok(Placeholder { value, .. }) = parse(&inside) {
            read += 1;
            assert!(syn::parse2::<syn::Expr>(value).is_ok(), "{inside}");
        }
    }
    assert!(read > 400, "only {read} were read");
}
