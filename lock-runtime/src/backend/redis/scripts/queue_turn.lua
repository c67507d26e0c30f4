-- The two usual calls within a turn: a release that carries no request, and the request that follows it. Neither serves a queue.
--
-- The lock is idle while they run, and they run for each body. So they return before queue.lua, whose many functions Lua
-- would create for each call. Any other outcome continues there.
if args.passes_turn and is_left_free and not args.queued and not retry_if_moved(KEYS[1]) then
  for _, lock in ipairs(all_locks()) do
    lock.next_in = 0
    notify_first(lock)
  end
  untrack(1)
  return lost
elseif args.skips_queue and not (args.limit or args.queued or args.release) then
  local reply = acquire_exclusively()
  if reply[1] == 0 then
    return grant_reply(all_locks(), reply[2])
  end
end
