//! The life of one lock: renewal, loss, release, cancellation and background work.

mod background;
mod busy_body;
mod cancelling;
// The adjustable clock needs `LD_PRELOAD`.
#[cfg(target_os = "linux")]
mod clocks;
mod cut_off;
mod granted_locks;
mod layer_renewal;
mod lease_loss;
mod loops;
mod native_release;
mod overtaken_release;
mod program_end;
mod release;
mod renewal;
mod shutdown_in_body;
mod thread_end;

fn short_program() -> std::process::Command {
    std::process::Command::new(env!("CARGO_BIN_EXE_lifecycle-short-program"))
}
