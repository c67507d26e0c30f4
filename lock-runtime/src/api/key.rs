//! [`Key`], the macro that creates one, and the arguments that are accepted as keys.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::Deref;

use crate::types::call_site::CallSite;
use crate::types::error::{LockError, LockName};
use crate::types::key::KeyBuilder;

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
/// - Unknown names and unbalanced braces.
/// - A positional placeholder: `%s`, `%d`, `$1`, `{0}` or `{0:08}`.
/// - A braced name in upper case, such as `{REGION}`, and Spring's `${app.region}` and
///   `#{@settings.region}`.
/// - A placeholder with more than 1,024 bytes of source text or 16 levels of nesting.
/// - A placeholder whose value is [a `Key`](Key#keys-do-not-nest).
///
/// Any name could be a variable here, so `{name}`, `#name` and `$name` are always compile errors
/// too, and so is the `{{` of `format!`. If `id` is a parameter, the attribute rejects `{id}`, and
/// also `#id` and `$id` unless a placeholder uses `id`.
///
/// A template without any placeholder gives all calls one lock. So if the function has parameters,
/// the attribute also rejects one that seems to have a placeholder, as `"order:{order}"` does, or
/// `"order:id"` beside a parameter `id`.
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
/// - the key exceeds [`MAX_KEY_BYTES`](crate::MAX_KEY_BYTES) without the prefix, or [repeats the
///   default prefix](crate::manual::operating#repeated_prefix).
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
/// assert_eq!(stock("TEE/M").as_str()?, "stock:TEE%2FM");
/// # Ok::<(), LockError>(())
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
///
/// Keys are compared, sorted and hashed by their text, however they were created. An invalid key
/// equals no valid key. To log a key, use `Debug`, which prints its text or its fault.
///
/// # Keys do not nest
///
/// A placeholder would encode a key a second time: `"<key>"` would lock `stock%3AA1`, which does
/// not exclude `stock:A1`. Write `key = key`, or put all the values in one template.
///
/// `Key` therefore has no `Display`, so `<key>`, `key_part(key)` and `format!("{key}")` do not
/// compile. Nor does `<key:?>`, even behind references and pointers, or in an `Option`, an array or
/// a `Vec`. The compiler cannot detect:
///
/// - `<x:?>` if `x` has a generic or `dyn` type, or holds the key in any other type, such as a
///   struct or a tuple;
/// - a key that has become text, through [`as_str`](Self::as_str) or `format!("{key:?}")`.
#[derive(Clone)]
pub struct Key(pub(crate) KeyBuilder);

impl Key {
    /// Creates a key whose text is used unchanged, without placeholders or percent-encoding.
    ///
    /// Use it for a key that is already deployed, or that comes from configuration. For a new key,
    /// use [`lock_key!`]: `Key::verbatim(format!("stock:{sku}"))` and the template `"stock:<sku>"`
    /// are **different locks** if `sku` needs encoding, as `TEE/M` does.
    ///
    /// The key is invalid if it is empty, longer than [`MAX_KEY_BYTES`](crate::MAX_KEY_BYTES) or a
    /// `serde_json::Value` that is `null` or `""`. An empty value inside a longer text is not
    /// detected.
    ///
    /// # Examples
    ///
    /// ```
    /// use lock_runtime::Key;
    ///
    /// let name_from_config = String::from("shop:eu/import");
    /// assert_eq!(Key::verbatim(&name_from_config).as_str()?, "shop:eu/import");
    /// # Ok::<(), lock_runtime::LockError>(())
    /// ```
    #[must_use]
    pub fn verbatim(text: impl fmt::Display) -> Self {
        Self(KeyBuilder::from_display(&text))
    }

    /// Returns the text of the key, without the manager's prefix.
    ///
    /// Never put it [in a placeholder](Self#keys-do-not-nest) of a new key.
    ///
    /// # Errors
    ///
    /// Returns an [`InvalidKey`](crate::LockErrorKind::InvalidKey) error if the key is invalid. Only
    /// a call that locks the key can tell whether it repeats the manager's prefix.
    ///
    /// # Examples
    ///
    /// ```
    /// use lock_runtime::lock_key;
    ///
    /// let stock = |sku: &str| lock_key!("stock:<sku>");
    /// assert_eq!(stock("A1").as_str()?, "stock:A1");
    /// assert!(stock("").as_str().is_err());
    /// # Ok::<(), lock_runtime::LockError>(())
    /// ```
    pub fn as_str(&self) -> Result<&str, LockError> {
        const SITE: CallSite = CallSite::inside("(not locked)", || "lock_runtime::Key::as_str");
        let error = |fault| LockError::invalid_key(LockName::new(self.0.excerpt(), SITE), fault);
        self.0.fault().map(error).map_or(Ok(self.0.text()), Err)
    }

    /// Returns what the comparisons use. The text of an invalid key can be that of a valid one.
    fn identity(&self) -> (&str, bool) {
        (self.0.text(), self.0.fault().is_some())
    }
}

// `<x:?>` can print a key that is a field of `x`, so the output for a valid key is part of stored
// keys and must not change. For an invalid key, the mask makes that outer key invalid too.
impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.fault() {
            None => f.debug_tuple("Key").field(&self.0.text()).finish(),
            Some(fault) => write!(f, "Key {{ .. }} (invalid: {fault})"),
        }
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.identity() == other.identity()
    }
}

impl Eq for Key {}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Self) -> Ordering {
        self.identity().cmp(&other.identity())
    }
}

impl Hash for Key {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.identity().hash(state);
    }
}

/// Completes the expansion of [`lock_key!`].
#[must_use]
pub fn built_key(builder: KeyBuilder) -> Key {
    Key(builder)
}

/// A value that names a lock: a [`Key`], a `&'static str`, or a reference to either.
///
/// [`lock`](crate::LockManager::lock), [`lock_all`](crate::LockManager::lock_all) and the
/// attribute's `key = EXPR` accept these types. The trait is sealed, so other crates cannot
/// implement it.
///
/// Other text must state whether its values are percent-encoded, because the two forms are
/// different locks:
///
/// | You have | Write |
/// |---|---|
/// | The values of a new key | [`lock_key!("order:<id>")`](crate::lock_key) |
/// | The text of a deployed key, such as a `String` | [`Key::verbatim(&value)`](Key::verbatim) |
/// | A borrowed `&str`, which gets a lifetime error such as E0521 or E0597 | `Key::verbatim(name)`. The template `"<name>"` would encode the text, and name another lock. |
/// | An `impl Into<String>`, or your own type that converts to the key | `Key::verbatim(Into::<String>::into(value))`, because its `Display` text may differ |
/// | A `Key` behind a pointer, such as an `Arc<Key>` | `&*value` |
///
/// Replacing `format!` with `lock_key!` changes the keys whose values need encoding, and forgets
/// their retained work. First stop all processes that lock them, and let that retention end.
///
/// # Examples
///
/// ```
/// use lock_runtime::{IntoKey, LockManager, LockRequest, lock_key};
/// use std::time::Duration;
///
/// fn request(locks: &LockManager, key: impl IntoKey) -> LockRequest {
///     locks.lock(key, Duration::from_secs(30)).wait(Duration::from_secs(2))
/// }
///
/// # fn example(locks: &LockManager, id: u64) {
/// let sweep = request(locks, "sweep");
/// let order = request(locks, lock_key!("order:<id>"));
/// # }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a lock key",
    label = "expected a `Key`, a `&Key` or a `&'static str`",
    note = "for a key that is already deployed, write `Key::verbatim(&value)`, which keeps its text",
    note = "if the deployed key is the result of `Into<String>`, write `Key::verbatim(Into::<String>::into(value))` instead, because the `Display` text may differ",
    note = "for a `Key` behind a pointer such as `Arc`, dereference it, as in `&*value`",
    note = "for a new key, write a template, as in `lock_key!(\"order:<id>\")`",
    note = "replacing `format!` with `lock_key!` changes the keys whose values need percent-encoding, and forgets their retained work: first stop all processes that lock them, and let that retention end"
)]
pub trait IntoKey: Sealed {
    /// Returns the [`Key`] that this value names, so that a helper can log, compare or inspect it.
    ///
    /// A `&'static str` that contains a placeholder, such as `"order:<id>"`, gives an invalid key.
    ///
    /// # Examples
    ///
    /// ```
    /// use lock_runtime::{IntoKey, Key, lock_key};
    ///
    /// fn is_sweep(key: impl IntoKey) -> bool {
    ///     key.into_key() == Key::verbatim("sweep")
    /// }
    ///
    /// assert!(is_sweep("sweep") && is_sweep(lock_key!("sweep")));
    /// ```
    #[must_use]
    fn into_key(self) -> Key;
}

// Otherwise the compiler says that the trait is implemented for `&str`, without the lifetime.
#[diagnostic::do_not_recommend]
impl IntoKey for Key {
    fn into_key(self) -> Key {
        self
    }
}

#[diagnostic::do_not_recommend]
impl IntoKey for &'static str {
    fn into_key(self) -> Key {
        Key(KeyBuilder::from_constant(self))
    }
}

#[diagnostic::do_not_recommend]
impl<K: IntoKey> IntoKey for &K {
    fn into_key(self) -> Key {
        K::clone(self).into_key()
    }
}

/// Seals [`IntoKey`]. Other crates cannot name this trait.
pub trait Sealed: Clone {}

impl Sealed for Key {}
impl Sealed for &'static str {}
impl<K: Sealed> Sealed for &K {}

/// Evaluates `key = EXPR`.
pub fn key_expression(key: impl IntoKey) -> KeyBuilder {
    key.into_key().0.reject_blank()
}

/// A value that names an existing lock: a [`Key`], a `str`, or anything that dereferences to either.
///
/// [`inspect`](crate::LockManager::inspect), [`remove`](crate::LockManager::remove) and the methods
/// of [`Faults`](crate::Faults) accept these types. Unlike [`IntoKey`], this includes borrowed text,
/// because keys come from errors, listings and other clients. The text is used unchanged.
///
/// The compiler infers `Via`, the chain of dereferences. The trait is sealed, so use it only as a
/// bound.
#[expect(private_bounds, reason = "other crates must not call its method")]
pub trait KeyOrStr<Via>: SealedText<Via> {}

impl KeyOrStr<()> for Key {}
impl KeyOrStr<()> for str {}
impl<Via, P: Deref<Target: KeyOrStr<Via>> + ?Sized> KeyOrStr<(Via,)> for P {}

/// Seals [`KeyOrStr`], and has its method.
pub(crate) trait SealedText<Via> {
    /// Returns a copy of the text. A future that holds it instead of the caller's key is `Send` for
    /// every type of key.
    fn key_text(&self) -> Result<String, LockError>;
}

impl SealedText<()> for Key {
    fn key_text(&self) -> Result<String, LockError> {
        self.as_str().map(str::to_owned)
    }
}

impl SealedText<()> for str {
    fn key_text(&self) -> Result<String, LockError> {
        Ok(self.to_owned())
    }
}

impl<Via, P: Deref<Target: SealedText<Via>> + ?Sized> SealedText<(Via,)> for P {
    fn key_text(&self) -> Result<String, LockError> {
        P::Target::key_text(self)
    }
}
