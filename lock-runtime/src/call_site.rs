//! Where a lock is asked for: the static part of every event, metric and error.

use std::fmt;
use std::panic::Location;

/// A call site: the template of its key, and the function.
#[derive(Clone, Copy)]
pub struct CallSite {
    template: &'static str,
    function: FunctionName,
    /// Where the attribute stands, or where `manager.lock(..)` was written.
    at: &'static Location<'static>,
}

/// Which site it is, by an address in the program: there are no more of them than the program has.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct SiteId(usize, usize);

impl CallSite {
    /// A site with a name of its own.
    #[cfg(test)]
    #[track_caller]
    pub(crate) const fn new(template: &'static str, function: &'static str) -> Self {
        Self { template, function: FunctionName::Given(function), at: Location::caller() }
    }

    /// The site of an annotated function. `item` names an item inside that function: only the compiler knows the type
    /// that a method belongs to.
    #[must_use]
    #[track_caller]
    pub const fn inside(template: &'static str, item: fn() -> &'static str) -> Self {
        Self { template, function: FunctionName::Around(item), at: Location::caller() }
    }

    /// The site of an acquisition by hand. Its key is no template, and would be too many label values for metrics.
    pub(crate) const fn by_hand(caller: &'static Location<'static>) -> Self {
        Self { template: "(by hand)", function: FunctionName::Caller(caller), at: caller }
    }

    pub(crate) fn template(&self) -> &'static str {
        self.template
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

/// The function that asks for a lock.
#[derive(Clone, Copy)]
pub(crate) enum FunctionName {
    #[cfg(test)]
    Given(&'static str),
    /// The annotated function around the item with this name.
    Around(fn() -> &'static str),
    /// Where `manager.lock(..)` was written.
    Caller(&'static Location<'static>),
}

/// `shop::orders::Orders::pay`; `file:line` by hand.
impl fmt::Display for FunctionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            #[cfg(test)]
            Self::Given(name) => f.write_str(name),
            Self::Around(item) => {
                // `shop::pay::{{closure}}::here`: the body of an async function is a closure.
                let path = item();
                let end = path.rfind("::{{closure}}").or_else(|| path.rfind("::"));
                let path = &path[..end.unwrap_or(path.len())];
                path.split("::{{closure}}").try_for_each(|part| f.write_str(part))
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
            // A closure, as the body of an async function is one.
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
        assert_eq!(Pay::pay(&Orders), format!("<{module}::Orders as {module}::Pay>::pay"));
    }

    #[test]
    fn a_site_is_shown_by_its_function_and_its_template() {
        assert_eq!(format!("{:?}", CallSite::new("order:<id>", "shop::pay")), "shop::pay (\"order:<id>\")");
    }
}
