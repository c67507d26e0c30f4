//! [`Key`], the macro that creates one, and the arguments that are accepted as keys.

use std::fmt;
use std::ops::Deref;

use crate::types::key::{Fault, KeyBuilder, MAX_KEY_BYTES};

/// Creates a [`Key`] from a template.
///
/// The template has the [syntax and encoding](crate::redis_lock#key) of the attribute's `key`, so
/// the same template names the same lock in both. As in `format!`, a placeholder can name anything
/// in scope, and only borrows it.
///
/// `#[async_trait]` renames `self`, but not inside a string. If the compiler reports a moved `self`
/// there, write `let id = &self.id;` first, and then `<id>`.
///
/// # Rejected templates
///
/// These are compile errors, here and in the attribute. To keep text that only looks like a
/// placeholder, quote it, as in `lock_key!("<'{jobs}'>:leader")`.
///
/// - Unknown names, unbalanced braces and `%s`.
/// - A braced name in upper case, such as `{REGION}`, and Spring's `${app.region}` and
///   `#{@settings.region}`.
/// - A placeholder with more than 1,024 bytes of source text or 16 levels of nesting.
///
/// Any name could be a variable here, so `{name}`, `{0}`, `#name` and `$name` are always compile
/// errors too, and so is the `{{` of `format!`. The attribute rejects `{id}`, `#id` and `$id` if `id` is a parameter. A template
/// without any placeholder gives all calls one lock, so the attribute also rejects one that seems
/// to have a placeholder, as `"order:{order}"` does, or `"order:id"` beside a parameter `id`.
///
/// # Rejected values
///
/// A call that uses the key fails with [`InvalidKey`](crate::LockErrorKind::InvalidKey), without
/// contacting Redis, if:
///
/// - a value is empty or blank, even when padded with a fill character;
/// - a placeholder is a `serde_json::Value` and `null`, as a missing field is;
/// - `<x:?>` prints `[redacted`, in either case, or `{ .. }` outside a quoted string, as the
///   secrets of `secrecy`, `oauth2`, `redact` and `zeroize` do, even beside an id;
/// - `<x:?>` formats a `None`, even behind a reference, `Box` or `Arc`;
/// - `<x:?>` formats a `HashMap` or `HashSet`, whose order is unstable (one in a field is not
///   detected);
/// - the key exceeds [`MAX_KEY_BYTES`] without the prefix, or [repeats the default
///   prefix](crate::manual::operating#repeated_prefix).
///
/// Values that print shortened, or with any other mask, are not detected, and share a key.
///
/// # Examples
///
/// Define a key once, and use it for a function and for a block:
///
/// ```
/// use lock_runtime::{Key, LockError, LockManager, lock_key, redis_lock};
/// use std::time::Duration;
///
/// fn stock(sku: &str) -> Key {
///     lock_key!("stock:<sku>")
/// }
///
/// #[redis_lock(key = stock(sku), ttl = "10s")]
/// async fn refresh(sku: &str) -> Result<(), LockError> {
///     count(sku).await
/// }
///
/// async fn recount(locks: &LockManager, sku: &str) -> Result<(), LockError> {
///     locks.lock(stock(sku), Duration::from_secs(10)).run(count(sku)).await
/// }
/// # async fn count(_: &str) -> Result<(), LockError> { Ok(()) }
///
/// assert_eq!(stock("TEE/M").to_string(), "stock:TEE%2FM");
/// ```
#[macro_export]
macro_rules! lock_key {
    ($($template:tt)*) => {
        $crate::__private::render_key!($crate $($template)*)
    };
}

/// The name of a lock, without the manager's prefix.
///
/// Create one with [`lock_key!`], or with [`Key::verbatim`] if other code defines its text.
///
/// Creating a key never fails. A call that uses an invalid key fails with
/// [`InvalidKey`](crate::LockErrorKind::InvalidKey).
#[derive(Clone)]
pub struct Key(KeyBuilder);

impl Key {
    /// Creates a key whose text is used unchanged, without placeholders or percent-encoding.
    ///
    /// Use it for a key that is already deployed, or that comes from configuration. For a new key,
    /// use [`lock_key!`]: `Key::verbatim(format!("stock:{sku}"))` and the template `"stock:<sku>"`
    /// are **different locks** if `sku` needs encoding, as `TEE/M` does.
    ///
    /// The key is invalid if it is empty, longer than [`MAX_KEY_BYTES`] or a `serde_json::Value`
    /// that is `null` or `""`. An empty value inside a longer text is not detected.
    ///
    /// # Examples
    ///
    /// ```
    /// use lock_runtime::Key;
    ///
    /// let name_from_config = String::from("shop:eu/import");
    /// assert_eq!(Key::verbatim(&name_from_config).to_string(), "shop:eu/import");
    /// ```
    #[must_use]
    pub fn verbatim(text: impl fmt::Display) -> Self {
        Self(KeyBuilder::from_display(&text))
    }
}

/// Prints the key without the manager's prefix.
///
/// An invalid key prints its fault, padded to more than [`MAX_KEY_BYTES`], so that a key that is
/// made from this text is invalid too.
impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.fault() {
            None => f.pad(self.0.text()),
            Some(fault) => {
                let cause = format!("(invalid key: {fault})");
                write!(f, "{cause:.<width$}", width = MAX_KEY_BYTES + 1)
            }
        }
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut tuple = f.debug_tuple("Key");
        tuple.field(&self.0.text());
        if let Some(fault) = self.0.fault() {
            tuple.field(&fault);
        }
        tuple.finish()
    }
}

/// Completes the expansion of [`lock_key!`].
#[must_use]
pub fn built_key(builder: KeyBuilder) -> Key {
    Key(builder)
}

/// A [`Key`], a `&'static str`, or a reference to either.
///
/// A borrowed `&str` gets a lifetime error, which cannot be customized. For a local variable, the
/// compiler shows the bound, so the name carries the advice.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a lock key",
    label = "expected a `Key`, a `&Key` or a `&'static str`",
    note = "for a key that is already deployed, write `Key::verbatim(&value)`, which keeps its text",
    note = "if you passed your own type to `lock` or `lock_all`, write `Key::verbatim(String::from(value))` instead, because its `Display` text may differ",
    note = "for a new key, write a template, as in `lock_key!(\"order:<id>\")`",
    note = "replacing `format!` with `lock_key!` changes the keys whose values need percent-encoding, and forgets their retained work: first stop all processes that lock them, and let that retention end"
)]
pub trait KeyOrStaticStrElseUseKeyVerbatim {
    /// Copies the key.
    fn redis_lock_copy(&self) -> KeyBuilder;

    /// Returns the key, without a copy if it is owned.
    fn redis_lock_take(self) -> KeyBuilder
    where
        Self: Sized,
    {
        self.redis_lock_copy()
    }
}

#[diagnostic::do_not_recommend]
impl KeyOrStaticStrElseUseKeyVerbatim for Key {
    fn redis_lock_copy(&self) -> KeyBuilder {
        self.0.clone()
    }

    fn redis_lock_take(self) -> KeyBuilder {
        self.0
    }
}

#[diagnostic::do_not_recommend]
impl KeyOrStaticStrElseUseKeyVerbatim for &'static str {
    fn redis_lock_copy(&self) -> KeyBuilder {
        KeyBuilder::from_constant(self)
    }
}

#[diagnostic::do_not_recommend]
impl<K: KeyOrStaticStrElseUseKeyVerbatim> KeyOrStaticStrElseUseKeyVerbatim for &K {
    fn redis_lock_copy(&self) -> KeyBuilder {
        K::redis_lock_copy(self)
    }
}

/// Evaluates `key = EXPR` for a variable or a field, which stays usable.
pub fn borrowed_key<K: KeyOrStaticStrElseUseKeyVerbatim + ?Sized>(key: &K) -> KeyBuilder {
    key.redis_lock_copy().reject_blank()
}

/// Evaluates `key = EXPR` for a temporary.
pub fn owned_key(key: impl KeyOrStaticStrElseUseKeyVerbatim) -> KeyBuilder {
    key.redis_lock_take().reject_blank()
}

/// A [`Key`], or anything that dereferences to a `Key` or a `str`.
///
/// The compiler infers `Via`, the chain of dereferences. Without it, the implementations would
/// overlap.
#[diagnostic::on_unimplemented(
    message = "`{Self}` does not name a lock",
    label = "expected a `Key` or a `&str`"
)]
pub trait KeyOrStr<Via> {
    /// Returns the text, or the fault of an invalid key and the text to name in the error.
    fn to_text(&self) -> Result<String, (String, Fault)>;
}

impl KeyOrStr<()> for Key {
    fn to_text(&self) -> Result<String, (String, Fault)> {
        self.0.clone().validate()
    }
}

impl KeyOrStr<()> for str {
    fn to_text(&self) -> Result<String, (String, Fault)> {
        Ok(self.to_owned())
    }
}

#[diagnostic::do_not_recommend]
impl<Via, P: Deref<Target: KeyOrStr<Via>> + ?Sized> KeyOrStr<(Via,)> for P {
    fn to_text(&self) -> Result<String, (String, Fault)> {
        P::Target::to_text(self)
    }
}
