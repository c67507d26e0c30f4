-- Releases a lock, requests it, or does both atomically, in FIFO order with other processes. It serves every kind of lock.
--
-- Whenever the first waiter fits into the lock, `advance` *reserves* the lock for it: it writes the entry's value to the key
-- for at most a second, and notifies the process. The waiter then *claims* the lock with an ordinary request, for which its
-- own reservation counts as free. Only the reply to that request lets a body run.
--
-- Locks are granted and released only by the four ordinary scripts, which are prepended as functions. So a fault in this file
-- can delay a caller, but cannot let two bodies run.
--
-- KEYS: the locks, then their queues, then the fencing counter if a fencing token is requested.
-- ARGV: 1  the number of locks
--       2  '' for an exclusive lock, else the maximum number of holders or 0 for no limit
--       3  ' reserved MODE KEYS', which turns a token into the value of its reservation
--       4  the token to release, or ''
--       5  its retention in ms, or 0
--       6  the token that requests the lock, or ''
--       7  its ttl in ms
--       8  the expiry of the fencing counter in ms, or 0
--       9  the channel prefix of the calling process
--       10 the suffix of the channel on which the caller listens
--       11 for how many ms the caller stays in the queue if the lock is held; 0 if it does not wait
--       12 1 if the process may be queued already. Only then is a whole queue read.
--       13 1 if the connection uses CLIENT TRACKING
--       14 since when the lock has been held without a break, in ms of the server clock; 0 if unknown or not notified
--       15 the interval in ms at which a busy lock is left free for clients that do not queue
--       16 for how many ms it is left free
--       17 the prefix of all messages: the node id in a Cluster, else ''
--       18 and later: abandoned tokens. A key that holds one of them, or its reservation, counts as free.
-- Returns:
-- * Without a request: the reply of the release script, or 2 if the token was only queued.
-- * If the request was not made: 1 if the lock was released, 0 if it was not held.
-- * Granted: {0, fencing token or 0, 1 if others wait, held without a break since, server time in ms}.
-- * Held: {index of the key, ms until a retry makes sense, number of processes ahead or -1 if not queued, 1 if the holder will
--   release through the queue, 2 if it has only just been told to, else 0, the number of queues that the caller is in}, followed by
--   the holder as in the acquire scripts.
local count, limit, suffix = tonumber(ARGV[1]), ARGV[2], ARGV[3]
local released, retention = ARGV[4], tonumber(ARGV[5])
local token, ttl, fence_expiry = ARGV[6], ARGV[7], ARGV[8]
local process, runtime, wait = ARGV[9], ARGV[10], tonumber(ARGV[11])
local may_be_queued, is_tracked = ARGV[12] == '1', ARGV[13] == '1'
local window, free_for, node = tonumber(ARGV[15]), tonumber(ARGV[16]), ARGV[17]
local locks, queues = {unpack(KEYS, 1, count)}, {unpack(KEYS, count + 1, 2 * count)}
local reservation = token .. suffix

-- How many waiters are told when to retry, in case the lock is not passed on, and how much later each one retries.
local STANDBYS, STANDBY_STEP = 2, 25
-- No token of this crate is this long. Other clients may store values of any size.
local MAX_VALUE = 2048

local now = now_ms()
-- The clock of another node may have been ahead.
local since = ARGV[14] == '0' and now or math.min(tonumber(ARGV[14]), now)
-- A lock was reserved for the caller since its last request.
local has_turn = ARGV[14] ~= '0'
local is_left_free = false
-- By key: the position and the deadline of the caller's entry, and the delay for the standbys if they have changed.
local positions, deadlines, delays = {}, {}, {}

local function own_entry(i)
  return process .. runtime .. ' ' .. ms(deadlines[i]) .. ' ' .. reservation
end

-- Returns true if the lock's holder, or one of its holders, is in `values`.
local function holds(lock, values)
  local holder = redis.pcall('GET', lock)
  for _, value in ipairs(values) do
    if holder == value or type(holder) == 'table' and tonumber(redis.pcall('ZSCORE', lock, value)) then
      return true
    end
  end
  return false
end

-- Returns a reservation of another caller of several keys, if it is in the caller's way. A caller that overtakes can take it,
-- because the two could otherwise wait for each other.
local function rival_reservation(lock)
  local values = {redis.pcall('GET', lock)}
  if type(values[1]) == 'table' and (tonumber(limit) or 0) > 0 then
    values = redis.pcall('ZRANGE', lock, 0, -1)
  end
  for _, value in ipairs(values) do
    if type(value) == 'string' and tonumber(string.match(value, ' reserved %a+ (%d+)$') or 1) > 1 then
      return value
    end
  end
end

-- Returns the position and the entry of the calling process, optionally only with this token.
local function find_own(i, wanted)
  for index, text in ipairs(redis.pcall('LRANGE', queues[i], 0, -1)) do
    local entry = string.sub(text, 1, #process) == process and parse_entry(text)
    if entry and (not wanted or entry.token == wanted) then
      return index - 1, entry
    end
  end
end

-- Removes the entries and reservations of a token. Returns true if there were any.
local function withdraw(leaver)
  local was_queued = false
  for i, lock in ipairs(locks) do
    local position, entry = find_own(i, leaver)
    while entry do
      redis.call('LREM', queues[i], 0, entry.text)
      was_queued, delays[i] = true, position < STANDBYS and 0 or delays[i]
      position, entry = find_own(i, leaver)
    end
    positions[i] = nil
    if holds(lock, {leaver .. suffix}) then
      local release = type(redis.pcall('GET', lock)) == 'string' and exclusive_release or shared_release
      release({lock}, {leaver .. suffix, '0'})
      was_queued = true
    end
  end
  return was_queued
end

-- Reserves the lock for an entry if that fits. A free lock can always be reserved as a string, even if the ACL of this
-- connection does not allow sorted sets.
local function reserve(lock, entry, is_free)
  if entry.limit then
    local ok, reply = pcall(shared_acquire, {lock}, {entry.value, ms(entry.length), entry.limit, '0'})
    if ok and reply[1] == 0 then
      return true
    end
  end
  return is_free and redis.call('SET', lock, entry.value, 'PX', ms(entry.length))
end

-- Drops departed waiters from the front of a queue and, if `reserves`, serves those that fit. Returns true if any remain.
local function advance(i, reserves)
  local lock, queue = locks[i], queues[i]
  while true do
    local entry = entry_at(queue, 0)
    local holder = entry and redis.pcall('GET', lock)
    if not entry or type(holder) == 'string' then
      return entry ~= nil
    end
    local is_own = positions[i] == 0
    -- For a caller of several keys, the deadline only limits how long it holds back readers and permit holders.
    local is_current = (entry.deadline or now) >= now or entry.has_other_keys and not holder
    if is_own or entry.token ~= released and is_current and notify(node, queue, entry, '') then
      -- A lock that is deleted while its slot migrates belongs to another node. Its waiters are woken to try there.
      if not (holder and retry_if_moved(lock) or reserves and reserve(lock, entry, not holder)) then
        return true
      elseif is_own then
        has_turn = true
      else
        -- Format 2 put the server time first, and its waiters derive a short lease from it. With 0 they claim the lock too.
        notify(node, queue, entry, '0 ' .. ms(since) .. ' ' .. entry.value)
      end
      delays[i] = entry.length + 1
    end
    redis.call('LTRIM', queue, 1, -1)
    positions[i] = positions[i] and positions[i] > 0 and positions[i] - 1 or nil
    delays[i] = delays[i] or 0
  end
end

-- Tells the first waiters when to retry, so that the others can sleep. Waiters of format 2 retry by themselves.
local function notify_standbys(i)
  local position = 0
  local entry = entry_at(queues[i], position)
  -- A permit may expire before the delay has passed.
  local expiry = entry and entry.limit and tonumber(redis.pcall('ZRANGE', locks[i], 0, 0, 'WITHSCORES')[2])
  if expiry and expiry > now then
    delays[i] = math.min(delays[i], expiry - now + 1)
  end
  while entry do
    local message = is_left_free and position == 0 and 'free '
      or entry.deadline and 'next ' .. ms((is_left_free and free_for or delays[i]) + position * STANDBY_STEP) .. ' '
    if entry.value == reservation or entry.channel and not message
      or notify(node, queues[i], entry, message and entry.value and message .. entry.value) then
      position = position + 1
    else
      redis.call('LREM', queues[i], 1, entry.text)
      positions[i] = positions[i] and positions[i] - (positions[i] > position and 1 or 0)
    end
    entry = position < STANDBYS and entry_at(queues[i], position)
  end
end

-- Ends the script's work. The connection keeps tracking the lock at index `watched`.
local function finish(watched)
  for i in pairs(delays) do
    notify_standbys(i)
  end
  for i, key in ipairs(KEYS) do
    if is_tracked and i ~= watched then
      probe({key})
    end
  end
end

-- Step 1: release.
if released ~= '' then
  local lost = (limit == '' and exclusive_release or shared_release)(locks, {released, ARGV[5]})
  if #lost == 0 then
    -- The times are the same for all locks, for clients that need several.
    is_left_free = retention == 0 and math.floor(now / window) ~= math.floor(since / window) and now - since >= window / 4
    for i = 1, (is_left_free or retention > 0) and count or 0 do
      -- Waiters must learn of a long retention immediately, because it may mean that their work is done.
      delays[i] = retention <= RESERVATION and retention + 1 or 0
    end
  end
  if token == '' or #lost == 0 and retry_if_moved(locks[1]) then
    local was_queued = may_be_queued and withdraw(released)
    for i = 1, count do
      advance(i, not is_left_free)
    end
    finish()
    return token ~= '' and 1 or was_queued and #lost > 0 and 2 or lost
  elseif #lost > 0 and not holds(locks[1], {token, reservation}) and not find_own(1, token) then
    -- The lock was not held, and this is not a duplicate of a request that released it.
    finish()
    return 0
  end
end

-- Step 2: take over the entries of this process, and serve the waiters that are due. A reservation has no entry any more.
for i = 1, may_be_queued and count or 0 do
  if not holds(locks[i], {reservation}) then
    local position, entry = find_own(i)
    if entry then
      positions[i], deadlines[i] = position, entry.deadline or now
      redis.call('LSET', queues[i], position, own_entry(i))
    end
  end
end
-- A waiting newcomer reserves nothing: the lock may be free on purpose, and the first waiters retry by themselves.
local reserves = not is_left_free and (released ~= '' or wait == 0 or has_turn or next(positions) ~= nil)
local has_waiters = {}
for i = 1, count do
  has_waiters[i] = advance(i, reserves)
end

-- Step 3: request the lock, unless another process is ahead.
local abandoned = {reservation}
for at = 18, #ARGV do
  abandoned[#abandoned + 1] = ARGV[at]
  abandoned[#abandoned + 1] = ARGV[at] .. suffix
end
local blocked, overtakes = is_left_free and 1, {}
for i, lock in ipairs(locks) do
  -- A caller of several keys has lost this one while it waited for another. If it joined at the back again, its turns might
  -- never coincide.
  overtakes[i] = count > 1 and has_turn and not positions[i] and not holds(lock, {reservation})
  if overtakes[i] then
    abandoned[#abandoned + 1] = rival_reservation(lock)
  elseif has_waiters[i] and positions[i] ~= 0 and not holds(lock, {token, unpack(abandoned)}) then
    blocked = blocked or i
  end
end
local reply = {}
if not blocked and limit == '' then
  local keys = {unpack(locks)}
  keys[count + 1] = KEYS[2 * count + 1]
  reply = exclusive_acquire(keys, {token, ttl, ARGV[1], fence_expiry, unpack(abandoned)})
elseif not blocked then
  reply = shared_acquire(locks, {token, ttl, limit, '0', unpack(abandoned)})
end
if reply.err then
  return reply
elseif reply[1] == 0 then
  local others_wait = 0
  for i = 1, count do
    if positions[i] then
      redis.call('LREM', queues[i], 1, own_entry(i))
      positions[i], delays[i] = nil, RESERVATION + 1
    end
    others_wait = has_waiters[i] and advance(i, true) and 1 or others_wait
  end
  finish()
  return {0, reply[2], others_wait, since, now}
end

-- Step 4: join the queue, or leave it.
-- A caller of several keys joins all queues at once, so that they have the same order. It waits for one key. On the others it
-- holds back newcomers only briefly, because a holder may need them to finish, and it rejoins only after its next turn.
local joins_all = has_turn or next(positions) == nil
local index = reply[1] or blocked
for i in pairs(has_turn and {} or positions) do
  index = positions[index] and deadlines[index] >= deadlines[i] and index or i
end
local has_left = wait == 0 and may_be_queued and withdraw(token)
local holder_knows = 1
-- A reserved permit does not fit any more if holders with a higher limit have entered since.
if reply[1] and limit ~= '' and holds(locks[reply[1]], {reservation}) then
  shared_release({locks[reply[1]]}, {reservation, '0'})
end
for i, lock in ipairs(locks) do
  deadlines[i] = i == index and now + wait or math.min(positions[i] and deadlines[i] or math.huge, now + RESERVATION)
  if positions[i] then
    redis.call('LSET', queues[i], positions[i], own_entry(i))
  elseif wait > 0 and (i == index or joins_all and not holds(lock, {reservation})) then
    if overtakes[i] and type(redis.pcall('LPUSH', queues[i], own_entry(i))) == 'number' then
      positions[i] = 0
    else
      -- A caller that cannot be queued is still notified of changes to the lock.
      local length = redis.pcall('RPUSH', queues[i], own_entry(i))
      positions[i] = type(length) == 'number' and length - 1 or nil
    end
  end
  -- Another process may need the queue for longer.
  if positions[i] and redis.call('PTTL', queues[i]) < wait then
    redis.pcall('PEXPIRE', queues[i], ms(wait))
  end
  if has_left or positions[i] == 0 and i ~= index then
    advance(i, true)
  end
  -- Tell an exclusive holder to release through the queue. A token of this crate contains the id of its process.
  local holder = positions[i] and redis.pcall('GET', lock)
  if type(holder) == 'string' and not string.find(holder, ' kept$') and not string.find(holder, ' reserved %a+ %d+$') then
    local knows = 0
    for id in string.gmatch(#holder < MAX_VALUE and holder or '', '(%x%x%x%x%x%x%x%x)%-%x%x%x%x%-8%x%x%x%-') do
      -- In a Cluster, a reservation is announced on another connection than the key's change, and can be later.
      knows = publish('queue:' .. id, node .. holder) and (node == '' and 2 or 1) or knows
    end
    holder_knows = i == index and knows or holder_knows
  end
end
-- This read follows all writes, so that the next change of the lock is tracked. It fails if the key has moved to another node.
local holder, left = redis.pcall('GET', locks[index]), tonumber(redis.pcall('PTTL', locks[index])) or -2
finish(index)
local holder_parts, queued = {}, 0
for _ in pairs(positions) do
  queued = queued + 1
end
if reply[1] == index then
  left, holder_parts = reply[2], {unpack(reply, 3)}
elseif type(holder) == 'string' then
  holder_parts = {#holder, string.sub(holder, 1, MAX_VALUE)}
elseif left == -2 or is_left_free then
  left = free_for
elseif not reserves or limit ~= '' and (positions[index] or STANDBYS) < STANDBYS then
  -- The lock may have room, and the first waiter may stall or die without any change to the key.
  left = math.min(left, RESERVATION)
end
return {index, left, positions[index] or -1, holder_knows, queued, unpack(holder_parts)}
