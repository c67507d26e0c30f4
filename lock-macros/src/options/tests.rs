use super::*;

/// Returns the error messages for `options`.
fn messages_for(options: &str) -> Vec<String> {
    let mut errors = Errors::default();
    let tokens = options.parse().unwrap_or_default();
    Options::parse(tokens, &mut errors);
    errors.messages()
}

#[test]
fn valid_combinations_are_accepted() {
    for options in [
        "key = \"o:<id>\", ttl = \"30s\"",
        "key = \"o:<id>\", ttl = TTL, wait = \"5s\", release = wait, renew, max_hold = \"10m\", on_lost = cancel,",
        "key = \"o\", ttl = \"30s\", lease = lock, tag = a.b(c, d), manager = self.locks, release = background",
        "crate = ::a::b, key = \"o\", ttl = \"30s\", or_else = |error, _: HashMap<A, B>| x",
        "key = \"o\", for x in y, ttl = \"30s\", hold_at_least = \"5s\"",
        "key = \"o\", ttl = \"30s\", hold_at_least = \"30s\"",
        "key = \"o\", ttl = \"30s\", renew, hold_at_least = \"5m\"",
        "key = \"o\", ttl = \"30s\", max_hold = \"1m\", hold_at_least = \"5m\"",
        "key = \"o\", ttl = \"30s\", hold_after_ok = \"50s\"",
        "key = \"o\", ttl = \"30s\", shared, hold_at_least = \"5s\"",
        "key = \"o\", ttl = \"30s\", permits = 3",
        "key = \"o\", ttl = \"30s\", fenced, lease = lock",
        "key = r#\"o\"#, ttl = if a { b } else { c }",
        "key = KEY, key = &name, key = f(a, b), key = format!(\"{a:<4}<{b}>\"), ttl = \"30s\", if = a < b",
        "for a in b, key = \"o\", ttl = \"30s\"",
        "key = \"o\", for a in b, key = \"p\", key = \"q\", for c in d, if_empty = run, ttl = \"30s\"",
    ] {
        assert_eq!(messages_for(options), [""; 0], "{options}");
    }
}

#[test]
fn conflicting_options_are_rejected() {
    for (options, message) in [
        ("max_hold = \"30s\"", "not longer than `ttl`"),
        ("renew, max_hold = \"30s\"", "not longer than `ttl`"),
        ("shared, permits = 3", "remove `shared`"),
        ("fenced", "`fenced` requires `lease`"),
        ("fenced, lease = lock, shared", "remove `shared`"),
        ("fenced, lease = lock, permits = 2", "remove `permits`"),
        ("fenced, lease = lock, for a in b", "combined with `for`"),
        (
            "fenced, lease = lock, key = \"p\"",
            "combined with several keys",
        ),
        ("if_empty = run", "no effect without `for`"),
        ("for a in b, for c in d", "only one `for`"),
        ("hold_at_least = \"31s\"", "longer than `ttl`"),
        (
            "hold_at_least = \"1s\", hold_after_ok = \"1s\"",
            "cannot be combined",
        ),
        ("permits = 0", "would reject every call"),
        ("permits = \"3\"", "maximum number"),
        ("permits = 4294967296", "maximum number"),
    ] {
        let messages = messages_for(&format!("key = \"o\", ttl = \"30s\", {options}"));
        assert!(
            messages.len() == 1 && messages[0].contains(message),
            "{options}: {messages:?}"
        );
    }
}

#[test]
fn a_syntax_error_is_reported_once() {
    for (options, message) in [
        ("key = \"o\"", "missing option `ttl`"),
        ("ttl = \"30s\"", "missing option `key`"),
        ("key = [\"o\", \"p\"], ttl = \"30s\"", "takes a single key"),
        ("key = &[\"o\", \"p\"], ttl = \"30s\"", "takes a single key"),
        ("key = \"o\", tll = \"30s\"", "did you mean `ttl`"),
        (
            "key = \"o\", ttl = \"30s\", ttl = \"30s\"",
            "duplicate option",
        ),
        ("key = \"o\", ttl = 30", "write `ttl = \"30s\"`"),
        ("key = \"o\", ttl", "expected `=`"),
        ("key = \"o\", ttl =", "expected a value"),
        ("key = \"o\", ttl(\"30s\")", "expected `=`"),
        ("key = \"o\" ttl = \"30s\"", "expected `,`"),
        ("key = \"o\", ttl = \"30s\", renew = true", "takes no value"),
        (
            "key = \"o\", ttl = \"30s\", release = later",
            "`release = wait` or `release = background`",
        ),
        (
            "key = \"o\", ttl = \"30s\", on_lost = \"cancel\"",
            "`on_lost = continue` or `on_lost = cancel`",
        ),
        (
            "key = \"o\", ttl = \"30s\", lease = 5",
            "write `lease = lock`",
        ),
        (
            "key = [\"o\", \"p\"], ttl = \"30s\"",
            "repeat the option `key`",
        ),
        ("key = vec![a], ttl = \"30s\"", "repeat the option `key`"),
        ("keys = [a], ttl = \"30s\"", "or use `for`"),
        ("key = \"o:\" + id, ttl = \"30s\"", "expected a template"),
        ("key = \"o\"; ttl = \"30s\"", "separated by commas"),
        ("key = \"o\" % x, ttl = \"30s\"", "expected a template"),
        ("\"o\", \"30s\"", "expected an option name"),
        (
            "key = \"o\", ttl = \"30s\", crate = \"a::b\"",
            "without quotes: write `crate = a::b`",
        ),
        ("key = \"o\", ttl = \"30s\", crate = 5", "expected a path"),
        (
            "key = concat!(\"a\", \":<b>\"), ttl = \"30s\"",
            "not filled in",
        ),
        ("key = \"o\", ttl = \"30s\", for a", "expected `in`"),
        (
            "key = \"o\", ttl = \"30s\", for a in",
            "an iterator expression",
        ),
        ("\"o\", ttl = \"30s\"", "expected an option name"),
        ("key = \"o\", ttl = \"30s\", wait = \"0s\"", "remove `wait`"),
        (
            "key = \"o\", ttl = \"30s\", lease = x, lease = y",
            "duplicate option `lease`",
        ),
        ("key = \"o\", ttl = \"30s\", lease", "as in `lease = lock`"),
        (
            "key = \"o\", ttl = \"30s\", fenced, guard = lock",
            "did you mean `lease`?",
        ),
        (
            "key = \"o\", ttl = \"30s\", hold_at_least = \"0s\"",
            "remove `hold_at_least`",
        ),
        (
            "key = \"o\", ttl = \"30s\", lease = \"x\"",
            "write `lease = lock`",
        ),
        (
            "key = \"o\", ttl = \"30s\", lease = \"5s\"",
            "write `ttl = \"5s\"`",
        ),
    ] {
        let messages = messages_for(options);
        assert!(
            messages.len() == 1 && messages[0].contains(message),
            "{options}: {messages:?}"
        );
    }
}

#[test]
fn errors_are_reported_together() {
    let messages = messages_for(
        "key = 5, ttl = \"soon\", colour = red, renew = true, lease = \"x\", wait = \"5s\"",
    );
    assert_eq!(messages.len(), 5, "{messages:?}");
    assert_eq!(
        messages_for("tll = \"30s\"").len(),
        2,
        "the key is missing, too"
    );
}

#[test]
fn unknown_option_suggests_the_nearest_name() {
    let message = |name| unknown_option(name, OptionSpec::suggest(name));
    assert!(message("tll").contains("did you mean `ttl`?"));
    assert!(message("expire").contains("did you mean `ttl`"));
    assert!(message("orelse").contains("did you mean `or_else`"));
    assert!(message("lock_at_most_for").contains("did you mean `ttl`"));
    assert!(message("lease_time").contains("did you mean `ttl`"));
    assert!(message("retries").contains("did you mean `wait`"));
    assert!(message("wait_time").contains("did you mean `wait`"));
    assert!(!message("look_for").contains("did you mean `for`"));
    assert!(!message("create").contains("did you mean `crate`"));
    assert!(
        !message("shard").contains("did you mean"),
        "`shared` would weaken the lock"
    );
    assert!(message("timeout").contains("`ttl`") && message("timeout").contains("`wait`"));
    for name in ["auto_release", "auto_release_time", "release_after"] {
        let message = message(name);
        assert!(
            message.contains("`ttl` for its expiry") && !message.contains("did you mean"),
            "{message}"
        );
    }
    assert!(message("relase").contains("did you mean `release`"));
    assert!(message("release_on_cancel").contains("did you mean `on_cancel`"));
    let all = message("colour");
    assert!(TABLE.iter().all(|known| all.contains(known.name)), "{all}");
}

/// The usage examples in error messages must be valid.
#[test]
fn every_usage_example_parses() {
    for OptionSpec { name, usage, .. } in TABLE {
        let more = match *name {
            "key" => ", ttl = \"30s\"",
            "ttl" => ", key = \"o\"",
            "if_empty" => ", for a in b, key = \"o\", ttl = \"30s\"",
            "fenced" => ", lease = lock, key = \"o\", ttl = \"30s\"",
            _ => ", key = \"o\", ttl = \"30s\"",
        };
        assert_eq!(messages_for(&format!("{usage}{more}")), [""; 0], "{name}");
    }
}

/// An error points at its cause. For two conflicting options, that is the second one.
#[test]
fn errors_point_at_their_cause() {
    for (options, at) in [
        ("shared, permits = 3", "permits"),
        ("permits = 3, shared", "shared"),
        ("shared, hold_after_ok = \"1s\"", "hold_after_ok"),
        ("hold_after_ok = \"1s\", permits = n", "permits"),
        (
            "hold_after_ok = \"1s\", hold_at_least = \"1s\"",
            "hold_at_least",
        ),
        ("renew, renew", "renew"),
        ("for a in b, for c in d", "for c"),
        ("wait = \"1s\", wait = \"2s\"", "wait = \"2s\""),
        ("hold_at_least = \"31s\"", "\"31s\""),
        ("renew, max_hold = \"29s\"", "\"29s\""),
        ("permits = 0", "0"),
        ("crate = 5", "5"),
        ("tag = a b", "b"),
    ] {
        let options = format!("key = \"o\", ttl = \"30s\", {options}");
        let mut errors = Errors::default();
        Options::parse(options.parse().unwrap_or_default(), &mut errors);
        let first = errors
            .into_tokens()
            .into_iter()
            .next()
            .map(|token| token.span().byte_range().start);
        assert_eq!(first, options.rfind(at), "{options}");
    }
}

/// Matching each `for` with its key must not take cubic time.
#[test]
fn thousands_of_loops_are_parsed() {
    let options = "key = \"o:<a>\", for a in b, ".repeat(5000);
    assert_eq!(messages_for(&format!("{options} ttl = \"30s\"")), [""; 0]);
}

#[test]
fn verbatim_requires_a_template_among_the_keys() {
    for (keys, is_valid) in [
        ("key = stock(sku)", false),
        ("key = lock_key!(\"o:<id>\")", false),
        ("key = a, key = b, for b in c", false),
        ("key = \"<a>\", key = b, key = c", true),
        ("key = a, key = \"<b>\", key = c", true),
        ("key = a, key = b, key = \"<c>\"", true),
    ] {
        let messages = messages_for(&format!("{keys}, verbatim, ttl = \"30s\""));
        assert_eq!(messages.len(), usize::from(!is_valid), "{keys}");
    }
    // A key that is missing or malformed has its own error.
    for key in ["", "key = 7,"] {
        let messages = messages_for(&format!("{key} verbatim, ttl = \"30s\""));
        assert_eq!(messages.len(), 1, "{messages:?}");
    }
}
