//! Guarantee 4: marking an error works even if it has a clone, and leaves that clone unchanged.

use super::*;

fn busy() -> LockError {
    LockError::builder(LockErrorKind::Busy).build()
}

#[test]
fn cloned_error_is_not_retryable_inside_a_body() {
    let error = busy();
    assert!(!error.clone().in_body(Duration::ZERO).is_retryable());
    assert!(error.is_retryable());
}

#[test]
fn cloned_error_is_not_retryable_after_later_work() {
    let error = busy();
    let marked = error.clone().before_work(Arc::new(true.into()));
    assert!(!marked.is_retryable() && error.is_retryable());
}

#[test]
fn cloned_error_takes_the_name_of_the_nested_call() {
    let error = busy();
    let name = LockName::new("nested", CallSite::new("nested", "f"));
    assert_eq!(error.clone().named(name).key(), Some("nested"));
    assert_ne!(error.key(), Some("nested"));
}
