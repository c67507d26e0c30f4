-- Releases the lock if the call names a token to release, and decides whether it leaves a gap. This is prepended to queue.lua,
-- which then serves the waiters.

local retention = tonumber(args.retention) or 0
-- The indices of the keys that did not hold the token.
local lost = {}
-- This call has left the lock free, for clients that do not queue or for the next caller of a turn.
local is_left_free = false
-- This call passes the lock to an exclusive waiter without a reservation.
local is_open = false

-- Returns true if the lock has been held since before the latest multiple of this period.
local function is_held_since_before(period)
  return since < now - now % period
end

if args.release then
  lost = (args.limit and shared_release or exclusive_release)(lock_keys, {args.release, ms(retention)})
  -- The times are the same for all locks, for callers that need several.
  local period = tonumber(args.window_every)
  local is_due = is_held_since_before(period) and now - since >= period / RECENT_GAP_DIVISOR or is_held_since_before(FORCED_WINDOW * period)
  is_left_free = #lost == 0 and retention == 0 and (is_due or args.passes_turn)
  is_open = #lost == 0 and args.open and not args.limit
end
