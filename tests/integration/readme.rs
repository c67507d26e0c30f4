//! Checks the manual: links resolve, commands exist, examples are tested, and the README's code
//! runs outside the workspace. The examples are compiled as doctests of the harness.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tests::process::{ONE_TEST_PASSED, Process};
use tests::server::RedisServer;
use tests::{PATIENCE, TempDir, temp_dir};

mod guide;
mod service;
mod two_instances;
mod upgrade_steps;
mod web_service;

const REFERENCE: &str = "lock-runtime/docs/redis_lock.md";
const TESTING: &str = "lock-runtime/docs/testing.md";
/// The user's manual, which is packaged and included in the API documentation.
const MANUAL: &str = "lock-runtime/docs";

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
fn files(folder: impl AsRef<Path>, extension: &str) -> Vec<PathBuf> {
    let folder = folder.as_ref();
    let entries = fs::read_dir(workspace().join(folder)).unwrap();
    let paths = entries.map(|entry| folder.join(entry.unwrap().file_name()));
    paths
        .filter(|path| path.extension().is_some_and(|found| found == extension))
        .collect()
}

/// Returns `folder` and all folders below it, except build output.
fn folders_below(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(workspace().join(folder)).unwrap();
    let inner = entries
        .map(Result::unwrap)
        .filter(|entry| entry.file_type().unwrap().is_dir() && entry.file_name() != "target")
        .flat_map(|entry| folders_below(&folder.join(entry.file_name())));
    inner.chain([folder.to_owned()]).collect()
}

/// Returns the path and text of every page.
fn pages() -> Vec<(PathBuf, String)> {
    ["docs", "examples", "lock-macros", "lock-runtime", "tests"]
        .iter()
        .flat_map(|folder| folders_below(Path::new(folder)))
        .chain([PathBuf::new()])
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

/// Returns the targets of a page's links.
fn links(page: &str) -> Vec<String> {
    let prose = prose(page);
    prose
        .split("](")
        .skip(1)
        .filter_map(|rest| Some(rest.split_once(')')?.0.to_owned()))
        .collect()
}

/// Returns the anchors that GitHub and rustdoc generate for a page's headings, and those of its
/// `<a id>` elements.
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
    let explicit = words_after(&prose, "<a id=\"");
    headings
        .map(|line| anchor(line.trim_start_matches('#').trim()))
        .chain(explicit.into_iter().map(str::to_owned))
        .collect()
}

/// Returns whether a file exists and has this anchor, which may be empty.
fn resolves(file: &Path, anchor: &str) -> bool {
    workspace().join(file).exists() && (anchor.is_empty() || anchors(&read(file)).contains(anchor))
}

fn first_word(text: &str) -> &str {
    let in_word = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-');
    text.split(|c| !in_word(c)).next().unwrap_or_default()
}

/// Returns the word after each occurrence of `prefix`.
fn words_after<'a>(text: &'a str, prefix: &str) -> Vec<&'a str> {
    text.split(prefix).skip(1).map(first_word).collect()
}

/// Like [`words_after`], but also returns the text that follows each word.
fn references_after<'a>(text: &'a str, prefix: &str) -> impl Iterator<Item = (&'a str, &'a str)> {
    let parts = text.split(prefix).skip(1);
    parts.map(|rest| rest.split_at(first_word(rest).len()))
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
            if !resolves(&file, anchor) {
                broken.push(format!("{}: {link}", path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}

/// Covers messages, comments, rustdoc links, alert rules and the dashboard. An anchor that is a
/// template for the `outcome` label counts as none, and `monitoring.rs` checks its values.
#[test]
fn references_to_the_manual_in_other_files_resolve() {
    let extensions = ["json", "lua", "py", "rs", "sh", "stderr", "toml", "yml"];
    let sources = ["examples", "lock-macros", "lock-runtime", "tests"]
        .iter()
        .flat_map(|folder| folders_below(Path::new(folder)))
        .flat_map(|folder| extensions.map(|extension| files(&folder, extension)))
        .flatten();
    let mut broken = vec![];
    for path in sources {
        let text = read(&path);
        let mut references: Vec<_> = references_after(&text, &format!("{MANUAL}/"))
            .filter(|(_, rest)| rest.starts_with(".md"))
            .map(|(page, rest)| (page.to_owned(), &rest[".md".len()..]))
            .collect();
        if path.starts_with("lock-runtime") {
            let modules = references_after(&text, "crate::manual::");
            references.extend(modules.map(|(module, rest)| (module.replace('_', "-"), rest)));
        }
        for (page, rest) in references {
            let page = Path::new(MANUAL).join(page + ".md");
            let anchor = rest.strip_prefix('#').map_or("", first_word);
            if !resolves(&page, anchor) {
                broken.push(format!("{}: {}#{anchor}", path.display(), page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken references: {broken:#?}");
}

/// `.ci/long packaged_docs` checks the rendered pages.
#[test]
fn every_page_of_the_manual_is_rendered_and_listed() {
    let rendered = read("lock-runtime/src/lib.rs") + &read("lock-runtime/src/manual.rs");
    let front_page = format!("{MANUAL}/crate.md");
    for path in files(MANUAL, "md") {
        let name = path.file_stem().unwrap().display();
        assert!(
            rendered.contains(&format!("page!(\"{name}\")"))
                || rendered.contains(&format!(" = \"{name}\",\n")),
            "rustdoc does not render {name}.md"
        );
        for index in ["README.md", "README.zh-CN.md", &front_page] {
            assert!(
                Path::new(index) == path || read(index).contains(&format!("{name}.md)")),
                "{index} does not list {name}.md"
            );
        }
    }
}

#[test]
fn documented_commands_exist() {
    let tests = ["tests", "tests/lock", "tests/lock/lifecycle"];
    let targets = [
        ("--example ", "example", &["examples"][..]),
        ("--test ", "test", &tests[..]),
        ("--bench ", "bench", &["tests/benches"][..]),
    ];
    for (path, text) in pages() {
        for (option, kind, packages) in targets {
            let manifests = packages.iter().map(|it| read(format!("{it}/Cargo.toml")));
            let manifest: String = manifests.collect();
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
        for folder in ["tests/", "tests/checks/"] {
            for name in words_after(&text, folder) {
                let script = format!("{folder}{name}.sh");
                let is_missing = text.contains(&script) && !workspace().join(&script).exists();
                assert!(!is_missing, "{}: {script} does not exist", path.display());
            }
        }
        for step in words_after(&text, ".ci/long ") {
            let is_name = step.starts_with(char::is_lowercase);
            let is_missing = is_name && !read(".ci/long").contains(&format!("\ncheck_{step}()"));
            assert!(!is_missing, "{}: no step named {step}", path.display());
        }
    }
}

/// Returns the lines of each code block. Only the marker of a comment remains, so a copy can
/// translate the comment but cannot omit it.
fn code_of(path: &str) -> Vec<Vec<String>> {
    let strip = |line: &str| {
        let comment = ["// ", " # "]
            .iter()
            .find_map(|marker| Some(line.find(marker)? + marker.len()));
        line[..comment.unwrap_or(line.len())].to_owned()
    };
    blocks(&read(path))
        .iter()
        .map(|(language, code)| language.lines().chain(code.lines()).map(strip).collect())
        .collect()
}

#[test]
fn readmes_have_the_same_code() {
    let readme = code_of("README.md");
    assert_eq!(code_of("README.zh-CN.md"), readme);
    assert_eq!(code_of("lock-runtime/README.md")[0], readme[0]);
    assert_eq!(code_of(&format!("{MANUAL}/crate.md"))[0], readme[0]);
}

/// Returns the options of the attribute on a page's last function of this name, without comments.
fn options_of(path: &str, function: &str) -> Vec<String> {
    let code = code_of(path).concat().join("\n");
    let (before, _) = code
        .rsplit_once(&format!("\nasync fn {function}("))
        .unwrap_or_else(|| panic!("{path} has no function {function}"));
    let (_, options) = before.rsplit_once("#[redis_lock(").unwrap();
    let words = options.split_whitespace().filter(|word| *word != "//");
    words.map(str::to_owned).collect()
}

#[test]
fn readme_has_the_options_of_the_guide() {
    for function in ["pay", "reserve", "remind_all"] {
        let of_guide = options_of(&format!("{MANUAL}/guide.md"), function);
        assert_eq!(options_of("README.md", function), of_guide, "{function}");
    }
}

/// A page hides the end of a wider line, which often holds an option or a safety comment.
#[test]
fn code_blocks_fit_the_page() {
    const MAX_COLUMNS: usize = 100;
    // A crontab has no line continuation. An ACL command has none either, and as several commands
    // it would briefly take the permissions from a user that exists.
    const UNWRAPPABLE: [&str; 2] = ["0 3 * * * ", "ACL SETUSER "];
    // Chinese characters and their punctuation take two columns.
    let columns = |c: char| if c >= '\u{2e80}' { 2 } else { 1 };

    let mut too_wide = vec![];
    for (path, text) in pages() {
        let name = path.file_name().unwrap().to_str().unwrap();
        if !name.starts_with("README") && !path.starts_with(MANUAL) {
            continue;
        }
        for line in blocks(&text).iter().flat_map(|(_, code)| code.lines()) {
            let is_exempt = UNWRAPPABLE.iter().any(|start| line.starts_with(start));
            if !is_exempt && line.chars().map(columns).sum::<usize>() > MAX_COLUMNS {
                too_wide.push(format!("{}: {line}", path.display()));
            }
        }
    }
    assert!(
        too_wide.is_empty(),
        "wider than {MAX_COLUMNS} columns: {too_wide:#?}"
    );
}

/// Returns the recipe that `.ci/long postgres` copies from the manual and runs.
fn postgres_recipe() -> String {
    block_containing(&format!("{MANUAL}/orders.md"), "use sqlx::")
}

/// Returns the recipes that only `.ci/long frameworks` copies from the manual and runs.
fn framework_recipes() -> [String; 3] {
    let page = format!("{MANUAL}/frameworks.md");
    ["tonic_0_14::", "use poem::", "use salvo::"].map(|text| block_containing(&page, text))
}

/// Each Rust example in the manual must be either a doctest or a copy of a file that a test runs.
#[test]
fn every_rust_example_is_tested() {
    let doctested = read("tests/harness/lib.rs");
    let excerpts = ["tests/integration/recipes", "tests/integration/shutdown"];
    let excerpts: Vec<_> = excerpts
        .iter()
        .flat_map(|folder| files(folder, "rs"))
        .map(read)
        .chain([service::end_of_main(), service::serializable_error()])
        .chain([postgres_recipe()])
        .chain(framework_recipes())
        .chain(two_instances::examples())
        .chain(guide::examples())
        .collect();
    for (path, text) in pages() {
        // `readmes_have_the_same_code` covers the translation.
        if path == Path::new("README.zh-CN.md") {
            continue;
        }
        let is_compiled = doctested.contains(&format!("\"{}\"", path.display()));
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
fn packages_contain_licences_and_every_linked_page() {
    let is_markdown = |file: &str| Path::new(file).extension().is_some_and(|end| end == "md");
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
        for page in files.iter().filter(|file| is_markdown(file)) {
            let links = links(&read(folder.join(page)));
            for link in links.iter().filter(|link| !link.starts_with("https://")) {
                let target = link.split('#').next().unwrap_or_default();
                let target = match target.strip_prefix("../") {
                    Some(from_root) => from_root.into(),
                    None => Path::new(page).with_file_name(target),
                };
                assert!(
                    link.starts_with('#') || files.contains(target.to_str().unwrap()),
                    "{package} lacks {link}, which its {page} links to"
                );
            }
        }
        for file in files {
            assert!(
                !workspace().join(folder).join(file).is_symlink(),
                "{package}: {file} is a symlink"
            );
        }
    }
}

/// Returns the dependency section of the README's first program.
fn opening_dependencies() -> String {
    let manifest = block_containing("README.md", "[patch.crates-io]");
    manifest.split("[patch").next().unwrap().to_owned()
}

/// A crate outside the workspace.
struct ExternalCrate {
    dir: TempDir,
    name: String,
}

impl ExternalCrate {
    const TARGET: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/outside");

    /// Creates the crate. `dependencies` is the rest of its manifest.
    fn new(name: &str, edition: &str, dependencies: &str) -> Self {
        let runtime = workspace().join("lock-runtime").display().to_string();
        // The build is offline, and the workspace does not download this crate's default features.
        let dependencies = dependencies.replace(
            r#"tracing-subscriber = "0.3""#,
            r#"tracing-subscriber = { version = "0.3", default-features = false, features = ["fmt"] }"#,
        );
        // Uses a path instead of the README's git URL, which `.ci/long install` tests.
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
        let manifest = package + &dependencies + "\n" + &patch;
        external.write("Cargo.toml", &manifest);
        // The build is offline, so it must use the versions that the workspace has downloaded.
        external.write("Cargo.lock", &read("Cargo.lock"));
        external
    }

    fn write(&self, file: &str, text: &str) {
        let path = self.dir.path().join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// Runs a cargo command, which must succeed, and returns its output. On the Rust version of the
    /// snapshots, it must also print no warning.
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
        if cfg!(snapshot_compiler) {
            assert_eq!(stderr, "", "cargo {command} printed warnings");
        }
        stdout
    }

    /// Starts the built program, and captures both its output and its errors.
    fn spawn(&self) -> Process {
        Process::spawn_interactive(&mut self.program()).unwrap()
    }

    /// Returns a command that runs the built program, and adds its errors to its output.
    fn program(&self) -> Command {
        let program = format!("{}/debug/{}", Self::TARGET, self.name);
        // Standard error is written in pieces, which the output could split. `grep` joins them.
        let script = r#"exec "$0" 2> >(grep --line-buffered '')"#;
        let mut bash = Command::new("bash");
        bash.args(["-c", script, &program]);
        bash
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
async fn opening_program_runs_outside_the_workspace() {
    let server = RedisServer::start().await;
    let program = block_containing("README.md", "fn sync_order");
    let shop = ExternalCrate::new("opening", "2024", &opening_dependencies());
    shop.write(
        "src/main.rs",
        &program.replace("redis://127.0.0.1:6379", &server.url()),
    );
    assert!(shop.cargo("run").await.contains("syncing order 123"));
    assert!(!server.exists("lock:order:123").await);

    server.set_px("lock:order:123", "another", 60_000).await;
    let second = shop.spawn();
    second.wait_for_line("Busy").await;
    assert!(!second.wait(PATIENCE).await.success());
}

/// Doctests do not run `#[tokio::test]` functions, so the example in `testing.md` is run in a
/// separate crate.
#[tokio::test]
async fn example_from_the_testing_page_passes_outside_the_workspace() {
    let for_tests = block_containing(TESTING, "[dev-dependencies]");
    let dependencies = format!("[dependencies]\nlock-runtime = \"0.1\"\n\n{for_tests}");
    let shop = ExternalCrate::new("tests", "2024", &dependencies);
    shop.write(
        "tests/example.rs",
        &block_containing(TESTING, "start_paused"),
    );
    // The reader's own code uses the dependency too.
    shop.write("src/lib.rs", "pub use lock_runtime::LockError;");
    let output = shop.cargo("test").await;
    assert!(output.contains(ONE_TEST_PASSED), "{output}");
}

#[tokio::test]
async fn renamed_lock_runtime_dependency_works_outside_the_workspace() {
    let dependencies = r#"
        [dependencies]
        locks = { package = "lock-runtime", version = "0.1" }
        tokio = { version = "1", features = ["macros", "rt-multi-thread"] }"#;
    for edition in ["2021", "2024"] {
        let shop = ExternalCrate::new("renamed", edition, dependencies);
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
