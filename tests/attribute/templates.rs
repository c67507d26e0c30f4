//! Key templates in annotated functions. Different values never share a key, each template feature
//! renders correctly, and values that could lock the wrong resource are rejected.

use std::cell::Cell;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt::{self, Debug};

use lock_runtime::{KeyFault, LockError, LockErrorKind, LockManager, redis_lock};
use tokio::runtime::{Builder, Runtime};

/// Runs calls on a fresh in-memory backend that has no key prefix.
struct Keys {
    locks: LockManager,
    runtime: Runtime,
}

impl Keys {
    fn new() -> Self {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        Self {
            locks: LockManager::builder().prefix("").build_in_memory(),
            runtime,
        }
    }

    fn of<T>(&self, call: impl Future<Output = Result<T, LockError>>) -> Result<T, LockError> {
        self.runtime.block_on(self.locks.scope(call))
    }
}

pub(crate) mod uniqueness {
    use super::*;
    use proptest::prelude::*;
    use proptest::sample::select;
    use proptest::test_runner::{RngSeed, TestRunner};

    /// A template, the function that uses it, and a function that formats its values without
    /// encoding.
    struct Template {
        text: &'static str,
        placeholders: usize,
        key: fn(&Keys, &[&str]) -> Result<String, LockError>,
        rendered: fn(&[&str]) -> Vec<String>,
    }

    macro_rules! templates {
        ($($name:ident($($value:ident as $format:literal),+) $key:literal;)+) => {
            $(
                #[redis_lock(key = $key, ttl = "30s", lease = lock)]
                async fn $name($($value: &str),+) -> Result<String, LockError> {
                    Ok(lock.key().to_owned())
                }
            )+

            const TEMPLATES: &[Template] = &[$(
                Template {
                    text: $key,
                    placeholders: [$(stringify!($value)),+].len(),
                    key: |keys, values| {
                        let &[$($value),+] = values else { panic!("{} got the wrong number of values", $key) };
                        keys.of($name($($value),+))
                    },
                    rendered: |values| {
                        let &[$($value),+] = values else { panic!("{} got the wrong number of values", $key) };
                        vec![$(format!($format, $value)),+]
                    },
                }
            ),+];
        };
    }

    // These templates put separators (`:`, `/`, `{`, `}`) at the start, middle and end of the
    // literal text between placeholders. Some literal text also resembles a plain or
    // percent-encoded value.
    templates! {
        one(a as "{}") "<a>";
        embedded(a as "{}") "%:a<a>a:%";
        colon(a as "{}", b as "{}") "<a>:<b>";
        slash(a as "{}", b as "{}") "<a>/<b>";
        opening(a as "{}", b as "{}") "<a>{<b>}";
        closing(a as "{}", b as "{}") "{<a>}<b>";
        hash_tag(a as "{}", b as "{}") "cart:{user:<a>}:<b>";
        before_the_separator(a as "{}", b as "{}") "<a>a%:<b>";
        after_the_separator(a as "{}", b as "{}") "<a>:%3Aa<b>a";
        long_separator(a as "{}", b as "{}") "<a>:/:<b>";
        debug(a as "{:?}", b as "{:?}") "<a:?>:<b:?>";
        padded_and_cut(a as "{:3}", b as "{:.2}") "<a:3>:<b:.2>";
        three(a as "{}", b as "{}", c as "{}") "<a>:<b>/<c>";
        three_braced(a as "{}", b as "{}", c as "{}") "<a>{<b>}<c>";
    }

    /// The characters that must be encoded in a value.
    const SEPARATORS: [char; 4] = [':', '/', '{', '}'];

    /// Recovers the rendered values from a key. If that is always possible, different values cannot
    /// produce the same key.
    fn values_of(key: &str, template: &str) -> Option<Vec<String>> {
        // Literals and placeholders alternate, starting and ending with a literal.
        let mut texts = template.split(['<', '>']).step_by(2);
        let mut rest = key.strip_prefix(texts.next()?)?;
        let mut values = Vec::new();
        for text in texts {
            let end = match text.find(SEPARATORS) {
                // Encoded values contain no separator, so the next separator belongs to the
                // template's literal text.
                Some(at) => rest.find(SEPARATORS)?.checked_sub(at)?,
                // A literal without a separator can only be the last part of the template.
                None => rest.len().checked_sub(text.len())?,
            };
            let (value, after) = rest.split_at_checked(end)?;
            rest = after.strip_prefix(text)?;
            values.push(decoded(value)?);
        }
        rest.is_empty().then_some(values)
    }

    fn decoded(value: &str) -> Option<String> {
        let mut parts = value.split('%');
        let mut bytes = parts.next()?.as_bytes().to_vec();
        for part in parts {
            let (digits, text) = part.split_at_checked(2)?;
            bytes.push(u8::from_str_radix(digits, 16).ok()?);
            bytes.extend(text.as_bytes());
        }
        String::from_utf8(bytes).ok()
    }

    /// Generates arbitrary strings, and strings of separators, escapes and unusual whitespace.
    pub(crate) fn text() -> impl Strategy<Value = String> {
        let tricky = select(
            &[
                ":", "/", "{", "}", "%", "%3A", "%25", "3A", "25", "<", ">", "<<", "a", "A", "\"",
                "\\", " ", "\t", "\r\n", "\0", "\u{7f}", "\u{85}", "\u{9f}", "\u{a0}", "\u{1680}",
                "\u{2003}", "\u{2028}", "\u{3000}", "\u{feff}", "\u{200b}", "e\u{301}", "é",
                "上海", "🦀",
            ][..],
        );
        prop_oneof![
            3 => prop::collection::vec(tricky, 0..6).prop_map(|parts| parts.concat()),
            2 => prop::collection::vec(any::<char>(), 0..12).prop_map(String::from_iter),
            1 => (any::<char>(), 300..1030_usize).prop_map(|(c, times)| String::from_iter(vec![c; times])),
        ]
    }

    fn check(keys: &Keys, template: &Template, values: &[&str]) -> Result<(), TestCaseError> {
        let rendered = (template.rendered)(values);
        let key = match (template.key)(keys, values) {
            Ok(key) => key,
            Err(error) if error.kind() == LockErrorKind::InvalidKey => {
                let is_blank =
                    |value: &String| value.chars().all(|c| c.is_whitespace() || c.is_control());
                let empty = rendered
                    .iter()
                    .any(|value| is_blank(value) || value == "\"\"");
                // Encoding at most triples a value's length, and each template is shorter than 100
                // bytes.
                let long = rendered.iter().map(String::len).sum::<usize>() > (1024 - 100) / 3;
                prop_assert!(empty || long, "valid values were rejected: {error}");
                return Ok(());
            }
            Err(other) => return Err(TestCaseError::fail(other.to_string())),
        };
        prop_assert!(
            rendered.iter().all(|value| !value.is_empty()),
            "{key:?} has an empty value in it"
        );
        prop_assert!(key.len() <= 1024, "{} bytes", key.len());
        prop_assert!(
            !key.contains(|c: char| c.is_whitespace() || c.is_control()),
            "{key:?} contains whitespace or a control character"
        );
        prop_assert_eq!(
            values_of(&key, template.text),
            Some(rendered),
            "from the key {:?}",
            key
        );
        Ok(())
    }

    #[test]
    fn values_can_be_decoded_from_the_key() {
        let keys = Keys::new();
        let config = ProptestConfig {
            cases: 150,
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        };
        for template in TEMPLATES {
            let values = prop::collection::vec(text(), template.placeholders);
            let outcome = TestRunner::new(config.clone()).run(&values, |values| {
                let values: Vec<&str> = values.iter().map(String::as_str).collect();
                check(&keys, template, &values)
            });
            outcome.unwrap_or_else(|failure| panic!("{}: {failure}", template.text));
        }
    }

    /// Renders each two-placeholder template with all pairs of short strings, and compares the keys
    /// directly instead of decoding them. Many pairs would collide if values were not encoded.
    #[test]
    fn no_two_sets_of_values_share_a_key() {
        const PARTS: [&str; 7] = [":", "/", "{", "}", "%", "%3A", "a"];
        let keys = Keys::new();
        let mut texts: Vec<String> = PARTS.iter().map(ToString::to_string).collect();
        texts.extend(
            PARTS
                .iter()
                .flat_map(|first| PARTS.map(|second| format!("{first}{second}"))),
        );
        for template in TEMPLATES
            .iter()
            .filter(|template| template.placeholders == 2)
        {
            let mut seen: HashMap<String, Vec<String>> = HashMap::new();
            for a in &texts {
                for b in &texts {
                    let values = [a.as_str(), b.as_str()];
                    let key = (template.key)(&keys, &values).unwrap();
                    let rendered = (template.rendered)(&values);
                    let earlier = seen.entry(key).or_insert_with(|| rendered.clone());
                    assert_eq!(
                        *earlier, rendered,
                        "different values give the same key for {}",
                        template.text
                    );
                }
            }
        }
    }
}

mod features {
    use super::*;

    /// Declares a function with a template, calls it, and compares the key.
    macro_rules! key {
        ($key:literal, fn($($parameters:tt)*), ($($values:expr),*), $expected:literal) => {{
            #[allow(unused_variables, reason = "most are used by the key only")]
            #[redis_lock(key = $key, ttl = "30s", lease = lock)]
            async fn annotated($($parameters)*) -> Result<String, LockError> {
                Ok(lock.key().to_owned())
            }
            assert_eq!(Keys::new().of(annotated($($values),*)).unwrap(), $expected, "{}", $key);
        }};
    }

    #[derive(Clone, Debug)]
    struct Order {
        id: u64,
        lines: Vec<Line>,
        place: (&'static str, (u8, u8)),
        r#match: bool,
    }

    #[derive(Clone, Debug)]
    struct Line {
        sku: String,
    }

    impl Order {
        fn id(&self) -> u64 {
            self.id
        }

        fn line(&self, at: usize) -> &Line {
            &self.lines[at]
        }
    }

    fn order() -> Order {
        let lines = ["left sock", "right/sock"].map(|sku| Line {
            sku: sku.to_owned(),
        });
        Order {
            id: 7,
            lines: lines.into(),
            place: ("上海", (3, 4)),
            r#match: true,
        }
    }

    #[test]
    fn parameters_are_rendered_with_display() {
        key!("order:<id>", fn(id: u64), (7), "order:7");
        key!(
            "order:<id>:<name>",
            fn(name: &str, id: i8),
            ("Ann", -7),
            "order:-7:Ann"
        );
        key!("twice:<id>/<id>", fn(id: char), ('x'), "twice:x/x");
        key!("<id>", fn(id: u64), (7), "7");
        key!("order:< id >", fn(id: u64), (7), "order:7");
        key!("migration", fn(), (), "migration");
        key!("订单:<id>", fn(id: &str), ("上海:1"), "订单:上海%3A1");
        key!(
            "generic:<id>",
            fn(id: impl fmt::Display),
            (format_args!("{}-{}", 1, 2)),
            "generic:1-2"
        );
    }

    #[test]
    fn separators_and_whitespace_in_values_are_percent_encoded() {
        key!("<a>:<b>", fn(a: &str, b: &str), ("a:b", "c"), "a%3Ab:c");
        key!("<a>:<b>", fn(a: &str, b: &str), ("a", "b:c"), "a:b%3Ac");
        key!("v:<v>", fn(v: &str), ("%:/{}"), "v:%25%3A%2F%7B%7D");
        key!(
            "v:<v>",
            fn(v: &str),
            ("a b\tc\n\u{a0}\u{3000}\0"),
            "v:a%20b%09c%0A%C2%A0%E3%80%80%00"
        );
        key!(
            "v:<v>",
            fn(v: &str),
            ("<é-_.~!*'()&=+,;@#>"),
            "v:<é-_.~!*'()&=+,;@#>"
        );
    }

    #[test]
    fn placeholders_access_fields_and_indices() {
        key!("order:<order.id>", fn(order: Order), (order()), "order:7");
        key!(
            "order:<order.id>",
            fn(order: &mut Order),
            (&mut order()),
            "order:7"
        );
        key!(
            "sku:<order.lines[0].sku>",
            fn(order: &Order),
            (&order()),
            "sku:left%20sock"
        );
        key!(
            "sku:<order.lines[at].sku>",
            fn(order: &Order, at: usize),
            (&order(), 1),
            "sku:right%2Fsock"
        );
        key!(
            "place:<order.place.0>:<order.place.1.1>",
            fn(order: &Order),
            (&order()),
            "place:上海:4"
        );
        key!(
            "pair:<pair.0>/<pair.1>",
            fn(pair: (u8, u8)),
            ((1, 2)),
            "pair:1/2"
        );
        key!(
            "raw:<order.match>:<order.r#match>",
            fn(order: &Order),
            (&order()),
            "raw:true:true"
        );
        let stock = HashMap::from([("eu", 5), ("us", 6)]);
        key!(
            r#"stock:<stock["us"]>"#,
            fn(stock: &HashMap<&str, u8>),
            (&stock),
            "stock:6"
        );
        key!(
            "matrix:<m[1][0]>",
            fn(m: [[u8; 2]; 2]),
            ([[1, 2], [3, 4]]),
            "matrix:3"
        );
    }

    #[test]
    fn placeholders_call_methods() {
        key!("order:<order.id()>", fn(order: Order), (order()), "order:7");
        key!(
            "sku:<order.line(1).sku.len()>",
            fn(order: &Order),
            (&order()),
            "sku:10"
        );
        key!(
            "sku:<order.line(at).sku>",
            fn(order: &Order, at: usize),
            (&order(), 0),
            "sku:left%20sock"
        );
        key!(
            r#"name:<name.replace('a', "-").to_uppercase()>"#,
            fn(name: &str),
            ("banana"),
            "name:B-N-N-"
        );
        key!(
            "has:<names.contains(&name)>",
            fn(names: &[&str], name: &str),
            (&["a", "b"], "b"),
            "has:true"
        );
        key!("least:<a.min(b)>", fn(a: u64, b: u64), (7, 5), "least:5");
        key!("pow:<a.pow(2)>", fn(a: i32), (-3), "pow:9");
    }

    #[test]
    fn placeholders_can_use_fields_and_methods_of_self() {
        struct Shop {
            region: &'static str,
            next: Cell<u32>,
        }
        impl Shop {
            fn region(&self) -> &str {
                self.region
            }

            #[redis_lock(key = "<self.region>:<self.region()>:<id>", ttl = "30s", lease = lock)]
            async fn by_reference(&self, id: u8) -> Result<String, LockError> {
                self.next.set(self.next.get() + 1);
                Ok(lock.key().to_owned())
            }

            #[redis_lock(key = "<self.next.get()>", ttl = "30s", lease = lock)]
            async fn mutable(&mut self) -> Result<String, LockError> {
                self.region = "us";
                Ok(lock.key().to_owned())
            }

            #[redis_lock(key = "<self.region>", ttl = "30s", lease = lock)]
            async fn by_value(self) -> Result<String, LockError> {
                Ok(lock.key().to_owned())
            }

            #[redis_lock(key = "<self.region>", ttl = "30s", lease = lock)]
            async fn boxed(self: Box<Self>) -> Result<String, LockError> {
                Ok(lock.key().to_owned())
            }
        }
        let keys = Keys::new();
        let mut shop = Shop {
            region: "eu",
            next: Cell::new(4),
        };
        assert_eq!(keys.of(shop.by_reference(7)).unwrap(), "eu:eu:7");
        assert_eq!(keys.of(shop.mutable()).unwrap(), "5");
        assert_eq!(
            keys.of(Box::new(Shop {
                region: "asia",
                next: Cell::new(0)
            })
            .boxed())
                .unwrap(),
            "asia"
        );
        assert_eq!(keys.of(shop.by_value()).unwrap(), "us");
    }

    const REGION: &str = "eu west";
    static SHARD: u8 = 3;

    mod config {
        pub(super) const REGION: &str = "us";
        pub(super) mod nested {
            pub(in super::super) static SHARD: u8 = 4;
        }
    }

    #[test]
    fn placeholders_access_constants_and_statics() {
        trait Regional {
            const REGION: &'static str;

            #[redis_lock(key = "<Self::REGION>:<N>", ttl = "30s", lease = lock)]
            async fn sync<const N: usize>(&self, _: [u8; N]) -> Result<String, LockError> {
                Ok(lock.key().to_owned())
            }
        }
        struct Eu;
        impl Regional for Eu {
            const REGION: &'static str = "eu";
        }

        key!("<REGION>:<SHARD>:<id>", fn(id: u64), (7), "eu%20west:3:7");
        key!("<config::REGION>:<config::nested::SHARD>", fn(), (), "us:4");
        key!(
            "<self::config::REGION>:<super::features::SHARD>",
            fn(),
            (),
            "us:3"
        );
        key!("<crate::templates::features::SHARD>", fn(), (), "3");
        key!("<::std::f64::consts::PI:.3>", fn(), (), "3.142");
        key!("<u8::MAX>:<REGION.len()>", fn(), (), "255:7");
        assert_eq!(Keys::new().of(Eu.sync([0; 5])).unwrap(), "eu:5");
    }

    #[test]
    fn placeholders_access_pattern_bindings() {
        struct Path<T>(T);

        #[redis_lock(key = "<count>:<first>", ttl = "30s", lease = lock)]
        async fn mutable(mut count: u64, (mut first, _): (u8, u8)) -> Result<String, LockError> {
            count += 1;
            first += 1;
            Ok(format!("{} {count} {first}", lock.key()))
        }

        key!("order:<order_id>", fn(Path(order_id): Path<u64>), (Path(7)), "order:7");
        key!("<user>:<cart>", fn(Path((user, cart)): Path<(u64, String)>), (Path((7, "c/1".into()))), "7:c%2F1");
        key!(
            "<id>:<first.sku>:<x>",
            fn(Order { id, place: (_, (x, _)), .. }: Order, [first, ..]: &[Line; 1]),
            (order(), &[Line { sku: "s".into() }]),
            "7:s:3"
        );
        key!("<whole.0>:<x>", fn(whole @ (x, _): (u8, u8)), ((1, 2)), "1:1");
        key!("<a>:<b>", fn(&(ref a, b): &(String, u8)), (&("a".to_owned(), 2)), "a:2");
        key!("<a>:<b>:<rest.len()>", fn([a, b, rest @ ..]: [u8; 5]), ([1, 2, 3, 4, 5]), "1:2:3");
        assert_eq!(Keys::new().of(mutable(7, (1, 2))).unwrap(), "7:1 8 2");
    }

    #[test]
    fn placeholders_accept_raw_identifiers() {
        key!("kind:<type>:<r#type>", fn(r#type: &str), ("a"), "kind:a:a");
        key!("kind:<r#kind>", fn(kind: &str), ("a"), "kind:a");
        key!("<r#move>:<r#fn.len()>", fn((r#move, r#fn): (u8, &str)), ((1, "ab")), "1:2");
    }

    #[derive(Debug)]
    #[expect(dead_code, reason = "only `Debug` reads what is in it")]
    enum State {
        Open,
        Paid { at: u8 },
    }

    #[test]
    fn placeholders_accept_format_specs() {
        key!("<id:08>", fn(id: u64), (7), "00000007");
        key!("<state:?>", fn(state: State), (State::Open), "Open");
        key!(
            "<state:?>",
            fn(state: State),
            (State::Paid { at: 7 }),
            "Paid%20%7B%20at%3A%207%20%7D"
        );
        key!("<text:?>", fn(text: &str), ("a\"b"), "\"a\\\"b\"");
        key!(
            "<id:x>:<id:#X>:<id:#06b>:<id:o>",
            fn(id: u8),
            (10),
            "a:0xA:0b1010:12"
        );
        key!(
            "<ratio:.2>/<ratio:+.1>/<ratio:e>",
            fn(ratio: f64),
            (1234.567),
            "1234.57/+1234.6/1.234567e3"
        );
        key!("[<name:4>]", fn(name: &str), ("ab"), "[ab%20%20]");
        key!(
            "<name:-<4>:<name:-^4>:<name:.1>",
            fn(name: &str),
            ("ab"),
            "ab--:-ab-:a"
        );
        key!(
            "<order.id:03>:<order.lines[0].sku:.4>",
            fn(order: Order),
            (order()),
            "007:left"
        );
        key!("<u8::MAX:x>", fn(), (), "ff");
    }

    #[test]
    fn literal_angle_brackets_and_braces_are_rendered() {
        key!("a<<b>>c:<id>", fn(id: u64), (7), "a<b>c:7");
        key!("<<<id>>>", fn(id: u64), (7), "<7>");
        key!("<<id>>", fn(id: u64), (7), "<id>");
        key!("{user:<id>}:cart", fn(id: u64), (7), "{user:7}:cart");
        key!("{<id>}:cart", fn(id: u64), (7), "{7}:cart");
        key!("{carts}:<id>", fn(id: &str), ("{x}"), "{carts}:%7Bx%7D");
        key!("{a{<id>}}", fn(id: u64), (7), "{a{7}}");
        key!("100%:<id>\\\"\t'", fn(id: u64), (7), "100%:7\\\"\t'");
    }

    /// The key is rendered exactly once, and not before the first poll.
    #[test]
    fn key_is_rendered_once_after_first_poll() {
        struct Counting<'a>(&'a Cell<u32>);
        impl fmt::Display for Counting<'_> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.set(self.0.get() + 1);
                write!(f, "{}", self.0.get())
            }
        }
        #[redis_lock(key = "<value>", ttl = "30s", lease = lock)]
        async fn annotated(value: Counting<'_>) -> Result<String, LockError> {
            tokio::task::yield_now().await;
            Ok(lock.key().to_owned())
        }
        let rendered = Cell::new(0);
        let call = annotated(Counting(&rendered));
        assert_eq!(rendered.get(), 0);
        assert_eq!(Keys::new().of(call).unwrap(), "1");
        assert_eq!(rendered.get(), 1);
    }
}

mod refusals {
    use super::*;

    #[redis_lock(key = "user:<first.trim()>:<last:.1>", ttl = "30s")]
    async fn rename(first: &str, last: &str) -> Result<(), LockError> {
        panic!("the body of {first} {last} runs without a lock")
    }

    #[redis_lock(key = "doc:<name>", ttl = "30s", lease = lock)]
    async fn open(name: &str) -> Result<usize, LockError> {
        Ok(lock.key().len())
    }

    #[track_caller]
    fn fault<T: Debug>(outcome: Result<T, LockError>) -> (KeyFault, String) {
        let error = outcome.expect_err("the key should be rejected");
        let message = error.to_string();
        assert!(!error.is_busy() && !error.is_unavailable());
        let Some(fault) = error.key_fault() else {
            panic!("{message}")
        };
        (fault, message)
    }

    #[test]
    fn error_names_the_empty_placeholder() {
        let keys = Keys::new();
        let (reason, message) = fault(keys.of(rename("", "Lee")));
        assert_eq!(reason, KeyFault::EmptyPlaceholder("first.trim()"));
        assert_eq!(
            message,
            "lock \"user::L\" (template \"user:<first.trim()>:<last:.1>\", function attribute::templates::refusals::rename) \
             has no valid key: <first.trim()> has no value: it is empty, blank, `None`, \
             or a JSON field that is missing or null; check it before the call"
        );
        let (reason, message) = fault(keys.of(rename("Ann", "")));
        assert_eq!(reason, KeyFault::EmptyPlaceholder("last"));
        assert!(
            message.contains("has no valid key: <last> has no value"),
            "{message}"
        );
        assert!(message.starts_with("lock \"user:Ann:\""), "{message}");
        // `trim` makes the first value empty. If both values are empty, the error names the first.
        assert_eq!(
            fault(keys.of(rename(" \t", ""))).0,
            KeyFault::EmptyPlaceholder("first.trim()")
        );
    }

    #[test]
    fn blank_values_are_rejected() {
        for blank in [" ", "\t\r\n", "\u{a0}\u{3000}", "\0"] {
            assert_eq!(
                fault(Keys::new().of(open(blank))).0,
                KeyFault::EmptyPlaceholder("name"),
                "{blank:?}"
            );
        }
        assert_eq!(Keys::new().of(open(" a ")).unwrap(), "doc:%20a%20".len());
    }

    #[test]
    fn debug_formatted_placeholder_rejects_option_none_and_empty_strings() {
        #[derive(Debug)]
        enum Discount {
            None,
        }
        #[redis_lock(key = "doc:<value:?>", ttl = "30s", lease = lock)]
        async fn annotated(value: impl Debug) -> Result<String, LockError> {
            Ok(lock.key().to_owned())
        }
        let keys = Keys::new();
        assert_eq!(keys.of(annotated(Some(7))).unwrap(), "doc:Some(7)");
        assert_eq!(
            keys.of(annotated(Discount::None)).unwrap(),
            "doc:None",
            "a user's `None` variant is a valid value"
        );
        assert_eq!(
            fault(keys.of(annotated(None::<u64>))).0,
            KeyFault::EmptyPlaceholder("value")
        );
        assert_eq!(
            fault(keys.of(annotated(&None::<&str>))).0,
            KeyFault::EmptyPlaceholder("value")
        );
        assert_eq!(
            fault(keys.of(annotated(""))).0,
            KeyFault::EmptyPlaceholder("value")
        );
    }

    /// Equal hash collections can iterate in different orders, which would give different keys.
    #[test]
    fn unordered_collections_are_rejected() {
        #[redis_lock(key = "doc:<value:?>", ttl = "30s", lease = lock)]
        async fn annotated(value: impl Debug) -> Result<String, LockError> {
            Ok(lock.key().to_owned())
        }
        #[redis_lock(key = "doc:<value:#?>", ttl = "30s", lease = lock)]
        async fn pretty(value: &HashSet<u8>) -> Result<String, LockError> {
            Ok(lock.key().to_owned())
        }
        let keys = Keys::new();
        let (reason, message) = fault(keys.of(annotated(HashSet::from([1, 2]))));
        assert_eq!(reason, KeyFault::Unordered("value"));
        assert!(
            message.contains("<value> contains a `HashMap` or `HashSet`"),
            "{message}"
        );
        assert_eq!(
            fault(keys.of(annotated(Some(HashMap::from([(1, 2)]))))).0,
            KeyFault::Unordered("value")
        );
        assert_eq!(
            fault(keys.of(pretty(&HashSet::from([1, 2])))).0,
            KeyFault::Unordered("value")
        );
        assert_eq!(
            keys.of(annotated(BTreeSet::from([2, 1]))).unwrap(),
            "doc:%7B1,%202%7D"
        );
    }

    #[test]
    fn empty_value_is_rejected_even_with_padding_or_pretty_printing() {
        #[redis_lock(key = "doc:<value:#?>", ttl = "30s", lease = lock)]
        async fn pretty(value: Option<u64>) -> Result<String, LockError> {
            Ok(lock.key().to_owned())
        }
        #[redis_lock(key = "doc:<value.trim():*^4>", ttl = "30s", lease = lock)]
        async fn filled(value: &str) -> Result<String, LockError> {
            Ok(lock.key().to_owned())
        }
        let keys = Keys::new();
        assert_eq!(
            fault(keys.of(pretty(None))).0,
            KeyFault::EmptyPlaceholder("value")
        );
        assert!(keys.of(pretty(Some(7))).unwrap().starts_with("doc:Some("));
        assert_eq!(
            fault(keys.of(filled(" "))).0,
            KeyFault::EmptyPlaceholder("value.trim()")
        );
        assert_eq!(keys.of(filled("ab")).unwrap(), "doc:*ab*");
    }

    #[test]
    fn key_over_one_kib_is_rejected() {
        let keys = Keys::new();
        assert_eq!(keys.of(open(&"n".repeat(1020))).unwrap(), 1024);
        let (reason, message) = fault(keys.of(open(&"n".repeat(1021))));
        assert_eq!(reason, KeyFault::TooLong);
        assert!(
            message.ends_with("has no valid key: the key is longer than 1024 bytes"),
            "{message}"
        );
        let place = "(template \"doc:<name>\", function attribute::templates::refusals::open)";
        assert!(message.contains(place), "{message}");
        // The limit applies to the encoded length in bytes.
        assert_eq!(keys.of(open(&"%".repeat(340))).unwrap(), 1024);
        assert_eq!(fault(keys.of(open(&"%".repeat(341)))).0, KeyFault::TooLong);
        assert_eq!(keys.of(open(&"é".repeat(510))).unwrap(), 1024);
        assert_eq!(fault(keys.of(open(&"é".repeat(511)))).0, KeyFault::TooLong);
        // The error message truncates a very long key.
        let (reason, message) = fault(keys.of(open(&"n".repeat(1 << 20))));
        assert_eq!(reason, KeyFault::TooLong);
        assert!(message.len() < 1500, "{} bytes", message.len());
    }

    #[test]
    fn length_limit_excludes_the_prefix() {
        let keys = Keys {
            locks: LockManager::builder()
                .prefix("p".repeat(2000))
                .build_in_memory(),
            ..Keys::new()
        };
        assert_eq!(keys.of(open(&"n".repeat(1020))).unwrap(), 3024);
        assert_eq!(fault(keys.of(open(&"n".repeat(1021)))).0, KeyFault::TooLong);
    }

    #[test]
    fn key_is_invalid_if_formatting_a_placeholder_returns_an_error() {
        struct Broken;
        impl fmt::Display for Broken {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("half")?;
                Err(fmt::Error)
            }
        }
        #[redis_lock(key = "<value>", ttl = "30s")]
        async fn annotated(value: Broken) -> Result<(), LockError> {
            Ok(())
        }
        fault(Keys::new().of(annotated(Broken)));
    }
}
