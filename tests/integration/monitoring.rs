//! The alert rules, the dashboard and the manual match the events and metrics that the code emits.
//!
//! These tests cover guarantee 4 unless they name another one.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use lock_runtime::{LockManager, OnDrop};
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use saphyr::{LoadableYamlNode, Yaml};
use serde_json::Value;

use crate::layers::code;

const OPERATING: &str = include_str!("../../lock-runtime/docs/operating.md");
const RULES: &str = include_str!("../../lock-runtime/monitoring/prometheus-rules.yml");
const DASHBOARD: &str = include_str!("../../lock-runtime/monitoring/grafana-dashboard.json");
const DEBUG_EVENTS: &str = "| `outcome` | DEBUG event |";
const WITH_AN_ALERT: &str = "### Warnings that raise an alert";
const WITHOUT_AN_ALERT: &str = "### Warnings without an alert";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Counter,
    Gauge,
    Histogram,
}

/// A metrics recorder that collects the name and kind of each metric passed to a `describe_*`
/// method.
#[derive(Clone, Default)]
struct Described(Arc<Mutex<BTreeMap<String, Kind>>>);

impl Described {
    fn note(&self, name: &KeyName, unit: Option<Unit>, text: &SharedString, kind: Kind) {
        assert!(
            unit.is_some() && !text.is_empty(),
            "{name:?} has a unit and a help text"
        );
        self.0
            .lock()
            .unwrap()
            .insert(name.as_str().to_owned(), kind);
    }
}

impl Recorder for Described {
    fn describe_counter(&self, name: KeyName, unit: Option<Unit>, text: SharedString) {
        self.note(&name, unit, &text, Kind::Counter);
    }

    fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, text: SharedString) {
        self.note(&name, unit, &text, Kind::Gauge);
    }

    fn describe_histogram(&self, name: KeyName, unit: Option<Unit>, text: SharedString) {
        self.note(&name, unit, &text, Kind::Histogram);
    }

    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        Counter::noop()
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

/// The name and kind of every metric that the library emits. One acquisition is enough to collect
/// them, because each call site describes all metrics once.
static EMITTED: LazyLock<BTreeMap<String, Kind>> = LazyLock::new(|| {
    let described = Described::default();
    metrics::with_local_recorder(&described, || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap();
        let taken = LockManager::in_memory().lock("a", Duration::from_secs(30));
        drop(runtime.block_on(taken.acquire(OnDrop::Release)).unwrap());
    });
    let emitted = described.0.lock().unwrap().clone();
    assert!(!emitted.is_empty());
    emitted
});

fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns the pieces of text between backticks in a Markdown table cell.
fn quoted(cell: &str) -> impl Iterator<Item = &str> {
    cell.split('`').skip(1).step_by(2)
}

/// Returns the rows of the first table after a heading, or of the table with this header row.
fn table(heading: &str) -> Vec<Vec<&'static str>> {
    let (_, section) = OPERATING
        .split_once(&format!("\n{heading}\n"))
        .expect("a section");
    let lines = section
        .lines()
        .skip_while(|line| !line.starts_with("|-"))
        .take_while(|line| line.starts_with('|'));
    lines
        .skip(1)
        .map(|line| line.trim_matches('|').split(" | ").map(str::trim).collect())
        .collect()
}

pub(crate) fn documented_metrics() -> impl Iterator<Item = &'static str> {
    outcomes().into_keys()
}

/// Returns the outcomes in the table of events after a heading.
fn logged(heading: &str) -> BTreeSet<&'static str> {
    let rows = table(heading).into_iter();
    rows.flat_map(|row| quoted(row[0])).collect()
}

/// Returns the documented outcomes of the WARN and ERROR events.
fn warnings() -> BTreeSet<&'static str> {
    &logged(WITH_AN_ALERT) | &logged(WITHOUT_AN_ALERT)
}

/// Returns the documented values of each metric's `outcome` label.
fn outcomes() -> BTreeMap<&'static str, BTreeSet<&'static str>> {
    let mut above = BTreeSet::new();
    let rows = table("## Metrics").into_iter().map(|row| {
        let outcomes: BTreeSet<_> = quoted(row[2]).collect();
        if !row[2].starts_with("as above") {
            above = outcomes;
        }
        (quoted(row[0]).next().expect("a name"), above.clone())
    });
    rows.collect()
}

/// Returns the metrics that a Prometheus query uses, each with the values of the `outcome` label
/// that the query selects.
fn metrics_in(query: &str) -> Vec<(&str, Vec<&str>)> {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let begins = query
        .match_indices("redis_lock_")
        .map(|(at, _)| &query[at..]);
    let with_outcomes = begins.map(|rest| {
        let (name, rest) = rest.split_at(rest.find(|c| !is_name_char(c)).unwrap_or(rest.len()));
        let labels = rest
            .strip_prefix('{')
            .and_then(|rest| rest.split_once('}'))
            .map_or_default(|(labels, _)| labels);
        let outcome = labels
            .split("outcome")
            .nth(1)
            .and_then(|rest| rest.split('"').nth(1));
        (
            name,
            outcome.map_or(vec![], |outcome| outcome.split('|').collect()),
        )
    });
    with_outcomes.collect()
}

/// Asserts that a query uses only metrics and outcomes that exist.
fn check(query: &str) {
    let outcomes = outcomes();
    let metrics = metrics_in(query);
    assert!(!metrics.is_empty(), "{query}");
    for (name, selected) in metrics {
        let plain = ["_bucket", "_sum", "_count"]
            .iter()
            .find_map(|end| name.strip_suffix(end))
            .unwrap_or(name);
        let kind = EMITTED
            .get(plain)
            .unwrap_or_else(|| panic!("no metric is called {name}: {query}"));
        assert_eq!(*kind == Kind::Histogram, plain != name, "{name}: {query}");
        for outcome in selected {
            assert!(
                outcomes[plain].contains(outcome),
                "{name} has no outcome {outcome}: {query}"
            );
        }
        assert_eq!(
            query.matches('(').count(),
            query.matches(')').count(),
            "{query}"
        );
    }
}

#[test]
fn manual_lists_every_metric() {
    let documented: BTreeMap<_, _> = table("## Metrics")
        .iter()
        .map(|row| {
            let kind = match row[1] {
                "counter" => Kind::Counter,
                "gauge" => Kind::Gauge,
                _ => Kind::Histogram,
            };
            (quoted(row[0]).next().expect("a name").to_owned(), kind)
        })
        .collect();
    assert_eq!(documented, *EMITTED);
    let buckets = table("### Histogram buckets");
    for (name, kind) in &documented {
        let has_buckets = buckets
            .iter()
            .any(|row| quoted(row[0]).any(|listed| listed == name));
        assert_eq!(
            has_buckets,
            *kind == Kind::Histogram,
            "{name}: buckets are recommended for histograms"
        );
    }
}

#[test]
fn alert_rules_use_existing_metrics_and_runbook_links() {
    let rules = Yaml::load_from_str(RULES).expect("YAML");
    let groups = rules[0]["groups"].as_vec().expect("groups");
    let rules: Vec<_> = groups
        .iter()
        .flat_map(|group| group["rules"].as_vec().expect("rules"))
        .collect();
    assert!(rules.len() >= 5);
    for rule in rules {
        check(rule["expr"].as_str().expect("an expression"));
        let text = |name: &str| {
            rule["annotations"][name]
                .as_str()
                .unwrap_or_else(|| panic!("{rule:?} has no {name}"))
        };
        assert!(text("summary").len() > 10);
        // `references_to_the_manual_in_other_files_resolve` checks the page and its anchor.
        assert!(text("runbook").starts_with("lock-runtime/docs/"));
    }
}

/// Prometheus's `increase` function misses the first increment of a counter, which would hide a
/// one-off failure. Each rule that uses it must also detect a new counter (guarantee 4).
#[test]
fn alert_rules_detect_the_first_increment_of_a_counter() {
    let rules = RULES.split_whitespace().collect::<Vec<_>>().join(" ");
    for argument in rules.split("increase(").skip(1) {
        let (metric, rest) = argument.split_once('[').expect("a window");
        let window = rest.split(']').next().unwrap_or_default();
        let first = format!("({metric} unless last_over_time({metric}[5m] offset {window}))");
        assert!(
            rules.contains(&format!("{first} or increase({metric}[{window}])")),
            "{metric}"
        );
    }
}

/// Every release outcome except `released` needs an alert. Even a release that Redis did not
/// confirm matters: the key of finished work may not have been retained, so the work can run again.
#[test]
fn every_failed_release_raises_an_alert() {
    let selected = metrics_in(RULES)
        .into_iter()
        .filter(|(name, _)| *name == "redis_lock_releases_total");
    let alerted: BTreeSet<_> = selected.flat_map(|(_, outcomes)| outcomes).collect();
    let mut failures = outcomes()["redis_lock_releases_total"].clone();
    failures.remove("released");
    assert_eq!(alerted, failures);
}

#[test]
fn dashboard_shows_every_emitted_metric_and_no_unknown_metric() {
    let dashboard: Value = serde_json::from_str(DASHBOARD).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels");
    let targets = panels
        .iter()
        .flat_map(|panel| panel["targets"].as_array().expect("targets"));
    let queries: Vec<_> = targets
        .map(|target| target["expr"].as_str().expect("an expression"))
        .collect();
    for query in &queries {
        check(query);
    }
    let shown: BTreeSet<_> = queries
        .iter()
        .flat_map(|query| metrics_in(query))
        .map(|(name, _)| name)
        .collect();
    for name in EMITTED.keys() {
        assert!(
            shown.iter().any(|shown| shown.starts_with(name)),
            "no panel shows {name}"
        );
    }
}

/// Only `observe` and `Loss::outcome` name outcomes, each as a string literal of one word.
#[test]
fn manual_lists_every_outcome_in_the_code() {
    const OTHER_WORDS: [&str; 6] = ["", "lock_runtime", "actix", "axum", "tonic", "metrics"];
    let source = workspace().join("lock-runtime/src");
    let mut text = code(&source.join("types/lease.rs"));
    for entry in fs::read_dir(source.join("observe")).unwrap() {
        let path = entry.unwrap().path();
        // These name metrics and the fields of spans.
        if !path.ends_with("metrics") && !path.ends_with("call_span.rs") {
            text += &code(&path);
        }
    }
    let is_word = |text: &&str| text.bytes().all(|c| c.is_ascii_lowercase() || c == b'_');
    let literals = text.split('"').skip(1).step_by(2).filter(is_word);
    let in_code: BTreeSet<_> = literals.filter(|it| !OTHER_WORDS.contains(it)).collect();
    assert_eq!(in_code, &logged(DEBUG_EVENTS) | &warnings());
}

#[test]
fn every_warning_has_a_troubleshooting_entry() {
    for row in table("## Warnings") {
        // The alert rules link to these anchors.
        let name = quoted(row[0]).next().expect("an outcome");
        assert_eq!(row[0], format!("<a id=\"{name}\"></a>`{name}`"));
    }
    assert_eq!(
        logged("## Warnings"),
        warnings(),
        "left: troubleshooting entries, right: documented warnings"
    );
}

/// Returns the outcomes whose counters an alert rule watches.
fn alerted_by(rule: &str) -> BTreeSet<&'static str> {
    let (_, text) = RULES.split_once(&format!("alert: {rule}\n")).expect(rule);
    let (query, _) = text.split_once("labels:").expect("labels");
    let mut alerted = BTreeSet::new();
    for (name, selected) in metrics_in(query) {
        match name {
            // It has no labels.
            "redis_lock_thread_failures_total" => alerted.extend(["no_thread"]),
            _ if selected.is_empty() => alerted.extend(&outcomes()[name]),
            _ => alerted.extend(selected),
        }
    }
    alerted
}

/// A new warning needs a counter and a rule, or a reason in the manual why no work is at risk.
/// `manual_lists_every_outcome_in_the_code` fails for a warning that is in neither table.
#[test]
fn every_warning_raises_an_alert_or_has_a_reason_not_to() {
    for row in table(WITH_AN_ALERT) {
        let rule = quoted(row[1]).next().expect("a rule");
        assert_eq!(alerted_by(rule), quoted(row[0]).collect(), "{rule}");
    }
    assert!(logged(WITH_AN_ALERT).is_disjoint(&logged(WITHOUT_AN_ALERT)));
}
