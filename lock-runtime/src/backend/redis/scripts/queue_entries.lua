-- The entries of a wait queue, and the messages to their processes. This is prepended to queue.lua.
--
-- A queue is a list with one entry for each waiting process: 'CHANNEL DEADLINE TOKEN reserved MODE KEYS'. Everything from the
-- token on is the entry's *value*, which a reservation writes to the lock. Format 2 wrote 'CHANNEL MS TOKEN' instead.

-- A stalled waiter may delay the next one by a second, including that waiter's request.
local RESERVATION = 900
local LONGEST_FORMAT_2_RESERVATION = 1000

-- Returns nil for nil. An entry that cannot be parsed has no channel.
local function parse_entry(text)
  if not text then
    return nil
  end
  local channel, number, value = string.match(text, '^(%S+) (%d+) (.*)$')
  local token, mode, keys = string.match(value or '', '^(.*) reserved (%a+) (%d+)$')
  local entry = {text = text, channel = channel, value = value, token = token or value, length = RESERVATION}
  if token then
    entry.deadline, entry.has_other_keys = tonumber(number), keys ~= '1'
    -- The number of holders that the waiter tolerates, as shared_acquire.lua expects it.
    entry.limit = mode == 'shared' and '0' or mode == 'permit' and string.match(token, '%d+$')
  elseif number then
    entry.length = math.max(1, math.min(tonumber(number), LONGEST_FORMAT_2_RESERVATION))
  end
  return entry
end

-- Returns the entry at a position, counted from 0. A queue that cannot be read counts as empty.
local function entry_at(queue, position)
  return parse_entry(redis.pcall('LRANGE', queue, position, position)[1])
end

-- Dragonfly has no set_repl.
local set_repl = redis.set_repl or function() end

-- Returns the number of receivers. The message is not replicated, because subscribers on replicas are not counted.
local function send(command, channel, message)
  set_repl(redis.REPL_NONE)
  local receivers = redis.pcall(command, channel, message)
  set_repl(redis.REPL_ALL)
  return type(receivers) == 'number' and receivers or 0
end

-- Returns true if the channel has a subscriber. PUBLISH also counts pattern subscribers such as PSUBSCRIBE *, so one message
-- to an unused channel measures how many of those there are. PUBSUB NUMSUB would need another ACL permission.
local pattern_subscribers
local function publish(channel, message)
  local receivers = send('PUBLISH', channel, message)
  pattern_subscribers = pattern_subscribers or receivers > 0 and send('PUBLISH', channel .. ':unused', '')
  return receivers > (pattern_subscribers or 0)
end

-- Notifies the process of an entry, and returns false if it is gone. `node` is the prefix of messages in a Cluster, else ''.
-- A Cluster sends PUBLISH to all nodes, so the shard channel is tried first.
local function notify(node, queue, entry, message)
  return entry.channel and (node ~= '' and send('SPUBLISH', entry.channel .. ':' .. queue, node .. message) > 0
    or publish(entry.channel, node .. message))
end

