//! Checks the manual: links resolve, commands exist, examples are tested, and the README's example
//! runs outside the workspace. The examples are compiled as doctests of the runtime and the
//! harness.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tests::monitor::{Executed, Monitor};
use tests::server::RedisServer;
use tests::{TempDir, temp_dir};

const REFERENCE: &str = "lock-runtime/docs/redis_lock.md";
/// The pages that are packaged and included in the API documentation.
const PACKAGED: &str = "lock-runtime/docs";

fn workspace() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("tests/ is in the workspace")
}

fn read(path: impl AsRef<Path>) -> String {
    let path = workspace().join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Returns the files in `folder` with this extension, relative to the workspace.
fn files(folder: &str, extension: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(workspace().join(folder)).unwrap();
    let paths = entries.map(|entry| Path::new(folder).join(entry.unwrap().file_name()));
    paths
        .filter(|path| path.extension().is_some_and(|found| found == extension))
        .collect()
}

/// Returns the path and text of every page.
fn pages() -> Vec<(PathBuf, String)> {
    let folders = ["", "docs", "lock-macros", "lock-runtime", PACKAGED];
    folders
        .iter()
        .flat_map(|folder| files(folder, "md"))
        .map(|path| (path.clone(), read(path)))
        .collect()
}

/// Returns the language and text of each fenced code block.
fn blocks(page: &str) -> Vec<(&str, &str)> {
    let fenced = page.split("\n```").skip(1).step_by(2);
    fenced
        .map(|block| block.split_once('\n').expect("a code block is not empty"))
        .collect()
}

/// Returns the only code block of a page that contains `text`.
fn block_containing(path: &str, text: &str) -> String {
    let page = read(path);
    let found: Vec<_> = blocks(&page)
        .into_iter()
        .filter(|(_, code)| code.contains(text))
        .collect();
    let [(_, code)] = found[..] else {
        panic!("{path} has {} blocks with {text:?}", found.len())
    };
    code.to_owned()
}

/// Returns a page without its code blocks.
fn prose(page: &str) -> String {
    page.split("\n```")
        .step_by(2)
        .collect::<Vec<_>>()
        .join("\n")
}

/// Returns the targets of a page's inline links.
fn inline_links(page: &str) -> Vec<String> {
    let prose = prose(page);
    prose
        .split("](")
        .skip(1)
        .filter_map(|rest| Some(rest.split_once(')')?.0.to_owned()))
        .collect()
}

/// Returns a page's `[label]: target` link definitions, as a map from label to target.
fn link_definitions(page: &str) -> BTreeMap<String, String> {
    let prose = prose(page);
    let definitions = prose
        .lines()
        .filter_map(|line| line.strip_prefix('[')?.split_once("]: "));
    definitions
        .map(|(label, target)| (label.to_owned(), target.to_owned()))
        .collect()
}

/// Returns the labels of a page's `[text][label]` links.
fn used_labels(page: &str) -> BTreeSet<String> {
    let without_code: String = prose(page).split('`').step_by(2).collect();
    let labels = without_code
        .split("][")
        .skip(1)
        .filter_map(|rest| rest.split_once(']'));
    labels.map(|(label, _)| label.to_owned()).collect()
}

/// Returns the targets of a page's inline links and link definitions.
fn links(page: &str) -> Vec<String> {
    inline_links(page)
        .into_iter()
        .chain(link_definitions(page).into_values())
        .collect()
}

/// Returns the anchors that GitHub and rustdoc generate for a page's headings.
fn anchors(page: &str) -> BTreeSet<String> {
    let prose = prose(page);
    let headings = prose.lines().filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| {
        let kept = heading
            .chars()
            .filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
        kept.map(|c| {
            if c == ' ' {
                '-'
            } else {
                c.to_ascii_lowercase()
            }
        })
        .collect()
    };
    headings
        .map(|line| anchor(line.trim_start_matches('#').trim()))
        .collect()
}

/// Returns the word after each occurrence of `prefix`.
fn words_after<'a>(text: &'a str, prefix: &str) -> Vec<&'a str> {
    let in_word = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-');
    text.split(prefix)
        .skip(1)
        .filter_map(|rest| rest.split(|c| !in_word(c)).next())
        .collect()
}

#[test]
fn links_and_anchors_resolve() {
    let mut broken = vec![];
    for (path, text) in pages() {
        for link in links(&text)
            .iter()
            .filter(|link| !link.starts_with("https://"))
        {
            let (target, anchor) = link.split_once('#').unwrap_or((link, ""));
            let file = if target.is_empty() {
                path.clone()
            } else {
                path.with_file_name(target)
            };
            if !workspace().join(&file).exists()
                || !(anchor.is_empty() || anchors(&read(file)).contains(anchor))
            {
                broken.push(format!("{}: {link}", path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}

/// Each link in a packaged page needs a target in `rustdoc-links.txt`, because rustdoc does not
/// check relative links and would publish them as dead links.
#[test]
fn packaged_pages_have_rustdoc_targets_for_all_links() {
    let for_rustdoc = link_definitions(&read(format!("{PACKAGED}/rustdoc-links.txt")));
    let mut all_labels = BTreeSet::new();
    for path in files(PACKAGED, "md") {
        let text = read(&path);
        let page = path.display();
        for link in inline_links(&text) {
            let works_in_rustdoc = link.starts_with('#') || link.starts_with("https://");
            assert!(
                works_in_rustdoc,
                "{page}: write the link to {link} as [text][label]"
            );
        }
        let definitions = link_definitions(&text);
        let defined: BTreeSet<_> = definitions.keys().cloned().collect();
        assert_eq!(
            used_labels(&text),
            defined,
            "{page}: left: used labels, right: defined labels"
        );
        for (label, target) in definitions {
            // A link to a packaged page must lead to the same page and section in rustdoc.
            if let Some((name, anchor)) = target.split_once(".md")
                && !name.contains('/')
            {
                let expected = match name {
                    "redis_lock" => format!("macro@crate::redis_lock{anchor}"),
                    _ => format!("crate::manual::{}{anchor}", name.replace('-', "_")),
                };
                assert_eq!(
                    for_rustdoc.get(&label),
                    Some(&expected),
                    "{page}: [{label}]"
                );
            }
            all_labels.insert(label);
        }
    }
    let redirected: BTreeSet<_> = for_rustdoc.into_keys().collect();
    assert_eq!(
        all_labels, redirected,
        "left: labels of the pages, right: rustdoc-links.txt"
    );
}

#[test]
fn documented_commands_exist() {
    let targets = [
        ("--example ", "example", "examples/Cargo.toml"),
        ("--test ", "test", "tests/Cargo.toml"),
        ("--bench ", "bench", "tests/benches/Cargo.toml"),
    ];
    for (path, text) in pages() {
        for (option, kind, manifest) in targets {
            let manifest = read(manifest);
            for name in words_after(&text, option)
                .into_iter()
                .filter(|name| *name != "NAME")
            {
                let target = format!("[[{kind}]]\nname = \"{name}\"");
                assert!(
                    manifest.contains(&target),
                    "{}: no {kind} named {name}",
                    path.display()
                );
            }
        }
        for name in words_after(&text, "tests/") {
            let script = format!("tests/{name}.sh");
            let is_missing = text.contains(&script) && !workspace().join(&script).exists();
            assert!(!is_missing, "{}: {script} does not exist", path.display());
        }
    }
}

#[test]
fn both_readmes_have_the_same_code() {
    assert_eq!(blocks(&read("README.md")), blocks(&read("README.zh-CN.md")));
}

/// Each Rust example in the manual must be either a doctest or a copy of a file that a test runs.
#[test]
fn every_rust_example_is_tested() {
    let doctested = read("tests/harness/lib.rs");
    let excerpts = [
        "tests/integration/migration",
        "tests/integration/recipes",
        "tests/integration/shutdown",
        "tests/integration/transactions",
    ];
    let excerpts: Vec<_> = excerpts
        .iter()
        .flat_map(|folder| files(folder, "rs"))
        .map(read)
        .collect();
    for (path, text) in pages() {
        let is_compiled = doctested.contains(&format!("\"{}\"", path.display()))
            || path == Path::new(REFERENCE)
            || path == Path::new("lock-runtime/docs/crate.md")
            || path == Path::new("README.zh-CN.md");
        for (language, code) in blocks(&text)
            .into_iter()
            .filter(|(language, _)| language.starts_with("rust"))
        {
            let is_doctest = is_compiled && !language.contains("ignore");
            let is_excerpt = excerpts.iter().any(|excerpt| excerpt.trim_end() == code);
            assert!(
                is_doctest || is_excerpt,
                "{}: this example is not tested:\n{code}",
                path.display()
            );
        }
    }
}

#[test]
fn every_option_has_a_section_in_the_reference() {
    let table = read("lock-macros/src/options/table.rs");
    let options = table
        .lines()
        .filter_map(|line| line.trim_start().strip_prefix('"')?.split_once("\" =>"));
    let options: BTreeSet<_> = options.map(|(name, _)| name).collect();
    assert!(
        options.contains("ttl"),
        "failed to parse the macro's option table"
    );
    let reference = read(REFERENCE);
    for option in options {
        assert!(
            reference.contains(&format!("\n| [`{option}`](#{option}) |")),
            "`{option}` has no table row"
        );
        assert!(
            reference.contains(&format!("\n## `{option}`\n")),
            "`{option}` has no section"
        );
    }
}

#[test]
fn packages_contain_licences_and_documentation() {
    for package in ["lock-macros", "lock-runtime"] {
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args([
            "package",
            "--list",
            "--offline",
            "--allow-dirty",
            "--package",
            package,
        ]);
        let output = cargo.current_dir(workspace()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let listed = String::from_utf8(output.stdout).unwrap();
        let files: BTreeSet<_> = listed.lines().collect();
        let folder = Path::new(package);

        assert!(files.contains("README.md"), "{package} lacks README.md");
        for licence in ["LICENSE-APACHE", "LICENSE-MIT"] {
            assert!(files.contains(licence), "{package} lacks {licence}");
            assert_eq!(
                read(folder.join(licence)),
                read(licence),
                "{package} has a different {licence}"
            );
        }
        for link in links(&read(folder.join("README.md"))) {
            let (page, _) = link.split_once('#').unwrap_or((&link, ""));
            assert!(
                files.contains(page),
                "{package} lacks {page}, which its README links to"
            );
        }
        for rest in read(folder.join("src/lib.rs"))
            .split("include_str!(\"../")
            .skip(1)
        {
            let (page, _) = rest.split_once('"').expect("the path has a closing quote");
            assert!(
                files.contains(page),
                "{package} lacks {page}, which rustdoc includes"
            );
        }
        for file in files {
            assert!(
                !workspace().join(folder).join(file).is_symlink(),
                "{package}: {file} is a symlink"
            );
        }
    }
}

/// A crate outside the workspace, with the dependencies that the README lists.
struct ExternalCrate {
    dir: TempDir,
    name: String,
}

impl ExternalCrate {
    const TARGET: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/outside");

    /// Creates the crate. `adapt` can edit the README's dependency section.
    fn new(name: &str, edition: &str, adapt: impl FnOnce(String) -> String) -> Self {
        let runtime = workspace().join("lock-runtime").display().to_string();
        let manifest = block_containing("README.md", "[dependencies]");
        let (dependencies, _) = manifest
            .split_once("[patch.crates-io]")
            .expect("the README has a patch");
        // Uses a path instead of the README's git URL, which `tests/install.sh` tests.
        let patch = format!("\n[patch.crates-io]\nlock-runtime = {{ path = {runtime:?} }}\n");
        // Concurrent test runs share the target directory, so the name must be unique.
        let name = format!("{name}-{edition}-{}", std::process::id());
        let package = format!(
            "[package]\nname = \"{name}\"\nversion = \"0.0.0\"\nedition = \"{edition}\"\n\n"
        );
        let external = Self {
            dir: temp_dir(),
            name,
        };
        external.write(
            "Cargo.toml",
            &(package + &adapt(dependencies.to_owned()) + &patch),
        );
        // The build is offline, so it must use the versions that the workspace has downloaded.
        external.write("Cargo.lock", &read("Cargo.lock"));
        external
    }

    fn write(&self, file: &str, text: &str) {
        let path = self.dir.path().join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// Runs a cargo command, which must succeed without warnings, and returns its output.
    async fn cargo(&self, command: &str) -> String {
        let mut cargo = self.command(command);
        let output = tokio::task::spawn_blocking(move || cargo.output())
            .await
            .unwrap()
            .unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let stdout = text(&output.stdout);
        let stderr = text(&output.stderr);
        assert!(
            output.status.success(),
            "cargo {command}: {}\n{stdout}\n{stderr}",
            output.status
        );
        assert_eq!(stderr, "", "cargo {command} printed warnings");
        stdout
    }

    fn command(&self, command: &str) -> Command {
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args([
            command,
            "--quiet",
            "--offline",
            "--target-dir",
            Self::TARGET,
        ]);
        // Disable debug info and incremental compilation to save build time and disk space.
        cargo.args([
            "--config",
            "profile.dev.debug=false",
            "--config",
            "profile.dev.incremental=false",
        ]);
        cargo.current_dir(self.dir.path());
        cargo
    }
}

impl Drop for ExternalCrate {
    fn drop(&mut self) {
        // Remove only this crate's build output from the shared target directory, and keep the
        // compiled dependencies for the next run.
        self.command("clean")
            .args(["--package", &self.name])
            .output()
            .ok();
    }
}

#[tokio::test]
async fn readme_example_runs_outside_the_workspace() {
    let server = RedisServer::start().await;
    let example =
        block_containing("README.md", "fn main()").replace("redis://127.0.0.1:6379", &server.url());
    for edition in ["2021", "2024"] {
        let shop = ExternalCrate::new("readme", edition, |dependencies| dependencies);
        shop.write("src/main.rs", &example);
        let monitor = Monitor::attach(&server);
        assert_eq!(shop.cargo("run").await, "paid order 123\n");
        let uses_the_key =
            |command: &&Executed| command.args.contains(&"lock:order:123".to_owned());
        let wire = monitor.wire().await;
        let names: Vec<_> = wire
            .iter()
            .filter(uses_the_key)
            .map(|command| &*command.args[0])
            .collect();
        assert_eq!(names, ["SET", "EVALSHA"]);
    }
}

/// Doctests do not run `#[tokio::test]` functions, so the example in `docs/testing.md` is run in a
/// separate crate.
#[tokio::test]
async fn example_from_the_testing_page_passes_outside_the_workspace() {
    let for_tests = block_containing("docs/testing.md", "[dev-dependencies]");
    let shop = ExternalCrate::new("tests", "2024", |dependencies| {
        format!("{dependencies}\n\n{for_tests}\n")
    });
    shop.write(
        "tests/example.rs",
        &block_containing("docs/testing.md", "#[tokio::test"),
    );
    shop.write("src/lib.rs", "");
    let output = shop.cargo("test").await;
    assert!(output.contains("test result: ok. 1 passed"), "{output}");
}

#[tokio::test]
async fn renamed_lock_runtime_dependency_works_outside_the_workspace() {
    for edition in ["2021", "2024"] {
        let shop = ExternalCrate::new("renamed", edition, |dependencies| {
            let renamed = dependencies.replace(
                "lock-runtime = \"0.1\"",
                r#"locks = { package = "lock-runtime", version = "0.1" }"#,
            );
            assert_ne!(renamed, dependencies);
            renamed
        });
        shop.write("src/main.rs", RENAMED);
        assert_eq!(
            shop.cargo("run").await,
            "1 under lock:a:1, 2 under lock:b:2, 3 under lock:c:3\n"
        );
    }
}

const RENAMED: &str = r#"
pub mod infra {
    pub use locks as runtime;

    pub mod locking {
        pub use locks::*;
    }
}

use infra::locking::{LockError, LockManager, redis_lock, set_global_manager};

#[redis_lock(crate = crate::infra::runtime, key = "a:<id>", ttl = "30s", lease = lock)]
async fn by_module(id: u64) -> Result<String, LockError> {
    Ok(format!("{id} under {}", lock.key()))
}

#[redis_lock(key = "b:<id>", ttl = "30s", wait = "1s", lease = lock, crate = crate::infra::locking)]
async fn by_glob(id: u64) -> Result<String, infra::runtime::LockError> {
    Ok(format!("{id} under {}", lock.key()))
}

mod other {
    use locks::redis_lock;

    #[redis_lock(key = "c:<id>", ttl = "30s", lease = lock, or_else = |error| error.to_string(), crate = ::locks)]
    pub async fn by_dependency(id: u64) -> String {
        format!("{id} under {}", lock.key())
    }
}

#[tokio::main]
async fn main() -> Result<(), LockError> {
    set_global_manager(LockManager::in_memory())?;
    println!("{}, {}, {}", by_module(1).await?, by_glob(2).await?, other::by_dependency(3).await);
    Ok(())
}
"#;
