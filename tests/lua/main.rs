//! Tests each Lua script against a table of cases, and the tables against mutants of the scripts.
//! `README.md` describes both.

mod case;
mod mutants;
mod runner;
mod tables;

// The scripts are private to the library. Compiling its module here gives exactly the text that it
// sends. The modules below stand in for that module's imports.
#[path = "../../lock-runtime/src/backend/redis/scripts.rs"]
mod shipped;

#[path = "../../lock-runtime/src/waiting"]
mod waiting {
    #[allow(dead_code, reason = "the scripts use only some of the constants")]
    pub(crate) mod tuning;
}

mod client {
    pub(crate) mod script {
        pub(crate) type Script = Box<String>;
    }
}

mod backend {
    pub(crate) struct LockTarget {
        pub(crate) mode: crate::types::options::Mode,
    }
}

mod types {
    pub(crate) mod options {
        pub(crate) use tests::history::Mode;
    }
}
