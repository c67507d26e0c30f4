//! Native compare-and-delete commands, which release a plain lock without running a script.
//!
//! Servers do not announce these commands reliably, and an ACL or a proxy can reject them. So each is simply tried.
//! A rejected release is repeated with the script, and later releases use the next candidate.

use std::sync::atomic::{AtomicUsize, Ordering};

use redis::Cmd;

use crate::backend::Claim;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NativeDelete {
    /// Redis 8.4 and later.
    Delex,
    /// Valkey 9 and later.
    Delifeq,
}

/// The last one is tried first.
const CANDIDATES: [NativeDelete; 2] = [NativeDelete::Delifeq, NativeDelete::Delex];

impl NativeDelete {
    /// Encodes the release. Its reply is that of the script: 1 if the key held the token, else 0.
    pub(crate) fn command(self, claim: &Claim) -> Cmd {
        let (key, token) = (&*claim.keys[0], &*claim.token);
        let mut cmd = Cmd::with_capacity(4, key.len() + token.len() + 9);
        match self {
            Self::Delex => cmd.arg("DELEX").arg(key).arg("IFEQ").arg(token),
            Self::Delifeq => cmd.arg("DELIFEQ").arg(key).arg(token),
        };
        cmd
    }
}

/// The number of candidates that one server has not rejected. The default is none.
#[derive(Default)]
pub(crate) struct NativeSupport(AtomicUsize);

impl NativeSupport {
    /// Tries all candidates again, because a new connection may lead to another server.
    pub(crate) fn reset(&self) {
        self.0.store(CANDIDATES.len(), Ordering::Relaxed);
    }

    pub(crate) fn candidate(&self) -> Option<NativeDelete> {
        CANDIDATES[..self.0.load(Ordering::Relaxed)].last().copied()
    }

    pub(crate) fn reject(&self, rejected: NativeDelete) {
        let remaining = CANDIDATES.iter().take_while(|candidate| **candidate != rejected).count();
        self.0.fetch_min(remaining, Ordering::Relaxed);
    }
}
