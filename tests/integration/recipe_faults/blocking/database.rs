//! A blocking database with one balance, and the interface of `rusqlite`.
//!
//! `SQLite` admits one writer at a time, which hides a lock that is released too early. Here, as
//! under `READ COMMITTED`, the last commit wins.
#![expect(
    clippy::unnecessary_wraps,
    clippy::unused_self,
    reason = "the recipe fixes the signatures"
)]

use std::any::Any;
use std::cell::Cell;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Result;

#[derive(Clone)]
pub(super) struct Pool {
    commits: Arc<Mutex<Vec<i64>>>,
    stall: Arc<Mutex<Option<Receiver<()>>>>,
}

impl Pool {
    /// Creates a balance of 100. The first transaction reads it, and then blocks until the returned
    /// sender is dropped.
    pub(super) fn stalling() -> (Self, Sender<()>) {
        let (resume, stall) = channel();
        let pool = Self {
            commits: Arc::default(),
            stall: Arc::new(Some(stall).into()),
        };
        (pool, resume)
    }

    pub(super) fn has_stalled(&self) -> bool {
        self.stall.lock().unwrap().is_none()
    }

    /// Returns the balance after each commit.
    pub(super) fn commits(&self) -> Vec<i64> {
        self.commits.lock().unwrap().clone()
    }

    pub(super) fn get(&self) -> Result<Self> {
        Ok(self.clone())
    }

    pub(super) fn busy_timeout(&self, _limit: Duration) -> Result<()> {
        Ok(())
    }

    pub(super) fn transaction(&mut self) -> Result<Transaction<'_>> {
        Ok(Transaction {
            pool: self,
            written: Cell::default(),
        })
    }
}

pub(super) struct Transaction<'a> {
    pool: &'a Pool,
    written: Cell<Option<i64>>,
}

impl Transaction<'_> {
    /// Recognizes the update of the balance by its parameters, and ignores other statements.
    pub(super) fn execute(&self, _sql: &str, parameters: impl Any) -> Result<()> {
        let parameters: Box<dyn Any> = Box::new(parameters);
        if let Some(&(balance, _id)) = parameters.downcast_ref::<(i64, i64)>() {
            self.written.set(Some(balance));
        }
        Ok(())
    }

    pub(super) fn commit(self) -> Result<()> {
        self.pool.commits.lock().unwrap().extend(self.written.get());
        Ok(())
    }
}

pub(super) fn balance(transaction: &Transaction<'_>, _id: i64) -> Result<i64> {
    let balance = transaction.pool.commits().pop().unwrap_or(100);
    let stall = transaction.pool.stall.lock().unwrap().take();
    if let Some(stall) = stall {
        stall.recv().ok();
    }
    Ok(balance)
}
