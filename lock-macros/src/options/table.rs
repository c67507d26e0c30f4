// The options of the attribute. `options.rs` generates the parser and the suggestions from this
// table.
//
// name => field: type = parser, setter,
//     usage example for messages, [names that other libraries use];
options! {
    "key" => key: Repeated<KeySource> = OptionParser::key, no_setter,
        "key = \"order:<order_id>\"", ["name", "resource", "id"];
    "for" => for_clauses: Repeated<ForClause> = OptionParser::for_clause, no_setter,
        "for line in &order.lines", ["keys", "each", "foreach"];
    "if_empty" => if_empty: Opt<IfEmpty> = |it| it.word([("refuse", IfEmpty::Refuse), ("run", IfEmpty::Run)]), no_setter,
        "if_empty = refuse", [];
    "verbatim" => verbatim: Opt<()> = OptionParser::flag, no_setter,
        "verbatim", ["raw", "unencoded"];
    "ttl" => ttl: Opt<DurationValue> = |it| it.duration(TTL_RANGE), no_setter,
        "ttl = \"30s\"", ["expire", "expires", "expiry", "px", "ex", "lease_time", "lock_at_most_for", "lease_duration"];
    "wait" => wait: Opt<DurationValue> = |it| it.duration(UNLIMITED_RANGE), duration,
        "wait = \"5s\"", ["timeout", "retry", "retries", "max_retries", "blocking", "wait_time", "acquire_timeout", "blocking_timeout"];
    "renew" => renew: Opt<()> = OptionParser::flag, flag,
        "renew", ["extend", "watchdog"];
    "max_hold" => max_hold: Opt<DurationValue> = |it| it.duration(UNLIMITED_RANGE), duration,
        "max_hold = \"10m\"", [];
    "on_lost" => on_lost: Opt<OnLost> = |it| it.word([("continue", OnLost::Continue), ("cancel", OnLost::Cancel)]), no_setter,
        "on_lost = cancel", [];
    "on_cancel" => on_cancel: Opt<OnCancel> = |it| it.word([("finish", OnCancel::Finish), ("hold", OnCancel::Hold), ("release", OnCancel::Release)]), no_setter,
        "on_cancel = finish", ["on_drop", "on_disconnect", "on_abort", "finish_on_cancel", "release_on_cancel"];
    "hold_at_least" => hold_at_least: Opt<DurationValue> = |it| it.duration(RETENTION_RANGE), duration,
        "hold_at_least = \"5s\"", ["lock_at_least_for"];
    "hold_after_ok" => hold_after_ok: Opt<DurationValue> = |it| it.duration(UNLIMITED_RANGE), duration,
        "hold_after_ok = \"10s\"", [];
    "shared" => shared: Opt<()> = OptionParser::flag, flag,
        "shared", ["read", "reader", "readers", "read_only"];
    "permits" => permits: Opt<Expr> = OptionParser::permits, count,
        "permits = N", ["semaphore", "limit", "max_concurrency", "concurrency"];
    "fenced" => fenced: Opt<()> = OptionParser::flag, flag,
        "fenced", [];
    "lease" => lease: Opt<Ident> = OptionParser::lease, no_setter,
        "lease = lock", ["guard", "token"];
    "tag" => tag: Opt<Expr> = OptionParser::expression, display,
        "tag = trace_id", [];
    "if" => condition: Opt<Expr> = OptionParser::expression, no_setter,
        "if = condition", ["condition", "when"];
    "manager" => manager: Opt<Expr> = OptionParser::expression, no_setter,
        "manager = self.locks", ["client", "connection", "conn", "redis", "pool"];
    "or_else" => or_else: Opt<Expr> = OptionParser::expression, no_setter,
        "or_else = |error| Reply::from(error)", ["on_error", "error", "on_busy", "fallback"];
    "release" => release: Opt<Release> = |it| it.word([("wait", Release::Wait), ("background", Release::Background)]), no_setter,
        "release = background", [];
    "returns_future" => returns_future: Opt<()> = OptionParser::flag, no_setter,
        "returns_future", [];
    "crate" => runtime: Opt<Path> = OptionParser::path, no_setter,
        "crate = ::my_app::lock_runtime", [];
}
