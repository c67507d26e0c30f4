//! No part of this program: it becomes the module `mutant` of each crate that has mutants.
//!
//! `MUTANT` is the id of the one that is on. `REACHED` names a file for the ids of those that the process comes past.

use std::cmp::Ordering;
use std::fs::File;
use std::io::Write as _;
use std::sync::LazyLock;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;

const UNKNOWN: u8 = 0;
const OFF: u8 = 1;
const ON: u8 = 2;

/// It stays open: some tests use up all file descriptors.
static REACHED: LazyLock<Option<File>> =
    LazyLock::new(|| Some(File::options().append(true).open(std::env::var_os("REACHED")?).unwrap()));

pub(crate) struct Switch {
    id: &'static str,
    state: AtomicU8,
}

impl Switch {
    pub(crate) const fn new(id: &'static str) -> Self {
        Self { id, state: AtomicU8::new(UNKNOWN) }
    }

    pub(crate) fn is_on(&self) -> bool {
        let state = self.state.load(Relaxed);
        if state != UNKNOWN {
            return state == ON;
        }
        if let Some(mut file) = REACHED.as_ref() {
            file.write_all(format!("{}\n", self.id).as_bytes()).unwrap();
        }
        let is_on = std::env::var_os("MUTANT").is_some_and(|id| id == self.id);
        self.state.store(if is_on { ON } else { OFF }, Relaxed);
        is_on
    }
}

/// The left side of a comparison, with the mutant's operator. A test comes past such a mutant only if the result differs.
pub(crate) struct Left<'a, T: ?Sized>(pub(crate) &'a Switch, pub(crate) fn(i8) -> bool, pub(crate) &'a T);
pub(crate) struct Right<'a, T: ?Sized>(pub(crate) &'a T);

impl<L: ?Sized> Left<'_, L> {
    fn decide(&self, original: bool, order: Option<Ordering>) -> bool {
        let mutated = order.is_some_and(|order| (self.1)(order as i8));
        if mutated != original && self.0.is_on() { mutated } else { original }
    }
}

impl<L: PartialOrd<R> + ?Sized, R: ?Sized> PartialEq<Right<'_, R>> for Left<'_, L> {
    fn eq(&self, right: &Right<'_, R>) -> bool {
        self.2 == right.0
    }
}

impl<L: PartialOrd<R> + ?Sized, R: ?Sized> PartialOrd<Right<'_, R>> for Left<'_, L> {
    fn partial_cmp(&self, right: &Right<'_, R>) -> Option<Ordering> {
        self.2.partial_cmp(right.0)
    }

    fn lt(&self, right: &Right<'_, R>) -> bool {
        self.decide(self.2 < right.0, self.partial_cmp(right))
    }

    fn le(&self, right: &Right<'_, R>) -> bool {
        self.decide(self.2 <= right.0, self.partial_cmp(right))
    }

    fn gt(&self, right: &Right<'_, R>) -> bool {
        self.decide(self.2 > right.0, self.partial_cmp(right))
    }

    fn ge(&self, right: &Right<'_, R>) -> bool {
        self.decide(self.2 >= right.0, self.partial_cmp(right))
    }
}
