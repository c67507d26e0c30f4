//! The cause and the advice in the warning `body_cancelled`.

use crate::types::call_site::CallSite;

/// The work whose lock is left to expire.
#[derive(Clone, Copy)]
pub(crate) enum StoppedWork {
    /// The call that has acquired the lock, or a guard with `OnDrop::Release`.
    Call,
    /// A guard with `OnDrop::Hold`.
    Guard,
    /// A call that has re-entered the lock.
    Reentered(CallSite),
}

/// Where a lock was dropped midway, which decides what its caller can do about it.
#[derive(Clone, Copy)]
pub(crate) enum DropContext {
    /// Outside a protected request.
    Alone,
    /// By the handler of a protected request, or by middleware inside the layer.
    InsideLayer,
    /// Together with an unfinished body or protected request.
    Enclosed,
    /// By `on_lost = cancel`, on this call or on one around it.
    Lost,
}

pub(super) const LAYER_ADVICE: &str = "`finish_on_cancel()` cannot prevent a cancellation from inside the layer: move \
     timeout middleware outside it, and check the handler for `timeout`, `select!` and `try_join`";

const ADD_LAYER: &str = "To let the work finish and free the key, add `locks.layer().finish_on_cancel()` to a web service";
const JOIN_ALL: &str =
    "Replace `try_join` with `join_all`, because a retried `try_join` can stay `Busy`";
const LET_OUTER_FINISH: &str = "The locked function or request around it was dropped, so let that one finish, unless it is an endless loop";
const RELEASE_GUARD: &str = "The usual cause is a `?` or `return` between `acquire` and `release`. Call \
     `release().await` wherever the writes have ended, but not after a `timeout` or `select!` has cut one off. Or use \
     `run`, which releases after `?`, if each write is awaited to its end or is safe to land late";

impl StoppedWork {
    pub(super) fn cause(self, context: DropContext) -> String {
        match (self, context) {
            (_, DropContext::Lost) => {
                "`on_lost = cancel` stopped a body that held this lock".into()
            }
            (Self::Call, _) => "call was cancelled while it held its lock".into(),
            (Self::Guard, _) => "guard with `OnDrop::Hold` was dropped without `release`".into(),
            (Self::Reentered(call), _) => format!(
                "the call of {} was cancelled after it had re-entered this lock",
                call.function()
            ),
        }
    }

    /// Returns further sentences for the message. They name only what the code at `site` can use.
    pub(super) fn advice(self, site: CallSite, context: DropContext) -> String {
        use DropContext::{Alone, Enclosed, InsideLayer, Lost};

        let site = match self {
            Self::Reentered(call) => call,
            Self::Call | Self::Guard => site,
        };
        let (finish, release) = if site.has_template() {
            (
                "write `on_cancel = finish` on this function (with owned arguments, and `self: Arc<Self>` instead of `&self`), \
                 with `max_hold` if its work has no time limit",
                "If the body writes nothing, write `on_cancel = release`",
            )
        } else {
            (
                "pass the whole call, including its lock, to the layer's `protect`, with a `give_up_after` that outlasts it",
                "If nothing is written under this lock, add `release_on_cancel()`",
            )
        };
        match (self, context) {
            (Self::Call, Alone) => format!(
                ". {ADD_LAYER}. Elsewhere, {finish}, unless it is an endless loop. {JOIN_ALL}. {release}"
            ),
            (Self::Call, InsideLayer) if site.has_template() => {
                format!(". {LAYER_ADVICE}. {JOIN_ALL}. Or {finish}, unless it is an endless loop")
            }
            // Inside a request, `protect` would also let a waiting call continue beside its retry.
            (Self::Call, InsideLayer) => format!(". {LAYER_ADVICE}. {JOIN_ALL}"),
            (Self::Call, Enclosed) => format!(
                ". {LET_OUTER_FINISH}. Lock each step of such a loop in a function with `on_cancel = finish`. {release}"
            ),
            (Self::Call, Lost) => format!(". {release}"),
            (Self::Guard, Alone | InsideLayer) => format!(". {RELEASE_GUARD}"),
            (Self::Guard, Enclosed) => format!(". {LET_OUTER_FINISH}"),
            (Self::Guard | Self::Reentered(_), Lost) => String::new(),
            (Self::Reentered(_), _) => format!(
                ". Await that call to its end, and not under `timeout`, `select!` or `try_join`. {release} there"
            ),
        }
    }
}
