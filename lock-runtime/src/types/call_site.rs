//! The call site of an acquisition, which events, metrics and errors report.

use std::fmt;
use std::panic::Location;

/// The key template and the function of an acquisition.
#[derive(Clone, Copy)]
pub struct CallSite {
    template: &'static str,
    function: FunctionName,
    /// The location of the attribute or of the call to `LockManager::lock`.
    at: &'static Location<'static>,
}

/// Identifies a call site by a static address, so the number of ids is bounded.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct SiteId(usize, usize);

impl CallSite {
    /// Creates a site with a fixed function name.
    #[cfg(test)]
    #[track_caller]
    pub(crate) const fn new(template: &'static str, function: &'static str) -> Self {
        Self {
            template,
            function: FunctionName::Given(function),
            at: Location::caller(),
        }
    }

    /// Creates the site of an annotated function. `item` returns the path of an item inside that
    /// function, because a macro cannot see which type a method belongs to.
    #[must_use]
    #[track_caller]
    pub const fn inside(template: &'static str, item: fn() -> &'static str) -> Self {
        Self {
            template,
            function: FunctionName::Around(item),
            at: Location::caller(),
        }
    }

    /// Creates the site of a call to `LockManager::lock`. The key is not used as the template,
    /// because metric labels must have few values.
    pub(crate) const fn by_hand(caller: &'static Location<'static>) -> Self {
        Self {
            template: "(by hand)",
            function: FunctionName::Caller(caller),
            at: caller,
        }
    }

    /// Returns the key template.
    #[must_use]
    pub fn template(&self) -> &'static str {
        self.template
    }

    /// Returns `true` for the site of an annotated function. All other sites share one placeholder
    /// as their template.
    pub(crate) fn has_template(&self) -> bool {
        !matches!(self.function, FunctionName::Caller(_))
    }

    pub(crate) fn function(&self) -> FunctionName {
        self.function
    }

    pub(crate) fn at(&self) -> &'static Location<'static> {
        self.at
    }

    pub(crate) fn id(&self) -> SiteId {
        let text = |text: &'static str| SiteId(text.as_ptr().addr(), text.len());
        match self.function {
            #[cfg(test)]
            FunctionName::Given(name) => text(name),
            FunctionName::Around(item) => text(item()),
            FunctionName::Caller(at) => SiteId(std::ptr::from_ref(at).addr(), 0),
        }
    }
}

impl fmt::Debug for CallSite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({:?})", self.function, self.template)
    }
}

/// The function that requests a lock.
#[derive(Clone, Copy)]
pub(crate) enum FunctionName {
    #[cfg(test)]
    Given(&'static str),
    /// The annotated function that contains the item with this path.
    Around(fn() -> &'static str),
    /// The location of the call to `LockManager::lock`.
    Caller(&'static Location<'static>),
}

/// Prints a path such as `shop::Orders::pay`, or `file:line` for the guard API.
impl fmt::Display for FunctionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            #[cfg(test)]
            Self::Given(name) => f.write_str(name),
            Self::Around(item) => {
                // The path looks like `shop::pay::{{closure}}::here`, because the body of an async
                // function is a closure.
                let path = item();
                let end = path.rfind("::{{closure}}").or_else(|| path.rfind("::"));
                let path = &path[..end.unwrap_or(path.len())];
                path.split("::{{closure}}")
                    .try_for_each(|part| f.write_str(part))
            }
            Self::Caller(at) => write!(f, "{}:{}", at.file(), at.line()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Orders;

    trait Pay {
        fn pay(&self) -> String;
    }

    macro_rules! name {
        () => {{
            // The closure imitates the body of an async function.
            let name = || {
                static SITE: CallSite = CallSite::inside("order:<id>", {
                    fn here() -> &'static str {
                        std::any::type_name_of_val(&here)
                    }
                    here
                });
                SITE.function().to_string()
            };
            name()
        }};
    }

    impl Orders {
        fn pay(&self) -> String {
            let Self = self;
            name!()
        }
    }

    impl Pay for Orders {
        fn pay(&self) -> String {
            name!()
        }
    }

    #[test]
    fn a_method_is_named_with_its_type() {
        let module = module_path!();
        assert_eq!(Orders.pay(), format!("{module}::Orders::pay"));
        assert_eq!(
            Pay::pay(&Orders),
            format!("<{module}::Orders as {module}::Pay>::pay")
        );
    }

    #[test]
    fn debug_output_has_the_function_and_the_template() {
        assert_eq!(
            format!("{:?}", CallSite::new("order:<id>", "shop::pay")),
            "shop::pay (\"order:<id>\")"
        );
    }
}
