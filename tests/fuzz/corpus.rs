//! Replays the saved fuzzing corpus. Each input is a file in `corpus/<target>/`.

use std::path::Path;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, panic};

/// Records a panic in any task or thread, which the fuzzer also treats as a failure.
static HAS_PANICKED: AtomicBool = AtomicBool::new(false);

fn record_panics() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        let report = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            HAS_PANICKED.store(true, Ordering::Relaxed);
            report(info);
        }));
    });
}

fn replay(target: &str, run: fn(&[u8])) {
    record_panics();
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("corpus")
        .join(target);
    let mut count = 0;
    for entry in fs::read_dir(&folder).unwrap() {
        let file = entry.unwrap().path();
        println!("{}", file.display());
        run(&fs::read(&file).unwrap());
        count += 1;
    }
    assert!(count > 0, "{} is empty", folder.display());
    assert!(
        !HAS_PANICKED.load(Ordering::Relaxed),
        "a background task or another test has panicked"
    );
}

#[test]
fn template_corpus_passes() {
    replay("template", fuzz::template);
}

#[test]
fn duration_corpus_passes() {
    replay("duration", fuzz::duration);
}

#[test]
fn attribute_corpus_passes() {
    replay("attribute", fuzz::attribute);
}

#[test]
fn key_corpus_passes() {
    replay("key", fuzz::key);
}

#[test]
fn url_corpus_passes() {
    replay("url", fuzz::url);
}

#[test]
fn replies_corpus_passes() {
    replay("replies", fuzz::replies);
}

#[test]
fn decoder_corpus_passes() {
    replay("decoder", fuzz::decoder);
}

#[test]
fn stored_corpus_passes() {
    replay("stored", fuzz::stored);
}

#[test]
fn messages_corpus_passes() {
    replay("messages", fuzz::messages);
}
