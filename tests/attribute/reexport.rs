//! How the expansion finds the runtime: through a crate that re-exports it, under another name, and
//! however the imports are formatted.

use std::fs;
use std::process::Command;

use super::diagnostics::Compiler;

const PLATFORM: &str = "pub use lock_runtime::{self, LockError, lock_key, redis_lock};";

const SERVICE: &str = r#"
#[redis_lock(key = "order:<id>:<sku>", for sku in skus, ttl = "30s", renew, hold_after_ok = "1s", lease = lock)]
pub async fn pay(id: u64, skus: &[u64]) -> Result<usize, LockError> {
    Ok(lock.keys().len())
}
"#;

const MANIFEST: &str = "[dependencies]\nplatform = \"1\"\n";

/// Compiles `SERVICE` with `imports` prepended, and returns rustc's error output. Its only
/// dependency is `platform`, a crate that re-exports `lock_runtime`.
fn compile_service(imports: &str) -> String {
    compile_service_with(MANIFEST, imports)
}

fn compile_service_with(manifest: &str, imports: &str) -> String {
    let compiler = Compiler::find();
    let folder = compiler.out.path();
    let compile = |name: &str, source: &str, with: &dyn Fn(&mut Command)| {
        let file = folder.join(format!("{name}.rs"));
        fs::write(&file, source).unwrap();
        let mut command = compiler.command();
        command
            .args(["--edition=2024", "--crate-name", name])
            .arg(file);
        command
            .arg("-o")
            .arg(folder.join(format!("lib{name}.rmeta")))
            .env("CARGO_MANIFEST_DIR", folder);
        with(&mut command);
        String::from_utf8(command.output().unwrap().stderr).unwrap()
    };
    assert_eq!(
        compile("platform", PLATFORM, &|command| compiler
            .add_runtime("lock_runtime", command)),
        ""
    );
    fs::write(folder.join("Cargo.toml"), manifest).unwrap();
    compile("service", &format!("{imports}\n{SERVICE}"), &|command| {
        command.arg(format!(
            "--extern=platform={}",
            folder.join("libplatform.rmeta").display()
        ));
    })
}

#[test]
fn runtime_is_found_through_reexport() {
    assert_eq!(
        compile_service("use platform::{LockError, lock_runtime, redis_lock};"),
        ""
    );
    assert_eq!(compile_service("use platform::*;"), "");
}

/// A `Cargo.toml` can mention `lock-runtime` in a comment, a dev-dependency or a feature name. The
/// macro must not mistake that for a direct dependency.
#[test]
fn macro_ignores_manifest_entries_that_only_mention_the_runtime_crate() {
    const IMPORTS: &str = "use platform::{LockError, lock_runtime, redis_lock};";
    for more in [
        "# Not lock-runtime.",
        "[dev-dependencies]\nlock-runtime = \"1\"",
        "[features]\nlock_runtime = []",
    ] {
        assert_eq!(
            compile_service_with(&format!("{MANIFEST}{more}\n"), IMPORTS),
            "",
            "{more}"
        );
    }
}

/// Counts the errors in rustc's output.
fn count_errors(stderr: &str) -> usize {
    stderr
        .lines()
        .filter(|line| line.contains(r#""level":"error""#) && !line.contains("aborting"))
        .count()
}

#[test]
fn missing_runtime_import_gives_one_error() {
    let stderr = compile_service("use platform::{LockError, redis_lock};");
    assert!(
        stderr.contains("cannot find module or crate `lock_runtime`"),
        "{stderr}"
    );
    assert_eq!(count_errors(&stderr), 1, "{stderr}");
}

/// Compiles a crate that depends on the runtime under `name`, and returns rustc's error output.
fn compile_member(name: &str, source: &str) -> String {
    let compiler = Compiler::find();
    let folder = compiler.out.path();
    let manifest = format!("[dependencies]\n{name}.workspace = true\n");
    fs::write(folder.join("Cargo.toml"), manifest).unwrap();
    fs::write(folder.join("member.rs"), source).unwrap();
    let mut command = compiler.command();
    compiler.add_runtime(name, &mut command);
    command
        .arg("--edition=2024")
        .arg(folder.join("member.rs"))
        .arg("--out-dir")
        .arg(folder)
        .env("CARGO_MANIFEST_DIR", folder);
    String::from_utf8(command.output().unwrap().stderr).unwrap()
}

/// The member's manifest does not show which package `locks` is.
#[test]
fn runtime_renamed_by_the_workspace_needs_the_crate_option() {
    let source = format!("use locks::{{LockError, redis_lock}};{SERVICE}");
    let stderr = compile_member("locks", &source);
    assert!(
        stderr.contains("cannot find module or crate `lock_runtime`"),
        "{stderr}"
    );
    assert_eq!(count_errors(&stderr), 1, "{stderr}");

    let source = source.replace("renew,", "renew, crate = locks,");
    assert_eq!(compile_member("locks", &source), "");
}

#[test]
fn key_macro_works_under_any_name_without_an_option() {
    const KEY: &str = r#"pub fn key(id: &str) -> impl Clone { key!("order:<id.trim()>:<id:?>") }"#;
    assert_eq!(
        compile_member("locks", &format!("use locks::lock_key as key; {KEY}")),
        ""
    );
    // The name `lock_runtime` is not in scope in the module.
    let imports = format!(
        "use platform::{{LockError, lock_runtime, redis_lock}}; pub mod keys {{ use platform::lock_key as key; {KEY} }}"
    );
    assert_eq!(compile_service(&imports), "");
}

#[test]
fn comment_after_the_import_of_skip_causes_no_warning() {
    let source = r#"
        use lock_runtime::{LockError, redis_lock, skip // for jobs
        };

        #[redis_lock(key = "job", ttl = "30s", or_else = skip)]
        pub async fn job() -> Result<(), LockError> {
            Ok(())
        }"#;
    assert_eq!(compile_member("lock_runtime", source), "");
}
