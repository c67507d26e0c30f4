-- Gives up a lock, asks for it, or both in one step. Processes that wait for a lock take turns: when it is given up, it
-- goes to the first process in the lock's queue.
--
-- KEYS: the lock; its queue, a list with one entry for each process that waits: 'CHANNEL LEASE TOKEN'.
-- ARGV: 1 the token that is given up, or ''
--       2 the token that asks for the lock, or '', and 3 its ttl in ms
--       4 the beginning of all channels of its process, and 5 the rest of the one on which it listens
--       6 for how many ms it needs the queue if the lock is held; 0 if it does not wait
--       7 since when the lock has not been free, in ms of the server's clock, or 0
--       8 for how many ms that may last, and 9 for how many it is free then
--       10 what its messages begin with: the name of the node in a cluster, else ''
--       11 the lease in ms that it is granted in its turn
--       12 … dead tokens: a key that carries one of them is free
-- Returns, if nothing was asked for or the lock was not there to be given up: 1 if it was, 2 if it was only waited for,
-- else 0. Otherwise, if granted:
-- {0, how many processes wait, since when the lock has not been free, server time in ms}; if held: {1, its PTTL, server time
-- in ms, how many processes wait before this one (-1: it does not wait), whether the holder knows that others wait (0: no,
-- 1: yes, 2: soon)}, and of a string its length and its beginning (holder.rs says how much of it), or of what is no lock its type.
local lock, queue = KEYS[1], KEYS[2]
local given_up, token, ttl, process = ARGV[1], ARGV[2], tonumber(ARGV[3]), ARGV[4]
-- A grant to another process is short: it may be stopped. It extends the lease once it is there. Older versions enter
-- their ttl as the lease, and count on this much of it.
local SHORT = 1000
-- No token of this crate is as long as this. Others may set values of any size.
local LONGEST = 2048

-- Dragonfly has none.
local set_repl = redis.set_repl or function() end

-- Returns how many have heard it. Clients of the replicas must not: they are not counted, and would believe in a grant that is
-- taken back because nobody has heard of it.
local function publish(command, channel, message)
  set_repl(redis.REPL_NONE)
  local heard_by = redis.pcall(command, channel, ARGV[10] .. message)
  set_repl(redis.REPL_ALL)
  return type(heard_by) == 'number' and heard_by or 0
end

-- The same for a process that waits. A cluster sends PUBLISH to all nodes, so its shard channel comes first (shard.rs).
local function inform(channel, message)
  local heard_by = ARGV[10] ~= '' and publish('SPUBLISH', channel .. ':' .. queue, message) or 0
  return heard_by > 0 and heard_by or publish('PUBLISH', channel, message)
end

local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
-- The clock of another node may have been ahead.
local since = ARGV[7] == '0' and now or math.min(tonumber(ARGV[7]), now)
local holder = redis.pcall('GET', lock)
local entries = redis.pcall('LRANGE', queue, 0, -1)
if entries.err then
  entries = {}
end

-- One that gives the lock up waits no more, also if it was granted the lock without a look at the queue.
local has_waited = false
for i = #entries, 1, -1 do
  if given_up ~= '' and string.match(entries[i], '^%S+ %d+ (.*)$') == given_up then
    redis.call('LREM', queue, 1, entries[i])
    table.remove(entries, i)
    has_waited = true
  end
end

local own
for i, entry in ipairs(entries) do
  if token ~= '' and string.sub(entry, 1, #process) == process then
    own = i
  end
end

if given_up ~= '' and holder == given_up then
  holder = false
elseif given_up ~= '' and holder ~= token and not (own and string.sub(entries[own], -#token) == token) then
  -- It was not there, and no earlier sending of this request has given it up.
  return has_waited and token == '' and 2 or 0
end
if type(holder) == 'table' and ARGV[12] then
  redis.pcall('ZREM', lock, unpack(ARGV, 12))
  holder = redis.pcall('GET', lock)
end
for i = 12, #ARGV do
  if holder == ARGV[i] then
    holder = false
  end
end

-- An earlier sending of this request, or another process, has given it the lock.
if token ~= '' and holder == token then
  if redis.call('PTTL', lock) < ttl then
    redis.call('PEXPIRE', lock, ttl)
  end
  return {0, #entries, since, now}
end

-- Those who are in no queue have a chance, too. All locks are free at the same times: some want several at once.
local is_time = math.floor(now / ARGV[8]) ~= math.floor(since / ARGV[8]) and now - since >= ARGV[8] / 4
-- How many at the beginning of the queue have had their turn, or are gone.
local done, heard = 0, 0
if not holder and given_up ~= '' and is_time then
  redis.call('DEL', lock)
  -- The first one to wait looks when that is over. The one that asks here learns it from the answer.
  for i, entry in ipairs(entries) do
    local channel, next = string.match(entry, '^(%S+) %d+ (.*)$')
    if i == own or next and inform(channel, 'free ' .. next) > 0 then
      break
    end
  end
  if token == '' then
    return 1
  end
  heard = 1
elseif not holder and (own or #entries == 0 or given_up ~= '' or ARGV[6] == '0') then
  -- Not for one that has just come: those who wait look by themselves, and it may be free on purpose.
  for i, entry in ipairs(entries) do
    done = i
    if i == own then
      break
    end
    local channel, lease, next = string.match(entry, '^(%S+) (%d+) (.*)$')
    if next then
      redis.call('SET', lock, next, 'PXAT', now + math.min(tonumber(lease), SHORT))
      if inform(channel, now .. ' ' .. since .. ' ' .. next) > 0 then
        holder, heard = next, 1
        break
      end
    end
  end
  if done > 0 then
    redis.call('LTRIM', queue, done, -1)
  end
  if not holder and token ~= '' then
    redis.call('SET', lock, token, 'PX', ttl)
    return {0, #entries - done, since, now}
  elseif not holder then
    redis.call('DEL', lock)
  end
  if token == '' then
    return 1
  end
end
if heard > 0 then
  -- It has changed since it was read. Reading it has the server tell of the next change.
  redis.call('GET', lock)
end

local before = own and own > done and own - done - 1 or -1
if ARGV[6] == '0' then
  if before >= 0 then
    redis.call('LREM', queue, 1, entries[own])
    before = -1
  end
else
  local entry = process .. ARGV[5] .. ' ' .. ARGV[11] .. ' ' .. token
  if before < 0 then
    -- Where it cannot wait in the queue, it learns of changes of the lock.
    local length = redis.pcall('RPUSH', queue, entry)
    before = type(length) == 'number' and length - 1 or -1
  elseif entries[own] ~= entry then
    redis.call('LSET', queue, before, entry)
  end
  -- Another process may need it for longer.
  if redis.call('PTTL', queue) < tonumber(ARGV[6]) then
    redis.pcall('PEXPIRE', queue, ARGV[6])
  end
  -- The first has the holder know that others wait. A token of this crate begins with the channel of its process.
  if before <= 0 and heard == 0 and type(holder) == 'string' and #holder < LONGEST then
    for mark in string.gmatch(holder, '(%x%x%x%x%x%x%x%x)%-%x%x%x%x%-8%x%x%x%-') do
      if publish('PUBLISH', 'queue:' .. mark, holder) > 0 then
        -- With 2 it looks right after a change. Not in a cluster: there a grant comes on another connection, and may be later.
        heard = ARGV[10] == '' and 2 or 1
      end
    end
  end
end
local refusal = {1, holder and redis.call('PTTL', lock) or tonumber(ARGV[9]), now, before, before > 0 and 1 or heard}
if type(holder) == 'string' then
  refusal[6], refusal[7] = #holder, string.sub(holder, 1, LONGEST)
elseif holder and refusal[2] < 0 then
  refusal[6] = redis.pcall('TYPE', lock).ok or 'value of another type'
end
return refusal
