//! The API as a caller sees it: options, guards, errors, inspection and extreme input.

mod attribute_options;
mod errors;
mod guard_api;
mod inspect;
mod limits;
mod on_cancel;
